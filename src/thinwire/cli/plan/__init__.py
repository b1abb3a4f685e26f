"""`thinwire plan` estimates a job's cost over a link, for the default and for other methods."""

from __future__ import annotations

import os
import textwrap
from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich import box
from rich.console import Console
from rich.table import Table

from thinwire.base import units
from thinwire.base.busiest import fewer_or_more, times_fewer
from thinwire.base.files import check_writable
from thinwire.base.link import Link
from thinwire.base.text import brief
from thinwire.base.units import format_size
from thinwire.cli.hosts.ssh import HostOptions
from thinwire.cli.mesh import group_code, mesh_code, of_ranks
from thinwire.cli.output import bars, document, write_json
from thinwire.cli.plan.speeds import TimedPlan, parsed, show_timed, timed_plan
from thinwire.errors import ConfigError

if TYPE_CHECKING:
    from thinwire.algorithm.routes import RouteKind
    from thinwire.local_steps.simulate.plan import Cost, Job, Overlapped
    from thinwire.local_steps.simulate.plan_auto import AutoPlan

OF_COMMAND = ("command", "hosts", "send", "env", "allow_writes", "json")
"""The parameters of a plan that measures a command."""


def plan(
    context: typer.Context,
    command: Annotated[
        list[str] | None,
        typer.Argument(metavar="[COMMAND]", help="Your training command, with its arguments."),
    ] = None,
    hosts: Annotated[
        str | None,
        typer.Option(
            metavar="HOST,...",
            help="Also measure the command on these machines, and their links, over SSH.",
        ),
    ] = None,
    send: Annotated[
        list[Path] | None,
        typer.Option(metavar="PATH", help="With --hosts, also send this ignored file or folder."),
    ] = None,
    env: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME", help="With --hosts, also pass on this environment variable."),
    ] = None,
    allow_writes: Annotated[
        bool,
        typer.Option(
            "--allow-writes",
            help="Let the command change files outside its private copy, and do not ask first.",
        ),
    ] = False,
    params: Annotated[
        str | None,
        typer.Option(
            help="The number of trained parameters, such as 350M or 1.1e9. With LoRA, count only "
            "the adapters."
        ),
    ] = None,
    step_time: Annotated[
        str | None,
        typer.Option(
            help="The time that each machine computes in a step, such as 0.8s or 350ms. If two "
            "machines split each step, pass half of the time that one machine needs."
        ),
    ] = None,
    steps: Annotated[
        str | None,
        typer.Option(
            help="The number of steps that each machine takes, such as 936 or 50k. With --speeds, "
            "count those of the fastest machine. The default is 10,000."
        ),
    ] = None,
    tokens: Annotated[
        str,
        typer.Option(
            help="The number of tokens in one machine's step. It is used to estimate the cost of "
            "orthogonalization in local steps."
        ),
    ] = "4096",
    workers: Annotated[
        str | None,
        typer.Option(help="The number of machines. With --measure, it comes from torchrun."),
    ] = None,
    shards: Annotated[
        int,
        typer.Option(
            "--gpus",
            "--shards",
            help="The number of GPUs in each machine. They share the machine's link.",
        ),
    ] = 1,
    bandwidth: Annotated[
        str | None,
        typer.Option(help="The speed of each link in each direction, such as 200mbit or 25MB/s."),
    ] = None,
    latency: Annotated[
        str | None,
        typer.Option(help="The one-way latency between two machines. The default is 20ms."),
    ] = None,
    loss: Annotated[
        str | None,
        typer.Option(help="The packet loss that `thinwire doctor` reports, such as 0.1%."),
    ] = None,
    batchnorm: Annotated[
        str | None,
        typer.Option(
            metavar="CHANNELS",
            help="The total number of channels in the model's BatchNorm layers, whose statistics "
            "are sent uncompressed.",
        ),
    ] = None,
    utilisation: Annotated[
        str, typer.Option(help="The fraction of time that the machines should spend computing.")
    ] = "0.9",
    measure: Annotated[
        bool,
        typer.Option("--measure", help="Measure the links first. Run this under torchrun."),
    ] = False,
    step_from: Annotated[
        str | None,
        typer.Option(
            metavar="MODULE:FUNCTION",
            help="With --measure, time this function as one training step.",
        ),
    ] = None,
    coding: Annotated[
        bool,
        typer.Option(
            help="Measure the time of compression on this machine, or with --measure on all."
        ),
    ] = True,
    cores: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=65536,
            help=(
                "The number of cores, if all workers run on one machine. --step-time is then the "
                "time of a step while all workers train."
            ),
        ),
    ] = None,
    speeds: Annotated[
        str | None,
        typer.Option(
            help="The relative speeds of the machines, such as 1,2,8. --step-time is then the "
            "time of a step at speed 1."
        ),
    ] = None,
    join: Annotated[
        str | None,
        typer.Option(
            metavar="listener|bucket",
            help="Plan a run in join mode, whose machines meet at a listener or in a bucket.",
        ),
    ] = None,
    json: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Also write the plan as JSON.")
    ] = None,
    min_bits: Annotated[
        float | None,
        typer.Option(metavar="BITS", help="Plan for `thinwire run` with this --min-bits."),
    ] = None,
) -> None:
    """Estimate the speedup and the traffic of a run before you start it.

    Given your command, this runs it for about a minute and then stops it. The
    command works on a private copy of your files:

      thinwire plan python train.py

    Without a command, describe the job with --params and --step-time.
    With --join listener, this forecasts both synchronous steps and local steps,
    and says which the run would choose. Without --join, it compares the methods
    of DDP mode.

    With --measure, it measures the real links and plans for the slowest. Start
    one process on each machine:

      torchrun --nnodes 4 ... -m thinwire.cli plan --measure --params 1.1e9 ...
    """
    check_writable(json)
    host_options = HostOptions.parse(hosts, send, env)
    if command or host_options.names or allow_writes:
        _plan_command(context, command, host_options, allow_writes, json)
        return
    if params is None:
        raise ConfigError(
            "give your command, as in `thinwire plan python train.py`, or describe it with --params"
        )
    through = None if join is None else meeting_place(join, measure, cores)
    if min_bits is not None:
        _check_min_bits(min_bits, through)
    if cores is not None and not coding:
        raise ConfigError(
            f"--cores {cores} makes workers wait for each other's compression, which --no-coding "
            "leaves out; leave out one of the two"
        )
    d = units.count(params)
    each = () if speeds is None else parsed(speeds, alone=cores is None and shards == 1)
    asked = units.share(utilisation)
    step = None if step_time is None else units.seconds(step_time)
    from thinwire.local_steps.simulate.plan import USUAL_STEPS

    batch = units.count(tokens, "4096 or 32k")
    length = USUAL_STEPS if steps is None else units.count(steps, "936 or 50k")
    channels = 0 if batchnorm is None else units.count(batchnorm, "26560")
    if measure:
        shown = {"--workers": workers, "--bandwidth": bandwidth, "--latency": latency}
        check_measured({**shown, "--loss": loss}, step_time, step_from)
        found = measured_job(d, asked, step, step_from, coding)
        if found is None:
            return  # another rank prints
        job = replace(found, cores=cores, shards=shards, steps=length, channels=channels)
    else:
        job = given(d, asked, step, workers, bandwidth, latency, step_from)
        link = replace(job.link, loss=units.share(loss or "0"))
        job = replace(job, link=link, cores=cores, shards=shards, steps=length, channels=channels)
        if coding:
            from thinwire.cli.plan.measure import measured_coding

            with bars() as drawn:
                drawn.add("coding", 0)
                job = replace(job, coding=measured_coding())
                drawn.finish("coding", "measured on this machine")
    job = replace(job, tokens=batch)
    if through is None:
        report(job, each, json, how_coded(coding, measure))
    else:
        report_joined(job, through, each, json, coding, min_bits)


