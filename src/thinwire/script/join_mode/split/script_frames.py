"""Distinguishes the script's stack frames from the frames of its training libraries."""

from __future__ import annotations

import inspect
import traceback
from collections.abc import Iterator
from functools import partial
from types import FrameType, FunctionType
from typing import Any

from torch import Tensor, nn

from thinwire.base.callers import package_of
from thinwire.base.private_apis.python import names_of
from thinwire.coordination.machine.inputs import is_of_user
from thinwire.script.loops import LIBRARY_PACKAGES

TRAINERS = ("lightning", "pytorch_lightning", "transformers", "deepspeed")
OWN_TRAINERS = (*TRAINERS, "keras", "trl", "ultralytics")
"""Packages whose loops divide each metric by the number of samples that they have received."""
FIXED_LOSSES = (*OWN_TRAINERS, "peft", "lightning_fabric", "lightning_utilities")
"""Packages that choose the terms of a loss by fixed settings, such as `num_labels`."""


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


def script_line() -> str:
    """Names the line of the script that is running, even if a trainer has called it."""
    frame = next(frames_outside(TRAINERS), None)
    return "the script" if frame is None else source_line(frame)


def line_of_unread_library() -> str:
    """Names the line that has called torch, unless it is the user's or a trainer's."""
    frame = next(frames_outside(()), None)
    if frame is None or is_of_user(frame.f_code.co_filename) or package_of(frame) in OWN_TRAINERS:
        return ""
    return source_line(frame)


def source_line(frame: FrameType) -> str:
    """Returns the line and the file of a frame, for a message."""
    return f"line {frame.f_lineno} of {frame.f_code.co_filename}"


def is_inside(module: str) -> bool:
    """Returns whether a function of this module is among the active calls."""
    frames = traceback.walk_stack(inspect.currentframe())
    return any(frame.f_globals.get("__name__") == module for frame, _ in frames)


def is_stateless_callable(value: Any) -> bool:
    """Returns whether a value may be a loss function, as opposed to a model."""
    kind = type(value)  # `isinstance` would ask a lazy object for its class.
    if issubclass(kind, nn.Module):
        return next(value.parameters(), None) is None
    return issubclass(kind, FunctionType | partial)


def functions_of_script() -> frozenset[tuple[str, object]]:
    """Returns each name under which the running script holds a function, and that one's code."""
    variables = (item for frame in frames_outside(OWN_TRAINERS) for item in names_of(frame).items())
    functions = ((name, value) for name, value in variables if is_stateless_callable(value))
    return frozenset((name, _code_or_class(function)) for name, function in functions)


def _code_or_class(function: Any) -> object:
    if isinstance(function, partial):
        return _code_or_class(function.func)
    return function.__code__ if isinstance(function, FunctionType) else type(function)


def scalars_in(frame: FrameType) -> dict[str, Tensor]:
    """Returns the variables of a frame that are scalars with a graph."""
    tensors = ((name, value) for name, value in names_of(frame).items() if type(value) is Tensor)
    return {name: t for name, t in tensors if t.grad_fn is not None and t.numel() == 1}
