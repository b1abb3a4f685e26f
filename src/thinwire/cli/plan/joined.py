"""`thinwire plan --join` prints a join-mode run's forecast, start commands and store size."""

from __future__ import annotations

import math
import textwrap
from dataclasses import dataclass, replace
from itertools import cycle, islice
from typing import Literal

import torch
from typer import echo

from thinwire.algorithm.forecast import (
    MIN_SPEEDUP,
    Forecast,
    caution,
    traffic_in_words,
    why_no_speedup,
)
from thinwire.algorithm.routes import MeasuredLink, Route, RouteKind
from thinwire.algorithm.waits import Timing, Wait, probe_is_done, probe_sizes
from thinwire.base.traffic import HEADERS
from thinwire.base.units import format_poor_speedup, format_seconds, format_size
from thinwire.cli.invitation import VARIABLE
from thinwire.cli.shells import command_line
from thinwire.kernels.gradient_format import BLOCK, blocks_of
from thinwire.local_steps.join_protocol.model.provider import CHECKPOINT_INTERVAL, CHECKPOINT_MODELS
from thinwire.local_steps.runtime.pacer import round_seconds
from thinwire.local_steps.simulate.plan import DEFAULT, Job, cost, options
from thinwire.local_steps.simulate.plan_auto import joined_forecast, link_to_store
from thinwire.sync.costs.estimates import (
    DEFAULT_MIN_BITS,
    STATE_BYTES,
    StepCosts,
    expected_overlap,
    expected_wait,
    factoring_seconds,
    gradients_on_link,
)
from thinwire.sync.gradients import widths

WIDTH = 78
IF_TOLERATED = "Without --min-bits, the run takes so few bits only while they cost the loss little"
BUCKET = "s3://team/run"


@dataclass(frozen=True)
class SynchronousPlan:
    """The forecast for a run with synchronous steps. The field names are keys of `--json`.

    Args:
        bits: the number of bits per gradient element.
        speedup: the speedup over the fastest machine alone, on the same data.
        seconds: the total time of all steps.
        wait_seconds: the time that the exchange adds to each step, including low-rank factoring.
        gradient_bytes: the size of one machine's gradient in one step, without packet headers.
        sent_bytes, received_bytes: the total traffic of each machine other than the listener.
        busiest_link: the total bytes on the busiest link, in one direction.
        newcomer_seconds: the time that all machines wait while a machine that joins late receives
            the weights and Adam's state.
        hidden_seconds: the part of each transfer that overlaps the backward pass.
        speedup_by_listener: the speedup at the same bit width, if the machines can reach only the
            listener.
    """

    bits: float
    speedup: float
    seconds: float
    wait_seconds: float
    gradient_bytes: int
    sent_bytes: int
    received_bytes: int
    busiest_link: int
    newcomer_seconds: float
    hidden_seconds: float
    speedup_by_listener: float


@dataclass(frozen=True)
class JoinedPlan:
    """The forecast for a run in join mode. The field names are keys of `--json`.

    All figures assume local steps, except for the figures in `synchronous`.

    Args:
        through: where the machines meet: "listener" or "bucket".
        speedup: the speedup over the fastest machine alone, on the same data.
        seconds: the time from the first step to the end of the last round.
        seconds_alone: the time that the fastest machine would need alone.
        H, late: the local steps per round later in the run, and the steps that a round overlaps.
        rounds: the number of rounds in the run.
        sent_bytes, received_bytes: the total traffic of each machine other than a listener.
        busiest_link: the total bytes on the busiest link, in one direction.
        first_step_seconds: the time from when all scripts are ready until the first step, if they
            have the same weights.
        first_step_seconds_with_model: the time until the first step if all machines but one must
            receive the model, in float32.
        store_bytes: the peak size of the run's store.
        sync: the `--sync` value that a run has by default.
        synchronous: the forecast for the same job with synchronous steps; None through a bucket.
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
    sync: Literal["gradients", "updates"] = "updates"
    synchronous: SynchronousPlan | None = None


def joined_plan(
    job: Job, through: RouteKind, speeds: tuple[float, ...] = (), min_bits: float | None = None
) -> tuple[JoinedPlan, Forecast]:
    """Returns a job's plan in join mode, and the forecast on which the plan is based.

    Args:
        job: the job to plan. `job.steps` counts the steps of the fastest machine.
        through: where the machines meet.
        speeds: the machines' relative speeds, repeated if there are more machines. `job.step` is
            then the step time at speed 1.
        min_bits: the value of `thinwire run --min-bits`.
    """
    job, machines = _on_fastest(job, speeds)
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
    if through == "listener":
        costs = _step_costs(job, min_bits)
        plan = replace(
            plan,
            sync="gradients",
            synchronous=_synchronous_plan(job, costs, machines),
        )
    return plan, whole


def _on_fastest(job: Job, speeds: tuple[float, ...]) -> tuple[Job, float]:
    """Returns the job with the fastest machine's step time, and the ideal speedup over it."""
    each = list(islice(cycle(speeds or (1.0,)), job.workers))
    return replace(job, step=job.step / max(each)), sum(each) / max(each)