def _plan_command(
    context: typer.Context,
    command: list[str] | None,
    hosts: HostOptions,
    allows_writes: bool,
    json: Path | None,
) -> None:
    if not command:
        name = "--hosts" if hosts.names else "--allow-writes"
        raise ConfigError(f"{name} needs your command after it, such as `python train.py`")
    for option in context.command.params:
        source = context.get_parameter_source(str(option.name))
        if option.name not in OF_COMMAND and source is not None and source.name != "DEFAULT":
            raise ConfigError(
                f"{option.opts[0]} describes a job, but {brief(command[0])} begins a command that "
                "is measured. Leave out one of the two"
            )
    from thinwire.cli.plan.table import plan_command

    plan_command(command, hosts, allows_writes, json)


def meeting_place(join: str, measure: bool, cores: int | None) -> RouteKind:
    """Returns the value of `--join`; raises a ConfigError if it or another option is wrong."""
    if measure or cores is not None:
        raise ConfigError(
            "--join plans for separate machines, so leave out --measure and --cores. "
            "`thinwire doctor HOST:PORT` measures the link to a listener"
        )
    if join.lower() == "listener":
        return "listener"
    if join.lower() == "bucket":
        return "bucket"
    raise ConfigError(f"--join {brief(join)}: write --join listener, or --join bucket")


