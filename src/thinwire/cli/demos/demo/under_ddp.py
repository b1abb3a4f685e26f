"""Runs the demo's script as one of two ranks of torch's DDP.

    python -m thinwire.cli.demos.demo.under_ddp RANK STORE SCRIPT [ARGUMENTS]

Gloo chooses its own ports, so its bytes cannot pass the demo's link. They cross loopback, and each
bucket is held back until that link would have carried it.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.futures import Future
from torch.utils.data import DataLoader

from thinwire.base.link import Link
from thinwire.cli.demos.demo.script import LINK, MAKES_OPTIMIZER

RANKS = 2


class Halves:
    """The batch sampler of one rank, which takes every second sample of another's batches."""

    def __init__(self, batches: Any) -> None:
        self._batches = batches

    def __iter__(self) -> Iterator[list[int]]:
        return (batch[dist.get_rank() :: RANKS] for batch in self._batches)

    def __len__(self) -> int:
        return len(self._batches)


class PacedAllReduce:
    """Averages buckets beside the backward pass; `sent` counts the bytes of one direction."""

    def __init__(self, link: Link) -> None:
        self.sent = 0
        self._link = link
        self._busy_until = 0.0

    def reduce(self, bucket: Any) -> Future[Tensor]:
        """Between two ranks, a ring sends half of a bucket each way, twice."""
        size = bucket.buffer().nbytes
        self.sent += size
        self._busy_until = max(time.monotonic(), self._busy_until) + self._link.seconds(size)
        due = self._busy_until + 2 * self._link.latency

        def arrived(reduced: Future[Tensor]) -> Tensor:
            time.sleep(max(0.0, due - time.monotonic()))
            return reduced.value()

        return allreduce_hook(dist.group.WORLD, bucket).then(arrived)  # type: ignore[arg-type, unused-ignore]


def main(rank: str, store: str, file: str, *arguments: str) -> None:
    """Runs the script with the line added that a user of DDP would add."""
    dist.init_process_group("gloo", Path(store).as_uri(), rank=int(rank), world_size=RANKS)
    paced = PacedAllReduce(LINK)

    def distributed(model: nn.Module, loader: DataLoader[Any]) -> tuple[Any, Any]:
        ddp = nn.parallel.DistributedDataParallel(model)
        ddp.register_comm_hook(paced, lambda state, bucket: state.reduce(bucket))
        halves = Halves(loader.batch_sampler)
        return ddp, DataLoader(loader.dataset, batch_sampler=halves, generator=loader.generator)

    added = f"\nmodel, loader = distributed(model, loader){MAKES_OPTIMIZER}"
    source = Path(file).read_text(encoding="utf-8").replace(MAKES_OPTIMIZER, added, 1)
    sys.argv = [file, *arguments]
    exec(compile(source, file, "exec"), {"__name__": "__main__", "distributed": distributed})
    print(f"DDP has sent {paced.sent:,} bytes")
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
