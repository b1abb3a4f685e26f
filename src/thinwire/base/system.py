"""Puts a process's clock, threads and source of random bytes behind one object.

Code that waits, or decides by a timeout, is given a `System`. A simulator passes its own, and so
runs that same code deterministically, in virtual time.
"""

from __future__ import annotations

import math
import os
import threading
import time
from collections.abc import Callable
from concurrent.futures import Executor, ThreadPoolExecutor
from typing import Protocol

POLL_INTERVAL = 0.1
"""Seconds between two checks of the condition that may end a wait."""


class Thread(Protocol):
    """The interface of the thread handle that `System.start_thread` returns."""

    def is_alive(self) -> bool:
        """Returns whether the thread still runs."""

    def join(self, timeout: float | None = None) -> None:
        """Waits until the thread has ended, or for at most `timeout` seconds."""


class System:
    """The real operating system."""

    monotonic = staticmethod(time.monotonic)
    """Returns the seconds of a monotonic clock that all processes of this machine share."""

    def time(self) -> float:
        """Returns the wall clock, which may be wrong, and differs between machines."""
        return time.time()

    def sleep(self, seconds: float) -> None:
        """Sleeps for `seconds`."""
        time.sleep(seconds)

    def wait(
        self,
        event: threading.Event | None,
        timeout: float = math.inf,
        unless: Callable[[], bool] | None = None,
    ) -> bool:
        """Waits for an event, and returns whether it is set.

        Args:
            event: None waits only for the timeout and for `unless`.
            timeout: the longest wait, in seconds.
            unless: ends the wait when it returns True.
        """
        if unless is None:
            return self._wait(event, timeout)
        deadline = self.monotonic() + timeout
        while (left := deadline - self.monotonic()) > 0:
            if self._wait(event, min(left, POLL_INTERVAL)):
                return True
            if unless():
                break
        return event is not None and event.is_set()

    def _wait(self, event: threading.Event | None, timeout: float) -> bool:
        if event is None:
            self.sleep(timeout)
            return False
        return event.wait(None if timeout == math.inf else timeout)

    def start_thread(self, target: Callable[[], None], name: str) -> Thread:
        """Runs a function in a daemon thread."""
        thread = threading.Thread(target=target, name=name, daemon=True)
        thread.start()
        return thread

    def thread_pool(self, size: int, name: str) -> Executor:
        """Returns a pool of at most `size` threads."""
        return ThreadPoolExecutor(size, thread_name_prefix=name)

    def random_bytes(self, count: int) -> bytes:
        """Returns `count` random bytes that are unique to this process, whatever seed is set."""
        return os.urandom(count)

    def random_bits(self, count: int) -> int:
        """Returns a number below 2 ** count from `random_bytes`, for a count of up to 64."""
        return int.from_bytes(self.random_bytes(8), "little") >> (64 - count)


REAL = System()
