"""The log and the warnings that a program sees."""

from __future__ import annotations

import logging
import sys
import warnings

from thinwire.base.command import command_options

LOG = logging.getLogger("thinwire")


def warn(text: str) -> None:
    """Warns, with the line of the user's program that led here."""
    frame, level = sys._getframe(1), 1
    while frame.f_back is not None and _is_library(frame.f_globals.get("__name__", "")):
        frame, level = frame.f_back, level + 1
    warnings.warn(text, UserWarning, stacklevel=level + 1)


def show_log() -> None:
    """Shows thinwire's log, a few lines a run, if the program has not set up logging itself.

    A script under `thinwire run` knows nothing of this log, so its `basicConfig()` hides no line.
    """
    if not (LOG.handlers or LOG.level) and (command_options() or not logging.getLogger().handlers):
        screen = _Screen()
        screen.setFormatter(logging.Formatter("thinwire: %(message)s"))
        LOG.addHandler(screen)
        LOG.setLevel(logging.INFO)


class _Screen(logging.StreamHandler):  # type: ignore[type-arg]
    """Writes to standard error until the program sets up logging of its own."""

    def emit(self, record: logging.LogRecord) -> None:
        if not logging.getLogger().handlers:
            super().emit(record)


def _is_library(module: str) -> bool:
    return module.partition(".")[0] in (
        "thinwire",
        "thinwire_cli",
        "torch",
        "contextlib",
        "functools",
    )
