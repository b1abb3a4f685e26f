"""Ends a script that has lost a rank with one line: a traceback would point at the wrong place."""

from __future__ import annotations

import functools
import sys
from types import TracebackType

from thinwire.base.command import command_options
from thinwire.base.ending import is_lost_rank
from thinwire.errors import AFTER_LOSS, ConfigError, TransportError
from thinwire.transport.lanes import reason_of


@functools.cache
def shorten_losses() -> None:
    """Replaces `sys.excepthook`, unless the script has its own, which may report crashes."""
    usual = sys.excepthook
    if str(getattr(usual, "__module__", "")).partition(".")[0] not in ("sys", "torch"):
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
