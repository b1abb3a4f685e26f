"""Finds out whether an error ends the program, for the code that runs at its end."""

from __future__ import annotations

import functools
import re
import sys
from threading import current_thread, main_thread
from typing import Any, NoReturn

from thinwire.errors import PeerLost, RoundTimeout

_EXITS: list[SystemExit] = []


@functools.cache
def watch_exit() -> None:
    """Notes an exit with an error code from now on, which functions of `atexit` cannot see."""
    usual = sys.exit

    @functools.wraps(usual)
    def noted(code: Any = None, /) -> NoReturn:
        if current_thread() is main_thread():
            _EXITS[:] = [SystemExit(code)] if code else []
        usual(code)

    sys.exit = noted


def forget_exit() -> None:
    """Notes that the program still trains, so it has caught any exit."""
    _EXITS.clear()


def ending_error() -> BaseException | None:
    """Returns the error that has ended the program, or is about to; None if there is none."""
    error = sys.exc_info()[1] or next(iter(_EXITS), None)
    if isinstance(error, SystemExit):
        return error if error.code else None
    # An interactive session goes on after an error.
    return error or (None if hasattr(sys, "ps1") else getattr(sys, "last_value", None))


def has_failed() -> bool:
    """Returns whether an error has ended the program, or is about to."""
    return ending_error() is not None


def is_lost_rank(error: BaseException | None) -> bool:
    """Returns whether an error tells of a lost rank, in a round or in one of Gloo's collectives."""
    if isinstance(error, RuntimeError):
        return bool(re.match(r"\[\S*gloo\S*\] .*Connection (closed|reset) by peer", str(error)))
    return isinstance(error, (PeerLost, RoundTimeout))
