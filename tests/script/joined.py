"""Runs the idioms under `thinwire run --join`: each machine is a world of its own."""

from __future__ import annotations

import math
import os
import sys
from contextlib import nullcontext

import torch.distributed as dist
from torch import nn

from tests.script.join_jobs import enter
from thinwire.base.log import LOG
from thinwire.script.join_mode.optimizers import ratio_check
from thinwire.script.libraries.torch import follower


class Plain(nn.Module):
    """What a script for one process has in place of DDP."""

    no_sync, find_unused_parameters, device_ids, broadcast_buffers = nullcontext, True, None, True

    def __init__(self, module, *_, **__):
        super().__init__()
        self.module = module

    def forward(self, x):
        return self.module(x)


def run(me, size, left_out):
    """Returns what this rank finds in the idioms, on one of two machines of this size."""
    from tests.script import idioms  # One of its imports warns, which would fail in pytest.

    machine, _ = enter(me, (size, size), H=8, own_data=True)
    # The idioms compare warnings, and this one depends on the clock.
    ratio_check.MIN_SPEEDUP_TO_WARN = math.inf
    idioms.MACHINE, idioms.MACHINES, sys.argv[1:] = machine, 2, [me.folder]
    if size == 1:
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
        idioms.DDP = Plain
    idioms.DDP.rounds = property(lambda own: [r for r in follower().rounds if own in r.models])
    names = [name for name in idioms.IDIOMS if name not in left_out]
    return idioms.found_in(names, ends)


def ends(result):
    if "failed" in result:
        LOG.error(result["failed"])
        os._exit(1)  # Else the other machine would wait for a minute in each further idiom.
    follower().end(60.0)
