"""The wall-clock times of a group's steps, from which it chooses its bits and its machines.

Each machine divides a step into the time of its script, and the *overhead*: all the rest, which is
compression and waiting. The *cost* of the exchange of gradients is what a step takes beyond its
slowest script. What the other machines wait beyond that is imbalance.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from operator import attrgetter
from typing import NamedTuple

from thinwire.sync.reducer.frames import Reports, StepSample


class GroupStep(NamedTuple):
    """One step, as the members have timed it.

    Args:
        samples: each member's times.
        exchange: the index of the exchange that ends the step.
        cost: the seconds that the exchange adds to the step.
        seconds: the duration of the step.
        is_whole: whether each member has computed all of the step, instead of its share.
    """

    samples: Mapping[int, StepSample]
    exchange: int
    cost: float
    seconds: float
    is_whole: bool

    @property
    def script(self) -> float:
        """The seconds of the slowest script."""
        return self.seconds - self.cost

    def slowest_script(self, machines: Iterable[int]) -> float:
        """Returns the seconds of the slowest script among some of the members."""
        return max(self.samples[machine].script for machine in machines)

    @staticmethod
    def of(samples: Mapping[int, StepSample]) -> GroupStep:
        """Combines the members' samples of one step."""
        exchanges, _, scripts, overheads, fractions = zip(*samples.values(), strict=True)
        seconds = (sum(scripts) + sum(overheads)) / len(samples)
        cost = max(0.0, seconds - max(scripts))
        return GroupStep(samples, exchanges[0], cost, seconds, is_whole=min(fractions) == 1)


def steps_in(reports: Reports, first_exchange: int) -> list[GroupStep]:
    """Returns the steps from an exchange on that all members have reported, oldest first."""
    samples = {m: {s.exchange: s for s in report.samples} for m, report in reports.items()}
    common = set.intersection(*(set(by_exchange) for by_exchange in samples.values()))
    return [
        GroupStep.of({machine: by_exchange[index] for machine, by_exchange in samples.items()})
        for index in sorted(common)
        if index >= first_exchange
    ]


def typical(steps: Sequence[GroupStep]) -> list[GroupStep]:
    """Returns the steps that stand for later ones.

    A training's first steps are whole, and count only until two split ones have followed. The
    longest step is left out, since a single pause says nothing of the future. Repeated ones stay.
    """
    split_steps = [step for step in steps if not step.is_whole]
    return sorted(split_steps if len(split_steps) > 1 else steps, key=attrgetter("seconds"))[:-1]


def quantile(values: Iterable[float], fraction: float) -> float:
    """Returns the value below which about that fraction of the values lie.

    Example:
        >>> [quantile([4.0, 1.0, 9.0, 2.0, 3.0], fraction) for fraction in (0.25, 0.5, 0.75)]
        [2.0, 3.0, 4.0]
    """
    ordered = sorted(values)
    return ordered[round(fraction * (len(ordered) - 1))]
