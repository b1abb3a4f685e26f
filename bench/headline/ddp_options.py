"""Gives the DDP of a `Trainer` every advantage that thinwire has, and optionally PowerSGD."""

import argparse
from typing import Any

from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

POWER_RANK = 8


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--ddp", action="store_true", help="the script runs as a rank of DDP")
    parser.add_argument("--powersgd", action="store_true", help="with torch's PowerSGD hook")


def apply_options(given: argparse.Namespace) -> None:
    construct = DistributedDataParallel.__init__

    def with_options(ddp: DistributedDataParallel, *arguments: Any, **named: Any) -> None:
        # thinwire does not send weights that are equal already, so DDP need not either.
        named |= {"init_sync": False, "forward_sync_buffers": False}
        if given.powersgd:
            # With several buckets, PowerSGD's callbacks wait for each other in Gloo's threads.
            named["bucket_cap_mb"] = 1024
        construct(ddp, *arguments, **named)
        if given.powersgd:
            state = PowerSGDState(None, POWER_RANK, start_powerSGD_iter=2)
            ddp.register_comm_hook(state, powerSGD_hook)

    if given.ddp:
        DistributedDataParallel.__init__ = with_options
