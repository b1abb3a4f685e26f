"""The plans that a machine needs for its first batch, before it can read any round's result.

    machines/plans/0      the run's first plan, which says whether steps are split
    machines/plans/1      if a loader is sharded, a copy of each later plan
    machines/plans/voted  in a run of format 10, a plan that replaces the first, if it exists

Each object is created once, so all machines find the same plans, including machines that return.
It holds the JSON list [steps, how, epoch, at] of a `Plan`, and also `shares` if steps are split.
A `StoreCoroutine` yields requests such as `Create`, and a driver sends back the store's answers.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

from thinwire.coordination.plans.plan import Plan, Unit
from thinwire.coordination.plans.ratio import MAX_STEPS_IN_RATIO, Workload
from thinwire.coordination.plans.shards import groups_fit
from thinwire.coordination.store.calls import Create, StoreCoroutine, get
from thinwire.errors import ConfigError

VOTED_PLAN = "machines/plans/voted"
_SOURCES = ("", "typed", "remembered", "estimated", "measured", "timing")
"""The values of `Plan.how` that a stored plan may have."""


def store_plans(plans: Sequence[Plan]) -> StoreCoroutine[None]:
    """Stores each plan, unless another machine has already stored a plan with its number."""
    for plan in plans:
        fields = [plan.steps, plan.how, plan.epoch, plan.at]
        if plan.splits_steps:
            fields.append(plan.shares)
        yield Create(f"machines/plans/{plan.number}", json.dumps(fields).encode())


def read_plans(work: Workload) -> StoreCoroutine[list[Plan]]:
    """Returns all plans that are stored.

    Raises:
        ConfigError: a stored plan is damaged.
    """
    plans: list[Plan] = []
    while True:
        name = f"machines/plans/{len(plans)}"
        data = yield from get(name)
        if data is None:
            return plans
        if not plans and (voted := (yield from get(VOTED_PLAN))):
            name = VOTED_PLAN
            data = voted
        try:
            plans.append(parse_plan(json.loads(data), work)._replace(number=len(plans)))
        except (ValueError, TypeError):
            raise ConfigError(
                f"{name} of the run is damaged, so this machine cannot tell which data to train "
                "on. `thinwire export` writes the model; start a new run from it"
            ) from None


def parse_plan(fields: Any, work: Workload) -> Plan:
    """Builds a plan from decoded JSON; raises a ValueError or a TypeError if that is invalid."""
    steps, source, epoch, position, *optional = fields
    (shares,) = optional or [()]
    if shares and (len(shares) != len(steps) or not any(shares)):
        raise ValueError(fields)
    if not all(type(n) is int and n >= 0 for n in (*steps, *shares, epoch, position)):
        raise ValueError(fields)
    if len(steps) != len(work.samples) or not 0 < max(steps) <= MAX_STEPS_IN_RATIO:
        raise ValueError(fields)
    if source not in _SOURCES:
        raise ValueError(fields)
    if max(steps) > 1 and not groups_fit(work.samples, steps):
        raise ValueError(fields)
    unit: Unit = "batch"
    if shares:  # The plan splits steps, even if this machine has since found a reason not to.
        unit = "sample" if work.cut.unit == "batch" else work.cut.unit
    return Plan.of_all(unit, shares or steps, source)._replace(epoch=epoch, at=position)
