"""`thinwire plan COMMAND` measures the user's own command, and prints one table of speedups."""

from __future__ import annotations

import textwrap
from collections.abc import Sequence
from fractions import Fraction
from pathlib import Path

from rich import box
from rich.console import Console
from rich.table import Table
from typer import echo

from thinwire.algorithm.forecast import MIN_SPEEDUP
from thinwire.base.link import Link
from thinwire.base.log import show_log
from thinwire.base.units import format_rate, format_seconds, format_size
from thinwire.cli.hosts.ssh import HostOptions
from thinwire.cli.output import document, write_json
from thinwire.cli.plan.forecasts import LINKS, RunForecast, forecast_run
from thinwire.cli.plan.trial import MeasuredHost, measure_command
from thinwire.cli.shells import command_line
from thinwire.coordination.machine.trial import MACHINE_COUNTS, TrialResult
from thinwire.sync.costs.estimates import MIN_GAIN
from thinwire.sync.gradients.widths import format_width

WIDTH = 78
USUAL_LINK = "1 Gbit/s"
FASTER_LINK = f": a second one at {USUAL_LINK} would not speed it up"
BOTTLENECKS = {
    "link": "the machines wait for each other's gradients",
    "compression": "a step is too short for the work of packing and unpacking its gradient",
    "outputs": "the script needs the model's outputs whole, so they cross the link",
    "fixed costs": "part of a step, such as the optimizer, does not shrink with its samples. A "
    "larger batch gains more",
    "batch size": "a step is too small for all machines to get a part",
}
type Forecasts = dict[str, dict[str, RunForecast]]
"""The forecasts by their machines, and then by their link."""


def plan_command(
    command: Sequence[str], hosts: HostOptions, allows_writes: bool, json: Path | None
) -> None:
    """Runs trials of a command, and prints its plan.

    Args:
        command: the training command.
        hosts: the options for other machines, if any.
        allows_writes: whether the command may change files that cannot be protected.
        json: a file to which the plan is also written.
    """
    show_log()
    local_trial, host_trials, in_loader = measure_command(command, hosts, allows_writes)
    rows = _facts(local_trial)
    forecasts = _forecasts(local_trial, host_trials)
    loader_forecasts: Forecasts = {}
    if in_loader is not None:
        scaled_hosts = [_with_parts_of(in_loader, host) for host in host_trials]
        loader_forecasts = _if_faster(_forecasts(in_loader, scaled_hosts), forecasts)
    for host in host_trials:
        speed = f"{format_rate(host.bandwidth)} and {format_seconds(host.round_trip)}"
        step = format_seconds(host.result.whole_seconds)
        rows[host.name] = f"{step} per step; {speed} over SSH; {_memory(host.result)}"
    if json is not None:
        plan = document("plan", None, _as_rows(forecasts))
        other_way = _as_rows(loader_forecasts)
        write_json(json, {**plan, "trial": local_trial._asdict(), "with_batch_split": other_way})
    _show_rows(rows)
    if forecasts:
        echo("\nExpected speedup over this machine, with the gradients' width and bottleneck:\n")
        _show_table(forecasts)
    _recommend(forecasts, command, hosts)
    if loader_forecasts:
        echo("\nWith --batch split, the script sees only its machine's part of each batch:\n")
        _show_table(loader_forecasts)
        _recommend(loader_forecasts, command, hosts, "--batch", "split")


def _forecasts(local_trial: TrialResult, host_trials: Sequence[MeasuredHost]) -> Forecasts:
    if local_trial.why_alone:
        return {}
    return _of_hosts(local_trial, host_trials) if host_trials else _of_equal_machines(local_trial)


def _with_parts_of(trial: TrialResult, host: MeasuredHost) -> MeasuredHost:
    """Returns a host whose steps shrink as those of a local trial do."""
    slowdown = host.result.whole_seconds / trial.whole_seconds
    parts = [(fraction, slowdown * seconds) for fraction, seconds in trial.parts]
    return host._replace(result=trial._replace(parts=parts))


def _if_faster(forecasts: Forecasts, others: Forecasts) -> Forecasts:
    """Returns some forecasts if any of them beats its counterpart, and otherwise none."""
    for machines, row in forecasts.items():
        for link, forecast in row.items():
            usual = others[machines][link].speedup if others else 1.0
            if forecast.speedup >= MIN_SPEEDUP * max(1.0, usual):
                return forecasts
    return {}


def _as_rows(forecasts: Forecasts) -> list[dict[str, object]]:
    return [
        {"machines": machines, "link": link, **forecast._asdict()}
        for machines, row in forecasts.items()
        for link, forecast in row.items()
    ]


