"""The log that a program sees; `warning.py` has the warnings."""

from __future__ import annotations

import logging
import sys
from contextlib import ExitStack, suppress

from thinwire.base.command import command_options

LOG = logging.getLogger("thinwire")


def detail(text: str, *values: object) -> None:
    """Logs a detail at the debug level, or at the info level if the command has `--log`."""
    LOG.log(logging.INFO if command_options().get("log") else logging.DEBUG, text, *values)


def for_own_code(text: str, *values: object) -> None:
    """Logs at the info level if a program calls thinwire itself; a `detail` in `thinwire run`."""
    (detail if command_options() else LOG.info)(text, *values)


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
