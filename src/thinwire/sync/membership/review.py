"""Periodically chooses a group's bit width, its members' shares of a batch, and its size.

A *review* is an exchange in which each member's frame (the metadata beside its gradient) carries a
`Report` of its step and link timings. A member that is too slow *stands by*: it stops training, and
asks to be admitted again later. A *period* is the wall-clock duration of a step.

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
from thinwire.sync.costs.contention import (
    SOLO_STEP_GROWTH,
    SoloStep,
    first_solo_step,
    solo_step_role,
)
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
"""With fewer timed steps than this, the duration of a step is unknown."""


class Measurements(NamedTuple):
    """The callbacks that give a review its inputs. Other exchanges do not call them.

    Args:
        report: returns this machine's `Report`, to which the manager adds the link and the period.
        workload: returns the workload that the next shares must fit.
    """

    report: Callable[[], Report]
    workload: Callable[[], Workload]


class Reviewer:
    """Schedules and runs one member's reviews.

    Attributes:
        solo_step: this member's part in the next step, if a review has made that a solo step,
            in which one machine computes while its neighbours wait; see costs/contention.py.
    """

    def __init__(self, member: Member) -> None:
        self.solo_step: SoloStep | None = None
        self._member = member
        # The group, the view and the members of the last review, and the index of its exchange.
        self._membership: tuple[str, int, list[int]] = ("", 0, [])
        self._last_review_index = 0
        self._next_review_index = 0
        self._overdue_at = math.inf
        self._exchange_ends: deque[float] = deque(maxlen=KEPT_PERIODS)
        self._slowdown = Slowdown()
        self._trial_cost = 0.0
        self._has_warned = False
        self._slowest_machine = -1
        self._first_index = 0
        self._next_solo_step = 0

    def is_due(self, group: StepGroup) -> bool:
        """Returns whether this member's frame for the next exchange must carry a report."""
        view = group.view
        has_same_members = self._membership == (view.group, view.token, group.members)
        is_ending = bool(self._member.why_alone)
        return group.index >= self._next_review_index or not has_same_members or is_ending

    def is_near(self, group: StepGroup) -> bool:
        """Returns whether the exchange that has just ended is one of the last before a review."""
        return group.index + LINK_SAMPLES > self._next_review_index

    def request(self) -> None:
        """Makes this member report in its next frame. The others then report one frame later."""
        self._next_review_index = 0

    def exchange_ends(self, time: float) -> None:
        """Records the time at which an exchange has ended."""
        self._exchange_ends.append(time)
        if time > self._overdue_at:  # The steps have become slower since the schedule was made.
            self.request()

    def period(self, exchanges: int) -> float:
        """Returns the seconds of a step with `exchanges` exchanges; 0 if too few were timed."""
        ends = [*self._exchange_ends][::exchanges]
        periods = [later - earlier for earlier, later in pairwise(ends)]
        return median(periods) if len(periods) >= MIN_PERIODS else 0.0

    def review(self, group: StepGroup, exchanged: Exchanged, workload: Workload) -> set[int]:
        """Chooses the next bits and shares, and returns the members that must stand by."""
        member = self._member
        frames = exchanged.frames
        reports = frames.reports
        newcomers = {machine for machine, header in frames.headers.items() if header.is_newcomer}
        exchanges = max(1, *(report.link.exchanges for report in reports.values()))
        steps = self._begin(group, exchanged) / exchanges
        for report in reports.values():
            member.stop_splitting(report.why_alone)
        if member.why_alone:
            return self._leave_to_leader(group.leader, frames, workload)
        previous_decision = member.assignment.newest.number, member.choice and member.choice.bits

        too_slow = self._choose_bits(reports, steps)
        staying = {m: report for m, report in reports.items() if m not in too_slow}
        assignment = self._without_noise(member.assignment.forgetting(newcomers), staying)
        step_reports = {machine: report.step for machine, report in staying.items()}
        assignment = replan(assignment, step_reports, workload, H=max(1, round(steps)))
        if assignment.newest.number == previous_decision[0] and not too_slow:
            assignment = self._drop_if_slower(assignment, reports, steps, workload)
        member.assignment = assignment._replace(plans=assignment.plans[-KEPT_PLANS:])

        if previous_decision != (assignment.newest.number, member.choice and member.choice.bits):
            self._exchange_ends.clear()
        elif self._is_settled(reports):
            self._schedule(group.index, reports, exchanges)
        if any(report.is_last_step for report in reports.values()):
            return set()  # A member that left now would miss the repair of the final weights.
        return too_slow | _members_without_share(assignment, frames, workload)

    def cost_of_retry(self, reports: Reports, workload: Workload) -> float:
        """Returns the seconds that the group would lose by admitting this machine again."""
        member = self._member
        if member.why_alone:
            return math.inf
        local_report = reports[member.machine]
        transfer_seconds = (
            admission.STATE_BYTES * local_report.link.entries * member.link.probed.down
        )
        plan = member.assignment.newest
        if plan.how == FEWER:
            return transfer_seconds + self._trial_cost
        has_user_set_speed = any(report.step.speed for report in reports.values())
        if member.machine in plan.members and (
            has_user_set_speed or len(plan.active_machines) == workload.cut.capacity
        ):
            return math.inf  # No timing would give it a share.
        return transfer_seconds + MIN_STEPS * local_report.step.seconds

    def _leave_to_leader(self, leader: int, frames: Frames, workload: Workload) -> set[int]:
        """Gives the leader all samples, and returns the members that may stand by now.

        The others stay until then, since a loader may have cut further batches in advance.
        """
        member = self._member
        reports = frames.reports
        step_reports = {machine: report.step for machine, report in reports.items()}
        if any(report.is_last_step for report in reports.values()):
            return set()
        if member.assignment.newest.active_machines != [leader]:
            assignment = only_among([leader], member.assignment, step_reports, workload)
            member.assignment = assignment or member.assignment
        return frames.keys() - {leader} if frames.infos[leader].is_whole else set()

    def _begin(self, group: StepGroup, exchanged: Exchanged) -> int:
        """Returns the number of exchanges since the last review, and schedules the next at once."""
        index = group.index
        membership = group.view.group, exchanged.view, [*exchanged.frames]
        if membership != self._membership:
            # Reset the measurements: a newcomer has none, and all members must decide alike.
            self._membership = membership
            self._last_review_index = index - 1
            self._first_index = index
            self._next_solo_step = 0
            self._slowdown = Slowdown()
            self._slowest_machine = -1
            self._exchange_ends.clear()
        elapsed_exchanges = index - self._last_review_index
        self._last_review_index = self._next_review_index = index
        self._overdue_at = math.inf
        return elapsed_exchanges

    def _choose_bits(self, reports: Reports, steps: float) -> set[int]:
        """Returns the members that must stand by for their slow links."""
        member = self._member
        seconds = [report.step.seconds for report in reports.values() if report.has_share]
        if member.choice is None:
            return set()
        if len(seconds) < 2 or not all(seconds):
            # A newcomer's minimum bit width applies even before any step is timed.
            asked_bits = (report.link.asked_bits for report in reports.values())
            member.choice = member.choice._replace(bits=max(member.choice.bits, *asked_bits))
            return set()
        costs = member.costs = admission.costs_in(reports)
        elapsed = steps * costs.seconds(member.choice.bits)
        # A busy host also delays the messages that others receive from it.
        is_host_busy = any(report.link.is_host_busy for report in reports.values())
        member.choice = member.choice.after_step(
            costs, _may_be_local(reports), elapsed, is_host_busy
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
        """Discards the evidence for changing the shares, unless one machine stays the slowest."""
        slowest = max(reports, key=lambda machine: reports[machine].step.seconds)
        is_same = slowest == self._slowest_machine
        self._slowest_machine = slowest
        has_equal_shares = len({*assignment.newest.shares} - {0}) == 1
        # Several slow machines may take turns in being the slowest, so only a pair is judged.
        if has_equal_shares and len(reports) == 2 and not is_same:
            return assignment._replace(review=Review())
        return assignment

    def _drop_if_slower(
        self, assignment: Assignment, reports: Reports, steps: float, workload: Workload
    ) -> Assignment:
        """Returns an assignment with fewer machines if one machine alone has long been faster."""
        member = self._member
        if not self._is_measured(reports) or member.choice is None:
            return assignment
        if not all(report.has_share for report in reports.values()):  # As in a skipped batch.
            return assignment
        slowdown = self._slowdown = slowdown_after(self._slowdown, reports, steps)
        if not slowdown.is_proven:
            return assignment
        step_reports = {machine: report.step for machine, report in reports.items()}
        if any(report.keeps_machines for report in reports.values()):
            if not self._has_warned:
                slowdown.warn(step_reports, "All machines train on, because --sync is set")
            self._has_warned = True
            return assignment
        kept_machines = fastest_subset(reports, slowdown, member.choice.bits)
        smaller_assignment = only_among(kept_machines, assignment, step_reports, workload)
        if smaller_assignment is None:
            return assignment
        slowdown.warn(step_reports, who_trains(kept_machines, reports))
        # If the link is the cause, the next admission may turn to local steps.
        member.link.has_failed_steps |= (
            member.machine not in kept_machines and member.choice.slow_steps > 0
        )
        member.choice = member.choice.afresh()
        self._trial_cost = slowdown.cost_of_trial
        self._slowdown = Slowdown()
        return smaller_assignment

    def _is_measured(self, reports: Reports) -> bool:
        """Returns whether all members have a share, and have timed it under the newest plan."""
        plan = self._member.assignment.newest
        steps = [report.step for report in reports.values()]
        is_timed = all(step.seconds and step.plan == plan.number for step in steps)
        return is_timed and plan.active_machines == [*reports]

    def _is_settled(self, reports: Reports) -> bool:
        choice = self._member.choice
        has_periods = all(report.period for report in reports.values())
        return self._is_measured(reports) and has_periods and not (choice and choice.steps)

    def _schedule(self, index: int, reports: Reports, exchanges: int) -> None:
        period = min(report.period for report in reports.values())
        interval = max(1, min(MAX_INTERVAL, int(INTERVAL_SECONDS / period)))
        self._next_review_index = index + interval * exchanges - 1
        if self._exchange_ends:
            self._overdue_at = self._exchange_ends[-1] + 2 * max(INTERVAL_SECONDS, period)
        steps = index - self._first_index
        if steps >= max(self._next_solo_step, first_solo_step(reports)) and exchanges == 1:
            self._next_solo_step = SOLO_STEP_GROWTH * steps
            self.solo_step = solo_step_role(self._member.machine, reports, period)


def _may_be_local(reports: Reports) -> bool:
    """Returns whether no member has ruled out local steps."""
    return not any(report.link.is_fixed for report in reports.values())


def _members_without_share(assignment: Assignment, frames: Frames, workload: Workload) -> set[int]:
    """Returns the members that no further step needs."""
    idle = frames.keys() & {*assignment.newest.members} - {*assignment.awaited}
    if not assignment.newest.splits_steps or workload.cut.capacity < 2:
        return idle
    # An unsplit batch was loaded before any plan was known, so an earlier plan's steps may follow.
    active_machines = {machine for plan in assignment.plans for machine in plan.active_machines}
    return {m for m in idle if not (frames.infos[m].is_whole and m in active_machines)}
