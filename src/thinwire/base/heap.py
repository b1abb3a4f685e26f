"""Finds other libraries' objects to which thinwire has no reference, by scanning the heap."""

from __future__ import annotations

import gc
import sys
import traceback
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import compress, repeat
from operator import is_
from types import FunctionType, ModuleType
from typing import Any

import torch.distributed as dist
from torch import Tensor, nn

from thinwire.base.private_apis.python import variables_of
from thinwire.base.private_apis.torch import is_known

KEEPS_GRADIENTS = "keeps_gradients"
"""The name of an attribute that marks a DDP wrapper whose forward pass prepares no all-reduce."""
MAX_REFERENCES = 5
MAX_HELD = 200
"""A search follows this many references in a row, and this many of each object's."""
_CODE_TYPES = (ModuleType, FunctionType, type)
_SEARCH: list[list[nn.Module]] = []
"""The modules that the heap search has found, for each open `one_search` block."""
Wrapper = nn.parallel.DistributedDataParallel


def wrappers_of(params: Sequence[Tensor], across: Sequence[int]) -> list[Wrapper]:
    """Returns the DDP modules around these parameters whose process group has other workers.

    Such a module may be made before or after the optimizer, and leaves no mark on the parameters.
    So this looks once through all objects of the program.

    Args:
        params: the model's parameters.
        across: the global ranks that exchange rounds.
    """
    found = objects_of(Wrapper, next(iter(params), None)) if len(across) > 1 else []
    return [held for held in found if wraps(held, held, params, across)]


def wraps(
    wrapper: Wrapper, module: nn.Module, params: Sequence[Tensor], across: Sequence[int]
) -> bool:
    """Returns whether `wrapper`, around `module`, would sync any of `params` among workers."""
    group, ours = getattr(wrapper, "process_group", None), {id(p) for p in params}
    if group is None or not is_known(group):
        return False
    shares = len({*across} & {*dist.get_process_group_ranks(group)}) > 1
    return shares and any(id(p) in ours for p in module.parameters())


def gradient_senders(params: Sequence[Tensor], across: Sequence[int]) -> list[Wrapper]:
    """Returns the DDP modules found by `wrappers_of` that all-reduce gradients."""
    found = wrappers_of(params, across)
    return [w for w in found if w.require_backward_grad_sync and not hasattr(w, KEEPS_GRADIENTS)]


def reachable_from_stack[T](kind: type[T]) -> list[T]:
    """Returns the objects of a class that the running functions' variables lead to in a few steps.

    Unlike `objects_of`, this also finds objects that the garbage collector does not track.
    """
    level: list[object] = []
    for frame, _ in traceback.walk_stack(sys._getframe()):
        level += [*variables_of(frame), *frame.f_globals.values()]
    seen: dict[int, object] = {}
    for _ in range(MAX_REFERENCES):
        new = {id(each): each for each in level if id(each) not in seen}
        seen |= new
        holders = (each for each in new.values() if not issubclass(type(each), _CODE_TYPES))
        level = [held for each in holders for held in gc.get_referents(each)[:MAX_HELD]]
    found: list[Any] = [each for each in seen.values() if issubclass(type(each), kind)]
    return found


def objects_of[T](kind: type[T], made_after: object) -> list[T]:
    """Returns all objects of a class that exist in the program, also after `gc.freeze()`.

    Args:
        kind: the class to search for.
        made_after: an object that is at least as old as the objects of interest. If it is not
            frozen, neither are they, and frozen objects are not searched. Searching frozen objects
            freezes all objects that exist now, so that cycles among them are never freed.
    """
    everything = gc.get_objects()
    # Not gc.get_freeze_count(), which visits every frozen object. Any freeze includes sys.modules.
    oldest = made_after if gc.is_tracked(made_after) else sys.modules
    if not any(map(is_, everything, repeat(oldest))):
        # Frozen objects cannot be listed, and only all objects together can be frozen again.
        gc.unfreeze()
        everything = gc.get_objects()
        gc.freeze()
    # Not isinstance: it asks lazy objects for their class, and some of them then import modules.
    # Not issubclass: for an abstract class it takes a second per million objects.
    matches = map(type.__subclasscheck__, repeat(kind), map(type, everything))
    return list(compress(everything, matches))


def modules_on_heap(made_after: object) -> list[nn.Module]:
    """Returns all modules that exist in the program; `made_after` is as for `objects_of`."""
    if _SEARCH and _SEARCH[-1]:
        return _SEARCH[-1]
    modules = objects_of(nn.Module, made_after)
    if _SEARCH:
        _SEARCH[-1] = modules
    return modules


@contextmanager
def one_search() -> Iterator[None]:
    """Caches `modules_on_heap` for the duration of a block. The block must not create modules."""
    _SEARCH.append([])
    try:
        yield
    finally:
        _SEARCH.pop()
