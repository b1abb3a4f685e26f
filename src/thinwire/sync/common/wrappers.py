"""Finds the optimizer and the loss scale behind the wrappers of Accelerate and Fabric."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch.optim import Optimizer

from thinwire.base.private_apis.lightning import scaler_of_fabric


def unwrapped(given: Any) -> Any:
    """Returns the optimizer to which a wrapper delegates its steps and state; else `given`."""
    while isinstance(given, Optimizer) and "param_groups" not in vars(given):
        inner = getattr(given, "optimizer", None)
        if not isinstance(inner, Optimizer):
            break
        given = inner
    return given


def unwrapped_objects(objects: Sequence[Any]) -> list[Any]:
    """Returns the objects without their wrappers, followed by the wrappers' `GradScaler`."""
    found = [unwrapped(each) for each in objects]
    wrappers = [each for each, inner in zip(objects, found, strict=True) if each is not inner]
    if wrappers and not any(isinstance(each, torch.amp.GradScaler) for each in found):
        # Machines may differ in their precision, but must have the same objects.
        found.append(_scaler_of(wrappers[0]) or torch.amp.GradScaler("cpu", enabled=False))
    return found


def _scaler_of(wrapper: Optimizer) -> Any:
    if type(wrapper).__name__.startswith("Fabric"):
        return scaler_of_fabric(wrapper)
    return getattr(wrapper, "scaler", None)
