"""Trains one rank with the DDP hook. As a program, it writes a sample of the hook's state.

python -m tests.compatibility.released.hook_program tests/compatibility/released/samples/COMMIT/hook
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

import thinwire as tw


@contextmanager
def one_rank(bits: int) -> Iterator[tuple[nn.Module, tw.GradientHookState]]:
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        model = nn.parallel.DistributedDataParallel(nn.Linear(64, 8))
        state = tw.GradientHookState(model, bits=bits)
        model.register_comm_hook(state, tw.gradient_hook)
        yield model, state
    finally:
        dist.destroy_process_group()


if __name__ == "__main__":
    torch.manual_seed(0)
    with one_rank(bits=2) as (trained, hook_state):
        for _ in range(5):
            trained.zero_grad()
            trained(torch.randn(32, 64)).square().mean().backward()
        Path(sys.argv[1]).mkdir(parents=True)
        torch.save(hook_state.state_dict(), Path(sys.argv[1], "state.pt"))