def _check_min_bits(bits: float, through: RouteKind | None) -> None:
    from thinwire.cli.join.options import check_min_bits

    check_min_bits(bits)
    if through != "listener":
        raise ConfigError("--min-bits is for synchronous steps, so add --join listener")


def report_joined(
    job: Job,
    through: RouteKind,
    each: tuple[float, ...],
    json: Path | None,
    coding: bool,
    min_bits: float | None = None,
) -> None:
    """Prints the plan of a job in join mode; the arguments are like those of `report`."""
    from thinwire.cli.plan.joined import joined_plan, show_joined

    joined, whole = joined_plan(job, through, each, min_bits)
    if json is not None:
        write_json(json, {**document("plan", None, []), "job": facts(job), "join": asdict(joined)})
    how = "left out, as suits a GPU"
    if coding:
        how = "measured on this machine's CPU; for GPUs, give --no-coding"
    show_joined(joined, whole, job, how, each, min_bits)


def how_coded(coding: bool, measure: bool) -> str:
    """Describes how the compression time was determined."""
    if not coding:
        return "left out"
    return "measured in rounds of this job" if measure else "measured on this machine, alone"


def report(job: Job, each: tuple[float, ...], json: Path | None, how: str) -> None:
    """Compares the methods for a job, and prints the plan.

    Args:
        job: the job to plan.
        each: the relative speeds of the machines; empty if none are given.
        json: a file to which the plan is also written.
        how: a description of how the compression time was determined.
    """
    from thinwire.local_steps.simulate.plan import advice, cost, options, overlapped
    from thinwire.local_steps.simulate.plan_auto import auto_plan

    listed = options()
    costs = []
    with bars() as drawn:
        drawn.add("simulating", len(listed))
        for option in listed:
            costs.append(cost(option, job))
            drawn.advance("simulating", "done" if option is listed[-1] else option.name)
    best, H, reason = advice(job, costs)
    beside = overlapped(job, costs)
    by_clock = timed_plan(best, H, job, each)
    if json is not None:
        results = [{**record(c, job), "code": code(c, c.H, job)} for c in costs]
        chosen = advice_record(best, H, reason, job)
        plan = {**document("plan", None, results), "job": facts(job), "take": chosen}
        if beside is not None:
            plan["overlapped"] = {
                "method": beside.option.name, "H": beside.H, "late": beside.late,
                "fragments": beside.fragments, "utilisation": beside.utilisation,
                "code": lines_of(beside.code, job),
            }  # fmt: skip
        if best.option.chooses_H:
            plan["auto"] = {**vars(auto_plan(job, best)), "command": command(job)}
            plan["isotropic"] = orthogonalization_record(best, H, job)
        write_json(json, plan | timed_record(best, by_clock, job))
    show(job, costs, best, H, reason, how)
    if by_clock is not None:
        show_timed(by_clock, H, timed_code(best, by_clock, job))
    if beside is not None:
        show_overlapped(beside, job)