def _step_costs(job: Job, min_bits: float | None) -> StepCosts:
    """Returns the costs by which a listener run chooses its bit width, with one pass per step."""
    wait = expected_wait(link_to_store(job), job.workers)
    entries = BLOCK * blocks_of(job.params)
    device = torch.device("cpu" if job.coding else "cuda")
    overlap = expected_overlap(job.step, entries)
    factoring = factoring_seconds(entries, device)
    of_round = round_seconds(entries, device)
    costs = StepCosts(job.step, wait, entries, of_round, overlap, factoring)
    return costs._replace(min_bits=min_bits or DEFAULT_MIN_BITS, is_asked=bool(min_bits))


def _synchronous_plan(job: Job, costs: StepCosts, machines: float) -> SynchronousPlan:
    """Returns the plan with synchronous steps; `machines` is the speed-up without any wait."""
    bits = costs.best_bits()
    gradient_bytes = widths.gradient_bytes(costs.entries, bits) + 8 * job.channels
    wait = costs.link.of(gradient_bytes) - costs.hidden(bits)
    wait += costs.factoring if widths.is_low_rank(bits) else 0.0
    one_owner = gradients_on_link(job.workers, owners=1) / gradients_on_link(job.workers)
    by_listener = costs._replace(link=Wait(costs.link.latency, one_owner * costs.link.per_byte))
    on_link = round(gradients_on_link(job.workers) * (1 + HEADERS) * gradient_bytes * job.steps)
    return SynchronousPlan(
        bits=bits,
        speedup=machines * job.step / (job.step + wait),
        seconds=job.steps * (job.step + wait),
        wait_seconds=wait,
        gradient_bytes=gradient_bytes,
        sent_bytes=on_link,
        received_bytes=on_link,
        busiest_link=on_link,
        newcomer_seconds=STATE_BYTES * job.params * link_to_store(job).down,
        hidden_seconds=costs.hidden(bits),
        speedup_by_listener=machines * job.step / by_listener.seconds(bits),
    )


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
    """Returns a store's peak size in bytes, given the bytes of a model and of all updates."""
    of_interval = CHECKPOINT_INTERVAL * updates / rounds
    between_models = of_interval * math.ceil(CHECKPOINT_MODELS * model / of_interval)
    if updates < between_models:
        return model + updates
    # The store keeps the newest two models, and the updates since the older one.
    return 2 * model + min(updates, round(2 * between_models))


def show_joined(
    plan: JoinedPlan,
    whole: Forecast,
    job: Job,
    coding: str,
    speeds: tuple[float, ...],
    min_bits: float | None = None,
) -> None:
    """Prints a plan and its start commands; `coding` describes how compression was timed."""
    title = (
        f"{job.params:,} trained parameters on {job.workers} machines, through a {plan.through}; "
        f"a step of {format_seconds(job.step)}; {job.link.say()}"
    )
    echo(f"{textwrap.fill(title, WIDTH)}\n")
    who = "the fastest machine" if len(set(speeds)) > 1 else "each machine"
    length = (
        f"for {job.steps:,} steps on {who} (--steps); alone {format_seconds(plan.seconds_alone)}"
    )
    local = _local_rows(plan, whole, job, length) | {"compression": coding}
    if plan.synchronous is None:
        _show_rows(local)
    else:
        echo("Synchronous steps (the default):")
        _show_rows(_synchronous_rows(plan.synchronous, job, length))
        echo("\nLocal steps (--sync updates), which give a different model:")
        _show_rows(local)
    option = _recommended_option(plan, min_bits)
    if option is None:
        echo("\nTrain this job on one machine.")
        return
    echo("\nPut this before the command that works on each machine alone:\n")
    if plan.through == "listener":
        # Numbered machines would shard their data, and so never take synchronous steps.
        echo(f"    thinwire run --listen 7077 --machines {job.workers}{option}")
        joins = command_line(["thinwire", "run"], variables={VARIABLE: "..."})
        echo(f"    {joins}    # with the invitation of the first")
    else:
        for machine in (0, 1):
            echo(
                f"    thinwire run --join {BUCKET} --key run.key --machine {machine}/{job.workers}"
            )


