"""What `thinwire doctor` prints about lines between machines, and the commands to start with."""

from __future__ import annotations

import textwrap
from typing import Any

from thinwire.base.units import format_rate, format_seconds
from thinwire.errors import ConfigError

PARAMS, STEP = 100_000_000, 0.5
"""The doctor does not know your model, so it shows settings for this one: a small language model,
and the seconds of a step on one GPU."""


def show_lines(found: dict[str, Any], number: int, address: str, port: int, ranks: int = 1) -> None:
    """Prints what was found, how to start training on this machine, and with which settings.

    Args:
        found: what `examined_lines` returned.
        number: of this machine.
        address: of machine 0, as the user wrote it.
        port: where torchrun's processes meet.
        ranks: processes of each machine.
    """
    from rich.console import Console
    from rich.table import Table

    machines = found["machines"]
    lines = Table.grid(padding=(0, 2))
    lines.add_column(style="dim", no_wrap=True)
    lines.add_column()
    for each, machine in enumerate(machines):
        where = f" ({machine['interface']})" if machine["interface"] else ""
        here = ", this one" if each == number else ""
        lines.add_row(f"machine {each}", f"{machine['name']}, {machine['address']}{where}{here}")
    if found["problem"]:
        lines.add_row("connection", f"FAILED: {found['problem']}")
    else:
        lines.add_row("connection", "ok: they reach each other, both ways")
    for line in found["lines"]:
        lines.add_row("speed", speed(line))
    if len(machines) - 1 > len(found["lines"]) > 0:
        lines.add_row("", "the lines to further machines were not measured")
    console = Console(highlight=False)
    console.print(lines, markup=False, soft_wrap=True)
    if found["ok"]:
        own = machines[number]
        console.print(f"\nStart training on {own['name']} with:", markup=False)
        _print_code(console, command(found, number, address, port, ranks))
        if own["gloo"] != own["address"] and own["interface"]:
            why = (
                f"Without GLOO_SOCKET_IFNAME torch would use {own['gloo']}, because the hostname "
                f"{own['name']} resolves to it. The other machines cannot reach that address."
            )
            console.print(textwrap.fill(why, 78), markup=False)
        text, code, plan = settings(found, ranks)
        console.print(f"\n{textwrap.fill(text, 78)}", markup=False)
        _print_code(console, code)
        console.print("`thinwire plan` also counts the time to compress, so its H may be larger.")
        console.print("Give it your model's size and step time:")
        _print_code(console, plan)


def _print_code(console: Any, code: str) -> None:
    console.print(f"\n{textwrap.indent(code, '    ')}\n", markup=False, soft_wrap=True)


def speed(line: dict[str, Any]) -> str:
    """Returns the speed of a line in words.

    Example:
        >>> speed({"machine": 1, "round_trip_ms": 20.14, "to": 1e8, "from": 9.8e7})
        '100 Mbit/s from machine 0 to 1, 98 Mbit/s back; a round trip takes 20.1 ms'
    """
    return (
        f"{format_rate(line['to'])} from machine 0 to {line['machine']}, "
        f"{format_rate(line['from'])} "
        f"back; a round trip takes {format_seconds(line['round_trip_ms'] / 1000)}"
    )


def command(found: dict[str, Any], number: int, address: str, port: int, ranks: int = 1) -> str:
    """Returns the command that starts training on a machine; see `show_lines`."""
    interface = found["machines"][number]["interface"]
    name = f"GLOO_SOCKET_IFNAME={interface} " if interface else ""
    meet = f"--master-addr {address} --master-port {port}"
    return (
        f"{name}torchrun --nnodes {len(found['machines'])} --node-rank {number} "
        f"--nproc-per-node {ranks} {meet} train.py"
    )


def settings(found: dict[str, Any], ranks: int = 1) -> tuple[str, str, str]:
    """Returns how often to synchronise over the slowest line, the code, and the plan's command.

    Args:
        found: what `examined_lines` returned.
        ranks: processes of each machine, which hold a replica together and share its line.
    """
    import torch

    from thinwire import kernels
    from thinwire.base.link import Link
    from thinwire.simulate.plan import DEFAULT, MOST_WORKERS, Job, advice, cost, options
    from thinwire_cli.plan import code

    bandwidth = min(min(line["to"], line["from"]) for line in found["lines"])
    latency = max(line["round_trip_ms"] for line in found["lines"]) / 2000
    workers = min(len(found["machines"]), MOST_WORKERS)
    job = Job(PARAMS, STEP, workers, Link(bandwidth, latency), shards=ranks)
    # Plain averaging and the default: to compare all is the work of `thinwire plan`. The
    # fast kernels may have to be compiled first, which takes a minute.
    plain, *others = options()
    default = next(option for option in others if option.name == DEFAULT)
    with kernels.use("reference"):
        best, H, _ = advice(job, [cost(option, job) for option in (plain, default)])
    if best.option.chooses_H:
        H = max(H, best.H)  # A fast line would allow H = 1, but compressing takes time, too.
    often = "at every step" if H == 1 else f"every {H} steps"
    busy = best.utilisation(H, STEP)
    text = (
        f"Over this line a model of {PARAMS // 10**6} million parameters that takes {STEP:g} s a "
        f"step should synchronise {often}: the machines then wait for the line {1 - busy:.0%} of "
        "the time. In train.py write:"
    )
    plan = (
        f"thinwire plan --params {PARAMS // 10**6}M --step-time {STEP:g}s --workers {workers} "
        f"{'' if ranks == 1 else f'--shards {ranks} '}"
        f"--bandwidth {option(format_rate(bandwidth))} --latency {option(format_seconds(latency))}"
    )
    lines = code(best, H, job)
    if not torch.cuda.is_available():
        lines = lines.replace('"cuda"', '"cpu"')
    return text, lines, plan


def option(quantity: str) -> str:
    """Returns a rate or a time as `thinwire plan` takes it.

    Example:
        >>> option("1.82 Gbit/s"), option("15.8 us")
        ('1.82gbit', '15.8us')
    """
    return quantity.replace(" ", "").removesuffix("/s").lower()


def check_options(address: str | None, number: int | None, launched: bool) -> None:
    """Refuses a half of the options that name another machine.

    Raises:
        ConfigError: one of them is missing, or torchrun has set both.
    """
    if launched and (address is not None or number is not None):
        raise ConfigError(
            "torchrun already says which machines there are; leave out --master-addr and "
            "--node-rank after `doctor`, or run `thinwire doctor` without torchrun"
        )
    if (address is None) != (number is None):
        given = f"--node-rank {number}" if address is None else f"--master-addr {address}"
        raise ConfigError(
            f"{given} alone names no line to test; write `thinwire doctor --node-rank 0 "
            f"--master-addr {address or '192.168.1.10'}` on the first machine, at that address, "
            "and the same with --node-rank 1 on the other"
        )
