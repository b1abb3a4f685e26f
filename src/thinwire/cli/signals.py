"""Ctrl-C and SIGTERM, one way out for both."""

from __future__ import annotations

import signal
import sys
import threading
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager

from thinwire.base.platforms import native
from thinwire.base.text import one_line
from thinwire.errors import ThinwireError

STOPS = {signal.SIGINT: "interrupted", signal.SIGTERM: "terminated"}
AGAIN = 0.02
"""Seconds until a stop is raised again, if it came where Python ignores exceptions."""


class Interrupted(BaseException):
    """The user or the system asked the program to stop; every `with` on the way out tidies up.

    No KeyboardInterrupt, because what typer makes of that differs between its versions.

    Args:
        number: the signal.
    """

    def __init__(self, number: int) -> None:
        self.code = 128 + number
        self.notes = [STOPS[signal.Signals(number)]]
        super().__init__(number)


@contextmanager
def interruptible() -> Iterator[None]:
    """Raises `Interrupted` where either signal arrives, for the body of a `with` statement."""
    before = {number: signal.signal(number, _stop) for number in STOPS}
    hook = sys.unraisablehook

    def again(lost: sys.UnraisableHookArgs) -> None:
        # It was raised where nothing can be, in a compiler's callback or a finalizer.
        if isinstance(lost.exc_value, Interrupted):
            threading.Timer(AGAIN, native.signal_main_thread, lost.exc_value.args).start()
        else:
            hook(lost)

    sys.unraisablehook = again
    try:
        yield
    except RuntimeError as error:
        # Python before 3.12 wraps an exception that is raised while a class is made.
        if isinstance(error.__cause__, Interrupted):
            raise error.__cause__ from None
        raise
    finally:
        sys.unraisablehook = hook
        for number, handler in before.items():
            signal.signal(number, handler)


def run_program(name: str, work: Callable[[], None], kept: str = "") -> int:
    """Does a program's work and returns its exit code; prints one sentence if it fails.

    Args:
        name: of the program.
        work: what it does.
        kept: what to print if it was interrupted.
    """
    try:
        with interruptible():
            work()
    except Interrupted as stop:
        print(f"{name}: {'; '.join([*stop.notes, kept] if kept else stop.notes)}", file=sys.stderr)
        return stop.code
    except ThinwireError as error:
        print(f"{name}: {one_line(error)}", file=sys.stderr)
        return 2
    return 0


@contextmanager
def signals_deferred(numbers: Collection[int] = STOPS) -> Iterator[None]:
    """Lets signals wait until the body of a `with` statement is done; what it starts has none.

    Args:
        numbers: of the signals.
    """
    came: list[int] = []
    before = {number: signal.getsignal(number) for number in numbers}
    try:
        with native.signals_blocked(numbers):
            try:
                for number in numbers:
                    # It may come to another thread, and Python then handles it in this one.
                    signal.signal(number, lambda number, _: came.append(number))
                yield
            finally:
                for number, handler in before.items():
                    signal.signal(number, handler)
    finally:
        if came:
            signal.raise_signal(came[0])


def _stop(number: int, frame: object) -> None:
    del frame
    raise Interrupted(number)