def _show_rows(rows: dict[str, str]) -> None:
    for name, text in rows.items():
        echo(textwrap.fill(text, WIDTH, initial_indent=f"{name:13}", subsequent_indent=" " * 13))


def _recommended_option(plan: JoinedPlan, min_bits: float | None) -> str | None:
    """Returns the option of a run that is expected to gain; None if no run is."""
    if plan.synchronous is not None and plan.synchronous.speedup >= MIN_SPEEDUP:
        return f" --min-bits {min_bits:g}" if min_bits else ""
    return " --sync updates" if plan.speedup >= MIN_SPEEDUP else None


def _synchronous_rows(plan: SynchronousPlan, job: Job, length: str) -> dict[str, str]:
    verdict = _speedup_in_words(plan.speedup)
    if plan.speedup < MIN_SPEEDUP:
        verdict = format_poor_speedup(plan.speedup)
    if job.workers > 2:
        verdict += f"; {plan.speedup_by_listener:.2f}x if the machines can reach only the listener"
    hourly = format_size(plan.busiest_link * 3600 / plan.seconds)
    compression = ", without the time of compression"
    if widths.is_low_rank(plan.bits):
        compression = f", with an estimate for their compression. {IF_TOLERATED}"
    traffic = f"Each link carries {hourly} an hour each way"
    return {
        "forecast": verdict,
        "time": f"{format_seconds(plan.seconds)} {length}",
        "gradients": f"{widths.format_width(plan.bits)}, or {format_size(plan.gradient_bytes)}, "
        f"which add {format_seconds(plan.wait_seconds)} to each step{compression}",
        "overlap": f"the backward pass hides another {format_seconds(plan.hidden_seconds)}, but "
        "less if a step has several passes, and none on a machine with several GPUs",
        "traffic": f"{traffic}. {_busiest_in_words(plan.busiest_link)}",
        "newcomer": (
            f"all machines wait {format_seconds(plan.newcomer_seconds)} while one that joins late "
            "receives the weights and Adam's state"
        ),
    }


def _local_rows(plan: JoinedPlan, whole: Forecast, job: Job, length: str) -> dict[str, str]:
    route = Route(plan.through, job.workers)
    verdict = _speedup_in_words(plan.speedup)
    if plan.speedup < MIN_SPEEDUP:
        verdict = f"{format_poor_speedup(plan.speedup)}. {why_no_speedup(whole, route)}"
    overlap = f", overlapped with the next {plan.late}" if plan.late else ""
    traffic = traffic_in_words(route, whole.update_bytes, plan.seconds)
    return {
        "forecast": verdict,
        "time": f"{format_seconds(plan.seconds)} {length}",
        "rounds": f"{plan.rounds:,}; the later ones every {plan.H} steps{overlap}{caution(whole)}",
        "traffic": f"{traffic}. {_busiest_in_words(plan.busiest_link)}",
        "first step": f"after {format_seconds(plan.first_step_seconds)} if all machines load the "
        f"same weights; else after {format_seconds(plan.first_step_seconds_with_model)}, or half "
        "of that in bfloat16",
        "store": f"up to {format_size(plan.store_bytes)} in the "
        f"{'bucket' if route.is_billed else 'folder of the listener'}",
    }


def _speedup_in_words(speedup: float) -> str:
    return f"{speedup:.2f}x speedup over the fastest machine alone"


def _busiest_in_words(nbytes: int) -> str:
    return f"In all, the busiest link carries {format_size(nbytes)} in one direction"
