"""Turns Ctrl-C and SIGTERM into one exception, so that both get the same cleanup."""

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
RETRY_DELAY = 0.02
"""Seconds until a signal is sent again, if it arrived where Python ignores exceptions."""


class Interrupted(BaseException):
    """The user or the system has asked the program to stop. Context managers then clean up.

    This is not a KeyboardInterrupt, because typer's versions handle that differently.

    Args:
        number: the signal's number.
    """

    def __init__(self, number: int) -> None:
        self.code = 128 + number
        self.notes = [STOPS[signal.Signals(number)]]
        super().__init__(number)


@contextmanager
def interruptible() -> Iterator[None]:
    """Makes SIGINT and SIGTERM raise `Interrupted` inside a `with` block."""
    old_handlers = {number: signal.signal(number, _stop) for number in STOPS}
    old_hook = sys.unraisablehook

    def raise_again(unraisable: sys.UnraisableHookArgs) -> None:
        # Python discards an exception that is raised in a compiler's callback or a finalizer.
        if isinstance(unraisable.exc_value, Interrupted):
            threading.Timer(
                RETRY_DELAY, native.signal_main_thread, unraisable.exc_value.args
            ).start()
        else:
            old_hook(unraisable)

    sys.unraisablehook = raise_again
    try:
        yield
    finally:
        sys.unraisablehook = old_hook
        for number, handler in old_handlers.items():
            signal.signal(number, handler)


def run_program(name: str, work: Callable[[], None], interrupt_note: str = "") -> int:
    """Does a program's work and returns its exit code; prints one sentence if it fails.

    Args:
        name: the program's name, which prefixes the message.
        work: the program's main function.
        interrupt_note: a text to add to the message if the program is interrupted.
    """
    try:
        with interruptible():
            work()
    except Interrupted as stop:
        notes = [*stop.notes, interrupt_note] if interrupt_note else stop.notes
        print(f"{name}: {'; '.join(notes)}", file=sys.stderr)
        return stop.code
    except ThinwireError as error:
        print(f"{name}: {one_line(error)}", file=sys.stderr)
        return 2
    return 0


@contextmanager
def signals_deferred(numbers: Collection[int] = STOPS) -> Iterator[None]:
    """Defers signals until the end of a `with` block.

    Threads and processes that the block starts inherit the mask that blocks these signals.

    Args:
        numbers: the numbers of the signals to defer.
    """
    received: list[int] = []
    old_handlers = {number: signal.getsignal(number) for number in numbers}
    try:
        with native.signals_blocked(numbers):
            try:
                for number in numbers:
                    # Another thread may receive the signal, and Python then handles it in this one.
                    signal.signal(number, lambda number, _: received.append(number))
                yield
            finally:
                for number, handler in old_handlers.items():
                    signal.signal(number, handler)
    finally:
        if received:
            signal.raise_signal(received[0])


def _stop(number: int, frame: object) -> None:
    del frame
    raise Interrupted(number)
