"""Forecasts a whole run of the default method with `H="auto"`, using a plan's timings."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from thinwire.algorithm.compress import Compressor
from thinwire.algorithm.compress.staged import in_stage
from thinwire.algorithm.exchange.traffic import TENSOR
from thinwire.algorithm.forecast import Forecast, forecast
from thinwire.algorithm.pacing import Budget, Run, first_stages
from thinwire.algorithm.routes import MeasuredLink, Route, RouteKind
from thinwire.algorithm.waits import Wait, probe_sizes
from thinwire.base.flat import Spans
from thinwire.base.schedules import FIRST_STAGE, Stages
from thinwire.local_steps.simulate.plan import Cost, Job, link_bytes
from thinwire.local_steps.worker.summary import expected_bytes


@dataclass(frozen=True)
class AutoPlan:
    """The forecast for `thinwire run` without any options.

    Args:
        H: the number of local steps per round in the later rounds.
        late: the number of local steps that each later round overlaps.
        rounds: the number of rounds in the run.
        seconds: the duration of the run.
        utilisation: the fraction of that time that machines spend training.
        busiest_link: the bytes on the busiest link, if all workers start from the same model.
    """

    H: int
    late: int
    rounds: int
    seconds: float
    utilisation: float
    busiest_link: int


def auto_plan(job: Job, cost: Cost) -> AutoPlan:
    """Forecasts a peer-to-peer job with `H="auto"`, given the default's steady-state cost."""
    C = cost.option.preset["compressor"]
    exchange = cost.option.preset["exchange"]
    updates = max(cost.sent, cost.received) - job.statistics
    settled = link_bytes(C.settled, exchange, job.workers)

    def on_link(round: int, sparsity: int) -> int:
        own = link_bytes(in_stage(C, round, sparsity), exchange, job.workers)
        return updates * own // settled

    transfer = min(cost.wire, job.link.seconds(updates))
    whole = _whole_run(job, cost, Wait(cost.wire - transfer, transfer / updates), on_link)
    link = whole.update_bytes + whole.rounds * job.statistics
    usual = whole.usual
    seconds = whole.time * job.step
    return AutoPlan(usual.H, usual.late, whole.rounds, seconds, whole.steps / whole.time, link)


def link_to_store(job: Job) -> MeasuredLink:
    """Returns the measurements that a machine's probe would report for a job's link."""
    up = job.link.seconds(TENSOR) / TENSOR
    down = job.link.seconds(TENSOR, downwards=True) / TENSOR
    return MeasuredLink(2 * job.link.latency, up, down)


def joined_forecast(job: Job, cost: Cost, kind: RouteKind) -> Forecast:
    """Forecasts a whole run in join mode, given the cost of the default method."""
    C: Compressor = cost.option.preset["compressor"]
    route = Route(kind, job.workers)
    spans = Spans.of(min(job.params, TENSOR))

    def size(round: int, sparsity: int) -> int:
        update = expected_bytes(in_stage(C, round, sparsity), spans) * job.params // spans.d
        return update + 8 * job.channels

    return _whole_run(job, cost, route.wait([link_to_store(job)]), size, route.is_billed)


def _whole_run(
    job: Job, cost: Cost, wait: Wait, size: Callable[[int, int], int], is_billed: bool = False
) -> Forecast:
    budget = Budget(cost.code / job.step, [wait.in_steps(job.step)], size)
    run = Run(min(job.steps, FIRST_STAGE.H), job.steps, is_billed=is_billed)
    stages = Stages()
    if probe_sizes(job.params):
        stages = stages.then(first_stages(budget, run))
    return forecast(stages, 0, budget, run)._replace(steps=job.steps)
