"""Computes the shares of a step that fit the machines' speeds, without a clock or the store.

The verdict depends only on the metadata of one round, so all machines reach the same one.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import NamedTuple

from thinwire.bucket.metadata import RoundMetadata
from thinwire.script.joined.speeds.ratio import EQUAL_IF_ESTIMATED, TOLERANCE, speeds_of
from thinwire.script.joined.speeds.streak import MIN_ROUNDS, MIN_SPEEDUP, ImbalanceStreak, streak_in
from thinwire.script.joined.split.cuts import Cut
from thinwire.script.joined.split.plans import SharePlan

CYCLES = (1, 2, 4, 8)
"""Shares are whole items in so many steps. With 1, a machine's batches keep their shape."""
MIN_REFINEMENT = 1.04
"""Unequal shares change even for this speedup. A step's fixed cost hides a part of the difference
between machines, so the first change falls short."""
TIMING_DIVISOR = 4
"""While one machine times a nearly whole step, the others' shares are so many times smaller."""


class StepTime(NamedTuple):
    """What a machine has measured. It is sent as a list, so the order of the fields must stay.

    Args:
        seconds: of a quick step under the newest plan; 0 if that is not known yet.
        fraction: of a step that it has computed in this time.
        whole: the seconds that its script would need for a step alone; 0 if unknown.
        is_measured: 0 if `whole` only assumes that time is proportional to samples.
        run_seconds: how long its run will take, if that is still to time a whole step; else 0.
    """

    seconds: float = 0.0
    fraction: float = 1.0
    whole: float = 0.0
    is_measured: float = 0
    run_seconds: float = 0


def shares_for(speeds: Sequence[float], cut: Cut) -> tuple[int, ...]:
    """Returns the shares with which steps are quickest; 0 for a machine that would slow them.

    Example:
        >>> shares_for([1, 1 / 3], Cut("window", 8)), shares_for([1, 1 / 3], Cut("window", 2))
        ((3, 1), (1, 0))
    """
    fastest = sorted(range(len(speeds)), key=lambda machine: -speeds[machine])[: cut.capacity]
    speeds = [speed if machine in fastest else 0 for machine, speed in enumerate(speeds)]
    if len(set(speeds) - {0}) == 1:
        return tuple(int(speed > 0) for speed in speeds)
    bundles = cut.items // cut.multiple
    least = cut.least // cut.multiple
    # In this order, more machines come before fewer, and steady shapes before rotating ones.
    candidates = [
        _filled([s if s >= slowest else 0 for s in speeds], cycle * bundles, cycle * least)
        for slowest in sorted(set(speeds) - {0})
        for cycle in CYCLES
    ]
    shortest = min(step_time(each, speeds) for each in candidates)
    best = next(each for each in candidates if step_time(each, speeds) <= TOLERANCE * shortest)
    return tuple(share // math.gcd(*best) for share in best)


def _filled(speeds: Sequence[float], items: int, least: int) -> list[int]:
    """Returns the number of items for each machine with which the last one is done soonest."""
    takers = [machine for machine, speed in enumerate(speeds) if speed]
    spare = (items - least * len(takers)) / sum(speeds)
    counts = [max(least, int(spare * speed)) if speed else 0 for speed in speeds]
    for _ in range(items - sum(counts)):
        counts[min(takers, key=lambda machine: (counts[machine] + 1) / speeds[machine])] += 1
    return counts


def step_time(shares: Sequence[int], speeds: Sequence[float]) -> float:
    """Returns the time of a split step, in whole steps of a machine of speed 1."""
    return max(n / speed for n, speed in zip(shares, speeds, strict=True) if n) / sum(shares)


class Verdict(NamedTuple):
    """What one round shows about the shares.

    Args:
        streak: the streak of imbalanced rounds, including this one.
        shares: better ones; empty unless there is enough evidence for them.
        is_balanced: whether all machines were measured, and no other shares are much quicker.
    """

    streak: ImbalanceStreak = ImbalanceStreak()
    shares: tuple[int, ...] = ()
    is_balanced: bool = False


def verdict_of(
    metadata: Mapping[int, RoundMetadata], shares: Sequence[int], cut: Cut, H: int, plans: int = 1
) -> Verdict:
    """Judges the shares by each machine's metadata from a round of H steps.

    The more `plans` a run has had, the longer a small gain must last, so shapes change rarely.

    Example:
        >>> metadata = {0: RoundMetadata(split=[0.1, 0.5]), 1: RoundMetadata(split=[0.3, 0.5])}
        >>> verdict_of(metadata, (1, 1), Cut("window", 8), H=8).shares
        (3, 1)
    """
    whole_steps = []
    for machine, share in enumerate(shares):
        own = metadata.get(machine, RoundMetadata())
        time = StepTime(*own.split)
        if share and not time.seconds:
            return Verdict()  # It is absent, or has not measured its steps yet.
        whole_steps.append(time.seconds / time.fraction if time.seconds else math.inf)
    speeds = speeds_of(whole_steps)
    best = shares_for(speeds, cut)
    speedup = step_time(shares, speeds) / step_time(best, speeds)
    if speedup < (MIN_SPEEDUP if len(set(shares) - {0}) == 1 else MIN_REFINEMENT):
        return Verdict(is_balanced=True)
    seconds = H * min(whole_steps) * step_time(shares, speeds)
    streak = streak_in(metadata).after(seconds, speedup)
    if speedup < MIN_SPEEDUP:
        return Verdict(
            streak, best if streak.rounds >= MIN_ROUNDS * plans else (), is_balanced=True
        )
    return Verdict(streak, best if streak.is_enough_for(speedup) else ())


def shares_of_members(
    metadata: Mapping[int, RoundMetadata], plan: SharePlan, cut: Cut
) -> tuple[int, ...]:
    """Returns shares for the machines of a round, of which some may be new to the plan."""
    machines = range(len(plan.shares))
    if any(each.speed for each in metadata.values()):
        return shares_for([metadata[m].speed or 1.0 if m in metadata else 0 for m in machines], cut)
    times = {machine: StepTime(*each.split) for machine, each in metadata.items()}
    known = {
        m: time.whole
        for m, time in times.items()
        if time.whole and (time.is_measured or m in plan.members)
    }
    usual = fmean(known.values()) if known else max(1.0, *(t.seconds for t in times.values()))
    # A newcomer has had the smallest part of a batch, which says little of a larger one.
    whole = {m: known.get(m, max(usual, time.seconds)) for m, time in times.items()}
    seconds = [whole.get(machine, math.inf) for machine in machines]
    return shares_for(speeds_of(seconds, EQUAL_IF_ESTIMATED), cut)


def shares_for_timing(shares: Sequence[int], cut: Cut, may_repeat: bool) -> tuple[int, ...]:
    """Returns shares that give the fastest machine nearly a whole batch; () if there are none.

    Args:
        shares: the present ones.
        cut: how batches are split.
        may_repeat: whether it may take the whole batch, if the others' parts can be no smaller.
            They then repeat some of its samples.

    Example:
        >>> shares_for_timing((1, 1), Cut("batch", 32), may_repeat=False)
        (28, 4)
    """
    fastest = shares.index(max(shares))
    quotas = [cut.items * share / sum(shares) for share in shares]
    counts = [max(cut.least, int(quota / TIMING_DIVISOR)) if quota else 0 for quota in quotas]
    counts[fastest] += cut.items - sum(counts)
    if 2 * counts[fastest] >= cut.items + quotas[fastest]:
        return tuple(counts)
    return tuple(int(machine == fastest) for machine in range(len(shares))) if may_repeat else ()
