"""Finds objects of other libraries that nothing refers to, by looking through all objects."""

from __future__ import annotations

import gc
from collections.abc import Sequence
from typing import TypeVar

import torch.distributed as dist
from torch import Tensor, nn

T = TypeVar("T")


def gradient_senders(
    params: Sequence[Tensor], across: Sequence[int]
) -> list[nn.parallel.DistributedDataParallel]:
    """Returns the DDP modules that send gradients of these parameters between the same ranks.

    Such a module may be made before or after the optimizer, and leaves no mark on the parameters.
    So this looks once through all objects of the program.

    Args:
        params: the model's parameters.
        across: the ranks that exchange rounds, as numbered among all processes.
    """
    ours, ranks, found = {id(p) for p in params}, set(across), []
    for held in objects_of(nn.parallel.DistributedDataParallel, next(iter(params), None)):
        theirs = set(dist.get_process_group_ranks(held.process_group))
        shares = len(ranks & theirs) > 1 and any(id(p) in ours for p in held.parameters())
        if shares and held.require_backward_grad_sync:
            found.append(held)
    return found


def objects_of(kind: type[T], made_after: object) -> list[T]:
    """Returns all objects of a class that exist in the program, also after `gc.freeze()`.

    Args:
        kind: their class.
        made_after: an object that is as old as those that matter, or older. If it is not frozen,
            neither are they, and frozen objects are not searched. To search them freezes all
            objects that exist now, so that cycles among these are never freed.
    """
    everything = gc.get_objects()
    if not any(held is made_after for held in everything) and gc.get_freeze_count():
        # Frozen objects cannot be listed, and only all objects together can be frozen again.
        gc.unfreeze()
        everything = gc.get_objects()
        gc.freeze()
    # Not isinstance: it asks lazy objects for their class, and some of them then import modules.
    # Not issubclass: for an abstract class it takes a second per million objects.
    return [held for held in everything if kind in type(held).__mro__]
