"""Applies the rules of coordination/plans/slowdown.py to the reports of synchronous steps."""

from __future__ import annotations

from thinwire.coordination.plans.slowdown import Slowdown, Subset, fastest_first
from thinwire.sync.costs.admission import costs_in, on_slowest_link, reports_without
from thinwire.sync.costs.choice import gradients_on_link
from thinwire.sync.costs.contention import whole_steps_alone
from thinwire.sync.reducer.frames import Reports

MIN_SOLO_STEPS = 3
"""Fewer solo steps may have been quick by chance, as with a short batch."""


def slowdown_after(before: Slowdown, reports: Reports, steps: float) -> Slowdown:
    """Returns the evidence after a further review, which follows the last one by `steps`."""
    takers = {machine: each for machine, each in reports.items() if each.has_share}
    if len(takers) < 2 or not all(each.period and each.step.whole for each in takers.values()):
        return before  # New shares or bits are not measured yet.
    whole = whole_steps_alone(takers, MIN_SOLO_STEPS)
    alone = min(whole[machine] + each.shared_work for machine, each in takers.items())
    return before.after(steps, min(each.period for each in takers.values()), alone)


def fastest_subset(reports: Reports, slowdown: Slowdown, bits: float) -> list[int]:
    """Returns the machines that should train on: fewer than now, and at least one."""
    takers = {machine: each for machine, each in reports.items() if each.has_share}
    steps = {machine: each.step for machine, each in takers.items()}
    order = fastest_first(steps)
    costs = costs_in(takers)
    overhead = max(0.0, slowdown.period - costs.step)
    per_gradient = overhead / gradients_on_link(len(order))
    subsets = [Subset(order[:n], gradients_on_link(n) * per_gradient) for n in range(2, len(order))]
    slowest = on_slowest_link(takers)
    if slowest is not None and len(order) > 2:
        others = reports_without(slowest, takers)
        without = costs_in(others)
        of_hosts = max(0.0, overhead - (costs.seconds(bits) - costs.step))
        subsets.append(Subset([*others], without.seconds(bits) - without.step + of_hosts))
    return slowdown.fastest_of(subsets, steps)
