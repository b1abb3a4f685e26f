"""Distinguishes the script's stack frames from the frames of its training libraries."""

from __future__ import annotations

import inspect
import traceback
from collections.abc import Iterator
from types import FrameType

from torch import Tensor

from thinwire.base.callers import package_of
from thinwire.base.private_apis.python import names_of
from thinwire.script.loops import LIBRARY_PACKAGES

TRAINERS = ("lightning", "pytorch_lightning", "transformers", "deepspeed")


def is_of_library(frame: FrameType, packages: tuple[str, ...] = TRAINERS) -> bool:
    """Returns whether a frame runs in torch, in thinwire, or in one of these packages."""
    package = package_of(frame)
    return package in LIBRARY_PACKAGES or package in packages


def frames_outside(
    packages: tuple[str, ...], first: FrameType | None = None
) -> Iterator[FrameType]:
    """Yields the active stack frames for which `is_of_library` is False, innermost first."""
    frame = first or inspect.currentframe()
    while frame is not None:
        if not is_of_library(frame, packages):
            yield frame
        frame = frame.f_back


def source_line(frame: FrameType) -> str:
    """Returns the line and the file of a frame, for a message."""
    return f"line {frame.f_lineno} of {frame.f_code.co_filename}"


def is_inside(module: str) -> bool:
    """Returns whether a function of this module is among the active calls."""
    frames = traceback.walk_stack(inspect.currentframe())
    return any(frame.f_globals.get("__name__") == module for frame, _ in frames)


def scalars_in(frame: FrameType) -> dict[str, Tensor]:
    """Returns the variables of a frame that are scalars with a graph."""
    tensors = ((name, value) for name, value in names_of(frame).items() if type(value) is Tensor)
    return {name: t for name, t in tensors if t.grad_fn is not None and t.numel() == 1}
