"""Periodically chooses a group's bit width, its members' shares of a batch, and its size.

A *review* is an exchange in which each member's frame (the metadata beside its gradient) carries a
`Report` of its step and link timings. A member that is too slow *stands by*: it stops training, and
asks to be admitted again later. Three things go into a review:

    harm/guard.py         how few bits the loss allows
    plans/planner.py      the shares, from the machines' speeds
    costs/controller.py   the width and the machines, from the times of the steps

All other steps replay the last review's decisions, and their frames carry no measurements. Every
member derives the same decisions from the same reports, so a review needs no further message. A
*trial* is a few steps with fewer machines, which are timed against the usual ones.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

from thinwire.coordination.plans.plan import FEWER, KEPT_PLANS, TRIAL
from thinwire.coordination.plans.planner import (
    Assignment,
    Balance,
    after_trial,
    only_among,
    replan,
)
from thinwire.coordination.plans.ratio import Workload
from thinwire.coordination.plans.slowdown import who_trains
from thinwire.coordination.plans.timer import MIN_STEPS
from thinwire.sync.costs import admission
from thinwire.sync.costs.bottleneck import describe_bottleneck
from thinwire.sync.costs.choice import Machines
from thinwire.sync.costs.contention import (
    SOLO_STEP_GROWTH,
    SoloStep,
    first_solo_step,
    solo_step_role,
)
from thinwire.sync.costs.controller import Controller, Review
from thinwire.sync.costs.estimates import DEFAULT_MIN_BITS, STATE_BYTES
from thinwire.sync.costs.steps import GroupStep, steps_in
from thinwire.sync.costs.timings import Timings
from thinwire.sync.group.group import Exchanged, StepGroup
from thinwire.sync.membership.member import Member
from thinwire.sync.reducer.frames import Frames, Report, Reports, StepSample, listener_in

MAX_INTERVAL = 16
INTERVAL_SECONDS = 2.0
"""A steady group has a review after this many steps or seconds, whichever comes first."""
LINK_SAMPLES = 3
"""The number of exchanges before each review in which the link is timed."""


class Retry(NamedTuple):
    """When a member that stands by asks again.

    Args:
        cost: the seconds for which another try would delay the run. If infinite, it never asks.
        seconds: how long to wait; None for a time that grows with the cost and with each try.
    """

    cost: float = 0.0
    seconds: float | None = None


class Measurements(NamedTuple):
    """The callbacks that give a review its inputs. Other exchanges do not call them.

    Args:
        report: returns this machine's `Report`, to which the manager adds the link.
        workload: returns the workload that the next shares must fit.
    """

    report: Callable[[], Report]
    workload: Callable[[], Workload]


class Reviewer:
    """Schedules and runs one member's reviews.

    `is_due` is asked before an exchange (one all-reduce). `exchange_ends`, `watch_harm` and
    `review` follow it in this order, when `group.index` already names the next exchange.

    Attributes:
        solo_step: this member's part in the next step, if a review has made that a solo step,
            in which one machine computes while its neighbours wait; see costs/contention.py.
        controller: chooses the width and the machines.
    """

    def __init__(self, member: Member) -> None:
        self.solo_step: SoloStep | None = None
        self.controller = Controller(Timings(member.bits))
        self._member = member
        # The group, the view and the members of the last review, and the index of its exchange.
        self._membership: tuple[str, int, list[int]] = ("", 0, [])
        self._last_review_index = 0
        self._next_review_index = 0
        # Earlier steps have been judged already, or were taken at another width.
        self._first_new_exchange = 0
        self._exchanged_at = -math.inf
        self._overdue_at = math.inf
        # The controller whose trial has left out machines last.
        self._winner = self.controller
        self._cause = ""  # What slows the steps down, for a warning.
        self._has_warned = False
        self._slowest_machine = -1  # In the last review.
        self._members_since = 0  # The first exchange of the present members.
        self._next_solo_step = 0  # Counted from that exchange.

    def is_due(self, group: StepGroup) -> bool:
        """Returns whether this member's frame for the next exchange must carry a report."""
        view = group.view
        has_same_members = self._membership == (view.group, view.token, group.members)
        is_ending = bool(self._member.why_alone)
        return group.index >= self._next_review_index or not has_same_members or is_ending

    def is_near(self, group: StepGroup) -> bool:
        """Returns whether the exchange that has just ended is one of the last before a review."""
        return group.index + LINK_SAMPLES > self._next_review_index

    def unjudged_samples(self, report: Report) -> list[StepSample]:
        """Returns the samples that a review may still use. Each member sends them to all others."""
        return [sample for sample in report.samples if sample.exchange >= self._first_new_exchange]

    def request(self) -> None:
        """Makes this member report in its next frame. The others then report one frame later."""
        self._next_review_index = 0

    def exchange_ends(self, time: float) -> None:
        """Records the time at which an exchange has ended."""
        self._exchanged_at = time
        if time > self._overdue_at:  # The steps have become slower since the schedule was made.
            self.request()

    def watch_harm(self, group: StepGroup, exchanged: Exchanged) -> None:
        """Gives the guard an exchange's readings, and widens the next exchange if it must."""
        self._follow_members(group, exchanged)
        member = self._member
        frames = exchanged.frames
        guard = member.guard
        if frames.layout != guard.layout:
            guard = guard.for_other_tensors(frames.layout, group.index)
        elif frames.readings:
            guard = guard.after(frames.readings, member.bits, group.index - 1)
        if frames.reports:
            asked_bits = max(report.link.asked_bits for report in frames.reports.values())
            guard = guard._replace(asked_bits=asked_bits)
        if guard.min_bits != member.guard.min_bits:
            self.request()
        member.guard = guard
        if member.bits < guard.min_bits:
            self._use(self.controller.at(guard.min_bits), group)

    def review(self, group: StepGroup, exchanged: Exchanged, workload: Workload) -> set[int]:
        """Chooses the next bits and shares, and returns the members that must stand by."""
        member = self._member
        frames = exchanged.frames
        reports = frames.reports
        workload = workload._replace(kept=listener_in(reports))
        # A step has one exchange for each optimizer.
        exchanges = max(1, *(report.link.exchanges for report in reports.values()))
        elapsed_steps = max(1, round(self._begin(group, exchanged) / exchanges))
        for report in reports.values():
            member.stop_splitting(report.why_alone)
        if member.why_alone:
            return self._leave_to(
                group.leader if workload.kept is None else workload.kept, frames, workload
            )
        if any(header.is_newcomer for header in frames.headers.values()):
            self._narrow_for_newcomers(group, reports)
        old_plan = member.assignment.newest
        assignment = self._reassign(group, frames, workload, elapsed_steps)
        member.assignment = assignment._replace(plans=assignment.plans[-KEPT_PLANS:])
        if assignment.newest.how == TRIAL:
            return set()
        if assignment.newest.number != old_plan.number:
            self.controller = self.controller.with_other_shares()
        # Until all is settled, every exchange is a review; see `_begin`.
        elif self._is_measured(reports) and self.controller.timings.is_timed:
            self._schedule(group.index, reports, exchanges)
        if any(report.is_last_step for report in reports.values()):
            return set()  # A member that left now would miss the repair of the final weights.
        return _members_without_share(assignment, frames, workload)

    def _reassign(
        self, group: StepGroup, frames: Frames, workload: Workload, elapsed_steps: int
    ) -> Assignment:
        """Continues a trial, or else balances the shares, or else chooses width and machines."""
        reports = frames.reports
        steps = steps_in(reports, self._first_new_exchange)
        if steps:
            self._first_new_exchange = steps[-1].exchange + 1
        old_plan = self._member.assignment.newest
        if old_plan.how == TRIAL:
            return self._continue_trial(steps, reports, workload)
        assignment = self._next_assignment(frames, workload, elapsed_steps)
        has_same_shares = assignment.newest.number == old_plan.number
        if has_same_shares and self._is_measured(reports):
            return self._choose(group, assignment, steps, reports, workload)
        return assignment

    def bottleneck(self, reports: Reports) -> str:
        """Returns what slows the steps down most, and the remedy. They must have been timed."""
        costs = self._member.costs
        transfer = costs.link.latency + costs.transfer(self._member.bits)
        advice = self._member.advice_for_slow_link()
        return describe_bottleneck(self.controller.timings.present_steps, reports, transfer, advice)

    def retry(self, reports: Reports, workload: Workload) -> Retry:
        """Returns when this machine, which must stand by, should ask to be admitted again."""
        member = self._member
        if member.why_alone:
            return Retry(math.inf)
        local_report = reports[member.machine]
        transfer_seconds = STATE_BYTES * local_report.link.entries * member.link.probed.down
        plan = member.assignment.newest
        if plan.how == FEWER and self._winner.is_link_too_slow and not member.was_too_slow:
            # The leader can judge this by a probe, which costs the run nothing. If it admits the
            # machine in vain, the next wait takes that cost into account.
            member.was_too_slow = True
            # A leader that tries out fewer bits on its own gradients tells when they are allowed.
            rehearses = self._winner.machines is Machines.ALL_AFTER_REHEARSAL
            return Retry(seconds=0.0 if rehearses else None)
        if plan.how == FEWER:
            return Retry(transfer_seconds + self._winner.cost_of_trying)
        has_user_set_speed = any(report.step.speed for report in reports.values())
        if member.machine in plan.members and (
            has_user_set_speed or len(plan.active_machines) == workload.cut.capacity
        ):
            return Retry(math.inf)  # No timing would give it a share.
        return Retry(transfer_seconds + MIN_STEPS * local_report.step.seconds)

    def _leave_to(self, machine: int, frames: Frames, workload: Workload) -> set[int]:
        """Gives one machine all samples, and returns the members that may stand by now.

        The others stay until then, since a loader may have cut further batches in advance.
        """
        member = self._member
        reports = frames.reports
        step_reports = {m: report.step for m, report in reports.items()}
        if any(report.is_last_step for report in reports.values()):
            return set()
        if member.assignment.newest.active_machines != [machine]:
            assignment = only_among([machine], member.assignment, step_reports, workload)
            member.assignment = assignment or member.assignment
        return frames.keys() - {machine} if frames.infos[machine].is_whole else set()

    def _begin(self, group: StepGroup, exchanged: Exchanged) -> int:
        """Returns the number of exchanges since the last review, and schedules the next at once."""
        self._follow_members(group, exchanged)
        elapsed_exchanges = group.index - self._last_review_index
        self._last_review_index = self._next_review_index = group.index
        self._overdue_at = math.inf
        return elapsed_exchanges

    def _follow_members(self, group: StepGroup, exchanged: Exchanged) -> None:
        """Resets the evidence for other members: a newcomer has none, and all must decide alike."""
        membership = group.view.group, exchanged.view, [*exchanged.frames]
        if membership == self._membership:
            return
        self._membership = membership
        self._last_review_index = group.index - 1
        self._next_review_index = group.index
        self._members_since = group.index
        self._first_new_exchange = group.index
        self._next_solo_step = 0
        self._slowest_machine = -1
        self.controller = Controller(Timings(self._member.bits))

    def _next_assignment(self, frames: Frames, workload: Workload, steps: int) -> Assignment:
        """Returns the shares that suit the members' speeds, `steps` steps after the last review."""
        reports = {machine: report.step for machine, report in frames.reports.items()}
        newcomers = {machine for machine, header in frames.headers.items() if header.is_newcomer}
        assignment = self._member.assignment.forgetting(newcomers)
        slowest = max(reports, key=lambda machine: reports[machine].seconds)
        is_same = slowest == self._slowest_machine
        self._slowest_machine = slowest
        has_equal_shares = len({*assignment.newest.shares} - {0}) == 1
        # Evidence for other shares is noise unless one machine stays the slowest. Several slow
        # machines may take turns in that, so only a pair is judged.
        if has_equal_shares and len(reports) == 2 and not is_same:
            assignment = assignment._replace(balance=Balance())
        return replan(assignment, reports, workload, H=steps)

    def _narrow_for_newcomers(self, group: StepGroup, reports: Reports) -> None:
        """Takes the width that the newcomers' probes suggest, if their links need fewer bits."""
        if any(report.has_share and report.step.seconds for report in reports.values()):
            bits = admission.costs_in(reports).best_bits(self._member.guard.floor)
            self._use(self.controller.at(min(bits, self._member.bits)), group)

    def _choose(
        self,
        group: StepGroup,
        assignment: Assignment,
        steps: Sequence[GroupStep],
        reports: Reports,
        workload: Workload,
    ) -> Assignment:
        """Chooses the width, and returns the assignment, which may begin a trial."""
        member = self._member
        if not all(report.has_share for report in reports.values()):  # As in a skipped batch.
            return assignment
        costs = member.costs = admission.costs_in(reports)
        group.outage_seconds = costs.state_seconds
        has_one_exchange = all(report.link.exchanges == 1 for report in reports.values())
        later = member.guard.prospects(member.bits, group.index) if has_one_exchange else {}
        review = Review(reports, costs, costs.waits(member.guard.floor, later))
        self._use(self.controller.after(steps, review), group)
        self._compare_with_local_steps(review)
        if not self.controller.wants_trial:
            return assignment
        self._cause = self.bottleneck(reports)
        if any(report.keeps_machines for report in reports.values()):
            if not self._has_warned:
                self._warn(reports, "All machines train on, because --sync is set")
            self._has_warned = True
            return assignment
        step_reports = {machine: report.step for machine, report in reports.items()}
        machines = self.controller.alternative.machines
        return only_among(machines, assignment, step_reports, workload, TRIAL) or assignment

    def _compare_with_local_steps(self, review: Review) -> None:
        """Suggests local steps if the link, by its rate and by the timings, slows every width."""
        timings = self.controller.timings
        if not (timings.is_timed and self.controller.alternative.seconds):
            return
        costs = review.costs
        # Few jobs are allowed the very fewest bits, so those count only once they are.
        likely = [
            bits for bits, wait in review.waits.items() if bits >= DEFAULT_MIN_BITS or not wait
        ]
        on_link = min(map(costs.seconds, likely)) - costs.step
        seconds = costs.step + min(on_link, timings.cost())
        self._member.suggest_local_steps(costs, min(seconds, self.controller.alternative.seconds))

    def _use(self, controller: Controller, group: StepGroup) -> None:
        """Takes the controller's width from the next exchange on."""
        member = self._member
        if controller.bits != member.bits:
            member.bits = controller.bits
            member.guard = member.guard.restarted(group.index)
            self._first_new_exchange = group.index
        self.controller = controller

    def _continue_trial(
        self, steps: Sequence[GroupStep], reports: Reports, workload: Workload
    ) -> Assignment:
        """Returns the assignment after further steps under the plan of a trial."""
        member = self._member
        assignment = member.assignment
        plan = assignment.newest
        step_reports = {machine: report.step for machine, report in reports.items()}
        if not self.controller.wants_trial:  # The members or the width have changed, or it is lost.
            return after_trial(assignment, step_reports, workload)
        # A loader has cut some batches in advance.
        steps = [s for s in steps if all(s.samples[m].plan == plan.number for m in s.samples)]
        controller = self.controller = self.controller.after_trial_steps(steps)
        if not controller.trial_period:
            return assignment
        if not controller.has_won:
            self.controller = controller.after_lost_trial()
            return after_trial(assignment, step_reports, workload)
        self._warn(reports, who_trains(plan.active_machines, reports), controller.trial_period)
        if controller.machines is Machines.FEWER:
            member.give_up_on_bits()
        self._winner = controller
        self.controller = Controller(Timings(member.bits))
        return assignment._replace(plans=(*assignment.plans[:-1], plan._replace(how=FEWER)))

    def _warn(self, reports: Reports, outcome: str, trial_period: float = 0.0) -> None:
        controller = self.controller
        slowdown = controller.slowdown._replace(alone=trial_period or controller.slowdown.alone)
        slowdown.warn(len(reports), self._cause, outcome, len(controller.alternative.machines))

    def _is_measured(self, reports: Reports) -> bool:
        """Returns whether all members have a share, and have timed it under the newest plan."""
        plan = self._member.assignment.newest
        steps = [report.step for report in reports.values()]
        is_timed = all(step.seconds and step.plan == plan.number for step in steps)
        return is_timed and plan.active_machines == [*reports]

    def _schedule(self, index: int, reports: Reports, exchanges: int) -> None:
        """Schedules the next review and any solo step. A step has `exchanges` exchanges."""
        period = self.controller.timings.period
        interval = max(1, min(MAX_INTERVAL, int(INTERVAL_SECONDS / period)))
        self._next_review_index = index + interval * exchanges - 1  # This review was at index - 1.
        self._overdue_at = self._exchanged_at + 2 * max(INTERVAL_SECONDS, period)
        steps = index - self._members_since  # Solo steps need one exchange per step.
        if steps >= max(self._next_solo_step, first_solo_step(reports)) and exchanges == 1:
            self._next_solo_step = SOLO_STEP_GROWTH * steps
            self.solo_step = solo_step_role(self._member.machine, reports, period)


def _members_without_share(assignment: Assignment, frames: Frames, workload: Workload) -> set[int]:
    """Returns the members that no further step needs."""
    idle = frames.keys() & ({*assignment.newest.members} - {*assignment.awaited})
    if not assignment.newest.splits_steps or workload.cut.capacity < 2:
        return idle
    # An unsplit batch was loaded before any plan was known, so an earlier plan's steps may follow.
    active_machines = {machine for plan in assignment.plans for machine in plan.active_machines}
    return {m for m in idle if not (frames.infos[m].is_whole and m in active_machines)}
