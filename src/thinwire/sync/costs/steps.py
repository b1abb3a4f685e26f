"""The wall-clock times of a group's steps, from which it chooses its width and its machines.

Each machine divides a step into the time of its script, and the *overhead*: all the rest, which is
compression and waiting. The machine that is ready last waits only for the link, so the smallest
overhead of a step is the *exchange's cost*. What the others wait beyond that is imbalance.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from statistics import fmean
from typing import NamedTuple

from thinwire.sync.reducer.frames import Reports, StepSample


class GroupStep(NamedTuple):
    """One step, as each member has timed it."""

    samples: Mapping[int, StepSample]

    @property
    def exchange(self) -> int:
        """The index of the exchange that precedes the step."""
        return min(sample.exchange for sample in self.samples.values())

    @property
    def cost(self) -> float:
        """The seconds that the exchange adds to the step."""
        return min(sample.overhead for sample in self.samples.values())

    @property
    def seconds(self) -> float:
        """The duration of the step."""
        return fmean(sample.script + sample.overhead for sample in self.samples.values())


def steps_in(reports: Reports, first_exchange: int) -> list[GroupStep]:
    """Returns the steps from an exchange on that all members have reported, oldest first."""
    samples = {m: {s.exchange: s for s in report.samples} for m, report in reports.items()}
    common = set.intersection(*(set(by_exchange) for by_exchange in samples.values()))
    return [
        GroupStep({machine: by_exchange[index] for machine, by_exchange in samples.items()})
        for index in sorted(common)
        if index >= first_exchange
    ]


def without_longest(steps: Sequence[GroupStep]) -> list[GroupStep]:
    """Leaves out one step, since a single pause says nothing of the future. Repeated ones stay."""
    return sorted(steps, key=lambda step: step.seconds)[:-1]


def quantile(values: Iterable[float], fraction: float) -> float:
    """Returns the value below which about that fraction of the values lie.

    Example:
        >>> [quantile([4.0, 1.0, 9.0, 2.0, 3.0], fraction) for fraction in (0.25, 0.5, 0.75)]
        [2.0, 3.0, 4.0]
    """
    ordered = sorted(values)
    return ordered[round(fraction * (len(ordered) - 1))]
