"""Tells which package a stack frame belongs to."""

from __future__ import annotations

from functools import cache
from types import FrameType

COMMANDS = "thinwire.cli"


def package_of(frame: FrameType) -> str:
    """Returns the top-level package of the code that a frame runs.

    `thinwire.cli` counts as a separate package. Its demos have training loops, which call the
    library as a user's script does.
    """
    return _package_in(str(frame.f_globals.get("__name__", "")))


@cache
def _package_in(module: str) -> str:
    return COMMANDS if module.startswith(COMMANDS) else module.partition(".")[0]
