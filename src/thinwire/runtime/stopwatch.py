"""Tells the time in which a round computes from the time in which it waits for other workers."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

from thinwire.transport.base import CommCoroutine

R = TypeVar("R")


class Stopwatch:
    """Adds up the seconds for which it runs.

    Args:
        now: returns seconds.
    """

    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        self._now, self.seconds = now, 0.0

    @contextmanager
    def running(self) -> Iterator[None]:
        """Runs during a `with` block."""
        began = self._now()
        try:
            yield
        finally:
            self.seconds += self._now() - began

    def between_requests(self, coroutine: CommCoroutine[R]) -> CommCoroutine[R]:
        """Runs a coroutine, and stands still while its requests are carried out."""
        resume: Callable[[Any], Any] = coroutine.send
        answer: Any = None
        try:
            while True:
                with self.running():
                    ask = resume(answer)
                answer = None  # It may hold large frames.
                try:
                    resume, answer = coroutine.send, (yield ask)
                except Exception as error:
                    resume, answer = coroutine.throw, error
                del ask
        except StopIteration as stop:
            result: R = stop.value
            return result
        finally:
            coroutine.close()
