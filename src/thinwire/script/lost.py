"""Prints a one-line error in place of a traceback that would point at the wrong code.

This applies when a rank is lost, and to any thinwire error in a script that does not import it.
"""

from __future__ import annotations

import atexit
import functools
import inspect
import linecache
import re
import sys
import traceback
from types import TracebackType
from typing import Any

from thinwire.base.callers import package_of
from thinwire.base.command import command_options
from thinwire.base.ending import is_lost_rank
from thinwire.base.log import with_own_names
from thinwire.errors import AFTER_LOSS, ThinwireError, TransportError
from thinwire.transport.ranks.lanes import reason_of

DEFAULT_HOOK_PACKAGES = (
    "sys", "torch", "exceptiongroup", "typer", "apport_python_hook", "thinwire", "thinwire_startup",
)  # fmt: skip
"""Packages that install a `sys.excepthook` without the script asking for one."""
_IMPORT = re.compile(r"\s*(import|from)\b.*\bthinwire\b")


@functools.cache
def install_excepthook() -> None:
    """Replaces `sys.excepthook`, unless the script has its own, which may report crashes."""
    previous_hook = sys.excepthook
    if _is_custom_hook(previous_hook):
        return

    def hook(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        if not is_lost_rank(error):
            is_thinwire_error = isinstance(error, ThinwireError)
            if is_thinwire_error and command_options() and not _script_imports_thinwire(trace):
                sys.stderr.write(f"thinwire: {with_own_names(str(error))}\n")
                if command_options().get("join"):
                    # torch can abort if only Python's last collection frees a step's tensors.
                    atexit.register(traceback.clear_frames, trace)
            else:
                previous_hook(kind, error, trace)
        elif isinstance(error, TransportError):
            sys.stderr.write(f"thinwire: {kind.__name__}: {error}\n")
        else:
            sys.stderr.write(
                f"thinwire: a collective of the script lost a rank: {reason_of(error)}. "
                f"{AFTER_LOSS}\n"
            )

    sys.excepthook = hook


def _script_imports_thinwire(trace: TracebackType | None) -> bool:
    """Returns whether one of the script's files in a traceback imports thinwire."""
    if command_options().get("join"):
        return False  # In join mode, errors come from the command and not from the script's calls.
    return any(
        _IMPORT.match(line)
        for frame, _ in traceback.walk_tb(trace)
        if package_of(frame) != "thinwire"
        for line in linecache.getlines(frame.f_code.co_filename)
    )


def _is_custom_hook(hook: Any) -> bool:
    """Returns whether the script has chosen this exception hook itself."""
    package = str(getattr(hook, "__module__", "")).partition(".")[0]
    if package == "torch" and inspect.isfunction(hook):
        # `init_process_group` has wrapped the hook that it found.
        captured = inspect.getclosurevars(hook).nonlocals.values()
        return any(_is_custom_hook(value) for value in captured if callable(value))
    return package not in DEFAULT_HOOK_PACKAGES
