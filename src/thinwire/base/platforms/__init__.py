"""All code that differs between operating systems. No other module checks the platform.

    posix.py, windows.py             files, processes and signals; `native` is this system's
    posix_tree.py, windows_tree.py   a command with all its processes; tree.py has this system's
    keeper.py                        the process that stands between posix_tree.py and the command
    linux.py                         Linux-only features; elsewhere these functions find nothing
    overlay.py, landlock.py          Linux: a command whose writes stay private, or are confined

The two modules of a pair have the same public names. posix.py and posix_tree.py say what each must
do, and the modules for Windows say only how they differ.
"""

from __future__ import annotations

import signal
import sys

if sys.platform == "win32":
    from thinwire.base.platforms import windows as native
else:
    from thinwire.base.platforms import posix as native

__all__ = ["STOP_SIGNALS", "native", "signals_named"]


def signals_named(*names: str) -> tuple[signal.Signals, ...]:
    """Returns the signals with these names, leaving out any that this system lacks."""
    return tuple(signal.Signals[name] for name in names if name in signal.Signals.__members__)


STOP_SIGNALS = signals_named("SIGINT", "SIGTERM", "SIGHUP", "SIGQUIT", "SIGBREAK")
"""The signals that tell a program to stop."""
