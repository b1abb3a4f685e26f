"""Runs the planner in one optimizer's rounds, and passes its plans to the machine's `StepSampler`.

The `StepSampler` applies the plans: it picks this machine's part of each step.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from thinwire.base.schedules import H_at
from thinwire.coordination.plans.log import log_stragglers
from thinwire.coordination.plans.plan import Plan
from thinwire.coordination.plans.planner import Assignment, replan
from thinwire.coordination.plans.ratio import Workload
from thinwire.coordination.plans.step_sampler import StepSampler
from thinwire.local_steps.join_protocol.rounds.protocol import JoinProtocol
from thinwire.local_steps.join_protocol.state.run_state import Metadata
from thinwire.local_steps.runtime.runner import RoundRunner


class Planning:
    """Connects one optimizer's rounds to the planner.

    A script's optimizers read the same data, so only one of them, the *leader*, chooses the plans.

    Args:
        protocol: runs the optimizer's rounds.
        runner: the runner of those rounds.
        step_sampler: applies the plans in this process.
        work: returns the constraints that a plan must fit.
        store: keeps new plans of sharded data for the machines that start later.
    """

    def __init__(
        self,
        protocol: JoinProtocol,
        runner: RoundRunner,
        step_sampler: StepSampler,
        work: Callable[[], Workload],
        store: Callable[[Sequence[Plan]], object],
    ) -> None:
        self._protocol = protocol
        self._runner = runner
        self._step_sampler = step_sampler
        self._work = work
        self._store = store
        self._stragglers: list[int] = []
        step_sampler.leader = step_sampler.leader or self
        protocol.assign = self._assign

    @property
    def leads(self) -> bool:
        """Whether these rounds choose the plans."""
        return self._step_sampler.leader is self

    def resign(self) -> None:
        """Leaves the plans to the next optimizer that steps."""
        if self.leads:
            self._step_sampler.leader = None

    def _assign(self, metadata: Metadata) -> Assignment:
        protocol = self._protocol
        before = protocol.state.assignment
        reports = {machine: entry.report for machine, entry in metadata.items()}
        if not self.leads:
            before = before._replace(plans=tuple(self._step_sampler.plans))
            reports = {machine: report._replace(unread=()) for machine, report in reports.items()}
        worker = self._runner.worker
        work = self._work()
        assignment = replan(before, reports, work, H_at(worker.settings.H, worker.round))
        if not self.leads:
            return assignment
        return protocol.slow_rounds.revised(assignment, metadata, work, protocol.system.monotonic())

    def unread_slot(self, slots_per_step: int) -> tuple[int, ...]:
        """Returns `StepReport.unread` for split steps, for the round that has just begun."""
        runner = self._runner
        late = runner.pacer.late_at(max(0, runner.begun - 1))
        return self._step_sampler.take_unread(late, slots_per_step) if self.leads else ()

    def round_is_applied(self) -> None:
        """Adopts the run's assignment. All ranks of the machine do so at the same step."""
        assignment = self._protocol.state.assignment
        step_sampler = self._step_sampler
        plan = assignment.newest
        if plan.splits_steps:
            self._runner.pacer.follow_ratio(plan.steps, plan.shares, step_sampler.machine)
        if not self.leads:
            return
        new_plans = [
            run_plan
            for run_plan in assignment.plans
            if run_plan.number > step_sampler.plans[-1].number
        ]
        step_sampler.follow(assignment.plans)
        if self._runner.worker.site.rank:
            return
        log_stragglers(self._stragglers, assignment.stragglers)
        self._stragglers = assignment.stragglers
        if new_plans and not self._protocol.membership.takes_over:
            self._store(new_plans)
