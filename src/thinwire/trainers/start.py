"""The start of a training: what all ranks have already does not cross the link."""

from __future__ import annotations

import torch
import torch.distributed as dist
from torch import nn

from thinwire.base import piecewise


def broadcast_differing(module: nn.Module) -> None:
    """Gives all ranks those of rank 0's parameters and buffers that differ on any of them."""
    if not (dist.is_available() and dist.is_initialized()) or dist.get_world_size() == 1:
        return
    ignored = getattr(module, "_ddp_params_and_buffers_to_ignore", ())
    named = [*module.named_parameters(), *module.named_buffers()]
    tensors = [t.detach() for name, t in named if name not in ignored]
    sums: list[list[int]] = [[]] * dist.get_world_size()
    dist.all_gather_object(sums, [piecewise.checksum(t) for t in tensors])
    with torch.no_grad():
        for tensor, *theirs in zip(tensors, *sums, strict=True):
            if len(set(theirs)) > 1:
                dist.broadcast(whole := tensor.contiguous(), 0)
                tensor.copy_(whole)
