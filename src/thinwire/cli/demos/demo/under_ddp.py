"""Runs the demo's script as one of two ranks of a DDP job, behind the demo's link.

    python -m thinwire.cli.demos.demo.under_ddp RANK STORE RATE METHOD SCRIPT [ARGUMENTS]

METHOD is "ddp", or the name of a preset. With the RATE "inf", the link is plain loopback.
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

from thinwire.algorithm.presets import PRESETS
from thinwire.base.command import ON_ROUNDS
from thinwire.base.link import Link
from thinwire.base.traffic import Traffic
from thinwire.base.units import format_size
from thinwire.cli.demos.demo.paced_link import LATENCY, PacedLink, sleep_until
from thinwire.cli.demos.demo.script import MAKES_OPTIMIZER
from thinwire.local_steps.optimizer import LocalSGD
from thinwire.script.wrapper import DistributedDataParallel
from thinwire.transport.ranks.emulated import Paced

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
    """Averages buckets beside the backward pass; `traffic` counts their bytes."""

    def __init__(self, link: PacedLink) -> None:
        self.traffic = Traffic()
        self._link = link

    def reduce(self, bucket: Any) -> Future[Tensor]:
        """Between two ranks, a ring sends half of a bucket each way, twice."""
        size = bucket.buffer().nbytes
        self.traffic.add(sent=size, received=size)
        arrival = self._link.arrival(time.monotonic(), size) + LATENCY

        def arrived(reduced: Future[Tensor]) -> Tensor:
            sleep_until(arrival)
            return reduced.value()

        return allreduce_hook(dist.group.WORLD, bucket).then(arrived)  # type: ignore[arg-type, unused-ignore]


def main(rank: str, store: str, bandwidth: str, method: str, file: str, *arguments: str) -> None:
    """Runs the script with the line added that a user of DDP would add."""
    dist.init_process_group("gloo", Path(store).as_uri(), rank=int(rank), world_size=RANKS)
    paced = PacedAllReduce(PacedLink(float(bandwidth)))
    rounds: list[LocalSGD] = []
    ON_ROUNDS.append(rounds.append)

    def distributed(model: nn.Module, loader: DataLoader[Any]) -> tuple[Any, Any]:
        ddp: nn.Module
        if method == "ddp":
            ddp = nn.parallel.DistributedDataParallel(model)
            ddp.register_comm_hook(paced, lambda state, bucket: state.reduce(bucket))
        else:
            link = Paced(Link(float(bandwidth), LATENCY))
            ddp = DistributedDataParallel(model, group=link, **PRESETS[method]())
        halves = Halves(loader.batch_sampler)
        return ddp, DataLoader(loader.dataset, batch_sampler=halves, generator=loader.generator)

    added = f"\nmodel, loader = distributed(model, loader){MAKES_OPTIMIZER}"
    source = Path(file).read_text(encoding="utf-8").replace(MAKES_OPTIMIZER, added, 1)
    sys.argv = [file, *arguments]
    exec(compile(source, file, "exec"), {"__name__": "__main__", "distributed": distributed})
    for each in rounds:
        paced.traffic.add(sum(each.stats.sent.values()), sum(each.stats.received.values()))
    print(f"the rank has sent {format_size(paced.traffic.on_link()[0])}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
