"""Prints the link report of `thinwire doctor`, and the commands that start training."""

from __future__ import annotations

import textwrap
from typing import Any

from thinwire.base.units import format_rate, format_seconds
from thinwire.errors import ConfigError

PARAMS, STEP = 100_000_000, 0.5
"""The parameter count of a small language model, and its step time in seconds on one GPU.

The doctor does not know the user's model, so it shows settings for this one."""
HARMFUL_LOSS = 0.002
"""The packet loss rate at and above which the report warns that TCP slows down."""


def show_lines(found: dict[str, Any], number: int, address: str, port: int, ranks: int = 1) -> None:
    """Prints the link test results, this machine's training command, and a time estimate.

    Args:
        found: the result of `examined_lines`.
        number: this machine's number.
        address: the address of machine 0, as the user wrote it.
        port: torchrun's rendezvous port.
        ranks: the number of processes per machine.
    """
    from rich.console import Console
    from rich.text import Text

    machines = found["machines"]
    rows = []
    for each, machine in enumerate(machines):
        where = f" ({machine['interface']})" if machine["interface"] else ""
        here = ", this one" if each == number else ""
        rows.append((f"machine {each}", f"{machine['name']}, {machine['address']}{where}{here}"))
    if found["problem"]:
        rows.append(("connection", f"FAILED: {found['problem']}"))
    else:
        rows.append(("connection", "ok: they reach each other, both ways, and full packets pass"))
    for line in found["lines"]:
        rows.append(("speed", speed(line)))
        rows.append(("loss", loss(line)))
    if len(machines) - 1 > len(found["lines"]) > 0:
        rows.append(("", "the links to further machines were not measured"))
    if found["unresolved"]:
        rows.append(("names", unresolved(found)))
    console = Console(highlight=False)
    for label, text in rows:
        # Let the terminal wrap the rows, so that a command in them can be copied in one piece.
        console.print(Text.assemble((f"{label:12}", "dim"), text), soft_wrap=True)
    if found["ok"]:
        own = machines[number]
        console.print(f"\nStart training on {own['name']} with:", markup=False)
        _print_code(console, command(found, number, address, port, ranks))
        console.print("\n".join(textwrap.fill(note, 78) for note in notes(own)), markup=False)
        text, plan = outlook(found, ranks)
        console.print(f"\n{textwrap.fill(text, 78)}", markup=False)
        _print_code(console, plan)


def _print_code(console: Any, code: str) -> None:
    console.print(f"\n{textwrap.indent(code, '    ')}\n", markup=False, soft_wrap=True)


def speed(line: dict[str, Any]) -> str:
    """Describes a link's speed and round-trip time.

    Example:
        >>> speed({"machine": 1, "round_trip_ms": 20.14, "to": 1e8, "from": 9.8e7})
        '100 Mbit/s from machine 0 to 1, 98 Mbit/s back; a round trip takes 20.1 ms'
    """
    return (
        f"{format_rate(line['to'])} from machine 0 to {line['machine']}, "
        f"{format_rate(line['from'])} "
        f"back; a round trip takes {format_seconds(line['round_trip_ms'] / 1000)}"
    )


def loss(line: dict[str, Any]) -> str:
    """Describes a link's packet loss.

    Example:
        >>> loss({"machine": 1, "loss": [0.0, 0.0], "counted": [2000, 2000]})
        '0.0% of packets from machine 0 to 1, 0.0% back (4000 were sent)'
    """
    to, back = line["loss"]
    if to is None or back is None:
        return "not measured: the link carries no UDP, which training does not need"
    text = f"{to:.1%} of packets from machine 0 to {line['machine']}, {back:.1%} back"
    if not all(line["counted"]):
        return (
            f"at most {text}. The link carries no UDP, so these are the packets that TCP sent "
            "again at full speed"
        )
    text += f" ({sum(line['counted'])} were sent)"
    if max(to, back) >= HARMFUL_LOSS:
        text += ". That slows TCP down: look for a weak wireless link, or other traffic on the link"
    return text


def unresolved(found: dict[str, Any]) -> str:
    """Returns advice for the machines that cannot resolve the first machine's host name."""
    first, numbers = found["machines"][0], found["unresolved"]
    others = f"machine{'s' if len(numbers) > 1 else ''} {', '.join(map(str, numbers))}"
    return (
        f"on {others} the name {first['name']} does not resolve to {first['address']}. Write "
        "addresses, not names. With torchrun's --rdzv-backend c10d, also give each machine its own "
        "as --local-addr"
    )