def measured_job(
    d: int, asked: float, step: float | None, step_from: str | None, coding: bool
) -> Job | None:
    """Measures this job. Rank 0 shows progress and returns the job; other ranks return None."""
    from thinwire.cli.plan.measure import measured
    from thinwire.local_steps.simulate.plan import options

    if not coding:
        return measured(d, asked, step, step_from, None)
    if os.environ.get("RANK", "0") != "0":
        return measured(d, asked, step, step_from, lambda _: None)
    with bars() as drawn:
        drawn.add("coding", len(options()))
        return measured(d, asked, step, step_from, lambda name: drawn.advance("coding", name))


def check_measured(
    shown: dict[str, str | None], step_time: str | None, step_from: str | None
) -> None:
    """Rejects options that `--measure` would silently override.

    Args:
        shown: the values of the options that `--measure` determines itself, by option name.
        step_time: the value of `--step-time`.
        step_from: the value of `--step-from`.

    Raises:
        ConfigError: an option in `shown` is given, or both step options are.
    """
    for option, value in shown.items():
        if value is not None:
            raise ConfigError(
                f"{option} {value} cannot be used with --measure, which takes the workers from "
                "torchrun and measures the links between them; leave one of the two out"
            )
    if step_time is not None and step_from is not None:
        raise ConfigError(
            f"--step-time {step_time} and --step-from {step_from} both say how long a step takes; "
            "leave out one of them"
        )


def given(
    d: int,
    asked: float,
    step: float | None,
    workers: str | None,
    bandwidth: str | None,
    latency: str | None,
    step_from: str | None,
) -> Job:
    """Returns the job that the options describe.

    Raises:
        ConfigError: a required option is missing, or `--step-from` is given without `--measure`.
    """
    from thinwire.local_steps.simulate.plan import Job

    if step_from is not None:
        raise ConfigError("--step-from is timed with --measure; without it write --step-time 0.8s")
    examples = {"step-time": "0.8s", "workers": "16", "bandwidth": "200mbit"}
    shown = dict(zip(examples, (step, workers, bandwidth), strict=True))
    for name, value in shown.items():
        if value is None:
            raise ConfigError(
                f"a plan needs --{name}, such as --{name} {examples[name]}; or --measure, "
                "which measures the link"
            )
    assert step is not None
    assert workers is not None
    assert bandwidth is not None
    link = Link(units.rate(bandwidth), units.delay(latency or USUAL_LATENCY))
    return Job(d, step, units.count(workers, "16"), link, asked)


def facts(job: Job) -> dict[str, Any]:
    """Returns the job as plain data."""
    return {
        "params": job.params,
        "step_seconds": job.step,
        "workers": job.workers,
        **({} if job.shards == 1 else {"shards": job.shards}),
        "link": job.link.to_json()["Link"],
        "utilisation": job.utilisation,
        "message_seconds": job.message,
        "coding": {k: {"own": v.own, "hear": v.decode} for k, v in job.coding.items()},
        "cores": job.cores,
        "steps": job.steps,
        "tokens": job.tokens,
        **({"batchnorm_channels": job.channels} if job.channels else {}),
    }


