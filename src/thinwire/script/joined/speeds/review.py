"""Compares a run's plan with the speeds that its rounds measure, and rebalances or warns.

The verdict depends only on the metadata of one round, so all machines reach the same verdict in the
same round. To make that possible, each machine's round metadata carries the evidence from earlier
rounds, and the first position in the data that the machine has not read.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from thinwire.base.warning import log_warning
from thinwire.bucket.calls import StoreCoroutine
from thinwire.bucket.metadata import RoundMetadata
from thinwire.script.joined.data.loaders import MachineData
from thinwire.script.joined.data.shards import StepRatioPlan, group_size
from thinwire.script.joined.speeds.first import cache_step_time, store_plans
from thinwire.script.joined.speeds.ratio import (
    Workload,
    relative_epoch_time,
    relative_times,
    speeds_of,
    step_ratio_for,
)
from thinwire.script.joined.speeds.streak import MIN_ROUNDS, MIN_SPEEDUP, ImbalanceStreak, streak_in

LARGE_SPEEDUP_IN_LOCKSTEP = 3.0
MIN_SAVED_MS_IN_LOCKSTEP = 20_000
"""Replace the usual limits while scripts without a sharded loader take equally many steps. Another
ratio makes their step counts diverge for good, so that they evaluate and save different models."""
MIN_SPEEDUP_TO_WARN = 1.25
"""If the plan cannot change, a warning is logged from this speedup on."""


class Verdict(NamedTuple):
    """What one round shows about the current step ratio.

    Args:
        streak: the streak of imbalanced rounds, including this one.
        speeds: each machine's speed, relative to the fastest.
        speedup: the factor by which `steps` would be faster.
        steps: the ratio that fits the speeds; empty unless there is enough evidence for it.
    """

    streak: ImbalanceStreak = ImbalanceStreak()
    speeds: Sequence[float] = ()
    speedup: float = 1.0
    steps: tuple[int, ...] = ()


def verdict_of(
    metadata: Mapping[int, RoundMetadata], steps: Sequence[int], work: Workload, H: int
) -> Verdict:
    """Judges the ratio `steps` by each machine's metadata from a round of H steps.

    Example:
        >>> metadata = {0: RoundMetadata(seconds=0.1), 1: RoundMetadata(seconds=0.4)}
        >>> verdict_of(metadata, (1, 1), Workload([8, 8]), H=8).steps
        (4, 1)
    """
    # A machine that the user's speeds exclude counts as infinitely slow.
    step_times = [
        metadata.get(machine, RoundMetadata()).seconds if n else math.inf
        for machine, n in enumerate(steps)
    ]
    if not min(step_times) > 0:
        return Verdict()  # A machine is absent, or has not measured its steps yet.
    speeds = speeds_of(step_times)

    best_steps = step_ratio_for(speeds, work)
    current_time = max(relative_times(steps, speeds))
    best_time = max(relative_times(best_steps, speeds))
    current_epoch_time = relative_epoch_time(steps, speeds, work)
    best_epoch_time = relative_epoch_time(best_steps, speeds, work)
    speedup = max(current_time / best_time, current_epoch_time / best_epoch_time)
    if speedup < MIN_SPEEDUP:
        return Verdict(speeds=speeds)

    streak = streak_in(metadata).after(min(step_times) * current_time * H, speedup)
    is_lockstep = max(steps) == 1 and all(each.unread == [0, 0] for each in metadata.values())
    if is_lockstep and speedup < LARGE_SPEEDUP_IN_LOCKSTEP:
        has_evidence = streak.rounds >= MIN_ROUNDS and streak.saved_ms >= MIN_SAVED_MS_IN_LOCKSTEP
    else:
        has_evidence = streak.is_enough_for(speedup)
    if has_evidence and best_steps != tuple(steps):
        return Verdict(streak, speeds, speedup, best_steps)
    return Verdict(streak, speeds, speedup)


def next_plan(
    last: StepRatioPlan, steps: tuple[int, ...], unread: Sequence[int], work: Workload
) -> StepRatioPlan:
    """Returns a plan that starts as early as possible from `unread`, an epoch and a position."""
    epoch, position = max(tuple(unread), (last.epoch, last.at))
    # It starts where a group of batches ends under both plans, so that a stream which resumes later
    # finds the boundaries of its groups.
    alignment = math.lcm(group_size(work.samples, last.steps), group_size(work.samples, steps))
    return StepRatioPlan(steps, "measured", epoch, alignment * math.ceil(position / alignment))


class Rebalancer:
    """Acts on the verdicts of one optimizer's rounds, on a machine's first rank.

    Args:
        data: this process's data sharding, which holds the plans.
        drive: runs a coroutine against the run's top-level folder in the store.

    Attributes:
        streak: the streak of imbalanced rounds, as of the last round.
    """

    def __init__(
        self,
        data: MachineData,
        drive: Callable[[StoreCoroutine[list[StepRatioPlan]]], list[StepRatioPlan]],
    ) -> None:
        self._data = data
        self._drive = drive
        self.streak = ImbalanceStreak()
        self._rounds = 0
        # The step time is cached once a plan has proved wrong, and then at doubling intervals.
        self._next_cache_round = math.inf

    def after_round(
        self, metadata: Mapping[int, RoundMetadata], H: int, why_fixed: str
    ) -> list[StepRatioPlan]:
        """Reviews a round, and returns the run's plans after it.

        Args:
            metadata: each machine's metadata from that round.
            H: the steps of that round.
            why_fixed: why this machine cannot change its plan, for the log; "" if it can.
        """
        data = self._data
        plans = data.plans
        self._rounds += 1
        work = data.work()
        own = metadata.get(data.machine, RoundMetadata())
        if any(each.plan != len(plans) - 1 for each in metadata.values()):
            self.streak = ImbalanceStreak()
            # The newest plan is stored again, since a new listener's store may lack it.
            return self._drive(store_plans(plans, work))

        verdict = verdict_of(metadata, plans[-1].steps, work, H)
        self.streak = verdict.streak
        has_better_ratio = bool(verdict.steps)
        if has_better_ratio:
            self._next_cache_round = min(self._next_cache_round, self._rounds)
        # A machine that cannot change its plan reports no unread position.
        rebalances = has_better_ratio and all(each.unread for each in metadata.values())
        if own.seconds and (rebalances or self._rounds >= self._next_cache_round):
            self._next_cache_round = 2 * self._rounds
            cache_step_time(own.seconds)
        if rebalances:
            unread = max(each.unread for each in metadata.values())
            new_plan = next_plan(plans[-1], verdict.steps, unread, work)
            return self._drive(store_plans([*plans, new_plan], work))
        if (
            has_better_ratio
            and verdict.speedup >= MIN_SPEEDUP_TO_WARN
            and verdict.streak.rounds >= MIN_ROUNDS
        ):
            self._warn(verdict, why_fixed or "Another machine's script holds the plan")
        return plans

    def _warn(self, verdict: Verdict, why_fixed: str) -> None:
        """Logs, once in a process, which `--speed` values a new run should get."""
        data = self._data
        if data.has_suggested_speeds:
            return
        data.has_suggested_speeds = True
        times = relative_times(data.plans[-1].steps, verdict.speeds)
        straggler = times.index(max(times))
        flags = [
            f"--speed {speed:.2g} on machine {machine}"
            for machine, speed in enumerate(verdict.speeds)
            if 0 < speed < 1
        ]
        log_warning(
            "slow-machine",
            "machine %d is slow for its part of the steps, so the others wait, and the run takes "
            "%.2g times as long as it could. %s. For a new run, give %s",
            straggler, verdict.speedup, why_fixed,
            f"{', '.join(flags)}, and none on the others" if flags else "--speed 1 on all machines",
        )  # fmt: skip
