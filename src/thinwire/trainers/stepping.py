"""Finds out from the call stack who is stepping an optimizer."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from types import FrameType
from typing import Any

import torch

PLUGGED_IN = ("accelerate", "lightning", "lightning_fabric", "pytorch_lightning")


def _steppers() -> Iterator[Any]:
    """Yields the objects in whose `step` this thread is, from the inside out."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if frame.f_code.co_name == "step" and frame.f_code.co_argcount:
            yield frame.f_locals.get(frame.f_code.co_varnames[0])
        frame = frame.f_back


def is_in_step(optimizer: torch.optim.Optimizer) -> bool:
    """Returns whether this optimizer's `step` is running, as when it calls `super().step()`."""
    return any(each is optimizer for each in _steppers())


def wrappers_around(optimizer: torch.optim.Optimizer) -> list[Any]:
    """Returns the optimizers, such as Lookahead, whose `step` has called this one's."""
    found: list[Any] = [optimizer]
    for each in _steppers():
        holds = any(held is found[-1] for held in getattr(each, "__dict__", {}).values())
        # A trainer's `step` holds its optimizer, too, but also runs the forward pass.
        optimizes = hasattr(each, "param_groups") or hasattr(each, "zero_grad")
        # The trainers' own wrappers keep no weights, and may run a whole training step in theirs.
        theirs = any(k.__module__.partition(".")[0] in PLUGGED_IN for k in type(each).__mro__)
        if holds and optimizes and not (theirs or isinstance(each, torch.nn.Module)):
            found.append(each)
    return found[1:]
