"""The log and the warnings that a program sees."""

from __future__ import annotations

import logging
import sys
import warnings
from contextlib import ExitStack, suppress

from thinwire.base.command import command_options

LOG = logging.getLogger("thinwire")


def warn(text: str) -> None:
    """Warns, with the line of the user's program that led here."""
    frame, level = sys._getframe(1), 1
    while frame.f_back is not None and _is_library(frame.f_globals.get("__name__", "")):
        frame, level = frame.f_back, level + 1
    warnings.warn(text, UserWarning, stacklevel=level + 1)


def detail(text: str, *values: object) -> None:
    """Logs what few readers need: at the debug level, unless the command has `--log`."""
    LOG.log(logging.INFO if command_options().get("log") else logging.DEBUG, text, *values)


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
        if logging.getLogger().handlers:
            return
        with ExitStack() as bars:
            # Progress bars are cleared, and drawn again below. Another thread may be ending one.
            with suppress(AttributeError, KeyError, RuntimeError):
                tqdm = sys.modules["tqdm"].tqdm
                bars.enter_context(tqdm.external_write_mode(self.stream, nolock=True))
            super().emit(record)


def _is_library(module: str) -> bool:
    return module.partition(".")[0] in (
        "thinwire",
        "thinwire_cli",
        "torch",
        "contextlib",
        "functools",
    )
