"""What runs beside training: a thread that writes files, and handlers for signals to stop."""

from __future__ import annotations

import logging
import signal
import threading
from collections.abc import Callable, Sequence
from threading import Thread
from types import FrameType
from typing import Any

LOG = logging.getLogger("thinwire")


class StopSignal:
    """Remembers that this rank was asked to stop; its signal handler does no more than that.

    Args:
        signals: the signals that ask for it. If SIGINT is one, only the first Ctrl-C does so; the
            second acts as it would without this object, and ends the program.

    Attributes:
        forced: whether Ctrl-C came twice.
    """

    def __init__(self, signals: Sequence[signal.Signals]) -> None:
        self._signals = tuple(signals)
        self._before: dict[signal.Signals, Any] = {}
        self._asked = threading.Event()
        self._interrupted = self.forced = False

    def __bool__(self) -> bool:
        return self._asked.is_set()

    def stop(self) -> None:
        """Asks this rank to stop."""
        self._asked.set()

    def heed(self) -> None:
        """Handles the signals from now on; outside the main thread it only logs a warning."""
        if self._signals and threading.current_thread() is not threading.main_thread():
            LOG.warning(
                "Snapshots: this is not the main thread, so signals such as SIGTERM will not "
                "save a last snapshot"
            )
            return
        self._before = {number: signal.signal(number, self._handle) for number in self._signals}

    def unheed(self) -> None:
        """Restores the signal handlers that the program had before."""
        for number, handler in self._before.items():
            signal.signal(number, handler)
        self._before = {}

    def _handle(self, number: int, frame: FrameType | None) -> None:
        self._asked.set()
        if number != signal.SIGINT:
            return
        before = self._before.get(signal.SIGINT)
        self.forced, self._interrupted = self._interrupted, True
        if self.forced and callable(before):
            before(number, frame)


class BackgroundWriter:
    """Runs one function at a time in a separate thread.

    Attributes:
        durable: the number of the last function that succeeded, -1 before the first.
    """

    def __init__(self) -> None:
        self.durable = -1
        self._trouble: str | None = None
        self._thread: Thread | None = None

    def start(self, number: int, act: Callable[[], None]) -> None:
        """Waits for the function that is running, then starts `act`."""
        self.wait()
        # Not a daemon thread, so that a program which ends waits for its last snapshot.
        self._thread = Thread(target=self.do, args=(number, act), name="thinwire-snapshot")
        self._thread.start()

    def do(self, number: int, act: Callable[[], None]) -> None:
        """Runs `act` now, in the calling thread; an error is kept for `trouble`."""
        try:
            act()
            self.durable = number
        except Exception as error:
            self.fail(error)

    def fail(self, error: Exception) -> None:
        """Keeps this error for `trouble`."""
        self._trouble = f"{type(error).__name__}: {error}"

    def wait(self) -> None:
        """Waits until no function is running."""
        if self._thread is not None:
            self._thread.join()
            self._thread = None

    @property
    def has_trouble(self) -> bool:
        """Whether `trouble` would return an error."""
        return self._trouble is not None

    def trouble(self) -> str | None:
        """Returns the last error since the previous call, in words, or None."""
        trouble, self._trouble = self._trouble, None
        return trouble
