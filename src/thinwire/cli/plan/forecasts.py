"""Forecasts a run from trials of its command, by the rules with which a run chooses its width."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from thinwire.base.link import Link
from thinwire.cli.plan.joined import joined_plan
from thinwire.coordination.machine.trial import TrialResult
from thinwire.kernels.gradient_format import BLOCK, blocks_of
from thinwire.local_steps.simulate.plan import USUAL_STEPS, Job
from thinwire.local_steps.simulate.plan_auto import link_to_store
from thinwire.sync.costs.estimates import StepCosts, expected_overlap, expected_wait
from thinwire.sync.gradients.widths import SAFE_BITS

LINKS = {
    "Wi-Fi": Link(100e6, 0.002),
    "1 Gbit/s": Link(1e9, 0.0002),
    "10 Gbit/s": Link(10e9, 0.0001),
}
SMALL_LOSS = 0.1
"""A cause is a bottleneck only if it takes more than this fraction of a step."""


class RunForecast(NamedTuple):
    """The forecast for some machines. The field names are keys of `--json`.

    Args:
        speedup: the steps per second, over those of the first machine alone.
        bits: the width that the run would choose; 0 if the script needs local steps.
        bottleneck: what costs the most time, beyond an ideal share of the computation.
        local_speedup: the speedup with local steps, which `--sync updates` asks for.
    """

    speedup: float
    bits: float
    bottleneck: str
    local_speedup: float


def forecast_run(trials: Sequence[TrialResult], link: Link) -> RunForecast:
    """Returns the forecast for machines with these trials, whose slowest link is `link`."""
    local_trial = trials[0]
    ideal = 1 / sum(1 / trial.whole_seconds for trial in trials)
    # Machines beyond a step's capacity stand by.
    active = sorted(trials, key=lambda trial: trial.whole_seconds)[: local_trial.capacity]
    computing = _slowest_part(active)
    job = Job(
        local_trial.parameters,
        computing,
        len(active),
        link,
        steps=local_trial.total_steps or USUAL_STEPS,
    )
    coding: dict[float, float] = {}
    for width, seconds in (pair for trial in active for pair in trial.coding):
        coding[width] = max(seconds, coding.get(width, 0.0))
    local_seconds = joined_plan(job, "listener")[0].seconds / job.steps
    if local_trial.why_local:
        bits = 0.0
        waiting = local_seconds - computing
        compressing = 0.0
    else:
        costs = _step_costs(job, local_trial, coding)
        bits = costs.best_bits()
        waiting = costs.link.latency + costs.transfer(bits) - costs.hidden(bits)
        compressing = coding[bits]
    gathering = 0.0 if local_trial.why_local else _gathering(local_trial, len(active), link)
    seconds = computing + waiting + compressing + gathering
    unshared = "batch size" if len(active) < len(trials) else "fixed costs"
    losses = {
        "link": waiting,
        "compression": compressing,
        "outputs": gathering,
        unshared: computing - ideal,
    }
    bottleneck = max(losses, key=losses.__getitem__)
    if losses[bottleneck] <= SMALL_LOSS * seconds:
        bottleneck = "none"
    whole = local_trial.whole_seconds
    return RunForecast(whole / seconds, bits, bottleneck, whole / local_seconds)


def _gathering(trial: TrialResult, machines: int, link: Link) -> float:
    """Returns the seconds in which a machine receives the other machines' rows of the outputs."""
    size = round(trial.output_bytes * (machines - 1) / machines)
    return link.seconds(size) + trial.output_waits * link.latency


def _step_costs(job: Job, local_trial: TrialResult, coding: dict[float, float]) -> StepCosts:
    entries = BLOCK * blocks_of(job.params)
    passes = max(1.0, local_trial.items / job.workers) if local_trial.unit == "micro-batch" else 1.0
    last_pass = job.step / passes if local_trial.ranks == 1 else 0.0
    return StepCosts(
        step=job.step + coding[SAFE_BITS],
        link=expected_wait(link_to_store(job), job.workers),
        entries=entries,
        overlap=expected_overlap(last_pass, entries),
        factoring=max(0.0, coding[min(1, local_trial.min_bits)] - coding[SAFE_BITS]),
        min_bits=local_trial.min_bits,
    )


def _slowest_part(trials: Sequence[TrialResult]) -> float:
    """Deals a step's items to the machines, and returns the seconds that the slowest one takes."""
    items = trials[0].items
    counts = [1] * len(trials)

    def seconds(machine: int, count: int) -> float:
        fractions, times = zip(*trials[machine].parts, strict=True)
        return float(np.interp(count / items, fractions, times))

    for _ in range(items - len(trials)):
        counts[min(range(len(trials)), key=lambda m: (seconds(m, counts[m] + 1), counts[m]))] += 1
    return max(seconds(machine, count) for machine, count in enumerate(counts))
