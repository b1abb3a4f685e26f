"""The planner, which chooses each machine's share and the machines that a round waits for.

`replan` is a pure function of the last assignment and of the machines' reports. A machine that
reports has arrived, and a machine that does not report has left. The writer of a round's manifest
(the stored record of an exchange of updates) calls `replan`, and all other machines read the result
there. With synchronous steps, every machine calls it with the same reports.

A *share* is a machine's weight in a plan. If steps are *split*, shares divide the items of each
step, which a `Cut` describes. Otherwise they are the ratio of the machines' whole steps. A report's
`unread` is the first position in the data at which its machine could follow a new plan.
A plan's *balance* says how much faster the best plan for the measured speeds would be.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from statistics import fmean
from typing import Any, NamedTuple

from thinwire.algorithm.step_report import StepReport
from thinwire.coordination.plans.plan import FEWER, KEPT_PLANS, Plan, plans_in, stored_plans
from thinwire.coordination.plans.ratio import (
    EQUAL_IF_ESTIMATED,
    MAX_SLOWDOWN,
    Workload,
    relative_epoch_time,
    relative_speeds,
    relative_times,
    step_ratio_for,
)
from thinwire.coordination.plans.shards import group_size
from thinwire.coordination.plans.shares import shares_for, step_time
from thinwire.coordination.plans.streak import MIN_ROUNDS, MIN_SPEEDUP, ImbalanceStreak

MIN_REFINEMENT = 1.04
"""The minimum speedup for changing shares that are already unequal. A step's fixed cost hides part
of the difference between machines, so the first change falls short."""
LARGE_SPEEDUP_IN_LOCKSTEP = 3.0
MIN_SAVED_MS_IN_LOCKSTEP = 20_000
"""These two limits replace the usual ones while scripts without a sharded loader step in lockstep.
Any other ratio makes their step counts diverge permanently, so that they evaluate and save
different models."""
MAX_DELAY = 1.25
"""A machine with the smallest share of the batches may lengthen the rounds by this factor."""
SLOW_ROUNDS = 3
"""Rounds stop waiting for a machine that has exceeded `MAX_DELAY` in this many rounds in a row."""

Reports = Mapping[int, StepReport]
"""The step reports of one round, keyed by machine number."""


class Balance(NamedTuple):
    """The result of comparing the newest plan with the best plan for the measured speeds.

    Args:
        streak: the consecutive rounds in which other shares would have been faster.
        is_balanced: whether all machines were measured, and no other shares are much faster.
        speeds: each machine's speed relative to the fastest; empty until there is enough evidence
            for other shares.
        speedup: the factor by which those shares would be faster.
    """

    streak: ImbalanceStreak = ImbalanceStreak()
    is_balanced: bool = False
    speeds: tuple[float, ...] = ()
    speedup: float = 1.0


class Assignment(NamedTuple):
    """The planner's state.

    Args:
        plans: the run's latest plans, with the newest last.
        awaited: the machines that a round waits for, unless their heartbeats say otherwise.
        slow_rounds: for each machine, the number of consecutive rounds in which it was too slow
            for any step ratio.
        balance: the balance of the newest plan.
    """

    plans: tuple[Plan, ...]
    awaited: tuple[int, ...]
    slow_rounds: tuple[int, ...] = ()
    balance: Balance = Balance()

    @staticmethod
    def of(plans: Sequence[Plan]) -> Assignment:
        """Returns the initial assignment for these plans, before any machine has reported."""
        return Assignment(tuple(plans), tuple(plans[-1].active_machines))

    @property
    def newest(self) -> Plan:
        """The plan that applies to all data that has not been read yet."""
        return self.plans[-1]

    @property
    def stragglers(self) -> list[int]:
        """The machines that have a share, and are too slow to be waited for."""
        return sorted({*self.newest.active_machines} - {*self.awaited})

    def forgetting(self, machines: Collection[int]) -> Assignment:
        """Returns an assignment in which any of `machines` without a share count as newcomers."""
        plan = self.newest
        members = tuple(m for m in plan.members if plan.shares[m] or m not in machines)
        if members == plan.members:
            return self
        next_plan = plan._replace(members=members, number=plan.number + 1)
        return self._replace(plans=(*self.plans, next_plan))

    def to_json(self) -> tuple[list[Any], list[Any]]:
        """Returns the values of `RoundManifest.shares` and `RoundManifest.planner`."""
        return stored_plans(self.plans[-KEPT_PLANS:]), list(self[1:])  # All fields but `plans`.

    def with_stored(self, plans: Sequence[Any] | None, rest: Sequence[Any] | None) -> Assignment:
        """Restores an assignment from the values of `to_json`; `self` if they have no plan.

        `rest` is None if the caller needs only the plans, or if nothing else was stored with them.
        """
        later = plans_in(plans, self.newest)
        if not later:
            return self
        if rest is None:
            return Assignment.of(later)
        awaited, slow_rounds, (streak, is_balanced, speeds, speedup) = rest
        balance = Balance(ImbalanceStreak(*streak), is_balanced, tuple(speeds), speedup)
        return Assignment(tuple(later), tuple(awaited), tuple(slow_rounds), balance)


def replan(before: Assignment, reports: Reports, work: Workload, H: int) -> Assignment:
    """Returns the assignment after a round of H steps.

    Example:
        >>> from thinwire.coordination.plans.cut import Cut
        >>> first = Assignment.of([Plan.of_all("micro-batch", (1, 1))])
        >>> reports = {m: StepReport(0, t, 0.5, unread=(0, 8)) for m, t in enumerate((0.1, 0.3))}
        >>> plan = replan(first, reports, Workload([1, 1], cut=Cut("micro-batch", 8)), H=8).newest
        >>> plan.shares, plan.at
        ((3, 1), 8)
    """
    plan = before.newest
    if plan.splits_steps and work.cut.unit == "batch":
        return before  # A later training of the script cannot be split.
    if plan.splits_steps:
        balance = _balance_of_split_steps(before, reports, work, H)
    else:
        balance = _balance_of_whole_steps(before, reports, work, H)
    plans = before.plans
    if (next_plan := _next_plan(plan, balance, reports, work)) is not None:
        plans = (*plans, next_plan)
        balance = Balance()
    slow_rounds = _slow_rounds(plans[-1], before.slow_rounds, reports)
    return Assignment(plans, _awaited(plans, slow_rounds, reports), slow_rounds, balance)


def only_among(
    machines: Collection[int],
    before: Assignment,
    reports: Reports,
    work: Workload,
    how: str = FEWER,
) -> Assignment | None:
    """Returns an assignment in which only these machines split the steps.

    The others remain members without a share, and finish what they have already been given.

    Returns:
        The assignment, or None if no report names a position at which a new plan could begin.
    """
    plan = before.newest
    unread = max(tuple(report.unread) for report in reports.values())
    if not unread:
        return None
    speeds = _speeds_of_members(plan, {machine: reports[machine] for machine in machines})
    next_plan = beginning_at(plan, shares_for(speeds, work.cut, work.kept), unread, work)._replace(
        how=how
    )
    plans = (*before.plans, next_plan)
    return Assignment(plans, _awaited(plans, (), reports))


def after_trial(before: Assignment, reports: Reports, work: Workload) -> Assignment:
    """Returns an assignment in which all machines have shares again, if one can begin yet.

    The newest plan must be the `TRIAL`, so that the plan before it has the shares to restore.
    """
    unread = max(tuple(report.unread) for report in reports.values())
    if not unread:
        return before
    earlier = before.plans[-2]
    if earlier.active_machines != [*reports]:
        speeds = [float(machine in reports) for machine in range(len(earlier.shares))]
        earlier = earlier._replace(shares=shares_for(speeds, work.cut, work.kept), how="")
    next_plan = beginning_at(before.newest, earlier.shares, unread, work)
    plans = (*before.plans, next_plan._replace(members=tuple(reports), how=earlier.how))
    return Assignment(plans, _awaited(plans, (), reports))


# Speeds.


def _balance_of_split_steps(
    before: Assignment, reports: Reports, work: Workload, H: int
) -> Balance:
    """Returns the balance of a plan that splits each step, after a round of H steps.

    The balance is empty if a machine with a share has no step time under the newest plan. If the
    user has set the machines' speeds, the plan counts as balanced. The measured speeds are included
    only once the imbalance has lasted long enough to justify new shares.
    """
    plan = before.newest
    cut = work.cut
    whole_steps = []
    for machine, share in enumerate(plan.shares):
        report = reports.get(machine, StepReport())
        is_timed = report.seconds > 0 and report.plan == plan.number
        is_timed &= bool(share) or plan.how != FEWER  # A dropped machine must not regain a share.
        if share and not is_timed:
            return Balance()
        whole_steps.append(report.seconds / report.fraction if is_timed else math.inf)
    if any(report.speed for report in reports.values()):
        return Balance(is_balanced=True)
    speeds = relative_speeds(whole_steps)
    current_time = step_time(cut.sizes(plan.shares), speeds)
    speedup = current_time / step_time(cut.sizes(shares_for(speeds, cut, work.kept)), speeds)
    has_equal_shares = len(set(plan.shares) - {0}) == 1
    if speedup < (MIN_SPEEDUP if has_equal_shares else MIN_REFINEMENT):
        return Balance(is_balanced=True)
    streak = before.balance.streak.after(H * min(whole_steps) * current_time, speedup)
    is_small = speedup < MIN_SPEEDUP
    if is_small:
        # The more plans a run has had, the longer a small gain must last, so shapes rarely change.
        is_proven = streak.rounds >= MIN_ROUNDS * (1 + plan.number)
    else:
        is_proven = streak.is_enough_for(speedup)
    return Balance(streak, is_small, tuple(speeds) if is_proven else (), speedup)


def _balance_of_whole_steps(
    before: Assignment, reports: Reports, work: Workload, H: int
) -> Balance:
    """Like `_balance_of_split_steps`, for a plan whose shares are a ratio of whole steps."""
    steps = before.newest.shares
    seconds = [reports.get(m, StepReport()).seconds if n else math.inf for m, n in enumerate(steps)]
    if not min(seconds) > 0:
        return Balance()  # A machine is absent, or has not measured its steps yet.
    speeds = relative_speeds(seconds)
    best = step_ratio_for(speeds, work)
    current_time = max(relative_times(steps, speeds))
    speedup = max(
        current_time / max(relative_times(best, speeds)),
        relative_epoch_time(steps, speeds, work) / relative_epoch_time(best, speeds, work),
    )
    if speedup < MIN_SPEEDUP:
        return Balance(is_balanced=True)
    streak = before.balance.streak.after(H * min(seconds) * current_time, speedup)
    is_lockstep = max(steps) == 1 and not work.has_shards and _can_change(reports)
    if is_lockstep and speedup < LARGE_SPEEDUP_IN_LOCKSTEP:
        is_proven = streak.rounds >= MIN_ROUNDS and streak.saved_ms >= MIN_SAVED_MS_IN_LOCKSTEP
    else:
        is_proven = streak.is_enough_for(speedup)
    return Balance(streak, False, tuple(speeds) if is_proven else (), speedup)


def _can_change(reports: Reports) -> bool:
    """Returns whether every machine names a position from which a new plan could apply."""
    return all(report.unread for report in reports.values())


# The next plan.


def _next_plan(plan: Plan, balance: Balance, reports: Reports, work: Workload) -> Plan | None:
    """Returns a new plan if the machines or their speeds have changed; None if `plan` stays."""
    has_user_speeds = any(report.speed for report in reports.values())
    nobody_has_left = {*plan.active_machines} <= reports.keys()
    has_same_machines = nobody_has_left and reports.keys() <= {*plan.members}
    ignores_user_speeds = has_user_speeds and plan.how not in ("typed", FEWER)
    is_outdated = not has_same_machines or ignores_user_speeds
    # A sharded epoch has a fixed length, so no machine can take over an absent machine's shard.
    if is_outdated and (plan.splits_steps or work.is_elastic):
        shares = _shares_for(plan, _speeds_of_members(plan, reports), work)
        members = tuple(reports)
        source = "typed" if has_user_speeds else ""  # "typed": the user has given `--speed`.
    elif balance.speeds and _can_change(reports):
        shares = _shares_for(plan, balance.speeds, work)
        members = plan.members
        source = "measured"
    else:
        return None
    unread = max(tuple(report.unread) for report in reports.values())
    if plan.splits_steps and not unread:
        return None
    # Without a loader, a plan applies immediately.
    return beginning_at(plan, shares, unread or (0, 0), work)._replace(members=members, how=source)


def beginning_at(
    last: Plan, shares: tuple[int, ...], unread: Sequence[int], work: Workload
) -> Plan:
    """Returns the plan after `last`, which begins at `unread` or as soon after it as possible."""
    epoch, at = unread
    if not last.splits_steps:
        epoch, at = max((epoch, at), (last.epoch, last.at))
        # The plan begins where a group of batches ends under both plans, so that a stream which
        # resumes later finds the boundaries of its groups.
        groups = (group_size(work.samples, ratio) for ratio in (last.shares, shares))
        at += -at % math.lcm(*groups)  # Rounds up to a multiple.
    return last._replace(shares=shares, epoch=epoch, at=at, number=last.number + 1)


def _shares_for(plan: Plan, speeds: Sequence[float], work: Workload) -> tuple[int, ...]:
    if plan.splits_steps:
        return shares_for(speeds, work.cut, work.kept)
    return step_ratio_for([speed / max(speeds) for speed in speeds], work)


def _speeds_of_members(plan: Plan, reports: Reports) -> list[float]:
    """Returns the speed of each machine that has reported, and 0 for the others."""
    machines = range(len(plan.shares))
    if not plan.splits_steps or any(report.speed for report in reports.values()):
        # Whole steps begin in lockstep, and only lasting evidence may change that ratio.
        return [reports[m].speed or 1.0 if m in reports else 0.0 for m in machines]
    measured = {m: report.whole for m, report in reports.items() if report.is_measured}
    for machine, report in reports.items():
        if machine in plan.members and report.seconds:
            measured[machine] = report.seconds / report.fraction
    default_seconds = (
        fmean(measured.values()) if measured else max(1.0, *(r.seconds for r in reports.values()))
    )
    # A newcomer's first steps say little of its speed.
    estimates = {
        m: measured.get(m, max(default_seconds, report.seconds)) for m, report in reports.items()
    }
    return relative_speeds(
        [estimates.get(machine, math.inf) for machine in machines], EQUAL_IF_ESTIMATED
    )


# Which machines a round waits for.


def _slow_rounds(plan: Plan, before: Sequence[int], reports: Reports) -> tuple[int, ...]:
    """Counts each machine's consecutive rounds of delaying the others even with a single step."""
    steps = plan.shares
    seconds = {m: report.seconds for m, report in reports.items() if report.seconds and steps[m]}
    # With equal steps, not waiting for a machine would lose a whole share of the run's data.
    if plan.splits_steps or len(seconds) < 2 or not (any(before) or max(steps) > 1):
        return tuple(before)
    counts = list(before or [0] * len(steps))
    speeds = relative_speeds([*seconds.values()])
    times = relative_times([steps[machine] for machine in seconds], speeds)
    for machine, speed, time in zip(seconds, speeds, times, strict=True):
        is_slow = speed * MAX_SLOWDOWN < 1 and time > MAX_DELAY and steps[machine] == 1
        counts[machine] = min(SLOW_ROUNDS, counts[machine] + 1) if is_slow else 0
    return tuple(counts)


def _awaited(
    plans: Sequence[Plan], slow_rounds: Sequence[int], reports: Reports
) -> tuple[int, ...]:
    """Returns the machines that a round waits for: those with samples, unless they are too slow."""
    plan = plans[-1]
    stragglers = {machine for machine, count in enumerate(slow_rounds) if count == SLOW_ROUNDS}
    # A machine that loses its share still has samples until its steps follow the newest plan.
    finishing = {
        machine
        for machine in reports.keys() & {*plan.members}
        if any(
            recent_plan.shares[machine]
            for recent_plan in plans
            if recent_plan.number >= reports[machine].plan
        )
    }
    return tuple(sorted(({*plan.active_machines} | finishing) - stragglers))
