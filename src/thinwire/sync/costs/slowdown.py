"""Applies the rules of coordination/plans/slowdown.py to the reports of synchronous steps."""

from __future__ import annotations

from thinwire.coordination.plans.slowdown import Slowdown, Subset, fastest_first
from thinwire.sync.costs.admission import costs_in, on_slowest_link, reports_without
from thinwire.sync.costs.choice import gradients_on_link
from thinwire.sync.costs.contention import whole_steps_alone
from thinwire.sync.reducer.frames import Reports

MIN_SOLO_STEPS = 3
"""Fewer solo steps may have been quick by chance, as with a short batch."""


def slowdown_after(previous: Slowdown, reports: Reports, steps: float) -> Slowdown:
    """Returns the evidence after a further review, which follows the last one by `steps`."""
    active_reports = {machine: report for machine, report in reports.items() if report.has_share}
    if len(active_reports) < 2 or not all(
        report.period and report.step.whole for report in active_reports.values()
    ):
        return previous  # New shares or bits are not measured yet.
    whole_seconds = whole_steps_alone(active_reports, MIN_SOLO_STEPS)
    seconds_alone = min(
        whole_seconds[machine] + report.shared_work for machine, report in active_reports.items()
    )
    return previous.after(
        steps, min(report.period for report in active_reports.values()), seconds_alone
    )


def fastest_subset(reports: Reports, slowdown: Slowdown, bits: float) -> list[int]:
    """Returns the machines that should keep training: fewer than now, and at least one."""
    active_reports = {machine: report for machine, report in reports.items() if report.has_share}
    steps = {machine: report.step for machine, report in active_reports.items()}
    order = fastest_first(steps)
    costs = costs_in(active_reports)
    overhead = max(0.0, slowdown.period - costs.step)
    per_gradient = overhead / gradients_on_link(len(order))
    subsets = [Subset(order[:n], gradients_on_link(n) * per_gradient) for n in range(2, len(order))]
    slowest = on_slowest_link(active_reports)
    if slowest is not None and len(order) > 2:
        other_reports = reports_without(slowest, active_reports)
        costs_without = costs_in(other_reports)
        host_overhead = max(0.0, overhead - (costs.seconds(bits) - costs.step))
        subsets.append(
            Subset(
                [*other_reports], costs_without.seconds(bits) - costs_without.step + host_overhead
            )
        )
    return slowdown.machines_to_keep(subsets, steps)
