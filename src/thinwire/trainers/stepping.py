"""Finds out from the call stack who is stepping an optimizer."""

from __future__ import annotations

from typing import Any

import torch

from thinwire.internals.torch import steppers

PLUGGED_IN = ("accelerate", "lightning", "lightning_fabric", "pytorch_lightning")


def is_in_step(optimizer: torch.optim.Optimizer) -> bool:
    """Returns whether this optimizer's `step` is running, as when it calls `super().step()`."""
    return any(each is optimizer for each in steppers())


def wrappers_around(optimizer: torch.optim.Optimizer) -> list[Any]:
    """Returns the optimizers, such as Lookahead, whose `step` has called this one's."""
    found: list[Any] = [optimizer]
    for each in steppers():
        holds = any(held is found[-1] for held in getattr(each, "__dict__", {}).values())
        # A trainer's `step` holds its optimizer, too, but also runs the forward pass.
        optimizes = hasattr(each, "param_groups") or hasattr(each, "zero_grad")
        # The trainers' own wrappers keep no weights, and may run a whole training step in theirs.
        theirs = any(k.__module__.partition(".")[0] in PLUGGED_IN for k in type(each).__mro__)
        if holds and optimizes and not (theirs or isinstance(each, torch.nn.Module)):
            found.append(each)
    return found[1:]
