"""Rank 1 has no checkpoint, and its loop counts from step 0: `unequal_loops.py FOLDER`."""

from __future__ import annotations

import sys
from pathlib import Path

import torch
import torch.distributed as dist

import thinwire as tw
from thinwire.transport.ranks import waits


def train(first: int, last: int, state: dict | None = None) -> dict:
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 1)
    optimizer = tw.LocalSGD(model, torch.optim.SGD(model.parameters(), lr=0.1), H=2)
    if state is not None:
        optimizer.load_state_dict(state)
    for _ in range(first, last):
        optimizer.zero_grad()
        model(torch.ones(4)).sum().backward()
        optimizer.step()
    dist.barrier()
    return optimizer.state_dict()


if __name__ == "__main__":
    waits.LONG, waits.TICK = 0.5, 0.2
    dist.init_process_group("gloo")
    rank, saved = dist.get_rank(), train(0, 4)
    try:
        train(4, 8, saved) if rank == 0 else train(0, 8)
    except (tw.ThinwireError, RuntimeError) as error:
        Path(sys.argv[1], f"error-{rank}").write_text(str(error))