def record(cost: Cost, job: Job) -> dict[str, Any]:
    """Returns one method's cost as plain data."""
    return {
        "method": cost.option.name,
        "sent_bytes": cost.sent,
        "heard_bytes": cost.received,
        "sizes": "exact" if cost.exact else "expected",
        "talk_seconds": cost.talk,
        "tcp_seconds": cost.tcp,
        "code_seconds": cost.code,
        "H": cost.H,
        "seconds_per_round": cost.seconds(cost.H, job.step),
        "utilisation": cost.utilisation(cost.H, job.step),
        "H_needed": cost.H_needed if cost.possible else None,
        "kept_bytes": cost.kept,
        "peak_bytes": cost.peak,
        "quality": cost.option.quality,
    }


def advice_record(best: Cost, H: int, reason: str, job: Job) -> dict[str, Any]:
    """Returns the recommendation as plain data."""
    from thinwire.local_steps.simulate.plan import totals

    _, link = totals(best, H, job)
    return {
        "method": best.option.name,
        "H": H,
        "reason": reason,
        "code": code(best, H, job),
        "busiest_link": link,
        "fewer_than_ddp": times_fewer(link, job.ddp_link),
    }


def orthogonalization_record(default: Cost, H: int, job: Job) -> dict[str, Any]:
    """Returns the default method's orthogonalization time and GPU memory as plain data."""
    from thinwire.local_steps.simulate.plan import orthogonalization_bytes

    return {
        "H": H,
        "seconds": default.evening,
        "utilisation": default.utilisation(H, job.step),
        "peak_bytes": orthogonalization_bytes(job.part, "cuda"),
        "code": code(default, H, job),
    }


USUAL_LATENCY = "20ms"
"""The default one-way latency, which is typical for machines in the same country."""
WELL_TRIED = 16
"""The most local steps per round at which the project's own runs lose little accuracy."""
CAPTION = """\
link: bytes on the busiest link in a round: sent or received, whichever is more.
wire: time on the wire in a round, with headers, and with TCP's slow start
and the limits that its buffers and lost packets set on a long link.
codec: time to compress and decompress, {coding}.
isoloco's includes orthogonalizing the update, estimated from --tokens.
round: time of a whole round with the method's usual H: local steps, wire and
codec. busy: what part of that time the machines compute.
H for {asked}: the fewest local steps between two rounds that keep machines
{asked} busy. never: the method averages at every step, and that is too often.
memory: what {busiest} needs beside model, gradients and inner
optimizer, at the peak of its densest round."""
EARLY = """
The first rounds of isoloco, Qsparse and TopK 1 % 4 bit send more than this."""
SHARED = """
A worker is a machine's {shards} GPUs. Each codes and remembers its part, and the link
is the machine's. The code below shards the model inside each machine. Under
`thinwire run` and in trainers a machine's GPUs form a worker without a mesh."""


def command(job: Job, H: int | None = None) -> str:
    """Returns the command that runs a DDP script with the default method and an optional H."""
    fixed = "" if H is None else f" --H {H}"
    ranks = f"--nnodes {job.workers} --nproc-per-node {job.shards}"
    return f"thinwire run{fixed} torchrun {ranks} ... train.py"


def code(cost: Cost, H: int, job: Job) -> str:
    """Returns the code that sets up a method, preceded by the mesh if workers are sharded."""
    line = cost.option.code.format(H=H)
    return lines_of(line if line.startswith("H=") else f"**{line}", job)


def timed_record(cost: Cost, found: TimedPlan | None, job: Job) -> dict[str, Any]:
    """Returns the plan with time-based rounds as plain data; empty if there is no such plan."""
    if found is None:
        return {}
    return {"timed": {**vars(found), "code": timed_code(cost, found, job)}}


def timed_code(cost: Cost, found: TimedPlan, job: Job) -> str:
    """Returns the code that sets up a method with time-based rounds."""
    line = cost.option.code.format(H=found.code)
    return lines_of(line if line.startswith("H=") else f"**{line}", job)


