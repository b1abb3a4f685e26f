"""Holds Ctrl-C, SIGTERM and SIGHUP back until the current step is complete.

In the middle of a step, the weights, the optimizer and the scheduler belong to different steps, and
no state could be stored. The signal then goes to the handler that the script would have had.
"""

from __future__ import annotations

import math
import os
import signal
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from threading import current_thread, main_thread
from types import FrameType
from typing import Any

from torch.utils.data import get_worker_info

from thinwire.base.callers import package_of
from thinwire.base.log import LOG
from thinwire.base.platforms import signals_named
from thinwire.base.system import REAL

SIGNALS = signals_named("SIGINT", "SIGTERM", "SIGHUP")
REPEAT_SECONDS = 0.5
"""A signal that follows another this quickly is the same request, passed on by a launcher."""


class Interrupts:
    """Handles the signals that end one program's training.

    Call `install` before the training, `deliver` after each step, and `remove` at the end.

    Args:
        must_wait: returns whether a step is under way.
        on_arrival: called before the script's handler. Its argument is False if the signal has
            interrupted thinwire itself, which must then not be entered again.

    Attributes:
        number: the signal that the script has received last; 0 if there was none.
        is_waiting: whether a signal is being held back.
    """

    def __init__(self, must_wait: Callable[[], bool], on_arrival: Callable[[bool], None]) -> None:
        self.number = 0
        self.is_waiting = False
        self._must_wait = must_wait
        self._on_arrival = on_arrival
        self._process = os.getpid()
        self._handlers: dict[int, Any] = {}
        self._waiting_number = 0
        self._received_at = -math.inf
        self._while_waiting = ExitStack()

    def install(self, numbers: Sequence[int] = SIGNALS) -> None:
        """Takes over the signals, also from a handler that the script has set since."""
        if current_thread() is not main_thread():
            return
        for number in numbers:
            handler = signal.getsignal(number)
            if handler not in (self._receive, signal.SIG_IGN, None):
                self._handlers[number] = signal.signal(number, self._receive)

    def remove(self) -> None:
        """Gives the signals back to the script's handlers."""
        if current_thread() is not main_thread():
            return
        self._while_waiting.close()
        for number, handler in self._handlers.items():
            if signal.getsignal(number) == self._receive:
                signal.signal(number, handler)

    def deliver(self) -> None:
        """Passes on a signal that was held back. The script's handler may raise an exception."""
        if self.is_waiting:
            self._deliver(self._waiting_number, None, may_enter=True)

    def give_up(self) -> None:
        """Counts a signal that was held back as received, since an error has ended its step."""
        self.is_waiting = False
        self.number = self._waiting_number

    def _receive(self, number: int, frame: FrameType | None) -> None:
        """Handles a signal: holds it back during a step, and otherwise delivers it at once.

        A second Ctrl-C is delivered even during a step, unless it follows within `REPEAT_SECONDS`.
        """
        if os.getpid() != self._process:  # A forked child has inherited this handler.
            if get_worker_info() is None:  # The step may need a worker's next batch.
                signal.signal(number, self._handlers[number])
                signal.raise_signal(number)
            return
        now = REAL.monotonic()
        is_repeat = now - self._received_at < REPEAT_SECONDS
        if is_repeat or (self.is_waiting and number != signal.SIGINT):
            return
        self._received_at = now
        if self.is_waiting or not self._must_wait():
            self._deliver(number, frame, may_enter=not _is_in_thinwire(frame))
            return
        self.is_waiting = True
        self._waiting_number = number
        # The signal may also have ended a loader's workers, and torch would raise that in the step.
        for child in signals_named("SIGCHLD"):
            if callable(signal.getsignal(child)):
                handler = signal.signal(child, signal.SIG_DFL)
                self._while_waiting.callback(signal.signal, child, handler)
        if number == signal.SIGINT:
            LOG.info("stopping at the end of this step. Press Ctrl-C again to stop at once")

    def _deliver(self, number: int, frame: FrameType | None, may_enter: bool) -> None:
        self.is_waiting = False
        self.number = number
        try:
            self._on_arrival(may_enter)
        finally:
            self._while_waiting.close()
        handler = self._handlers[number]
        if not callable(handler):
            raise SystemExit(128 + number)  # Unlike the default action, this closes the run.
        handler(number, frame)


def _is_in_thinwire(frame: FrameType | None) -> bool:
    while frame is not None and package_of(frame) != "thinwire":
        frame = frame.f_back
    return frame is not None
