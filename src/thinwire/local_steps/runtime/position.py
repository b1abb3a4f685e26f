"""How far a run is, in local steps: the one number from which all workers take their rate.

A worker counts its own steps. To these it adds the steps of the rounds that the others have run
without it: before it started, or while it was away or slow.
"""

from __future__ import annotations

from dataclasses import dataclass

from thinwire.algorithm.fragments import steps_to
from thinwire.base.schedules import H_at
from thinwire.local_steps.worker.worker import Worker


@dataclass
class Position:
    """The steps of a run's rounds, as one worker counts them.

    Args:
        rounds: the rounds that are counted.
        steps: their local steps.
        pace: if rounds go by the clock, the steps of this worker's last one; 0 before the first.
    """

    rounds: int = 0
    steps: int = 0
    pace: int = 0

    def reach(self, rounds: int, worker: Worker) -> int:
        """Counts the rounds that the worker has missed; returns the steps of all rounds.

        Args:
            rounds: how many the run has begun.
            worker: knows how many steps a round has.
        """
        if rounds > self.rounds and worker.settings.timed is None:
            self.steps += steps_of(range(self.rounds, rounds), worker)
        elif rounds > self.rounds:
            if not self.pace:
                return self.steps  # They are counted once this worker knows its own speed.
            self.steps += (rounds - self.rounds) * self.pace
        self.rounds = rounds
        return self.steps

    def count(self, steps: int, called: bool) -> None:
        """Counts a round of the worker's own.

        Args:
            steps: its local steps.
            called: whether `sync()` began it early.
        """
        self.rounds, self.steps = self.rounds + 1, self.steps + steps
        self.pace = self.pace if called else steps


def steps_of(rounds: range, worker: Worker) -> int:
    """Returns the local steps that a worker's H gives these rounds."""
    H, fragments = worker.settings.H, worker.settings.fragments
    if isinstance(H, int) and fragments == 1:
        return len(rounds) * H
    return sum(steps_to(r, H_at(H, r // fragments, worker.key(r)), fragments) for r in rounds)
