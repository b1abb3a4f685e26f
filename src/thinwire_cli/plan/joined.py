"""`thinwire plan --join`: a run's forecast in join mode, its start, and the size of its store."""

from __future__ import annotations

import math
import textwrap
from dataclasses import dataclass, replace
from itertools import cycle, islice

from typer import echo

from thinwire.algorithm.forecast import (
    MIN_SPEEDUP,
    Forecast,
    caution,
    traffic_in_words,
    why_it_does_not_pay,
)
from thinwire.algorithm.routes import MeasuredLink, Route, RouteKind
from thinwire.algorithm.waits import Timing, probe_is_done, probe_sizes
from thinwire.base.traffic import HEADERS
from thinwire.base.units import format_seconds, format_size
from thinwire.join_mode.model.provider import CHECKPOINT_INTERVAL, CHECKPOINT_MODELS
from thinwire.simulate.plan import DEFAULT, Job, cost, options
from thinwire.simulate.plan_auto import joined_forecast, link_to_store

WIDTH = 78
PLACES = {"listener": "192.168.1.10:7077", "bucket": "s3://team/run"}


@dataclass(frozen=True)
class JoinedPlan:
    """A run in join mode without an option. The names of its fields are keys of `--json`.

    Args:
        through: a "listener" or a "bucket".
        speedup: over the fastest machine alone, on the same data.
        seconds: from the first step to the end of the last round.
        seconds_alone: of that machine.
        H, late: the steps of its later rounds, and those that each overlaps.
        rounds: how many it has.
        sent_bytes, received_bytes: of each machine but a listener, in the whole run.
        busiest_link: the bytes on that link, in one direction.
        first_step_seconds: from when all scripts are ready, if they have the same weights.
        first_step_seconds_with_model: the same if all but one must receive the model, in float32.
        store_bytes: the most that the run's store holds.
    """

    through: RouteKind
    speedup: float
    seconds: float
    seconds_alone: float
    H: int
    late: int
    rounds: int
    sent_bytes: int
    received_bytes: int
    busiest_link: int
    first_step_seconds: float
    first_step_seconds_with_model: float
    store_bytes: int


def joined_plan(
    job: Job, through: RouteKind, speeds: tuple[float, ...] = ()
) -> tuple[JoinedPlan, Forecast]:
    """Returns the plan of a job, and the forecast behind it.

    Args:
        job: its steps are those of the fastest machine.
        through: where the machines meet.
        speeds: that the machines have in turn; `job.step` is then a step at speed 1.
    """
    each = list(islice(cycle(speeds or (1.0,)), job.workers))
    machines = sum(each) / max(each)
    job = replace(job, step=job.step / max(each))
    default = next(option for option in options() if option.name == DEFAULT)
    whole = joined_forecast(job, cost(default, job), through)
    route = Route(through, job.workers)
    link = link_to_store(job)
    probes = _probe_seconds(job.params, link, route)
    model = 4 * job.params
    # A listener sends the model to each machine. To a bucket it is uploaded once.
    download = (route.N - 1) * link.down if through == "listener" else link.up + link.down
    updates = (1 + HEADERS) * whole.update_bytes
    plan = JoinedPlan(
        through=through,
        speedup=machines * whole.steps / whole.time,
        seconds=whole.time * job.step,
        seconds_alone=machines * whole.steps * job.step,
        H=whole.usual.H,
        late=whole.usual.late,
        rounds=whole.rounds,
        sent_bytes=round(route.sent * updates),
        received_bytes=round(route.received * updates),
        busiest_link=round(route.busiest * updates),
        first_step_seconds=probes,
        first_step_seconds_with_model=probes + model * download,
        store_bytes=_store_bytes(model, route.N * whole.update_bytes, whole.rounds),
    )
    return plan, whole


def _probe_seconds(parameters: int, link: MeasuredLink, route: Route) -> float:
    """Returns how long the machines take to measure their links."""
    timings: list[Timing] = []
    for size in probe_sizes(parameters):
        timings.append(Timing(size, link.trip + size * max(link.up, link.down)))
        if probe_is_done(timings, link.trip):
            break
    turns = route.N - 1 if route.kind == "listener" else 1
    return turns * sum(2 * link.trip + (link.up + link.down) * each.nbytes for each in timings)


def _store_bytes(model: int, updates: int, rounds: int) -> int:
    """Returns the most bytes in a store, given those of a model and of all updates of a run."""
    of_interval = CHECKPOINT_INTERVAL * updates / rounds
    between_models = of_interval * math.ceil(CHECKPOINT_MODELS * model / of_interval)
    if updates < between_models:
        return model + updates
    # It keeps the newest two models, and the updates since the older one.
    return 2 * model + min(updates, round(2 * between_models))


def show_joined(
    plan: JoinedPlan, whole: Forecast, job: Job, coding: str, speeds: tuple[float, ...]
) -> None:
    """Prints a plan, and the commands that start its run; `coding` says how that was timed."""
    route = Route(plan.through, job.workers)
    verdict = f"{plan.speedup:.2f} times as fast as the fastest machine alone"
    if plan.speedup < MIN_SPEEDUP:
        verdict = f"This run will not pay: it is {verdict}. {why_it_does_not_pay(whole, route)}"
    overlap = f", overlapped with the next {plan.late}" if plan.late else ""
    who = "the fastest machine" if len(set(speeds)) > 1 else "each machine"
    rows = {
        "forecast": verdict,
        "time": f"{format_seconds(plan.seconds)} for {job.steps:,} steps on {who} "
        f"(--steps); alone {format_seconds(plan.seconds_alone)}",
        "rounds": f"{plan.rounds:,}; the later ones every {plan.H} steps{overlap}{caution(whole)}",
        "traffic": f"{traffic_in_words(route, whole.update_bytes, plan.seconds)}. In all, the "
        f"busiest link carries {format_size(plan.busiest_link)} in one direction",
        "first step": f"after {format_seconds(plan.first_step_seconds)} if all machines load the "
        f"same weights; else after {format_seconds(plan.first_step_seconds_with_model)}, or half "
        "of that in bfloat16",
        "store": f"up to {format_size(plan.store_bytes)} in the "
        f"{'bucket' if route.is_billed else 'folder of the listener'}",
        "compression": coding,
    }
    title = (
        f"{job.params:,} trained parameters on {job.workers} machines, through a {plan.through}; "
        f"a step of {format_seconds(job.step)}; {job.link.say()}"
    )
    echo(f"{textwrap.fill(title, WIDTH)}\n")
    for name, text in rows.items():
        echo(textwrap.fill(text, WIDTH, initial_indent=f"{name:13}", subsequent_indent=" " * 13))
    echo("\nPut this before the command that works on each machine alone:\n")
    first = "--listen 0.0.0.0:7077" if plan.through == "listener" else f"--join {PLACES['bucket']}"
    echo(f"    thinwire run {first} --key run.key --machine 0/{job.workers}")
    echo(f"    thinwire run --join {PLACES[plan.through]} --key run.key --machine 1/{job.workers}")