def lines_of(arguments: str, job: Job) -> str:
    """Returns the code that creates a `LocalSGD` optimizer with the given arguments."""
    inner = group_code(job.shards) + arguments
    mesh = [] if job.shards == 1 else mesh_code(job.workers, job.shards)
    return "\n".join([*mesh, f"optimizer = tw.LocalSGD(model, optimizer, {inner})"])


def paragraph(text: str, lines: str = "") -> None:
    """Prints a paragraph, and below it the lines to copy."""
    below = f"\n{textwrap.indent(lines, '    ')}\n" if lines else ""
    shown = textwrap.fill(text, 78, break_on_hyphens=False)
    Console(highlight=False).print(f"{shown}\n{below}", markup=False, soft_wrap=True)


def show_overlapped(found: Overlapped, job: Job) -> None:
    """Prints the settings that keep machines busy by overlapping rounds with local steps."""
    turns = "" if found.fragments == 1 else f", in {found.fragments} fragments that take turns"
    late = f"{found.late} local step{'s' * (found.late > 1)}"
    text = (
        "With a fixed H the machines can also train on while a round is on its way. Take "
        f"H = {found.H}. Each round travels during the next {late}{turns}, and the machines are "
        f"{busy(found.utilisation)} busy."
    )
    paragraph(text, lines_of(found.code, job))


def show(job: Job, costs: list[Cost], best: Cost, H: int, reason: str, coding: str) -> None:
    """Prints the table of methods, its legend, notes on model quality, and the recommendation.

    Args:
        job: the job to plan.
        costs: the cost of each method.
        best: the cost of the recommended method.
        H: the recommended number of local steps per round.
        reason: the reason for the recommendation.
        coding: a description of how the compression time was determined.
    """
    console = Console(highlight=False)
    asked = f"{job.utilisation:.0%}"
    drawn = Table(
        title=f"{job.params:,} trained parameters, {job.workers} workers{of_ranks(job.shards)}, "
        f"a step of {units.format_seconds(job.step)};\n{job.link.say()}",
        box=box.SIMPLE_HEAD,
        padding=0,
    )
    drawn.add_column("\nmethod", no_wrap=True)
    seconds, needed = ("wire\ns", "codec\ns", "\nH", "round\ns"), f"H for\n{asked}"
    for name in ("\nlink", *seconds, "\nbusy", needed, "\nmemory"):
        drawn.add_column(name, justify="right", no_wrap=True)
    for c in costs:
        drawn.add_row(
            c.option.name,
            format_size(max(c.sent, c.received)),
            figures(c.wire),
            figures(c.code) if job.coding or c.code else "-",
            f"{c.H}",
            figures(c.seconds(c.H, job.step)),
            busy(c.utilisation(c.H, job.step)),
            f"{c.H_needed}" if c.possible else "never",
            format_size(c.kept + c.peak),
        )
    console.print(drawn)
    if job.cores is not None:
        coding += f", {job.cores} cores for all workers"
    busiest = "the busiest worker" if job.shards == 1 else "each rank of the busiest worker"
    caption = CAPTION + ("" if job.shards == 1 else SHARED)
    caption += EARLY
    values = {"asked": asked, "coding": coding, "busiest": busiest, "shards": job.shards}
    console.print(caption.format(**values), style="dim")
    console.print("\nWhat is known of quality:", style="dim")
    for c in costs:
        console.print(
            textwrap.fill(f"{c.option.name}: {c.option.quality}", 78, subsequent_indent="  "),
            style="dim",
        )
    console.print()
    show_advice(job, costs, best, H, reason)


