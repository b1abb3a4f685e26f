"""Finds the subset of a group's machines that promises the fastest steps.

A machine's *part* or *share* is its samples of a step, and a *whole step* is all samples. The times
here are estimates, which controller.py confirms before any machine is left out.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import NamedTuple

from thinwire.coordination.plans.ratio import relative_speeds
from thinwire.coordination.plans.slowdown import (
    MIN_ESTIMATED_GAIN,
    computing_seconds,
)
from thinwire.sync.costs.admission import costs_in, on_slowest_link, reports_without
from thinwire.sync.costs.contention import MIN_SOLO_STEPS, whole_steps_alone
from thinwire.sync.costs.estimates import gradients_on_link
from thinwire.sync.costs.steps import GroupStep
from thinwire.sync.reducer.frames import Reports, listener_in

MIN_WHOLE_FACTOR = 1.05
MAX_WHOLE_FACTOR = 4 / 3
"""An outdated time of a whole step is held within these multiples of the time of a part. So it
neither accuses a group that hardly waits, nor excuses one that waits for a quarter of each step."""


class Alternative(NamedTuple):
    """Some of a group's machines, and the estimated times of a step that only they take.

    Args:
        machines: the machines that would keep training.
        seconds: the duration of their step.
        overhead: the part of that which their scripts do not spend.
    """

    machines: Sequence[int] = ()
    seconds: float = 0.0
    overhead: float = 0.0


def script_seconds(steps: Sequence[GroupStep]) -> dict[int, float]:
    """Returns the mean time of each machine's script."""
    return {m: fmean([step.samples[m].script for step in steps]) for m in steps[0].samples}


def best_alternative(
    steps: Sequence[GroupStep], cost: float, reports: Reports, bits: float
) -> Alternative:
    """Returns the subset that promises the fastest steps at a width of `bits`.

    It considers the k fastest machines for each k, and all but the one on the slowest link. Each
    subset includes the listener. `cost` is what the exchange adds to a step of all machines.
    """
    parts = script_seconds(steps)
    rates = [parts[machine] / report.step.fraction for machine, report in reports.items()]
    speeds = dict(zip(reports, relative_speeds(rates), strict=True))
    listener = listener_in(reports)
    order = sorted(reports, key=lambda machine: (machine != listener, -speeds[machine], machine))
    overheads = {
        tuple(order[:count]): cost * gradients_on_link(count) / gradients_on_link(len(order))
        for count in range(2, len(order))
    }
    slowest = on_slowest_link(reports)
    if len(order) > 2 and slowest is not None and slowest != listener:
        others = reports_without(slowest, reports)
        saved = costs_in(reports).seconds(bits) - costs_in(others).seconds(bits)
        overheads[tuple(others)] = max(0.0, cost - saved)
    best = _alone(order[0], parts[order[0]], reports)
    for machines, overhead in overheads.items():
        seconds = _seconds_of_subset(machines, steps, reports) + overhead
        # These are only estimates, so they must promise more than one machine does.
        if MIN_ESTIMATED_GAIN * seconds < best.seconds:
            best = Alternative(sorted(machines), MIN_ESTIMATED_GAIN * seconds, overhead)
    return best


def _alone(machine: int, part: float, reports: Reports) -> Alternative:
    """Returns the alternative of one machine, whose part of a step now takes `part` seconds."""
    report = reports[machine]
    whole = whole_steps_alone(reports, MIN_SOLO_STEPS)[machine]
    # A trial would change the rows of a carried state (as of an RNN), so doubt must not start one.
    if not (report.is_whole_current or report.carries_state):
        whole = max(MIN_WHOLE_FACTOR * part, min(whole, MAX_WHOLE_FACTOR * part))
    return Alternative([machine], whole + report.shared_work, report.shared_work)


def _seconds_of_subset(
    machines: Sequence[int], steps: Sequence[GroupStep], reports: Reports
) -> float:
    """Replays the timed steps with only these machines, whose shares grow to cover all samples."""
    step_reports = [reports[machine].step for machine in machines]
    growth: Mapping[int, float] = {
        machine: seconds / report.seconds
        for machine, report, seconds in zip(
            machines, step_reports, computing_seconds(step_reports), strict=True
        )
    }
    return fmean(max(growth[m] * step.samples[m].script for m in machines) for step in steps)