def notes(own: dict[str, Any]) -> list[str]:
    """Returns notes on the environment variables in a machine's command, and on other setup."""
    if not own["interface"]:
        return []
    found = []
    if own["shadowed_by"]:
        found.append(
            f"Do not set GLOO_SOCKET_IFNAME: Gloo would take {own['shadowed_by']}, the first "
            f"address of {own['interface']}, which was not tested."
        )
        if own["gloo"] != own["address"]:
            found.append(
                f'For init_process_group("gloo"), make {own["name"]} resolve to {own["address"]} '
                "in /etc/hosts."
            )
    elif own["gloo"] != own["address"]:
        found.append(
            f"Without GLOO_SOCKET_IFNAME torch would use {own['gloo']} for "
            f'init_process_group("gloo"), because the hostname {own["name"]} does not resolve to '
            f"{own['address']}."
        )
    found.append(
        "NCCL chooses its interface by name, not by route. Without NCCL_SOCKET_IFNAME it may take "
        "one that does not lead to the other machines, and hang."
    )
    if own["nccl"]:
        found.append(
            f"NCCL_SOCKET_IFNAME={own['nccl']} is set here, which leaves out {own['interface']}. "
            "Keep that only if it names another network between these machines."
        )
    return found


def command(found: dict[str, Any], number: int, address: str, port: int, ranks: int = 1) -> str:
    """Returns the command that starts training on a machine; see `show_lines`."""
    own, name = found["machines"][number], ""
    if own["interface"]:
        libraries = ("NCCL",) if own["shadowed_by"] else ("GLOO", "NCCL")
        name = "".join(f"{library}_SOCKET_IFNAME={own['interface']} " for library in libraries)
    if ":" in own["address"]:
        name += "NCCL_SOCKET_FAMILY=AF_INET6 "
    meet = f"--master-addr {address} --master-port {port}"
    return (
        f"{name}thinwire run torchrun --nnodes {len(found['machines'])} --node-rank {number} "
        f"--nproc-per-node {ranks} {meet} train.py"
    )


def outlook(found: dict[str, Any], ranks: int = 1) -> tuple[str, str]:
    """Returns a typical model's transfer times on the slowest link, and a `thinwire plan` command.

    Args:
        found: the result of `examined_lines`.
        ranks: the number of processes per machine. They hold one replica and share the link.
    """
    from thinwire import kernels
    from thinwire.base.link import Link
    from thinwire.local_steps.simulate.plan import DEFAULT, MOST_WORKERS, Job, cost, options

    bandwidth = min(min(line["to"], line["from"]) for line in found["lines"])
    latency = max(line["round_trip_ms"] for line in found["lines"]) / 2000
    workers = min(len(found["machines"]), MOST_WORKERS)
    job = Job(PARAMS, STEP, workers, Link(bandwidth, latency), shards=ranks)
    # Estimate only plain averaging and the default; `thinwire plan` compares all methods. Use the
    # reference kernels, since the fast ones may have to be compiled first, which takes a minute.
    plain, *others = options()
    default = next(option for option in others if option.name == DEFAULT)
    with kernels.use("reference"):
        ddp, own = (format_seconds(cost(option, job).wire) for option in (plain, default))
    text = (
        'train.py is your script for DDP, unchanged. thinwire runs it with isoloco(H="auto"), '
        f"which chooses how often to send. With {PARAMS // 10**6} million parameters, a round "
        f"needs this link for {own}, and longer in the first rounds. DDP needs it for {ddp} at "
        "every step. For the time of a whole run, give your model's size and step time to:"
    )
    plan = (
        f"thinwire plan --params {PARAMS // 10**6}M --step-time {STEP:g}s --workers {workers} "
        f"{'' if ranks == 1 else f'--shards {ranks} '}"
        f"--bandwidth {option(format_rate(bandwidth))} --latency {option(format_seconds(latency))}"
    )
    return text, plan


def option(quantity: str) -> str:
    """Converts a formatted rate or duration to an option value for `thinwire plan`.

    Example:
        >>> option("1.82 Gbit/s"), option("15.8 us")
        ('1.82gbit', '15.8us')
    """
    return quantity.replace(" ", "").removesuffix("/s").lower()


def check_options(address: str | None, number: int | None, launched: bool) -> None:
    """Checks that `--master-addr` and `--node-rank` are given together, and not under torchrun.

    Raises:
        ConfigError: only one of the options is given, or either is given under torchrun.
    """
    if launched and (address is not None or number is not None):
        raise ConfigError(
            "torchrun already says which machines there are; leave out --master-addr and "
            "--node-rank after `doctor`, or run `thinwire doctor` without torchrun"
        )
    if (address is None) != (number is None):
        given = f"--node-rank {number}" if address is None else f"--master-addr {address}"
        raise ConfigError(
            f"{given} alone names no link to test; write `thinwire doctor --node-rank 0 "
            f"--master-addr {address or '192.168.1.10'}` on the first machine, at that address, "
            "and the same with --node-rank 1 on the other"
        )
