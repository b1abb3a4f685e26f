"""Ends a script with one line, where a traceback would point at the wrong place.

That is so if it has lost a rank, and for any error of thinwire in a script that never named it.
"""

from __future__ import annotations

import functools
import inspect
import linecache
import re
import sys
import traceback
from types import TracebackType
from typing import Any

from thinwire.base.command import command_options
from thinwire.base.ending import is_lost_rank
from thinwire.errors import AFTER_LOSS, ThinwireError, TransportError
from thinwire.transport.lanes import reason_of

ONLY_PRINT = ("sys", "torch", "exceptiongroup", "typer", "apport_python_hook")
"""Packages whose hook a script has without asking for it."""
_IMPORT = re.compile(r"\s*(import|from)\b.*\bthinwire\b")


@functools.cache
def shorten_losses() -> None:
    """Replaces `sys.excepthook`, unless the script has its own, which may report crashes."""
    usual = sys.excepthook
    if _is_of_script(usual):
        return

    def hook(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        if not is_lost_rank(error):
            if isinstance(error, ThinwireError) and command_options() and not _names_us(trace):
                sys.stderr.write(f"thinwire: {error}\n")
            else:
                usual(kind, error, trace)
        elif isinstance(error, TransportError):
            sys.stderr.write(f"thinwire: {kind.__name__}: {error}\n")
        else:
            sys.stderr.write(
                f"thinwire: a collective of the script lost a rank: {reason_of(error)}. "
                f"{AFTER_LOSS}\n"
            )

    sys.excepthook = hook


def _names_us(trace: TracebackType | None) -> bool:
    """Returns whether one of the script's files in a traceback has imported thinwire."""
    if command_options().get("join"):
        return False  # A script that uses thinwire itself is refused there.
    return any(
        _IMPORT.match(line)
        for frame, _ in traceback.walk_tb(trace)
        if frame.f_globals.get("__name__", "").partition(".")[0] != "thinwire"
        for line in linecache.getlines(frame.f_code.co_filename)
    )


def _is_of_script(hook: Any) -> bool:
    package = str(getattr(hook, "__module__", "")).partition(".")[0]
    if package == "torch" and inspect.isfunction(hook):
        # `init_process_group` has wrapped the hook that it found.
        inside = inspect.getclosurevars(hook).nonlocals.values()
        return any(map(_is_of_script, filter(callable, inside)))
    return package not in ONLY_PRINT