def _recommend(
    forecasts: Forecasts,
    command: Sequence[str],
    hosts: HostOptions,
    *way: str,
) -> None:
    """Prints a command for each kind of steps that should gain, with the hosts that help."""
    rows = [*forecasts.values()]
    if not hosts.names:  # The command names one further PC, which is likely to be on Ethernet.
        rows = [{USUAL_LINK: row[USUAL_LINK]} for row in rows[:1]]
    # The row with index n has the first n + 1 hosts.
    cells = [forecast for row in rows for forecast in row.values()]

    def run_command(speedups: list[float], *options: str) -> str:
        helpful = hosts._replace(names=hosts.names[: 1 + speedups.index(max(speedups))])
        words = helpful.words() if hosts.names else ["--hosts", "pc2"]
        return command_line(["thinwire", "run", *words, *way, *options, *command])

    speedups = [cell.speedup if cell.bits else 0.0 for cell in cells]
    if max(speedups, default=0.0) >= MIN_SPEEDUP:
        echo(f"\nTo train:  {run_command(speedups)}")
    else:
        echo(f"\nTrain this job on one machine{'' if hosts.names or not rows else FASTER_LINK}.")
    local_speedups = [cell.local_speedup for cell in cells]
    if not way and max(local_speedups, default=0.0) >= MIN_GAIN * max([1.0, *speedups]):
        echo(f"Local steps would reach {max(local_speedups):.1f}x, but give a different model:")
        echo(f"           {run_command(local_speedups, '--sync', 'updates')}")


def _of_equal_machines(local_trial: TrialResult) -> Forecasts:
    return {
        str(count): {
            name: forecast_run([local_trial] * count, link) for name, link in LINKS.items()
        }
        for count in MACHINE_COUNTS
    }


def _of_hosts(local_trial: TrialResult, host_trials: Sequence[MeasuredHost]) -> Forecasts:
    """Returns the forecast with the first host, with the first two, and so on."""
    forecasts = {}
    for count, host in enumerate(host_trials, 1):
        bandwidth = min(each.bandwidth for each in host_trials[:count])
        slowest = Link(bandwidth, max(each.round_trip for each in host_trials[:count]) / 2)
        trials = [local_trial, *(each.result for each in host_trials[:count])]
        forecasts[f"{count + 1}, adding {host.name}"] = {"your link": forecast_run(trials, slowest)}
    return forecasts


def _facts(trial: TrialResult) -> dict[str, str]:
    units = "samples" if trial.unit == "sample" else "micro-batches"
    split = f"yes, by the {trial.items} {units} of a step"
    if trial.why_alone:
        remedy = (
            "--batch split" if trial.may_gain_in_loader else "--batch keep, which shards the data"
        )
        split = f"no, since {trial.why_alone}. Other machines need {remedy}"
    elif trial.why_local:
        split += f". It needs --sync updates, since {trial.why_local}"
    times = [f"{format_seconds(trial.whole_seconds)} whole"]
    for fraction, seconds in reversed(trial.parts[:-1]):
        times.append(f"{format_seconds(seconds)} for {Fraction(fraction).limit_denominator(16)}")
    return {
        "trains": f"{trial.parameters:,} parameters, on {trial.device}",
        "splits": split,
        "step": ", ".join(times),
        "memory": _memory(trial),
    } | ({} if trial.why_alone or trial.why_local else {"tolerates": _tolerance(trial)})


def _tolerance(trial: TrialResult) -> str:
    return f"{format_width(trial.min_bits)} per gradient element in its first steps"


def _memory(result: TrialResult) -> str:
    sizes = (
        f"adds {format_size(result.needed_bytes)}, and {format_size(result.free_bytes)} are free"
    )
    if result.needed_bytes <= result.free_bytes:
        return f"enough: thinwire {sizes}"
    if result.device == "cpu":
        return f"too little: thinwire {sizes}"
    return f"too little on the GPU: thinwire {sizes}, so it would compress on the host"


def _show_rows(rows: dict[str, str]) -> None:
    width = 2 + max(map(len, rows))
    for name, text in rows.items():
        wrapper = textwrap.TextWrapper(WIDTH, name.ljust(width), " " * width)
        echo(wrapper.fill(text))


def _show_table(forecasts: Forecasts) -> None:
    table = Table(box=box.SIMPLE_HEAD, pad_edge=False, show_edge=False, leading=1)
    table.add_column("machines")
    for link in next(iter(forecasts.values())):
        table.add_column(link)
    for machines, row in forecasts.items():
        table.add_row(machines, *map(_cell, row.values()))
    Console(highlight=False, markup=False).print(table)
    found = {forecast.bottleneck for row in forecasts.values() for forecast in row.values()}
    if legend := {name: text for name, text in BOTTLENECKS.items() if name in found}:
        echo()
        _show_rows(legend)


def _cell(forecast: RunForecast) -> str:
    method = (
        f"{forecast.bits:g} bit{'s' * (forecast.bits != 1)}" if forecast.bits else "local steps"
    )
    bottleneck = "" if forecast.bottleneck == "none" else f"\n{forecast.bottleneck}"
    local = f"\nlocal steps: {forecast.local_speedup:.1f}x" if forecast.bits else ""
    return f"{forecast.speedup:.1f}x, {method}{bottleneck}{local}"