def show_advice(job: Job, costs: list[Cost], best: Cost, H: int, reason: str) -> None:
    """Prints the start command, time and traffic of a run, with an automatic and a fixed H."""
    from thinwire.local_steps.simulate.plan import quicker, totals
    from thinwire.local_steps.simulate.plan_auto import auto_plan

    length, (slow, _) = f"For a run of {job.steps:,} steps (--steps)", totals(costs[0], 1, job)
    ddp = f"DDP takes {span(slow)}, with {format_size(job.ddp_link)} of float32 on each link."
    if not best.option.chooses_H:
        paragraph(f"{length}, stay with DDP. {reason}. {ddp}")
        return
    auto = auto_plan(job, best)
    paragraph(f'{length}, start with the default, isoloco(H="auto"):', command(job))
    quick = " On this link DDP is the quicker of the two." * (slow < auto.seconds)
    paragraph(f"{auto_prospect(job, auto)} {ddp}{quick}")
    paragraph(f"{reason}. {prospect(job, best, H)}", command(job, H))
    paragraph("The same in a loop of your own:", code(best, H, job))
    if (other := quicker(job, costs)) is not None:
        paragraph(
            f'The row "{other.option.name}" needs only H = {other.H_needed}, but its loss may be '
            "higher. Compare it with the default in a short run:",
            code(other, other.H_needed, job),
        )


def whole_run(job: Job, seconds: float, link: float) -> str:
    """Returns a run's time and bytes in a sentence."""
    times = times_fewer(link, job.ddp_link)
    assert times is not None
    return (
        f"The run takes about {span(seconds)}, and its busiest link carries {format_size(link)}: "
        f"{fewer_or_more(times)}."
    )


def auto_prospect(job: Job, auto: AutoPlan) -> str:
    """Describes the H and overlap that `H="auto"` should choose, and the run's time and bytes."""
    late = f" and {auto.late} step{'s' * (auto.late > 1)} of overlap" * bool(auto.late)
    return (
        f"It measures the link, and should end with H = {auto.H}{late}. The machines are "
        f"{busy(auto.utilisation)} busy, which is a {job.workers * auto.utilisation:.2f}x speedup. "
        f"{whole_run(job, auto.seconds, auto.busiest_link)}"
    )


def prospect(job: Job, best: Cost, H: int) -> str:
    """Describes a run's time and bytes with a fixed H, and suggests checks if H is large."""
    from thinwire.algorithm.pacing import LADDER
    from thinwire.local_steps.simulate.plan import totals

    text = whole_run(job, *totals(best, H, job))
    fewest = max(LADDER[0], job.H_for(best.wire + best.evening))
    if 4 * fewest < 3 * H:
        text += (
            f" H is {H} because compressing takes {figures(best.code - best.evening)} s of a "
            f"round on this machine; on faster ones H = {fewest} may be enough. "
            "Run the plan there, with --measure."
        )
    if H > WELL_TRIED:
        text += (
            f" So many local steps can cost accuracy: compare a short run with one of H = "
            f"{WELL_TRIED}."
        )
    return text


def span(seconds: float) -> str:
    """Returns a long time in a unit that is easy to read.

    Example:
        >>> span(50), span(5000), span(200_000), span(4e6)
        ('50 seconds', '83 minutes', '56 hours', '46 days')
    """
    for length, name in ((86400, "days"), (3600, "hours"), (60, "minutes")):
        if seconds >= 3 * length or (name == "minutes" and seconds >= length):
            return f"{seconds / length:,.0f} {name}"
    return f"{seconds:.0f} seconds"


def figures(t: float) -> str:
    """Formats seconds with three significant digits, at most four decimals, and no exponent.

    Example:
        >>> figures(346.2), figures(29.23), figures(0.00412)
        ('346', '29.2', '0.0041')
    """
    if t >= 100:
        return f"{t:,.0f}"
    return f"{t:.3g}" if t >= 0.1 else f"{t:.4f}"


def busy(share: float) -> str:
    """Formats a utilisation as a percentage, with more decimals for small values.

    Example:
        >>> busy(0.934), busy(0.0123), busy(0.00071)
        ('93.4%', '1.2%', '0.071%')
    """
    return f"{share:.1%}" if share >= 0.1 else f"{100 * share:.2g}%"
