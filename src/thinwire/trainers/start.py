"""The start of a training in a process group: what is sent, and what must be equal on all ranks.

Trainers begin by sending rank 0's whole model to all ranks. Here the ranks compare hashes, and only
tensors that differ cross the link.
"""

from __future__ import annotations

import copy
import inspect
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from thinwire.base import piecewise
from thinwire.errors import ConfigError
from thinwire.internals.torch import ignored_by_ddp
from thinwire.trainers.rank_state import global_place
from thinwire.transport.waits import waiting


def skip_broadcast(accelerator: Any) -> None:
    """Keeps `accelerator.prepare` from sending rank 0's whole model to all ranks.

    Call it before `prepare`. `attach` then compares hashes, and sends only tensors that differ.

    Example:
        >>> skip_broadcast(accelerator)  # doctest: +SKIP
    """
    from accelerate import DistributedDataParallelKwargs  # type: ignore[import-untyped]

    handler = accelerator.ddp_handler or DistributedDataParallelKwargs()
    accelerator.ddp_handler = without_broadcast(handler)


def without_broadcast(handler: Any) -> Any:
    """Returns a copy of an Accelerator's handler for DDP that leaves out the first broadcast."""
    # Before 2.6 torch cannot.
    known = inspect.signature(nn.parallel.DistributedDataParallel.__init__).parameters
    if "init_sync" not in known or not broadcasts(handler):
        return handler
    usual, own = type(handler), copy.copy(handler)

    def to_kwargs(self: Any, *args: Any, **named: Any) -> dict[str, Any]:
        return {**usual.to_kwargs(self, *args, **named), "init_sync": False}

    own.__class__ = type(usual.__name__, (usual,), {"to_kwargs": to_kwargs, "usual": handler})
    return own


def broadcasts(handler: Any) -> bool:
    """Returns whether DDP sends the whole model when an Accelerator with this handler makes it."""
    return handler is None or bool(handler.to_kwargs().get("init_sync", True))


def unequal(what: str, own: object) -> str:
    """Returns in words how a number differs between ranks, or ""; all ranks must call it."""
    found = [own] * global_place()[1]
    if len(found) > 1:
        with waiting(f"comparing the number of {what}"):
            dist.all_gather_object(found, own)
    other = next((rank for rank, theirs in enumerate(found) if theirs != found[0]), 0)
    return f"rank 0 has {found[0]} {what}, and rank {other} has {found[other]}" if other else ""


def check_same_steps(what: str, own: object) -> None:
    """Raises a ConfigError on all ranks if a trainer's would not take the same number of steps."""
    if difference := unequal(what, own):
        raise ConfigError(
            f"{difference}: one would wait for the other forever. Give all ranks the same dataset, "
            "which the trainer divides; or set max_steps, and evaluate, log and save by steps "
            "instead of epochs"
        )


def with_other_parameters(model: nn.Module, optimizer: Any) -> nn.Module:
    """Returns the model, together with what else its optimizer trains, such as a loss's weights."""
    own = {id(p) for p in model.parameters()}
    stepped = (p for group in optimizer.param_groups for p in group["params"])
    others = [p for p in stepped if id(p) not in own and p.requires_grad]
    if not others:
        return model
    # Workers compare names without a wrapper's "module.".
    return nn.ModuleDict({"module": model, "outside_the_model": nn.ParameterList(others)})


def broadcast_differing(module: nn.Module) -> None:
    """Gives all ranks those of rank 0's parameters and buffers that differ on any of them."""
    if global_place()[1] == 1:
        return
    ignored = ignored_by_ddp(module)
    named = [*module.named_parameters(), *module.named_buffers()]
    tensors = [t.detach() for name, t in named if name not in ignored]
    sums: list[list[int]] = [[]] * dist.get_world_size()
    dist.all_gather_object(sums, [piecewise.checksum(t) for t in tensors])
    with torch.no_grad():
        for tensor, *theirs in zip(tensors, *sums, strict=True):
            if len(set(theirs)) > 1:
                dist.broadcast(whole := tensor.contiguous(), 0)
                tensor.copy_(whole)
