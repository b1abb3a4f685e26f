"""Computes the shares of a split step that fit the machines' speeds.

*Shares* are integer weights by which the machines divide the samples or micro-batches of a step.
A `Cut` describes those items. Lists are indexed by machine, and a speed of 0 excludes a machine.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from thinwire.coordination.plans.cut import Cut
from thinwire.coordination.plans.ratio import TOLERANCE


def shares_for(speeds: Sequence[float], cut: Cut, kept: int | None = None) -> tuple[int, ...]:
    """Returns the shares that minimize the step time; 0 for a machine that would slow steps down.

    The machine `kept` gets a share however slow it is, unless its speed is 0.

    Example:
        >>> [shares_for([1, 1 / 3], Cut("micro-batch", items)) for items in (8, 2)]
        [(3, 1), (1, 0)]
        >>> shares_for([1, 1 / 3], Cut("micro-batch", 2), kept=1)
        (1, 1)
    """
    present = [machine for machine, speed in enumerate(speeds) if speed]
    fastest = sorted(present, key=lambda m: (m != kept, -speeds[m]))[: cut.capacity]
    speeds = [speed if machine in fastest else 0 for machine, speed in enumerate(speeds)]
    if len(set(speeds) - {0}) == 1:
        return tuple(int(speed > 0) for speed in speeds)
    bundles = cut.items // cut.multiple
    min_bundles = cut.least // cut.multiple
    # Each candidate leaves out the machines below some speed. The order prefers more machines.
    candidates = [
        _filled(
            [s if s >= slowest or m == kept else 0 for m, s in enumerate(speeds)],
            bundles,
            min_bundles,
        )
        for slowest in sorted(set(speeds) - {0})
    ]
    shortest = min(step_time(shares, speeds) for shares in candidates)
    best = next(
        shares for shares in candidates if step_time(shares, speeds) <= TOLERANCE * shortest
    )
    return tuple(share // math.gcd(*best) for share in best)


def _filled(speeds: Sequence[float], items: int, min_items: int) -> list[int]:
    """Returns the number of items per machine that lets the last machine finish soonest."""
    active_machines = [machine for machine, speed in enumerate(speeds) if speed]
    # Start from an underestimate, and give each further item to whoever would finish it first.
    items_per_speed = (items - min_items * len(active_machines)) / sum(speeds)
    counts = [max(min_items, int(items_per_speed * speed)) if speed else 0 for speed in speeds]
    for _ in range(items - sum(counts)):
        soonest = min(active_machines, key=lambda machine: (counts[machine] + 1) / speeds[machine])
        counts[soonest] += 1
    return counts


def step_time(shares: Sequence[int], speeds: Sequence[float]) -> float:
    """Returns the time of a split step, relative to a whole step on a machine of speed 1."""
    return max(n / speed for n, speed in zip(shares, speeds, strict=True) if n) / sum(shares)
