"""Drops machines from a run with split steps whose rounds are slower than one machine.

Every machine times the rounds by its own clock, and the writer of a manifest acts on its own
evidence, so manifests store nothing but the new plan. Synchronous steps use the same rules.
The class has no clock and no store.

Each comparison of the run's step time with a single machine's time covers one or more rounds.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from thinwire.base.log import LOG
from thinwire.base.units import format_seconds
from thinwire.coordination.plans.plan import FEWER, Plan
from thinwire.coordination.plans.planner import Assignment, Reports, only_among
from thinwire.coordination.plans.ratio import Workload
from thinwire.coordination.plans.slowdown import (
    Slowdown,
    Subset,
    fastest_first,
    is_faster,
    seconds_to_retry,
    who_trains,
)
from thinwire.coordination.plans.speed_up import Clock
from thinwire.coordination.plans.timer import MIN_STEPS
from thinwire.local_steps.join_protocol.state.run_state import Metadata
from thinwire.local_steps.runtime.pacer import NUMBERS, Times

MIN_COMPARED_SECONDS = 5.0
"""Shorter rounds are judged together, since their durations vary."""
UNTIMED_ROUNDS = 3
"""The approximate number of untimed rounds in a trial, during which machines join and leave."""
KEEPS_MACHINES = (
    "All machines train on, since one has --sync updates, --H or another option for local steps, "
    "several optimizers, several ranks and a script whose end is unknown or near, or a launcher "
    "on another host"
)


class _Trial(NamedTuple):
    """The first steps of the machines that a drop has left.

    Args:
        period: the seconds per step of the whole group.
        start: this machine's counters at the first of those steps that is timed.
    """

    period: float
    start: Clock | None = None


class SlowRounds:
    """One machine's evidence that the run is slower than one machine, and its time to try again.

    Attributes:
        retry_at: the time until which the machines that the newest plan has dropped stand by.
    """

    def __init__(self) -> None:
        self.retry_at = -math.inf
        self._slowdown = Slowdown()
        # The start of the present comparison, and the number of the plan that it measures.
        self._comparison_start: Clock | None = None
        self._plan = -1
        # At the last comparison: the metadata of the machines with a share, and a round's steps.
        self._active_metadata: Metadata = {}
        self._round_steps = 1
        self._last_step = 0
        # After a drop that has gained nothing, the next one waits as long as a retry would.
        self._next_drop_at = -math.inf
        self._trial: _Trial | None = None
        self._tries = 0
        self._has_warned = False

    def take_round(
        self, plan: Plan, metadata: Metadata, round_start: Clock, is_disturbed: bool
    ) -> None:
        """Records a round in which this machine has posted.

        Args:
            plan: the newest plan before the round.
            metadata: the metadata of the machines whose updates count.
            round_start: this machine's counters at the start of the round.
            is_disturbed: whether an outage or a model transfer may have held up the run.
        """
        active = {
            machine: metadata[machine] for machine in plan.active_machines if machine in metadata
        }
        reports = _reports_in(active).values()
        whole_step_seconds = [
            report.whole for report in reports if report.is_measured and report.whole
        ]
        is_timed = all(report.seconds and report.plan == plan.number for report in reports)
        is_complete = plan.splits_steps and 1 < len(active) == len(plan.active_machines)
        round_steps = round_start.steps - self._last_step
        self._last_step = round_start.steps
        if is_disturbed or not (is_complete and is_timed and whole_step_seconds):
            self._comparison_start = None
            return
        if plan.number != self._plan:
            self._plan = plan.number
            self._slowdown = Slowdown()
            self._comparison_start = None
        since = self._comparison_start = self._comparison_start or round_start
        steps, seconds = _elapsed(since, round_start)
        if steps < 1 or seconds < MIN_COMPARED_SECONDS:
            return
        self._comparison_start = round_start
        self._active_metadata = active
        self._round_steps = max(1, round_steps)
        self._slowdown = self._slowdown.after(steps, seconds / steps, min(whole_step_seconds))
        if self._slowdown.is_proven and not (_may_drop(active) or self._has_warned):
            self._has_warned = True
            self._warn(KEEPS_MACHINES)

    def check_drop(self, assignment: Assignment, round_start: Clock) -> None:
        """Times the steps after a drop, and recalls the dropped machines if they gain nothing."""
        trial = self._trial
        plan = assignment.newest
        if trial is None or plan.how != FEWER or {*assignment.awaited} != {*plan.active_machines}:
            return
        if trial.start is None:
            self._trial = trial._replace(start=round_start)
            return
        steps, seconds = _elapsed(trial.start, round_start)
        if steps < MIN_STEPS or seconds < MIN_COMPARED_SECONDS:
            return
        self._trial = None
        if not is_faster(seconds / steps, trial.period):
            LOG.info(
                "with fewer machines a step takes %s, which is no faster, so all train again",
                format_seconds(seconds / steps),
            )
            self._next_drop_at = self.retry_at
            self.retry_at = round_start.seconds

    def revised(
        self, assignment: Assignment, metadata: Metadata, work: Workload, now: float
    ) -> Assignment:
        """Returns the assignment for a manifest: with fewer machines, or with all again, if due."""
        plan = assignment.newest
        is_proven = self._slowdown.is_proven and plan.number == self._plan
        is_proven &= now >= self._next_drop_at
        if is_proven and _may_drop(metadata) and metadata.keys() >= self._active_metadata.keys():
            kept_machines = self._fastest_subset()
            return only_among(kept_machines, assignment, _reports_in(metadata), work) or assignment
        # Whether the dropped machines' last steps have ended.
        has_ended = {*assignment.awaited} == {*plan.active_machines}
        if plan.how == FEWER and has_ended and now >= self.retry_at:
            next_plan = plan.open_to_dropped()._replace(number=plan.number + 1)
            return assignment._replace(plans=(*assignment.plans, next_plan))
        return assignment

    def machines_are_dropped(self, plan: Plan, now: float, transfer_seconds: float) -> None:
        """Logs a new plan for fewer machines, and sets `retry_at`.

        Args:
            plan: the new plan.
            now: the monotonic time, in seconds.
            transfer_seconds: the time in which a dropped machine would get the model again.
        """
        self._tries += 1
        untimed = UNTIMED_ROUNDS * self._round_steps * self._overhead()
        cost = self._slowdown.cost_of_trial + untimed + transfer_seconds
        self.retry_at = now + seconds_to_retry(self._tries, cost)
        if self._slowdown.comparisons:
            self._trial = _Trial(self._slowdown.period)
            self._warn(who_trains(plan.active_machines, self._active_metadata))
        self._slowdown = Slowdown()

    def _warn(self, outcome: str) -> None:
        reports = _reports_in(self._active_metadata)
        self._slowdown.warn(len(reports), self._slowdown.likely_cause(reports), outcome)

    def _overhead(self) -> float:
        """Returns the seconds that the rounds have added to each step."""
        computing = max(
            (entry.report.seconds for entry in self._active_metadata.values()), default=0.0
        )
        return max(0.0, self._slowdown.period - computing)

    def _fastest_subset(self) -> list[int]:
        reports = _reports_in(self._active_metadata)
        order = fastest_first(reports)
        overhead = self._overhead()
        times = {
            machine: Times(*entry.update.times) if len(entry.update.times) == NUMBERS else Times()
            for machine, entry in self._active_metadata.items()
        }
        # Compression takes as long with fewer machines, but each has fewer updates to receive.
        compression = max(timing.coding for timing in times.values()) / 1e6 / self._round_steps
        on_link = max(0.0, overhead - compression)
        subsets = [
            Subset(order[:count], overhead - on_link * (1 - (count - 1) / (len(order) - 1)))
            for count in range(2, len(order))
        ]
        *faster_machines, slowest = sorted(order, key=lambda machine: times[machine].transferred)
        if len(faster_machines) > 1 and times[slowest].transferred:
            saved = 1 - times[faster_machines[-1]].transferred / times[slowest].transferred
            subsets.append(Subset(faster_machines, overhead - on_link * saved))
        return self._slowdown.machines_to_keep(subsets, reports)


def _elapsed(start: Clock, end: Clock) -> tuple[int, float]:
    """Returns the steps and seconds in between, without the pauses that one machine has, too."""
    return end.steps - start.steps, end.seconds - start.seconds - (end.paused - start.paused)


def _reports_in(metadata: Metadata) -> Reports:
    return {machine: entry.report for machine, entry in metadata.items()}


def _may_drop(metadata: Metadata) -> bool:
    return all(entry.sender.may_drop for entry in metadata.values())
