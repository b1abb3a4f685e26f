"""Computes the ratio of whole steps that fits the machines' speeds.

With a ratio of (4, 1), machine 0 takes four steps on its shard of the data while machine 1 takes
one. The machines combine their updates in a *round* after every H steps of the fastest machine.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from thinwire.coordination.plans.cut import Cut
from thinwire.coordination.plans.shards import groups_fit

MAX_SLOWDOWN = 16
"""A machine that is slower by a larger factor would make rounds too long for what it adds."""
MAX_STEPS_IN_RATIO = 64
"""The largest term that a step ratio may have."""
NOISE_SECONDS = 0.004
"""Step times that differ by less than this count as equal."""
EQUAL_IF_MEASURED = 0.9
"""A relative speed above this counts as 1, if it was measured in this run."""
EQUAL_IF_ESTIMATED = 0.8
"""A relative speed above this counts as 1, if it comes from a benchmark or an earlier run."""
TOLERANCE = 1.03
"""A ratio with smaller terms wins if it is slower by at most this factor.

Such a ratio needs less padding, and lets H stay unchanged.
"""


class Workload(NamedTuple):
    """The constraints that a plan must fit, in addition to the machines' speeds.

    Args:
        samples: for each machine, the number of samples per step.
        size: the number of samples per epoch; 0 if it is unknown.
        H: the number of steps per round; 0 if the run chooses it.
        cut: how a step can be split.
        has_shards: whether a loader is sharded, so that all machines end their epochs together.
        is_elastic: whether machines may join and leave, even if steps are not split.
        kept: a machine that keeps a share of split steps, however slow it is.
    """

    samples: Sequence[int]
    size: int = 0
    H: int = 0
    cut: Cut = Cut("batch")
    has_shards: bool = True
    is_elastic: bool = False
    kept: int | None = None


def relative_speeds(
    seconds: Sequence[float], equal_above: float = EQUAL_IF_MEASURED
) -> list[float]:
    """Returns each machine's speed relative to the fastest, given the step times in seconds.

    Example:
        >>> relative_speeds([0.1, 0.105, 0.4]), relative_speeds([0.001, 0.003])
        ([1.0, 1.0, 0.25], [1.0, 1.0])
    """
    shortest = min(seconds)
    slower_from = max(shortest + NOISE_SECONDS, shortest / equal_above)
    return [1.0 if time < slower_from else shortest / time for time in seconds]


def relative_times(steps: Sequence[int], speeds: Sequence[float]) -> list[float]:
    """Returns the time that each machine needs for its steps of a ratio.

    The unit is the time in which the fastest machine takes `max(steps)` steps.
    """
    return [n / max(steps) / speed if n else 0.0 for n, speed in zip(steps, speeds, strict=True)]


def relative_epoch_time(steps: Sequence[int], speeds: Sequence[float], work: Workload) -> float:
    """Returns a number that is proportional to the time of an epoch, including its padding."""
    # In one cycle of the ratio, each machine takes its number of steps once.
    cycle_samples = sum(n * samples for n, samples in zip(steps, work.samples, strict=True))
    cycles = math.ceil(work.size / cycle_samples) if work.size else 1 / cycle_samples
    return cycles * max(steps) * max(relative_times(steps, speeds))


def step_ratio_for(
    speeds: Sequence[float], work: Workload, exclude_slow: bool = False
) -> tuple[int, ...]:
    """Returns how many steps each machine takes in the same time; 0 for an excluded machine.

    Args:
        speeds: each machine's speed relative to the fastest; 0 if it is already excluded.
        work: the run's workload.
        exclude_slow: whether a machine that is too slow gets no steps. It could then never be
            measured again, so this is only for speeds that the user has set.

    Example:
        >>> step_ratio_for([1, 0.5, 0.26, 0.125], Workload([8] * 4))
        (8, 4, 2, 1)
        >>> step_ratio_for([1, 0.01], Workload([8, 8]))
        (16, 1)
    """
    if exclude_slow:
        speeds = [0.0 if speed * MAX_SLOWDOWN * TOLERANCE < 1 else speed for speed in speeds]
    if work.H:
        # Every machine must finish a step at the end of a round, or the others would wait for it.
        largest_terms = [n for n in range(1, MAX_STEPS_IN_RATIO + 1) if work.H % n == 0]
    else:
        largest_terms = list(range(1, MAX_SLOWDOWN + 1))
    ratios = [tuple(_steps_at(speed, n) for speed in speeds) for n in largest_terms]
    # Waiting gets extra weight, since a script with a fixed number of steps does not finish any
    # sooner if those steps cover more data.
    costs = {
        steps: relative_epoch_time(steps, speeds, work) * max(relative_times(steps, speeds)) ** 2
        for steps in ratios
        if max(steps) == 1 or groups_fit(work.samples, steps)
    }
    # The ratios are ordered by their largest term, so this is the smallest that is good enough.
    return next(steps for steps, cost in costs.items() if cost <= TOLERANCE * min(costs.values()))


def _steps_at(speed: float, steps_of_fastest: int) -> int:
    """Returns a machine's steps per `steps_of_fastest`; at least 1 unless it is excluded."""
    steps = min(steps_of_fastest, int(speed * steps_of_fastest * TOLERANCE))
    return max(math.ceil(speed), steps)  # A speed is in [0, 1], so its ceiling is 1 unless it is 0.
