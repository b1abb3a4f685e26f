"""Reviews: the exchanges in which a group reconsiders its bits, its shares and its size.

All other steps replay the last review's decisions, and their frames carry no measurements. Every
member derives the same decisions from the same reports, so a review needs no further message.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from itertools import pairwise
from statistics import median
from typing import NamedTuple

from thinwire.coordination.plans.plan import FEWER, KEPT_PLANS
from thinwire.coordination.plans.planner import Assignment, Review, only_among, replan
from thinwire.coordination.plans.ratio import Workload
from thinwire.coordination.plans.slowdown import Slowdown, who_trains
from thinwire.sync.costs import admission
from thinwire.sync.costs.choice import MIN_STEPS, why_local
from thinwire.sync.costs.contention import SOLO_STEP_GROWTH, SoloStep, first_solo_step, solo_step_of
from thinwire.sync.costs.slowdown import fastest_subset, slowdown_after
from thinwire.sync.group.group import Exchanged, StepGroup
from thinwire.sync.membership.member import Member
from thinwire.sync.reducer.frames import Frames, Report, Reports

MAX_INTERVAL = 16
INTERVAL_SECONDS = 2.0
"""A steady group has a review after this many steps or seconds, whichever comes first."""
LINK_SAMPLES = 3
"""The number of exchanges before each review in which the link is timed."""
KEPT_PERIODS = 48
"""The duration of a step is the median over this many recent exchanges."""
MIN_PERIODS = 3
"""With fewer steps than this, that duration is unknown."""


class Measurements(NamedTuple):
    """What a review needs from the training. Both functions are called only for a review.

    Args:
        report: returns this machine's `Report`, to which the manager adds the link and the period.
        workload: returns the workload that the next shares must fit.
    """

    report: Callable[[], Report]
    workload: Callable[[], Workload]


class Reviewer:
    """Schedules and runs one member's reviews.

    Attributes:
        solo_step: this member's part in the next step, if a review has made that a solo step.
    """

    def __init__(self, member: Member) -> None:
        self.solo_step: SoloStep | None = None
        self._member = member
        # The group, the view and the members of the last review, and the index of its exchange.
        self._membership: tuple[str, int, list[int]] = ("", 0, [])
        self._last = 0
        self._next = 0
        self._overdue_at = math.inf
        self._exchange_ends: deque[float] = deque(maxlen=KEPT_PERIODS)
        self._slowdown = Slowdown()
        self._trial_cost = 0.0
        self._has_warned = False
        self._slowest = -1
        self._first_index = 0
        self._next_solo_step = 0

    def is_due(self, group: StepGroup) -> bool:
        """Returns whether this member's frame for the next exchange must carry a report."""
        view = group.view
        has_same_members = self._membership == (view.group, view.token, group.members)
        return group.index >= self._next or not has_same_members

    def is_near(self, group: StepGroup) -> bool:
        """Returns whether the exchange that has just ended is one of the last before a review."""
        return group.index + LINK_SAMPLES > self._next

    def request(self) -> None:
        """Makes this member report in its next frame. The others then report one frame later."""
        self._next = 0

    def exchange_ends(self, time: float) -> None:
        """Notes when an exchange has ended."""
        self._exchange_ends.append(time)
        if time > self._overdue_at:  # The steps have become slower since the schedule was made.
            self.request()

    def period(self, exchanges: int) -> float:
        """Returns the seconds of a step with `exchanges` exchanges; 0 if too few were timed."""
        ends = [*self._exchange_ends][::exchanges]
        periods = [later - earlier for earlier, later in pairwise(ends)]
        return median(periods) if len(periods) >= MIN_PERIODS else 0.0

    def review(self, group: StepGroup, exchanged: Exchanged, work: Workload) -> set[int]:
        """Chooses the next bits and shares, and returns the members that must stand by."""
        member = self._member
        frames = exchanged.frames
        reports = frames.reports
        newcomers = {machine for machine, header in frames.headers.items() if header.is_newcomer}
        exchanges = max(1, *(each.link.exchanges for each in reports.values()))
        steps = self._begin(group, exchanged) / exchanges
        before = member.assignment.newest.number, member.choice and member.choice.bits

        too_slow = self._choose_bits(reports, steps)
        staying = {m: each for m, each in reports.items() if m not in too_slow}
        assignment = self._without_noise(member.assignment.forgetting(newcomers), staying)
        step_reports = {machine: each.step for machine, each in staying.items()}
        assignment = replan(assignment, step_reports, work, H=max(1, round(steps)))
        if assignment.newest.number == before[0] and not too_slow:
            assignment = self._drop_if_slower(assignment, reports, steps, work)
        member.assignment = assignment._replace(plans=assignment.plans[-KEPT_PLANS:])

        if before != (assignment.newest.number, member.choice and member.choice.bits):
            self._exchange_ends.clear()
        elif self._is_settled(reports):
            self._schedule(group.index, reports, exchanges)
        return too_slow | _without_share(assignment, frames, work)

    def cost_of_retry(self, reports: Reports, work: Workload) -> float:
        """Returns the seconds for which this machine would hold up the others to be timed again."""
        member = self._member
        own = reports[member.machine]
        transfer = admission.STATE_BYTES * own.link.entries * member.link.probed.down
        plan = member.assignment.newest
        if plan.how == FEWER:
            return transfer + self._trial_cost
        is_typed = any(each.step.speed for each in reports.values())
        if member.machine in plan.members and (is_typed or len(plan.takers) == work.cut.capacity):
            return math.inf  # No timing would give it a share.
        return transfer + MIN_STEPS * own.step.seconds

    def _begin(self, group: StepGroup, exchanged: Exchanged) -> int:
        """Returns the number of exchanges since the last review, and schedules the next at once."""
        index = group.index
        membership = group.view.group, exchanged.view, [*exchanged.frames]
        if membership != self._membership:
            # A newcomer has none of the evidence, and all members must decide alike.
            self._membership = membership
            self._last = index - 1
            self._first_index = index
            self._next_solo_step = 0
            self._slowdown = Slowdown()
            self._slowest = -1
            self._exchange_ends.clear()
        elapsed = index - self._last
        self._last = self._next = index
        self._overdue_at = math.inf
        return elapsed

    def _choose_bits(self, reports: Reports, steps: float) -> set[int]:
        """Returns the members that must stand by for their slow links."""
        member = self._member
        seconds = [each.step.seconds for each in reports.values() if each.has_share]
        if member.choice is None:
            return set()
        if len(seconds) < 2 or not all(seconds):
            # A newcomer's minimum holds before any step is timed.
            asked_bits = (each.link.asked_bits for each in reports.values())
            member.choice = member.choice._replace(bits=max(member.choice.bits, *asked_bits))
            return set()
        costs = member.costs = admission.costs_in(reports)
        elapsed = steps * costs.seconds(member.choice.bits)
        # A busy host also delays the messages that others receive from it.
        is_host_busy = any(each.link.is_host_busy for each in reports.values())
        member.choice = member.choice.after_step(
            costs, may_be_local(reports), elapsed, is_host_busy
        )
        if not member.choice.is_too_slow:
            return set()
        member.choice = member.choice.afresh()
        machine = admission.dispensable_member(reports)
        if machine is None:
            member.fall_back(why_local(costs))
            return set()
        admission.log_slow_link(machine, f"{why_local(costs)}, and {admission.NO_GAIN}")
        member.link.has_failed_steps |= machine == member.machine
        return {machine}

    def _without_noise(self, assignment: Assignment, reports: Reports) -> Assignment:
        """Discards the evidence for other shares unless one machine stays the slowest."""
        slowest = max(reports, key=lambda machine: reports[machine].step.seconds)
        is_same = slowest == self._slowest
        self._slowest = slowest
        has_equal_shares = len({*assignment.newest.shares} - {0}) == 1
        # Several slow machines may take turns in being the slowest, so only a pair is judged.
        if has_equal_shares and len(reports) == 2 and not is_same:
            return assignment._replace(review=Review())
        return assignment

    def _drop_if_slower(
        self, assignment: Assignment, reports: Reports, steps: float, work: Workload
    ) -> Assignment:
        """Returns an assignment with fewer machines if the group has long been slower than one."""
        member = self._member
        if not self._is_measured(reports) or member.choice is None:
            return assignment
        if not all(each.has_share for each in reports.values()):  # As in a skipped batch.
            return assignment
        slowdown = self._slowdown = slowdown_after(self._slowdown, reports, steps)
        if not slowdown.is_proven:
            return assignment
        step_reports = {machine: each.step for machine, each in reports.items()}
        if any(each.keeps_machines for each in reports.values()):
            if not self._has_warned:
                slowdown.warn(step_reports, "All machines train on, as --sync asks")
            self._has_warned = True
            return assignment
        kept = fastest_subset(reports, slowdown, member.choice.bits)
        fewer = only_among(kept, assignment, step_reports, work)
        if fewer is None:
            return assignment
        slowdown.warn(step_reports, who_trains(kept, reports))
        # If the link is the cause, the next admission may turn to local steps.
        member.link.has_failed_steps |= member.machine not in kept and member.choice.slow_steps > 0
        member.choice = member.choice.afresh()
        self._trial_cost = slowdown.cost_of_trial
        self._slowdown = Slowdown()
        return fewer

    def _is_measured(self, reports: Reports) -> bool:
        """Returns whether all members have a share, and have timed it under the newest plan."""
        plan = self._member.assignment.newest
        steps = [each.step for each in reports.values()]
        is_timed = all(step.seconds and step.plan == plan.number for step in steps)
        return is_timed and plan.takers == [*reports]

    def _is_settled(self, reports: Reports) -> bool:
        choice = self._member.choice
        has_periods = all(each.period for each in reports.values())
        return self._is_measured(reports) and has_periods and not (choice and choice.steps)

    def _schedule(self, index: int, reports: Reports, exchanges: int) -> None:
        period = min(each.period for each in reports.values())
        interval = max(1, min(MAX_INTERVAL, int(INTERVAL_SECONDS / period)))
        self._next = index + interval * exchanges - 1
        if self._exchange_ends:
            self._overdue_at = self._exchange_ends[-1] + 2 * max(INTERVAL_SECONDS, period)
        steps = index - self._first_index
        if steps >= max(self._next_solo_step, first_solo_step(reports)) and exchanges == 1:
            self._next_solo_step = SOLO_STEP_GROWTH * steps
            self.solo_step = solo_step_of(self._member.machine, reports, period)


def may_be_local(reports: Reports) -> bool:
    """Returns whether no member has ruled out local steps."""
    return not any(each.link.is_fixed for each in reports.values())


def _without_share(assignment: Assignment, frames: Frames, work: Workload) -> set[int]:
    """Returns the members that no further step needs."""
    idle = frames.keys() & {*assignment.newest.members} - {*assignment.awaited}
    if not assignment.newest.splits_steps or work.cut.capacity < 2:
        return idle
    # A whole step was read before any plan was known, so an earlier plan's steps may still follow.
    takers = {machine for plan in assignment.plans for machine in plan.takers}
    return {m for m in idle if not (frames.infos[m].is_whole and m in takers)}
