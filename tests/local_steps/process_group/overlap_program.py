"""Ranks whose rounds go on beside their steps: `overlap_program.py FOLDER`, or `... interrupted`.

In FOLDER each rank leaves what it came to. `interrupted` has a round on its way, to a rank that
sleeps, when rank 0 is told to end.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

import thinwire as tw

EIGHT = tw.QSGD(bits=8, norm="max", scale="none", bucket=64, coding="fixed")
SPARSE = tw.TopK(density=0.3)
EXCHANGES = {
    "sharded": (tw.Sharded(), tw.TopK(density=0.1)),
    "server, downlink": (tw.Server(downlink=tw.Sign()), SPARSE),
    "gather": (tw.Gather(), SPARSE),
    "ring": (tw.Ring(), EIGHT),
    "all-reduce": (tw.AllReduce(), tw.Identity()),
    "gossip": (tw.Gossip(), EIGHT),
    "choco": (tw.Choco(), SPARSE),
    "marsit": (tw.Marsit(K=3), tw.Sign()),
}
OVERLAPS = ((3, 1, "float32"), (0, 2, "float32"), (3, 4, "bfloat16"), (8, 2, "float32"))
H, STEPS = 8, 21


def net() -> nn.Module:
    with torch.random.fork_rng():
        torch.manual_seed(0)
        return nn.Sequential(nn.Linear(6, 5), nn.ReLU(), nn.Linear(5, 4))


def batch(rank: int, step: int) -> torch.Tensor:
    return torch.randn(8, 6, generator=torch.Generator().manual_seed(1000 * rank + step))


def optimizer_of(model: nn.Module, name: str, overlap: Sequence[Any], **more: Any) -> tw.LocalSGD:
    exchange, compressor = EXCHANGES[name]
    late, fragments, residual = overlap
    return tw.LocalSGD(
        model, torch.optim.SGD(model.parameters(), lr=0.05), H=H, exchange=exchange,
        compressor=compressor, late=late, fragments=fragments, residual=residual, **more,
    )  # fmt: skip


def learn(model: nn.Module, rank: int, step: int) -> None:
    x = batch(rank, step)
    model.zero_grad()
    (model(x) - x[:, :4]).square().mean().backward()


def main(folder: Path) -> None:
    found = {}
    for name in EXCHANGES:
        for overlap in (*OVERLAPS, ("auto", 2, "float32")):
            model, reports = net(), []
            optimizer = optimizer_of(model, name, overlap, on_round=reports.append)
            for step in range(STEPS):
                learn(model, dist.get_rank(), step)
                optimizer.step()
            optimizer.sync()
            found[(name, *overlap)] = nn.utils.parameters_to_vector(model.parameters()).detach()
            found[("seconds", name, *overlap)] = [(r.took, r.waited) for r in reports]
    torch.save(found, folder / f"rank{dist.get_rank()}.pt")


def interrupted() -> None:
    model = net()
    optimizer = optimizer_of(model, "gather", (H, 1, "float32"))
    for step in range(3 * H + 1):
        learn(model, dist.get_rank(), step)
        optimizer.step()
        if dist.get_rank() and step == 2 * H:
            time.sleep(30)
            os._exit(0)
    print("on its way", time.time(), flush=True)
    os.kill(os.getpid(), signal.SIGINT)


if __name__ == "__main__":
    torch.set_num_threads(1)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    dist.init_process_group("gloo")
    if sys.argv[1] == "interrupted":
        interrupted()
    main(Path(sys.argv[1]))
    dist.destroy_process_group()
