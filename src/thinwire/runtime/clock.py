"""Decides when rounds by the clock (`Timed`) are due, on each worker or for all ranks of a site."""

from __future__ import annotations

import time
from collections.abc import Callable

from thinwire.errors import ConfigError
from thinwire.replica.site import all_in_site
from thinwire.replica.worker import Worker
from thinwire.transport import CommCoroutine


class RoundClock:
    """Measures a worker's time since its last round.

    Args:
        now: returns seconds. Simulations and tests give their own.
    """

    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        self._now = now
        self.restart()

    def restart(self) -> None:
        """Starts the time until the next round."""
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
        # The time left is estimated again after half of it: a dozen messages a round, not one a
        # step.
        self._next_look = self._steps + (left + 1) // 2
        return left == 0


def _left_in_site(worker: Worker, left: int) -> CommCoroutine[int]:
    """Returns how many local steps are left, as the first rank of this site sees it."""
    infos = yield from all_in_site({"left": left}, worker.site, worker.at_site)
    return int(infos[0]["left"])
