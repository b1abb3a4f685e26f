"""Finds the optimizer and the loss scale behind the wrappers of Accelerate and Fabric."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch.optim import Optimizer

from thinwire.base.private_apis.lightning import scaler_of_fabric


def unwrapped(obj: Any) -> Any:
    """Returns the optimizer to which a wrapper delegates its steps and state; else `obj`."""
    while isinstance(obj, Optimizer) and "param_groups" not in vars(obj):
        inner = getattr(obj, "optimizer", None)
        if not isinstance(inner, Optimizer):
            break
        obj = inner
    return obj


def unwrapped_objects(objects: Sequence[Any]) -> list[Any]:
    """Returns the objects without their wrappers, followed by the wrappers' `GradScaler`."""
    inner_objects = [unwrapped(obj) for obj in objects]
    wrappers = [obj for obj, inner in zip(objects, inner_objects, strict=True) if obj is not inner]
    if wrappers and not any(isinstance(obj, torch.amp.GradScaler) for obj in inner_objects):
        # Machines may differ in their precision, but must have the same objects.
        inner_objects.append(
            _wrapper_scaler(wrappers[0]) or torch.amp.GradScaler("cpu", enabled=False)
        )
    return inner_objects


def _wrapper_scaler(wrapper: Optimizer) -> Any:
    if type(wrapper).__name__.startswith("Fabric"):
        return scaler_of_fabric(wrapper)
    return getattr(wrapper, "scaler", None)
