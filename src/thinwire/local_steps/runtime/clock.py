"""Clocks for rounds: when a `Timed` round is due, and how long a round has computed."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from thinwire.errors import ConfigError
from thinwire.local_steps.worker.site import all_in_site
from thinwire.local_steps.worker.worker import Worker
from thinwire.transport.ranks import CommCoroutine


class RoundClock:
    """Measures the time since a worker's last round.

    Args:
        now: a clock that returns seconds. Simulations and tests pass a virtual clock.
    """

    def __init__(self, now: Callable[[], float] = time.perf_counter) -> None:
        self._now = now
        self.restart()

    def restart(self) -> None:
        """Restarts the timer for the next round."""
        self._began, self._steps, self._next_look = self._now(), 0, 1

    def is_over(self, worker: Worker) -> bool:
        """Counts a local step, and returns whether the worker's round is due by the clock."""
        H, fragments = worker.settings.timed, worker.settings.fragments
        if H is None:
            return False
        self._steps += 1
        passed = self._now() - self._began
        over = H.is_over(passed, self._steps, fragments)
        if worker.site.size == 1:
            return over
        if worker.members.is_simulated:
            raise ConfigError(
                f"H={H!r}: a LockStep steps the ranks of a site one after another, so they cannot "
                "agree on the time; simulate workers of one rank, or give a number for H"
            )
        if self._steps < self._next_look:
            return False
        left = H.seconds / fragments / max(passed, 1e-9) * self._steps - self._steps
        left = 0 if over else max(1, int(min(left, H.at_most)))
        left = worker.run_coroutine(_left_in_site(worker, left))
        # Estimate the remaining time again after half of it. That takes a dozen messages per round
        # instead of one per step.
        self._next_look = self._steps + (left + 1) // 2
        return left == 0


def _left_in_site(worker: Worker, left: int) -> CommCoroutine[int]:
    """Returns how many local steps are left, as the first rank of this site sees it."""
    infos = yield from all_in_site({"left": left}, worker.site, worker.at_site)
    return int(infos[0]["left"])


class Stopwatch:
    """Accumulates the seconds for which it runs, to separate compression time from waiting time.

    Args:
        now: a clock that returns seconds.
    """

    def __init__(self, now: Callable[[], float] = time.perf_counter) -> None:
        self._now, self.seconds = now, 0.0

    @contextmanager
    def running(self) -> Iterator[None]:
        """Times a `with` block."""
        began = self._now()
        try:
            yield
        finally:
            self.seconds += self._now() - began

    def between_requests[R](self, coroutine: CommCoroutine[R]) -> CommCoroutine[R]:
        """Runs and times a coroutine, excluding the time spent on its communication requests."""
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
            answer = None  # An error refers to this frame, which would keep both alive.
            coroutine.close()
