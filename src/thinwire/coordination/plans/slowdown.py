"""Finds a run that is slower than its fastest machine alone, and chooses a faster subset.

Whether the run is slower is measured. Which smaller group is fastest can only be estimated, so
that group is then measured in turn. Both kinds of steps use these rules.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from thinwire.algorithm.step_report import StepReport
from thinwire.base.units import format_seconds
from thinwire.base.warning import log_warning
from thinwire.coordination.plans.planner import Reports
from thinwire.coordination.plans.ratio import speeds_of

MIN_SLOWDOWN = 1.02
"""A group counts as slower than one machine if its steps take so many times as long."""
MIN_SECONDS = 30.0
MIN_REVIEWS = 4
"""It must be slower in every review for so many seconds, and in so many reviews."""
MIN_ESTIMATED_GAIN = 1.1
"""A smaller group is tried only if it promises this speedup over one machine."""
MIN_TRIAL_COST = 6.0
"""The seconds that a further trial of the dropped machines is assumed to cost at least."""
FIRST_RETRY = 30.0
MAX_RETRY = 3600.0
"""A machine that stands by is tried again after `FIRST_RETRY` seconds, doubling up to this."""
RETRY_SHARE = 0.05
"""Its tries may hold up the others for this share of their time."""


class Subset(NamedTuple):
    """Some machines, and the seconds that their exchange is estimated to add to each step."""

    machines: Sequence[int]
    overhead: float


class Slowdown(NamedTuple):
    """The evidence that a group is slower than one machine.

    Args:
        reviews: the consecutive reviews that have found it slower.
        seconds: the duration of the steps that they cover.
        period: the seconds of the group's step, at the last of them.
        alone: the seconds of a step on the fastest machine alone.
    """

    reviews: int = 0
    seconds: float = 0.0
    period: float = 0.0
    alone: float = 0.0

    def after(self, steps: float, period: float, alone: float) -> Slowdown:
        """Returns the evidence after a further review, which follows the last one by `steps`."""
        if period <= MIN_SLOWDOWN * alone:
            return Slowdown()
        return Slowdown(self.reviews + 1, self.seconds + steps * period, period, alone)

    @property
    def is_proven(self) -> bool:
        """Whether the slowdown has lasted long enough to act on it."""
        return self.reviews >= MIN_REVIEWS and self.seconds >= MIN_SECONDS

    @property
    def cost_of_trial(self) -> float:
        """The seconds that the run would lose by finding the same slowdown again."""
        lost = self.seconds * (1 - self.alone / self.period) if self.reviews else 0.0
        return max(MIN_TRIAL_COST, lost)

    def fastest_of(self, subsets: Iterable[Subset], takers: Reports) -> list[int]:
        """Returns the machines that should train on: one of the `subsets`, or the fastest alone."""
        estimates = [(self.alone / MIN_ESTIMATED_GAIN, fastest_first(takers)[:1])]
        for machines, overhead in subsets:
            computing = _computing_seconds([takers[machine] for machine in machines])
            estimates.append((computing + overhead, [*machines]))
        return sorted(min(estimates)[1])

    def warn(self, takers: Reports, outcome: str) -> None:
        """Logs what was measured, its likely cause, a remedy, and what the run does about it."""
        computing = max(each.seconds for each in takers.values())
        if computing > (1 + 1 / len(takers)) / 2 * self.alone:
            cause = (
                f"A machine needs {format_seconds(computing)} for its share alone. To gain, use a "
                "larger batch"
            )
        else:
            cause = (
                f"The exchange adds {format_seconds(self.period - computing)}. To gain, use a "
                "larger batch or a faster link"
            )
        log_warning(
            "slow-rounds",
            "%d machines are slower than one for this job (%.2fx): a step takes %s instead of %s. "
            "%s. %s",
            len(takers), self.alone / self.period, format_seconds(self.period),
            format_seconds(self.alone), cause, outcome,
        )  # fmt: skip


def fastest_first(takers: Reports) -> list[int]:
    """Sorts machines by speed. Of equal machines the lowest is first, since it usually listens."""
    rates = [each.seconds / each.fraction for each in takers.values()]
    speeds = dict(zip(takers, speeds_of(rates), strict=True))
    return sorted(takers, key=lambda machine: (-speeds[machine], machine))


def seconds_to_retry(tries: int, cost: float = 0.0) -> float:
    """Returns how long a machine stands by after so many tries, each of which costs these seconds.

    Example:
        >>> seconds_to_retry(1), seconds_to_retry(3), seconds_to_retry(1, cost=10)
        (30.0, 120.0, 200.0)
    """
    return max(min(FIRST_RETRY * 2.0 ** min(tries - 1, 16), MAX_RETRY), cost / RETRY_SHARE)


def who_trains(kept: Collection[int], machines: Collection[int]) -> str:
    """Returns the words for a run that keeps only some of its `machines`."""
    dropped = {*machines} - {*kept}
    training = f"Machines {_listed(kept)} train on"
    if len(kept) == 1:
        training = f"Machine {_listed(kept)} trains on alone"
    if len(dropped) == 1:
        return f"{training}. Machine {_listed(dropped)} stands by, and is tried again later"
    return f"{training}. Machines {_listed(dropped)} stand by, and are tried again later"


def _listed(machines: Collection[int]) -> str:
    return ", ".join(map(str, sorted(machines)))


def _computing_seconds(steps: Sequence[StepReport]) -> float:
    """Estimates how long these machines would compute a step, between their share and the whole."""
    covered = sum(step.fraction for step in steps)
    seconds = []
    for step in steps:
        added = step.fraction / min(1.0, covered) - step.fraction
        per_fraction = (step.whole - step.seconds) / (1 - step.fraction) if added else 0.0
        seconds.append(step.seconds + added * max(0.0, per_fraction))
    return max(seconds)
