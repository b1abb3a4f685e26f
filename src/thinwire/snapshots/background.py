"""Background work of snapshots: a thread that writes files, and handlers for stop signals."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from queue import SimpleQueue
from threading import Thread
from types import FrameType
from typing import Any

from thinwire.base.platforms import native
from thinwire.base.warning import log_warning


class Wakeups:
    """Learns of signals in a thread, while the main thread waits in Gloo and runs no handler.

    Python writes each signal's number to one file descriptor of the process. An event loop that had
    set one before gets the numbers, too.
    """

    def __init__(self) -> None:
        self._listeners: list[Callable[[int], None]] = []
        self._pipe = self._before = -1
        self._thread: Thread | None = None
        # Else a signal to a loader's worker process would count as one to this process.
        native.after_fork(self._forget)

    def add(self, listener: Callable[[int], None]) -> None:
        """Calls `listener` with the number of each later signal. Call this from the main thread."""
        self._listeners.append(listener)
        if self._thread is not None or (pipe := native.wakeup_pipe()) is None:
            return
        out, self._pipe = pipe
        self._before = signal.set_wakeup_fd(self._pipe, warn_on_full_buffer=False)
        self._thread = Thread(target=self._read, args=(out,), name="thinwire-signals", daemon=True)
        self._thread.start()

    def remove(self, listener: Callable[[int], None]) -> None:
        """Stops calling `listener`. Call this from the main thread."""
        self._listeners = [other for other in self._listeners if other != listener]
        if (thread := self._thread) is not None and not self._listeners:
            # No signal has the number 0. A child process may still hold the pipe open.
            os.write(self._pipe, b"\0")
            thread.join()
            self._forget()

    def _forget(self) -> None:
        if self._thread is None:
            return
        with suppress(ValueError, OSError):  # An event loop may have closed its descriptor.
            if (now := signal.set_wakeup_fd(-1)) != -1:
                signal.set_wakeup_fd(self._before if now == self._pipe else now)
        os.close(self._pipe)
        self._thread, self._listeners = None, []

    def _read(self, out: int) -> None:
        while (number := os.read(out, 1)) not in (b"", b"\0"):
            for listener in self._listeners:
                listener(number[0])
            if self._before != -1:
                with suppress(OSError):
                    os.write(self._before, number)
        os.close(out)


WAKEUPS = Wakeups()


class StopSignal:
    """Remembers that this rank was asked to stop; its signal handler does no more than that.

    Args:
        signals: the signals that request a stop. If they include SIGINT, only the first Ctrl-C
            does so; the second acts as it would without this object, and ends the program.

    Attributes:
        forced: whether Ctrl-C came twice.
    """

    def __init__(self, signals: Sequence[signal.Signals]) -> None:
        self._signals = tuple(signals)
        self._before: dict[signal.Signals, Any] = {}
        self._asked = False
        # Not an Event: a handler that sets one may interrupt the holder of its lock.
        self._woken: SimpleQueue[None] = SimpleQueue()
        self._interrupted = self.forced = False

    def __bool__(self) -> bool:
        return self._asked

    def stop(self) -> None:
        """Asks this rank to stop."""
        self._asked = True
        self.wake()

    def wait(self) -> None:
        """Waits until `stop` or `wake` is called; only one thread may wait."""
        self._woken.get()

    def wake(self) -> None:
        """Makes `wait` return."""
        self._woken.put(None)

    def heed(self) -> None:
        """Installs the signal handlers; outside the main thread it only logs a warning."""
        if self._signals and threading.current_thread() is not threading.main_thread():
            log_warning(
                "no-last-snapshot",
                "Snapshots: this is not the main thread, so signals such as SIGTERM will not "
                "save a last snapshot",
            )
            return
        self._before = {number: signal.signal(number, self._handle) for number in self._signals}
        if self._before:
            WAKEUPS.add(self._notice)

    def unheed(self) -> None:
        """Restores the signal handlers that the program had before."""
        if self._before:
            WAKEUPS.remove(self._notice)
        for number, handler in self._before.items():
            signal.signal(number, handler)
        self._before = {}

    def _notice(self, number: int) -> None:
        if number in self._signals:
            self.stop()

    def _handle(self, number: int, frame: FrameType | None) -> None:
        self.stop()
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
        thread = Thread(target=self.do, args=(number, act), name="thinwire-snapshot")
        thread.start()
        self._thread = thread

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
        if (thread := self._thread) is not None:
            thread.join()

    @property
    def has_trouble(self) -> bool:
        """Whether `trouble` would return an error."""
        return self._trouble is not None

    def trouble(self) -> str | None:
        """Returns the message of the last error since the previous call, or None."""
        trouble, self._trouble = self._trouble, None
        return trouble
