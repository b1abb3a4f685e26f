"""Finds a group that is slower than its fastest machine alone, and chooses a faster subset.

Whether the group is slower is measured. Which smaller group is fastest can only be estimated, so
that group is then measured in turn.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from thinwire.base.units import format_seconds
from thinwire.coordination.plans.ratio import speeds_of
from thinwire.sync.costs.admission import costs_in, on_slowest_link, reports_without
from thinwire.sync.costs.choice import gradients_on_link
from thinwire.sync.reducer.frames import Report, Reports

MIN_SLOWDOWN = 1.02
"""A group counts as slower than one machine if its steps take so many times as long."""
MIN_SECONDS = 30.0
MIN_REVIEWS = 4
"""It must be slower in every review for so many seconds, and in so many reviews."""
MIN_ESTIMATED_GAIN = 1.1
"""A smaller group is tried only if it promises this speedup over one machine."""
MIN_SOLO_STEPS = 3
"""Fewer solo steps may have been quick by chance, as with a short batch."""
MIN_TRIAL_COST = 6.0
"""The seconds that a further trial of the dropped machines is assumed to cost at least."""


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

    def after(self, reports: Reports, steps: float) -> Slowdown:
        """Returns the evidence after a further review, which follows the last one by `steps`."""
        takers = [each for each in reports.values() if each.has_share]
        if len(takers) < 2 or not all(each.period and each.step.whole for each in takers):
            return self  # New shares or bits are not measured yet.
        period = min(each.period for each in takers)
        alone = min(map(_seconds_alone, takers))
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
        return max(MIN_TRIAL_COST, self.seconds * (1 - self.alone / self.period))

    def describe(self, reports: Reports) -> str:
        """Returns what was measured, its likely cause, and a remedy."""
        takers = [each for each in reports.values() if each.has_share]
        computing = max(each.step.seconds for each in takers)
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
        return (
            f"{len(takers)} machines are slower than one for this job "
            f"({self.alone / self.period:.2f}x): a step takes {format_seconds(self.period)} "
            f"instead of {format_seconds(self.alone)}. {cause}"
        )


def fastest_subset(reports: Reports, slowdown: Slowdown, bits: float) -> list[int]:
    """Returns the machines that should train on: fewer than now, and at least one."""
    takers = {machine: each for machine, each in reports.items() if each.has_share}
    # Of equal machines the lowest stays, since that is usually the listener.
    rates = [each.step.seconds / each.step.fraction for each in takers.values()]
    speeds = dict(zip(takers, speeds_of(rates), strict=True))
    order = sorted(takers, key=lambda machine: (-speeds[machine], machine))
    costs = costs_in(takers)
    overhead = max(0.0, slowdown.period - costs.step)
    of_hosts = max(0.0, overhead - (costs.seconds(bits) - costs.step))

    def estimates() -> Iterator[tuple[float, Sequence[int]]]:
        yield slowdown.alone / MIN_ESTIMATED_GAIN, order[:1]
        for count in range(2, len(order)):
            load = gradients_on_link(count) / gradients_on_link(len(order))
            yield (
                _computing_seconds([takers[m] for m in order[:count]]) + load * overhead,
                order[:count],
            )
        slowest = on_slowest_link(takers)
        if slowest is not None and len(order) > 2:
            others = reports_without(slowest, takers)
            without = costs_in(others)
            waits = without.seconds(bits) - without.step + of_hosts
            yield _computing_seconds([*others.values()]) + waits, [*others]

    return sorted(min(estimates())[1])


def _seconds_alone(report: Report) -> float:
    contention = report.contention if report.solo_steps >= MIN_SOLO_STEPS else 1.0
    return report.step.whole * contention + report.shared_work


def _computing_seconds(reports: Sequence[Report]) -> float:
    """Estimates how long these machines would compute a step, between their share and the whole."""
    covered = sum(each.step.fraction for each in reports)
    seconds = []
    for step in (each.step for each in reports):
        added = step.fraction / min(1.0, covered) - step.fraction
        per_fraction = (step.whole - step.seconds) / (1 - step.fraction) if added else 0.0
        seconds.append(step.seconds + added * max(0.0, per_fraction))
    return max(seconds)
