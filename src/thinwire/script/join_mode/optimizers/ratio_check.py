"""Notices that the machines' step ratio does not match their speeds; see step_counter.py."""

from __future__ import annotations

import math
from collections.abc import Callable

from thinwire.coordination.plans.log import log_wrong_ratio
from thinwire.coordination.plans.plan import Plan
from thinwire.coordination.plans.planner import Assignment
from thinwire.coordination.plans.streak import MIN_ROUNDS
from thinwire.local_steps.join_protocol.rounds.planning import Planning
from thinwire.local_steps.join_protocol.rounds.protocol import JoinProtocol
from thinwire.script.join_mode.process.first_plan import cache_step_time

MIN_SPEEDUP_TO_WARN = 1.25
"""If the plan cannot change, a warning is logged when a new plan would give this speedup."""


class RatioCheck:
    """Caches this machine's speed if a plan has proved wrong; warns if the plan cannot change."""

    def __init__(self, protocol: JoinProtocol, planning: Planning) -> None:
        self._protocol = protocol
        self._planning = planning
        self._rounds_seen = 0
        # The step time is cached once a plan has proved wrong, and then at doubling intervals.
        self._next_cache_round = math.inf
        self._has_warned = False

    def round_ends(
        self, old_plan: Plan, assignment: Assignment, why_fixed: Callable[[], str]
    ) -> None:
        """Checks a round's result. `why_fixed` returns why this script prevents a new plan."""
        balance = assignment.balance
        plan = assignment.newest
        self._rounds_seen += 1
        has_changed = plan.number > old_plan.number and plan.how == "measured"
        if balance.speeds or has_changed:
            self._next_cache_round = min(self._next_cache_round, self._rounds_seen)
        seconds = self._protocol.metadata.report.seconds
        if seconds and (has_changed or self._rounds_seen >= self._next_cache_round):
            self._next_cache_round = 2 * self._rounds_seen
            cache_step_time(seconds)
        is_lasting = balance.speeds and balance.streak.rounds >= MIN_ROUNDS
        is_new = self._planning.leads and not self._has_warned
        if is_lasting and is_new and balance.speedup >= MIN_SPEEDUP_TO_WARN:
            self._has_warned = True
            reason = why_fixed() or "Another machine's script prevents a new plan"
            log_wrong_ratio(plan, balance.speeds, balance.speedup, reason)
