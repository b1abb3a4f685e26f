"""Periodically chooses a group's bit width, its members' shares of a batch, and its size.

A *review* is an exchange in which each member's frame (the metadata beside its gradient) carries a
`Report` of its step and link timings. A member that is too slow *stands by*: it stops training, and
asks to be admitted again later. One thing is decided at a time:

    harm/guard.py               how few bits the loss allows
    costs/width_search.py       the fastest of those widths
    plans/planner.py            the shares, from the machines' speeds
    costs/machine_search.py     whether fewer machines are faster

All other steps replay the last review's decisions, and their frames carry no measurements. Every
member derives the same decisions from the same reports, so a review needs no further message. A
*trial* is a few steps at another width, or with fewer machines, that are timed against the usual
ones.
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
from thinwire.sync.costs.contention import (
    SOLO_STEP_GROWTH,
    SoloStep,
    first_solo_step,
    solo_step_role,
)
from thinwire.sync.costs.estimates import (
    DEFAULT_MIN_BITS,
    LOCAL,
    MIN_GAIN,
    HiddenTransfer,
    expected_overlap,
    why_local,
)
from thinwire.sync.costs.machine_search import MachineSearch
from thinwire.sync.costs.steps import GroupStep, steps_in
from thinwire.sync.costs.width_search import WidthSearch
from thinwire.sync.gradients.widths import is_low_rank
from thinwire.sync.group.group import Exchanged, StepGroup
from thinwire.sync.harm.guard import FIRST_PATIENCE
from thinwire.sync.membership.member import Member
from thinwire.sync.reducer.frames import Frames, Report, Reports

MAX_INTERVAL = 16
INTERVAL_SECONDS = 2.0
"""A steady group has a review after this many steps or seconds, whichever comes first."""
LINK_SAMPLES = 3
"""The number of exchanges before each review in which the link is timed."""
MIN_SLOW_SECONDS = 600.0
"""The switch to local steps is final, so they must have been faster throughout this duration."""
FIRST_STEPS = 16
"""The times of a training's first steps may still correct its choice of synchronous steps."""
MAX_WAIT_FOR_BITS = 60.0
"""The seconds that a slow group may lose while it waits for the guard to allow fewer bits."""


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
        widths, machines: the searches for the fastest width, and for the fastest machines.
    """

    def __init__(self, member: Member) -> None:
        self.solo_step: SoloStep | None = None
        self.widths = WidthSearch(member.bits)
        self.machines = MachineSearch()
        self._member = member
        # The group, the view and the members of the last review, and the index of its exchange.
        self._membership: tuple[str, int, list[int]] = ("", 0, [])
        self._last_review_index = 0
        self._next_review_index = 0
        # Earlier steps have been judged already, or were taken at another width.
        self._first_new_exchange = 0
        self._exchanged_at = -math.inf
        self._overdue_at = math.inf
        self._slow_seconds = 0.0
        self._trial_cost = 0.0
        self._cause = ""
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
            is_tolerant = all(report.is_tolerant_kind for report in frames.reports.values())
            guard = guard._replace(asked_bits=asked_bits, is_tolerant_kind=is_tolerant)
        if guard.min_bits != member.guard.min_bits:
            self.request()
        if guard.min_bits > self.widths.chosen:  # Fewer machines may win against slower steps.
            self.machines = MachineSearch(losses=self.machines.losses)
        member.guard = guard
        self._use(self.widths.at_least(guard.min_bits), group)

    def review(self, group: StepGroup, exchanged: Exchanged, workload: Workload) -> set[int]:
        """Chooses the next bits and shares, and returns the members that must stand by."""
        member = self._member
        frames = exchanged.frames
        reports = frames.reports
        # A step has one exchange for each optimizer.
        exchanges = max(1, *(report.link.exchanges for report in reports.values()))
        elapsed_steps = max(1, round(self._begin(group, exchanged) / exchanges))
        for report in reports.values():
            member.stop_splitting(report.why_alone)
        if member.why_alone:
            return self._leave_to_leader(group.leader, frames, workload)
        steps = steps_in(reports, self._first_new_exchange)
        self._first_new_exchange = steps[-1].exchange + 1 if steps else self._first_new_exchange
        before = member.assignment
        if before.newest.how == TRIAL:
            assignment = self._continue_trial(steps, reports, workload)
        else:
            assignment = self._next_assignment(frames, workload, elapsed_steps)
            if assignment.newest.number == before.newest.number and self._is_measured(reports):
                assignment = self._search(group, assignment, steps, reports, workload)
        member.assignment = assignment._replace(plans=assignment.plans[-KEPT_PLANS:])
        if assignment.newest.how == TRIAL:
            return set()
        if assignment.newest.number != before.newest.number:
            self.machines = self.machines.afresh()
        # Until all is settled, every exchange is a review; see `_begin`.
        elif self._is_measured(reports) and self.widths.is_settled and self.machines.period:
            self._schedule(group.index, reports, exchanges)
        if any(report.is_last_step for report in reports.values()):
            return set()  # A member that left now would miss the repair of the final weights.
        return _members_without_share(assignment, frames, workload)

    def bottleneck(self, reports: Reports) -> str:
        """Returns what slows the steps down most, and the remedy. They must have been timed."""
        costs = self._member.costs
        transfer = costs.link.latency + costs.transfer(self.widths.chosen)
        advice = self._member.advice_for_slow_link()
        return describe_bottleneck(self.machines.steps, reports, transfer, advice)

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
        self._follow_members(group, exchanged)
        elapsed_exchanges = group.index - self._last_review_index
        self._last_review_index = self._next_review_index = group.index
        self._overdue_at = math.inf
        return elapsed_exchanges

    def _follow_members(self, group: StepGroup, exchanged: Exchanged) -> None:
        """Resets the searches for other members: a newcomer has none, and all must decide alike."""
        membership = group.view.group, exchanged.view, [*exchanged.frames]
        if membership == self._membership:
            return
        self._membership = membership
        self._last_review_index = group.index - 1
        self._next_review_index = group.index
        self._first_index = group.index
        self._first_new_exchange = group.index
        self._next_solo_step = 0
        self._slow_seconds = 0.0
        self._slowest_machine = -1
        self.widths = WidthSearch(self._member.bits)
        self.machines = MachineSearch()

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

    def _search(
        self,
        group: StepGroup,
        assignment: Assignment,
        steps: Sequence[GroupStep],
        reports: Reports,
        workload: Workload,
    ) -> Assignment:
        """Continues both searches, and returns the assignment, which may begin a trial."""
        member = self._member
        if not all(report.has_share for report in reports.values()):  # As in a skipped batch.
            return assignment
        costs = member.costs = admission.costs_in(reports, member.guard.floor)
        group.outage_seconds = admission.state_seconds(costs)
        if not self.widths.trial:
            self.machines = self.machines.after(steps, reports, member.bits)
        self._use(self.widths.after(steps, [*costs.seconds_by_width()], costs.transfer), group)
        if self.widths.is_settled and member.setup.replica.position <= FIRST_STEPS:
            self._check_first_choice(reports)
        if not self.widths.is_settled or self._awaits_fewer_bits(group.index):
            return assignment
        self._watch_for_local_steps(steps, reports)
        if not self.machines.wants_trial:
            return assignment
        self._cause = self.bottleneck(reports)
        if any(report.keeps_machines for report in reports.values()):
            if not self._has_warned:
                self._warn(reports, "All machines train on, because --sync is set")
            self._has_warned = True
            return assignment
        step_reports = {machine: report.step for machine, report in reports.items()}
        machines = self.machines.alternative.machines
        return only_among(machines, assignment, step_reports, workload, TRIAL) or assignment

    def _awaits_fewer_bits(self, index: int) -> bool:
        """Returns whether the guard may soon allow fewer bits, and the wait for that is cheap."""
        guard = self._member.guard
        # The width is searched again only in the review after the guard's decision.
        steps = guard.steps_to_earn(index - 1)
        lost_seconds = steps * (self.machines.period - self.machines.alternative.seconds)
        may_earn = steps > 0 and guard.readings > 0
        return may_earn and (steps <= FIRST_PATIENCE + 1 or lost_seconds < MAX_WAIT_FOR_BITS)

    def _use(self, search: WidthSearch, group: StepGroup) -> None:
        """Takes the search's width from the next exchange on."""
        member = self._member
        if search.chosen != self.widths.chosen:
            self.machines = self.machines.afresh()
        if search.bits != member.bits:
            member.bits = search.bits
            member.guard = member.guard.restarted(group.index)
            self._first_new_exchange = group.index
        self.widths = search

    def _check_first_choice(self, reports: Reports) -> None:
        """Repeats the leader's choice between the kinds of steps, now with measured times.

        The leader knew only the first step, whose warm-up makes any link seem fast enough.
        """
        # Low-rank factors are too small to time a link well.
        if is_low_rank(self._member.bits) or not _may_take_local_steps(reports):
            return
        costs = admission.costs_in(reports, DEFAULT_MIN_BITS)
        if costs.transfer(costs.min_bits) <= expected_overlap(costs.step, costs.entries).seconds:
            return  # The backward pass may hide the fewest bits.
        # Only the link's rate counts. A few round trips on a busy host say little, and a machine
        # that a slow link has put behind the others overstates the overlap.
        costs = costs._replace(link=costs.link._replace(latency=0.0), overlap=HiddenTransfer())
        if admission.is_too_slow(costs):
            self._member.fall_back(why_local(costs))

    def _watch_for_local_steps(self, steps: Sequence[GroupStep], reports: Reports) -> None:
        """Switches to local steps once they would have been clearly faster for long enough."""
        costs = self._member.costs
        if not _may_take_local_steps(reports):
            return
        on_link = costs.link.latency + costs.transfer(self._member.bits)
        for step in steps:
            is_slow = costs.step + min(on_link, step.cost) > MIN_GAIN * costs.seconds(LOCAL)
            self._slow_seconds = self._slow_seconds + step.seconds if is_slow else 0.0
        if self._slow_seconds >= MIN_SLOW_SECONDS:
            self._member.fall_back(why_local(costs))

    def _continue_trial(
        self, steps: Sequence[GroupStep], reports: Reports, workload: Workload
    ) -> Assignment:
        """Returns the assignment after further steps under the plan of a trial."""
        member = self._member
        assignment = member.assignment
        plan = assignment.newest
        step_reports = {machine: report.step for machine, report in reports.items()}
        if not self.machines.wants_trial:  # The members have changed, or the trial has been lost.
            return after_trial(assignment, step_reports, workload)
        # A loader has cut some batches in advance.
        steps = [s for s in steps if all(s.samples[m].plan == plan.number for m in s.samples)]
        search = self.machines = self.machines.after_trial_steps(steps)
        if not search.trial_period:
            return assignment
        if not search.has_won:
            self.machines = search.after_lost_trial()
            return after_trial(assignment, step_reports, workload)
        self._warn(reports, who_trains(plan.active_machines, reports), search.trial_period)
        # If the link is the cause, the next admission may turn to local steps.
        is_dropped = member.machine not in plan.active_machines
        member.link.has_failed_steps |= is_dropped and self._slow_seconds > 0
        self._trial_cost = search.cost_of_trying(self.widths.time, self.widths.count)
        self.machines = MachineSearch()
        return assignment._replace(plans=(*assignment.plans[:-1], plan._replace(how=FEWER)))

    def _warn(self, reports: Reports, outcome: str, trial_period: float = 0.0) -> None:
        search = self.machines
        slowdown = search.slowdown._replace(alone=trial_period or search.slowdown.alone)
        slowdown.warn(len(reports), self._cause, outcome, len(search.alternative.machines))

    def _is_measured(self, reports: Reports) -> bool:
        """Returns whether all members have a share, and have timed it under the newest plan."""
        plan = self._member.assignment.newest
        steps = [report.step for report in reports.values()]
        is_timed = all(step.seconds and step.plan == plan.number for step in steps)
        return is_timed and plan.active_machines == [*reports]

    def _schedule(self, index: int, reports: Reports, exchanges: int) -> None:
        """Schedules the next review and any solo step. A step has `exchanges` exchanges."""
        period = self.machines.period
        interval = max(1, min(MAX_INTERVAL, int(INTERVAL_SECONDS / period)))
        self._next_review_index = index + interval * exchanges - 1  # This review was at index - 1.
        self._overdue_at = self._exchanged_at + 2 * max(INTERVAL_SECONDS, period)
        steps = index - self._first_index
        if steps >= max(self._next_solo_step, first_solo_step(reports)) and exchanges == 1:
            self._next_solo_step = SOLO_STEP_GROWTH * steps
            self.solo_step = solo_step_role(self._member.machine, reports, period)


def _may_take_local_steps(reports: Reports) -> bool:
    """Returns whether every member allows a switch to local steps."""
    return not any(report.link.is_fixed for report in reports.values())


def _members_without_share(assignment: Assignment, frames: Frames, workload: Workload) -> set[int]:
    """Returns the members that no further step needs."""
    idle = frames.keys() & ({*assignment.newest.members} - {*assignment.awaited})
    if not assignment.newest.splits_steps or workload.cut.capacity < 2:
        return idle
    # An unsplit batch was loaded before any plan was known, so an earlier plan's steps may follow.
    active_machines = {machine for plan in assignment.plans for machine in plan.active_machines}
    return {m for m in idle if not (frames.infos[m].is_whole and m in active_machines)}
