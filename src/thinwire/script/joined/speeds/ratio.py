"""The ratio of steps that suits the machines' speeds. No clock, and no store."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from thinwire.script.joined.data.split import fits

SLOWEST = 16
"""A machine that is more than so many times slower would make rounds too long for what it adds."""
NOISE = 0.004
"""Steps that differ by fewer seconds count as equally long."""
EQUAL, EQUAL_BEFORE = 0.9, 0.8
"""A speed above this counts as the highest one: if it is measured in this run, and if it is not."""
CLOSE = 1.03
"""A smaller ratio is chosen if it is at most so many times slower. It pads less, and keeps H."""


class Work(NamedTuple):
    """What a ratio must suit, beside the speeds.

    Args:
        samples: for each machine, those of one step.
        size: the samples of an epoch; 0 if that is not known.
        H: the steps of a round; 0 if the run chooses them.
    """

    samples: Sequence[int]
    size: int = 0
    H: int = 0


def speeds_of(seconds: Sequence[float], equal: float = EQUAL) -> list[float]:
    """Returns each machine's speed as a part of the highest, given the seconds of its steps.

    Example:
        >>> speeds_of([0.1, 0.105, 0.4]), speeds_of([0.001, 0.003])
        ([1.0, 1.0, 0.25], [1.0, 1.0])
    """
    least = min(seconds)
    return [1.0 if own < max(least + NOISE, least / equal) else least / own for own in seconds]


def lag(steps: Sequence[int], speeds: Sequence[float]) -> list[float]:
    """Returns how long each machine needs for its steps, if the fastest needs 1 for the most."""
    return [own and own / max(steps) / speed for own, speed in zip(steps, speeds, strict=True)]


def seconds_for_data(steps: Sequence[int], speeds: Sequence[float], work: Work) -> float:
    """Returns a number in proportion to the time of an epoch, with its padding."""
    together = sum(own * samples for own, samples in zip(steps, work.samples, strict=True))
    turns = math.ceil(work.size / together) if work.size else 1 / together
    return turns * max(steps) * max(lag(steps, speeds))


def steps_for(speeds: Sequence[float], work: Work, leaves_out: bool = True) -> tuple[int, ...]:
    """Returns how many steps each machine takes in the same time; 0 if it takes no part.

    Args:
        speeds: each as a part of the highest; 0 for a machine that takes no part already.
        work: the run's.
        leaves_out: whether a machine that is too slow gets no steps.

    Example:
        >>> steps_for([1, 0.5, 0.26, 0.125], Work([8] * 4)), steps_for([1, 0.01], Work([8, 8]))
        ((8, 4, 2, 1), (1, 0))
    """
    speeds = [0.0 if leaves_out and speed * SLOWEST * CLOSE < 1 else speed for speed in speeds]
    # A round must end with a step of each machine, or the others would wait for that step.
    most = [n for n in range(1, 65) if (work.H % n == 0 if work.H else n <= SLOWEST)]
    ratios = [tuple(max(math.ceil(s), min(n, int(s * n * CLOSE))) for s in speeds) for n in most]
    # Waiting counts more, since a script that counts steps gains no time by more data.
    costs = {
        steps: seconds_for_data(steps, speeds, work) * max(lag(steps, speeds)) ** 2
        for steps in ratios
        if max(steps) == 1 or fits(work.samples, steps)
    }
    return next(steps for steps, cost in costs.items() if cost <= CLOSE * min(costs.values()))
