"""What follows from an exchange: the next bits and shares, and which members stay.

All members derive the same from the same frames, so they need no further message.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping

from thinwire.base.warning import log_warning
from thinwire.coordination.plans.plan import KEPT_PLANS
from thinwire.coordination.plans.planner import Assignment, replan
from thinwire.coordination.plans.ratio import Workload
from thinwire.coordination.store.calls import StoreCoroutine, now
from thinwire.errors import ConfigError
from thinwire.sync.costs import admission
from thinwire.sync.costs.choice import MIN_STEPS, why_local
from thinwire.sync.membership.candidate import Candidate, Freshness
from thinwire.sync.membership.meeting import Standing, declare_local
from thinwire.sync.membership.member import Member
from thinwire.sync.reducer.frames import Frames, Orders, StepHeader, is_void, missed_steps
from thinwire.sync.state.drift import drift_in
from thinwire.sync.state.repair import Repairs

MAX_BREAKS = 4
BREAK_SECONDS = 3600.0
"""A machine that needs a new state so often in so many seconds leaves the run."""
WRITES_BUFFERS = "the model's forward pass writes buffers that depend on its samples"
MISSED_STEP = (
    "it has missed a step that the others have taken. Its script has skipped optimizer.step() "
    "after the backward pass, or has run a further such pass. Decide by the loss, and call "
    "backward() once; or take the steps yourself, with thinwire.connect"
)
CHECK_PRECISION = "Give it the precision of the others, and try it with `thinwire doctor`"
Headers = Mapping[int, StepHeader]


class Verdicts:
    """Applies them to one machine."""

    def __init__(self, member: Member, candidate: Candidate, repairs: Repairs) -> None:
        self._member = member
        self._candidate = candidate
        self._repairs = repairs
        self._broken_at: deque[float] = deque(maxlen=MAX_BREAKS)

    def follow(self, orders: Orders) -> None:
        """Obeys the leader."""
        self._member.fall_back(orders.why_local)
        if orders.stop:
            self._member.setup.channel.halt()

    def exchange_ends(self, frames: Frames, work: Workload) -> StoreCoroutine[None]:
        """Raises a ConfigError if this machine keeps needing a new state."""
        member = self._member
        group = member.group
        assert group is not None
        headers = {machine: frame.header for machine, frame in frames.items()}
        newcomers = {machine for machine, header in headers.items() if header.is_newcomer}
        too_slow = self._choose_bits(headers)
        reports = {m: header.report for m, header in headers.items() if m not in too_slow}
        assignment = replan(member.assignment.forgetting(newcomers), reports, work, H=1)
        member.assignment = assignment._replace(plans=assignment.plans[-KEPT_PLANS:])
        for header in headers.values():
            self.follow(header.orders)
        too_slow |= _without_share(assignment, headers, work)
        broken = self._compare(headers, bool(newcomers), is_void(frames))
        staying = headers.keys() - too_slow - broken.keys()
        if member.machine in too_slow:
            yield from self._candidate.stand_by(staying, self._cost_of_retry(headers, work))
        elif member.machine in staying:
            member.expected = set(broken)
        else:
            member.expected = staying
            self._candidate.freshness = Freshness.OUTDATED
        if member.fallback is not None:
            yield from member.leave_group()
            yield from declare_local(member.fallback.why)
        elif member.machine not in staying or len(staying) < 2:
            # Its bid first, or the others would ask it for its state.
            yield from member.bid(
                Standing.ALONE if member.machine in staying else Standing.STANDS_BY
            )
            yield from member.leave_group()
        else:
            group.dismiss(headers.keys() - staying)
        if member.machine in broken:
            yield from self._count_break(broken[member.machine])

    def _choose_bits(self, headers: Headers) -> set[int]:
        """Returns the members that must stand by for their slow links."""
        member = self._member
        seconds = [each.report.seconds for each in headers.values() if each.gradient.divisor]
        if member.choice is None or len(seconds) < 2 or not all(seconds):
            return set()
        costs = member.costs = admission.costs_in(headers)
        exchanges = max(1, *(each.link.exchanges for each in headers.values()))
        elapsed = costs.seconds(member.choice.bits) / exchanges
        member.choice = member.choice.after_step(costs, _may_be_local(headers), elapsed)
        if not member.choice.is_too_slow:
            return set()
        member.choice = member.choice.afresh()
        machine = admission.dispensable_member(headers)
        if machine is None:
            member.fall_back(why_local(costs))
            return set()
        admission.log_slow_link(machine, f"{why_local(costs)}, and {admission.NO_GAIN}")
        member.link.has_failed_steps |= machine == member.machine
        return {machine}

    def _cost_of_retry(self, headers: Headers, work: Workload) -> float:
        """Returns the seconds for which this machine would hold up the others to be timed again."""
        member = self._member
        is_typed = any(header.report.speed for header in headers.values())
        plan = member.assignment.newest
        if member.machine in plan.members and (is_typed or len(plan.takers) == work.cut.capacity):
            return math.inf  # No timing would give it a share.
        own = headers[member.machine]
        transfer = admission.STATE_BYTES * own.link.entries * member.link.probed.down
        return transfer + MIN_STEPS * own.report.seconds

    def _compare(self, headers: Headers, has_newcomers: bool, was_void: bool) -> Mapping[int, str]:
        """Returns the members that must ask for a new state, each with the reason."""
        checks = {machine: header.check for machine, header in headers.items()}
        drift = None if was_void else drift_in(checks)  # Those may be of different optimizers.
        if drift is not None and self._repairs.writes_buffers(drift) and _may_be_local(headers):
            self._member.fall_back(WRITES_BUFFERS)
        self._repairs.exchange_ends(drift, has_newcomers)
        if self._member.fallback is not None:
            return {}
        broken = dict.fromkeys(missed_steps(headers), MISSED_STEP) or (
            drift.broken if drift else {}
        )
        for machine, why in broken.items():
            log_warning("machines-differ", "machine %d gets a new state, since %s", machine, why)
        return broken

    def _count_break(self, why: str) -> StoreCoroutine[None]:
        times = self._broken_at
        times.append((yield from now()))
        if len(times) == MAX_BREAKS and times[-1] - times[0] < BREAK_SECONDS:
            yield from self._member.bidder.withdraw()
            raise ConfigError(
                f"this machine leaves the run, since it has needed a new state {MAX_BREAKS} times: "
                + (why if why == MISSED_STEP else f"{why}. {CHECK_PRECISION}")
            )


def _without_share(assignment: Assignment, headers: Headers, work: Workload) -> set[int]:
    """Returns the members that no further step needs."""
    idle = headers.keys() & {*assignment.newest.members} - {*assignment.awaited}
    if not assignment.newest.splits_steps or work.cut.capacity < 2:
        return idle
    # A whole step was read before any plan was known, so an earlier plan's steps may still follow.
    takers = {machine for plan in assignment.plans for machine in plan.takers}
    return {m for m in idle if not (headers[m].gradient.is_whole and m in takers)}


def _may_be_local(headers: Headers) -> bool:
    return not any(header.link.is_fixed for header in headers.values())
