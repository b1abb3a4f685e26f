"""A script for DDP that spawns its own two ranks, and ends in the way that its argument names."""

from __future__ import annotations

import atexit
import json
import sys
from pathlib import Path

import torch
import torch.multiprocessing as mp
from torch import nn
from torch.distributed import all_reduce, destroy_process_group, init_process_group
from torch.nn.parallel import DistributedDataParallel


def rank_of_two(rank: int, folder: str, way: str) -> None:
    torch.set_num_threads(1)
    init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=2)
    torch.manual_seed(rank)
    raw = nn.Linear(8, 1)
    weight = raw.weight
    found = {}

    def report() -> None:
        found["end"] = weight.tolist()
        Path(folder, f"{rank}.json").write_text(json.dumps(found))

    atexit.register(report)
    model = DistributedDataParallel(raw) if way != "no wrapper" else raw
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    steps = iter(range(1, 14))  # So nothing shows which step is the last.
    for step in steps:
        optimizer.zero_grad()
        (model(torch.randn(16, 8)) - 1).square().mean().backward()
        if way == "no wrapper":
            all_reduce(raw.weight.grad)
        optimizer.step()
        if way == "one fails" and step == 10:
            if rank == 1:
                sys.exit(3)
            all_reduce(torch.zeros(1))
        if step < 13:
            continue
        found["saved"] = raw.state_dict()["weight"].tolist()
        if way == "a score" and rank == 0:
            with torch.no_grad():
                model.eval()(torch.ones(8))
        if way == "an average" and rank == 0:
            raw.weight.data.fill_(0.5)
            raw.bias.data.fill_(0.5)
    if way == "an exit code":
        sys.exit(1)
    if way != "exit":
        destroy_process_group()


if __name__ == "__main__":
    mp.spawn(rank_of_two, args=tuple(sys.argv[1:]), nprocs=2)
