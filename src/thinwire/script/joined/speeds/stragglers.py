"""Finds the machines that would hold up the rounds even with the smallest share of the steps.

Rounds do not wait for them. They keep training, and each of their updates counts in the round in
which it arrives. Its metadata has their step time, so they are waited for again once quick.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from thinwire.base.log import LOG
from thinwire.base.warning import log_warning
from thinwire.bucket.metadata import RoundMetadata
from thinwire.script.joined.speeds.ratio import MAX_SLOWDOWN, relative_times, speeds_of

MAX_DELAY = 1.25
"""A machine may lengthen the rounds by this factor."""
MIN_ROUNDS = 3
"""In so many rounds in a row it must have been slower."""


class Stragglers:
    """Follows the step times in the rounds of one machine.

    Attributes:
        machines: those that are not waited for.
    """

    def __init__(self) -> None:
        self.machines: set[int] = set()
        self._slow_rounds: dict[int, int] = {}

    def after_round(self, metadata: Mapping[int, RoundMetadata], steps: Sequence[int]) -> None:
        """Takes a round's metadata, given the machines' ratio of steps."""
        seconds = {m: each.seconds for m, each in metadata.items() if each.seconds and steps[m]}
        # With equal steps, the run would lose a whole share of its data.
        if len(seconds) < 2 or not (self.machines or max(steps) > 1):
            return
        speeds = speeds_of([*seconds.values()])
        times = relative_times([steps[machine] for machine in seconds], speeds)
        for machine, speed, time in zip(seconds, speeds, times, strict=True):
            is_slow = speed * MAX_SLOWDOWN < 1 and time > MAX_DELAY and steps[machine] == 1
            rounds = self._slow_rounds.get(machine, 0) + 1 if is_slow else 0
            self._slow_rounds[machine] = rounds
            if rounds == MIN_ROUNDS:
                self.machines.add(machine)
                log_warning(
                    "slow-machine",
                    "machine %d is slow: a step takes %.0f times as long as on the fastest. Until "
                    "it is quicker, rounds do not wait for it, and some of its data is left out",
                    machine, 1 / speed,
                )  # fmt: skip
            elif not is_slow and machine in self.machines:
                self.machines.remove(machine)
                LOG.info("machine %d is quicker again, so rounds wait for it", machine)
