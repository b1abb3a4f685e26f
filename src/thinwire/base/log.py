"""The log that a program sees; `warning.py` has the warnings."""

from __future__ import annotations

import logging
import re
import sys
from collections.abc import Sequence
from contextlib import ExitStack, suppress

from thinwire.base.command import command_options, started_machines

LOG = logging.getLogger("thinwire")
_MACHINES = re.compile(
    r"\b[Mm]achine (\d+)\b(?! of \d)|\b[Mm]achines \[?(\d+(?:(?:, | and )\d+)*)\b\]?"
)


def detail(text: str, *values: object) -> None:
    """Logs a detail at the debug level, or at the info level if the command has `--log`."""
    LOG.log(logging.INFO if command_options().get("log") else logging.DEBUG, text, *values)


def routine(text: str, *values: object) -> None:
    """Logs an ordinary event. It is a `detail` with `--hosts`, whose one terminal says little."""
    (LOG.info if started_machines() is None else detail)(text, *values)


def with_host_names(text: str, names: Sequence[str]) -> str:
    """Replaces the machines' numbers in a message with their names.

    Example:
        >>> with_host_names("machine 1 waits for machines [0, 2]", ["desk", "pc2", "pc3"])
        'pc2 waits for desk, pc3'
        >>> with_host_names("machines 0 and 1 differ", ["desk", "pc2"])
        'desk and pc2 differ'
    """

    def replace(match: re.Match[str]) -> str:
        numbers = match[1] or match[2]
        if max(map(int, re.findall(r"\d+", numbers))) >= len(names):
            return match[0]
        return re.sub(r"\d+", lambda number: names[int(number[0])], numbers)

    return _MACHINES.sub(replace, text)


def with_own_names(text: str) -> str:
    """Applies `with_host_names` if `--hosts` has started this process's run."""
    machines = started_machines()
    return text if machines is None else with_host_names(text, machines.names)


def _name_machines(record: logging.LogRecord) -> bool:
    # The protocols that write the messages know a machine only by its number.
    if started_machines() is not None:
        record.msg = with_own_names(record.getMessage())
        record.args = ()
    return True


LOG.addFilter(_name_machines)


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
