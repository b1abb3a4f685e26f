"""Finds out from the call stack who is stepping an optimizer."""

from __future__ import annotations

import sys
import threading
from types import CodeType, FrameType
from typing import Any, NamedTuple

import torch

from thinwire.base.private_apis.torch import steppers

PLUGGED_IN = ("accelerate", "lightning", "lightning_fabric", "pytorch_lightning")
_FILE_OF_HOOKS = torch.optim.Optimizer.profile_hook_step.__code__.co_filename


class StepCall(NamedTuple):
    """A call of an optimizer's `step`, by the frame in which torch runs the hooks.

    It does not hold that frame: after an out-of-memory error, that would keep the batch alive.
    """

    thread: int
    frame_id: int
    code: CodeType

    @staticmethod
    def of_hook() -> StepCall | None:
        """Returns the call whose hook is running; None if torch has not called that hook."""
        frame: FrameType | None = sys._getframe(1)
        found = None
        while frame is not None:
            if frame.f_code.co_filename == _FILE_OF_HOOKS:
                # In compiled code, a chain of frames continues the first one.
                found = frame
            elif found is not None:
                break
            frame = frame.f_back
        return found and StepCall(threading.get_ident(), id(found), found.f_code)

    def is_running(self) -> bool:
        """Returns whether this call of `step` has neither returned nor raised."""
        frame: FrameType | None = sys._getframe(1)
        if threading.get_ident() != self.thread:
            return True  # Only its own thread may end a step.
        while frame is not None:
            if id(frame) == self.frame_id and frame.f_code is self.code:
                return True
            frame = frame.f_back
        return False


def is_in_step(optimizer: torch.optim.Optimizer) -> bool:
    """Returns whether this optimizer's own method `step` is running."""
    return any(each is optimizer for each in steppers())


def wrappers_around(optimizer: torch.optim.Optimizer) -> list[Any]:
    """Returns the wrapper optimizers, such as Lookahead, whose `step` is calling `optimizer`."""
    found: list[Any] = [optimizer]
    for each in steppers():
        holds = any(held is found[-1] for held in getattr(each, "__dict__", {}).values())
        # A trainer's `step` holds its optimizer, too, but also runs the forward pass.
        optimizes = hasattr(each, "param_groups") or hasattr(each, "zero_grad")
        # The trainers' own wrappers keep no weights, and their `step` may run a full training step.
        theirs = any(k.__module__.partition(".")[0] in PLUGGED_IN for k in type(each).__mro__)
        if holds and optimizes and not (theirs or isinstance(each, torch.nn.Module)):
            found.append(each)
    return found[1:]
