"""Ends a script that has lost a rank with one line: a traceback would point at the wrong place."""

from __future__ import annotations

import functools
import inspect
import sys
from types import TracebackType
from typing import Any

from thinwire.base.command import command_options
from thinwire.base.ending import is_lost_rank
from thinwire.errors import AFTER_LOSS, ConfigError, TransportError
from thinwire.transport.lanes import reason_of

ONLY_PRINT = ("sys", "torch", "exceptiongroup", "typer", "apport_python_hook")
"""Packages whose hook a script has without asking for it."""


@functools.cache
def shorten_losses() -> None:
    """Replaces `sys.excepthook`, unless the script has its own, which may report crashes."""
    usual = sys.excepthook
    if _is_of_script(usual):
        return

    def hook(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        if isinstance(error, ConfigError) and command_options().get("join"):
            # The script has never called thinwire, so its lines explain nothing.
            sys.stderr.write(f"thinwire: {error}\n")
        elif not is_lost_rank(error):
            usual(kind, error, trace)
        elif isinstance(error, TransportError):
            sys.stderr.write(f"thinwire: {kind.__name__}: {error}\n")
        else:
            sys.stderr.write(
                f"thinwire: a collective of the script lost a rank: {reason_of(error)}. "
                f"{AFTER_LOSS}\n"
            )

    sys.excepthook = hook


def _is_of_script(hook: Any) -> bool:
    package = str(getattr(hook, "__module__", "")).partition(".")[0]
    if package == "torch" and inspect.isfunction(hook):
        # `init_process_group` has wrapped the hook that it found.
        inside = inspect.getclosurevars(hook).nonlocals.values()
        return any(map(_is_of_script, filter(callable, inside)))
    return package not in ONLY_PRINT
