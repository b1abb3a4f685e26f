"""Builds a miniature of an optimizer: the same class and settings, with tiny parameters.

The miniature shares no object with the real optimizer, so its steps cannot affect the model.
Objects that cannot be copied are left out, and a miniature that needs one fails in its first step.
"""

from __future__ import annotations

import copy
import random
import warnings
from collections import defaultdict, deque
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from enum import Enum
from itertools import accumulate
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from thinwire.base import host
from thinwire.base.global_rngs import HOST_RNGS, device_rngs, seeded
from thinwire.base.private_apis.torch import (
    allow_hooks,
    eagerly,
    is_hook_table,
    without_collectives,
)
from thinwire.local_steps.worker.held import params_of
from thinwire.local_steps.worker.site import local

SIDE, DEEPEST = 8, 8
"""The longest side of a miniature's tensors, and the maximum depth to which objects are copied."""
SMALL = 4096
"""The maximum number of elements in other tensors that get copied, such as counters and tables."""
SHARED = (
    type(None), bool, int, float, complex, str, bytes, type, Enum, ModuleType, BuiltinFunctionType,
    np.generic, torch.dtype, torch.device,
)  # fmt: skip


def small_shape(p: Tensor) -> list[int]:
    """Returns the shape of a parameter's miniature."""
    return [min(n, SIDE if axis < 2 else 3) for axis, n in enumerate(p.shape)]


def miniature(
    inner: torch.optim.Optimizer,
    small: list[Tensor],
    weights: Mapping[int, list[Tensor]],
    fresh: bool,
) -> torch.optim.Optimizer:
    """Returns a miniature of an optimizer.

    Args:
        inner: the optimizer.
        small: a small replacement for each of the optimizer's parameters.
        weights: maps the address of each tensor that holds weights to its parameter and the
            following parameters, which a flat buffer holds, too. Any other tensor with a
            parameter's shape is replaced by zeros.
        fresh: whether to empty the state, for an optimizer that creates it in its first step.
    """
    params, device = params_of(inner), small[0].device
    made: dict[int, Any] = dict(zip(map(id, params), small, strict=True))
    shapes, identities = {p.shape for p in params}, {t: id(p) for t, p in made.items()}

    def of_tensor(value: Tensor) -> Any:
        if owners := weights.get(local(value).data_ptr()):
            if value.shape == owners[0].shape:
                return made[id(owners[0])].detach().clone()
            ends = accumulate(p.numel() for p in owners)
            inside = [p for p, end in zip(owners, ends, strict=True) if end <= value.numel()]
            return torch.cat([made[id(p)].detach().flatten() for p in inside])
        there = host.CPU if value.device == host.CPU else device
        if value.dim() and value.shape in shapes:
            dtype = torch.float32 if value.is_floating_point() else value.dtype
            return torch.zeros(small_shape(value), dtype=dtype, device=there)
        return value.detach().to(there, copy=True) if value.numel() <= SMALL else object()

    def of_module(module: nn.Module) -> Any:
        # bitsandbytes looks up the weights of the embeddings that a Trainer has named, even frozen.
        own = {
            name: made[id(p)] if id(p) in identities else torch.zeros(small_shape(p), device=device)
            for name, p in module.named_parameters(recurse=False, remove_duplicate=False)
        }
        return type("Layer", (), own)()

    def of_object(value: Any, depth: int) -> Any:
        kind = type(value)
        if isinstance(value, nn.Module):
            return of_module(value)
        # A copy of an object with a finalizer would free the real object's resources.
        if hasattr(kind, "__del__") or kind.__new__ is not _NEW:
            return object()
        new = made[id(value)] = object.__new__(kind)
        if fresh and isinstance(value, torch.optim.Optimizer) and id(value.state) not in made:
            flags = {p: _flags(each) for p, each in value.state.items()}
            made[id(value.state)] = defaultdict(
                dict, {made[id(p)]: each for p, each in flags.items() if id(p) in made and each}
            )
        for name, each in getattr(value, "__dict__", {}).items():
            # A scheduler replaces `step` on the instance with a function that steps the original.
            if not (is_hook_table(name) or callable(getattr(kind, name, None))):
                vars(new)[name] = None if name in SCALING else copied(each, depth + 1)
        if isinstance(new, torch.optim.Optimizer):
            allow_hooks(new)
        return new

    def copied(value: Any, depth: int) -> Any:
        if isinstance(value, SHARED):
            return identities.get(value, value) if type(value) is int else value
        if id(value) not in made:
            made[id(value)] = object() if depth > DEEPEST else anew(value, depth)
        return made[id(value)]

    def anew(value: Any, depth: int) -> Any:
        if isinstance(value, Tensor):
            return of_tensor(value)
        if isinstance(value, dict):
            items = {copied(k, depth + 1): copied(v, depth + 1) for k, v in value.items()}
            return (
                defaultdict(value.default_factory, items) if type(value) is defaultdict else items
            )
        if type(value) in (list, tuple, set, deque):
            return type(value)(copied(each, depth + 1) for each in value)
        if isinstance(value, MethodType):
            return MethodType(value.__func__, copied(value.__self__, depth + 1))
        if isinstance(value, FunctionType):
            # A closure may hold the real model, unless a decorator has made it.
            return object() if "<locals>" in value.__qualname__ and value.__closure__ else value
        if isinstance(value, random.Random | torch.Generator):
            return copy.deepcopy(value)
        return of_object(value, depth)

    found: torch.optim.Optimizer = copied(inner, 0)
    return found


_NEW: Any = object.__new__
SCALING = ("grad_scale", "found_inf")
"""The attributes that a `GradScaler` sets on an optimizer during its step."""


def _flags(state: Any) -> dict[str, Any]:
    """Returns the settings in a parameter's state, such as which update rule it uses."""
    items = state.items() if isinstance(state, dict) else ()
    return {name: value for name, value in items if isinstance(value, bool | str)}


@contextmanager
def isolated(device: torch.device) -> Iterator[None]:
    """Lets a miniature step without collectives, warnings or changes to the global RNG state."""
    # All ranks must get the same result, even for an optimizer that uses random numbers.
    rngs = [*HOST_RNGS, *device_rngs(device)]
    with seeded(rngs, 0), warnings.catch_warnings(), without_collectives(), eagerly():
        warnings.simplefilter("ignore")
        yield
