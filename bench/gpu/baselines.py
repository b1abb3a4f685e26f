"""The other ways in which two processes can share a step. torchrun's variables name the ranks."""

from __future__ import annotations

from collections.abc import Callable

import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

NAMES = ("halves", "float16", "powersgd", "bare")
POWERSGD_RANK = 16


def wrap(model: nn.Module, name: str, step_bytes: Callable[[], int]) -> nn.Module:
    """Returns the model that a loop calls. `step_bytes` is what a bare exchange sends in a step."""
    if name == "halves":
        return model
    if name == "bare":
        from bench.gpu.bare import BareExchange  # It needs Triton.

        BareExchange(model, step_bytes)
        return model
    dist.init_process_group("gloo")
    # With Gloo, torch's PowerSGD hook needs a single bucket.
    bucket_megabytes = 1e4 if name == "powersgd" else 25
    ddp = DistributedDataParallel(
        model, bucket_cap_mb=bucket_megabytes, gradient_as_bucket_view=True, broadcast_buffers=False
    )
    if name == "float16":
        ddp.register_comm_hook(None, default_hooks.fp16_compress_hook)
    else:
        state = powerSGD_hook.PowerSGDState(None, POWERSGD_RANK, start_powerSGD_iter=2)
        ddp.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    return ddp
