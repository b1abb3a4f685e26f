"""`thinwire doctor`: what this machine has, and how it reaches the others of a job."""

from __future__ import annotations

import os
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from thinwire.base.files import check_writable
from thinwire.base.units import format_size
from thinwire.cli.bucket import examine_bucket
from thinwire.cli.invitation import VARIABLE, looks_like_invitation
from thinwire.cli.line import examined_lines
from thinwire.cli.line_report import check_options, show_lines
from thinwire.cli.local_group import LocalGroup
from thinwire.cli.meeting import Meeting
from thinwire.cli.mesh import examined_mesh, launched
from thinwire.cli.output import bars, document, echo, write_json
from thinwire.cli.place import place_and_key, place_of
from thinwire.errors import ConfigError, ThinwireError
from thinwire.runs import machine
from thinwire.transport.listener.address import SCHEME

if TYPE_CHECKING:
    from thinwire.cli.local_group import Emit

ROUNDS = 20
"""Rounds of the self-test after the first, which carries the start."""


def doctor(
    bucket: Annotated[
        str | None,
        typer.Argument(help="A folder, a bucket's URL or a listener's HOST:PORT to test instead."),
    ] = None,
    key: Annotated[
        Path | None, typer.Option(metavar="FILE", help="The listener's key file.")
    ] = None,
    json: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Also write the results as JSON.")
    ] = None,
    warm: Annotated[
        bool,
        typer.Option("--warm", help="Compile all kernels now instead of during the first run."),
    ] = False,
    gpu: Annotated[
        bool,
        typer.Option(
            "--gpu",
            help="Test the GPUs, and train a small model, which takes up to 17 minutes. Attach "
            "thinwire-gpu.md to a bug report; thinwire-gpu.json has the same results.",
        ),
    ] = False,
    node_rank: Annotated[
        int | None,
        typer.Option(
            help="Test the links between machines. Pass 0 on the first and 1 on the second."
        ),
    ] = None,
    master_addr: Annotated[
        str | None,
        typer.Option(help="The address of the first machine. Pass the same on all machines."),
    ] = None,
    master_port: Annotated[
        int,
        typer.Option(
            min=1, max=65535, help="The port on which the first machine waits for the others."
        ),
    ] = 29500,
    nnodes: Annotated[int, typer.Option(min=2, max=1024, help="The number of machines.")] = 2,
) -> None:
    """Check the installation, a link or a bucket.

    Without arguments, this lists the versions and devices of this machine, and
    has two local processes exchange a few updates.

    With an invitation in THINWIRE_JOIN, or a listener's HOST:PORT and --key, it
    measures the latency and bandwidth for `thinwire plan`. This sends up to
    22 MB each way.

    With a bucket, such as s3://team/run, it checks the permissions, conditional
    writes and speed, without disturbing a run that is stored there.

    To test the link between two machines before a run, start it under torchrun,
    or run one of these commands on each, with the first machine's address:

      thinwire doctor --node-rank 0 --master-addr 192.168.1.10
      thinwire doctor --node-rank 1 --master-addr 192.168.1.10

    The exit code is 1 if a test fails, or if --warm cannot compile all kernels.
    """
    check_writable(json)
    has_options = warm or gpu or master_addr is not None or node_rank is not None
    if bucket is None:
        is_listener = VARIABLE in os.environ and not has_options
    else:
        is_listener = looks_like_invitation(bucket) or place_of(bucket).startswith(SCHEME)
    if key is not None and not is_listener:
        raise ConfigError("--key is for a listener: give its HOST:PORT, or leave out --key")
    if bucket is not None and has_options:
        raise ConfigError("a bucket is tested by itself: leave out all options but --json")
    if is_listener:
        from thinwire.cli.listener_link import examine_listener

        with place_and_key(bucket, key) as (place, key_file):
            examine_listener(place_of(place), key_file, json)
        return
    if bucket is not None:
        raise typer.Exit(examine_bucket(bucket, json))
    check_options(master_addr, node_rank, launched())
    if master_addr is not None and node_rank is not None:
        address = master_addr.strip("[]")  # As an IPv6 address is written in a URL.
        raise typer.Exit(examine_lines(node_rank, nnodes, address, master_port, json))
    if gpu:
        raise typer.Exit(examine_gpu(json or Path("thinwire-gpu.json")))
    mesh, lines = examined_mesh() if launched() else (None, None)
    if launched() and mesh is None:
        # Rank 0 shows the rest for all; lines and what lies on a disk are each machine's own.
        if lines is not None:
            _show_lines_of_job(lines)
        if warm and os.environ.get("LOCAL_RANK") == "0":
            raise typer.Exit(int(not _all_compiled(examine_kernels(warm))))
        return
    with bars() as drawn:
        drawn.add("kernels", 0)
        kernels = examine_kernels(warm)
        drawn.finish("kernels", "compiled" if warm else "examined")
        drawn.add("self-test", 0)
        quick = kernels["active"] == "cpu" and kernels["compiled"] == kernels["kernels"]
        tested = self_test("cpu" if quick else "reference")
        drawn.finish("self-test", "ok" if tested["ok"] else "failed")
    findings = {"cuda": cuda(), "cuda_failure": cuda_failure(), "kernels": kernels}
    findings["self_test"] = tested
    if mesh is not None:
        findings["mesh"] = mesh
    if json is not None:
        write_json(json, document("doctor", None, [findings]))
    show(findings)
    if lines is not None:
        _show_lines_of_job(lines)
    reached = mesh is None or mesh["ok"]
    if not (tested["ok"] and reached) or (warm and not _all_compiled(kernels)):
        raise typer.Exit(1)


def examine_lines(number: int, size: int, address: str, port: int, json: Path | None) -> int:
    """Tests the lines between machines without torchrun; returns 1 if one fails, else 0.

    Args:
        number: of this machine.
        size: machines in all.
        address: of machine 0.
        port: of machine 0, where they meet.
        json: where the findings are written, too.
    """
    with Meeting(number, size, address, port) as meeting:
        found = examined_lines(meeting.gather, number, address)
    if json is not None:
        write_json(json, document("doctor", None, [{"lines": found}]))
    show_lines(found, number, address, port)
    return int(not found["ok"])


def _show_lines_of_job(found: dict[str, Any]) -> None:
    """Prints the links between the machines of torchrun's job."""
    given = os.environ
    ranks = int(given.get("LOCAL_WORLD_SIZE", "1"))
    number = int(given["RANK"]) // ranks
    show_lines(found, number, given["MASTER_ADDR"], int(given["MASTER_PORT"]), ranks)


def examine_gpu(file: Path) -> int:
    """Runs the checks that need a GPU. Returns the exit code: 1 if any fails, else 0."""
    from thinwire.cli.dev import gpu

    if cuda() is None:
        echo("this machine has no CUDA device that torch can use, so there is nothing to test")
        return 0
    check_writable(file)
    with bars() as drawn:
        found = gpu.examine(drawn)
    page = gpu.write(file, found, gpu.about())
    failed = [each["part"] for each in found if not each["ok"]]
    echo(f"{', '.join(failed)} FAILED" if failed else "all parts are ok")
    echo(f"details are in {page}, which is all that a bug report needs, and in {file}")
    return int(bool(failed))


def examine_kernels(warm: bool) -> dict[str, Any]:
    """Returns which kernels are in use, how many are compiled on disk, and why no more can be.

    Args:
        warm: whether to compile those that are not.
    """
    from thinwire import kernels
    from thinwire.kernels import cpu
    from thinwire.kernels.cpu import cache
    from thinwire.kernels.cpu.support import KERNELS, disabled, on_disk

    folder = cache.writable(cache.HOME)
    began = time.perf_counter()
    # What is compiled and cannot be kept serves nobody.
    warm = warm and folder is not None
    if warm:
        cpu.warm()
    seconds = time.perf_counter() - began
    return {
        "active": kernels.active().name,
        "disabled": disabled() or None,
        "choices": list(kernels.NAMES),
        "kernels": len(KERNELS),
        "compiled": on_disk(),
        "folder": None if folder is None else str(folder),
        "problem": cache.lacking(cache.HOME) if folder is None else None,
        "warm_seconds": seconds if warm else None,
    }


def _all_compiled(kernels: dict[str, Any]) -> bool:
    return bool(kernels["compiled"] >= kernels["kernels"])


def self_test(kernels: str) -> dict[str, Any]:
    """Trains two processes over loopback, or on Windows through a folder, and returns the result.

    Args:
        kernels: the table to use, of `thinwire.kernels.NAMES`.
    """
    try:
        with tempfile.TemporaryDirectory(prefix="thinwire-") as folder:
            args = {"kernels": kernels, "folder": folder}
            with LocalGroup(2, "thinwire.cli.doctor:talk", args, timeout=30.0) as ranks:
                shown = {message["rank"]: message for message in ranks.messages()}
    except ThinwireError as error:
        return {"ok": False, "kernels": kernels, "error": str(error), "round_trip_ms": None}
    equal = shown[0]["digest"] == shown[1]["digest"]
    return {
        "ok": equal,
        "kernels": kernels,
        "error": None if equal else "the two processes ended with different parameters",
        "round_trip_ms": shown[0]["round_trip_ms"],
    }


def talk(rank: int, N: int, args: dict[str, Any], emit: Emit) -> None:
    """Trains a small model for a few rounds with different data on each rank."""
    import hashlib

    import torch

    import thinwire as tw
    from thinwire import kernels

    torch.manual_seed(rank)
    model = torch.nn.Linear(100, 32)  # Wide enough for its update to be evened out.
    with kernels.use(args["kernels"]):
        inner = torch.optim.SGD(model.parameters(), lr=0.1)
        has_group = torch.distributed.is_initialized()
        group = None if has_group else tw.Bucket(args["folder"], rank, N, wait=None)
        optimizer = tw.LocalSGD(model, inner, group=group, **tw.isoloco(H=1))
        for round in range(ROUNDS + 1):
            if round == 1:
                began = time.perf_counter()
            optimizer.zero_grad()
            model(torch.randn(8, 100)).square().mean().backward()
            optimizer.step()
        seconds = time.perf_counter() - began
    digest = hashlib.sha256(optimizer.anchor.numpy().tobytes()).hexdigest()
    emit("trained", N=N, digest=digest, round_trip_ms=1000 * seconds / ROUNDS)


def cuda() -> str | None:
    """Returns the name of the first CUDA device that torch can use, or None."""
    import torch

    return torch.cuda.get_device_name(0) if torch.cuda.is_available() else None


def cuda_failure() -> str | None:
    """Returns the error of the kernels' self-check on the first CUDA device, or None."""
    import torch

    from thinwire import kernels

    device = torch.device("cuda", 0)
    return kernels.device_failure(device) or None if torch.cuda.is_available() else None


def show(findings: dict[str, Any]) -> None:
    """Prints the findings, one a line."""
    from rich.console import Console
    from rich.table import Table

    from thinwire.version import __version__

    host, kernels, tested = machine(), findings["kernels"], findings["self_test"]
    lines = Table.grid(padding=(0, 2))
    lines.add_column(style="dim")
    lines.add_column()
    memory = host["memory_bytes"]
    lines.add_row("thinwire", __version__)
    lines.add_row("processor", f"{host['cpu']}, {host['cores']} cores")
    lines.add_row("memory", format_size(memory) if memory else "unknown")
    lines.add_row("platform", f"{host['platform']}, Python {host['python']}")
    lines.add_row("torch", f"{host['torch']}, CUDA: {findings['cuda'] or 'no'}")
    if findings["cuda"]:
        failure = findings["cuda_failure"]
        lines.add_row("on CUDA", f"rounds run on the host: {failure}" if failure else "kernels ok")
    lines.add_row("numba", host["numba"] or "missing")
    lines.add_row(
        "kernels",
        f"{kernels['active']}; switch with `with thinwire.kernels.use(...)`: "
        f"{', '.join(kernels['choices'])}",
    )
    lines.add_row("compiled", _compiled(kernels))
    lines.add_row("self-test", _verdict(tested))
    mesh = findings.get("mesh", {})
    if "problem" in mesh:
        lines.add_row("mesh", f"FAILED: {mesh['problem']}")
    elif mesh:
        lines.add_row("mesh", mesh["summary"])
        if mesh["in_a_site"] is not None:
            lines.add_row("in a site", _reached(mesh["in_a_site"]))
        lines.add_row("between sites", _reached(mesh["between_sites"]))
    console = Console(highlight=False)
    console.print(lines)
    # Where there are lines between machines, their report has the code, with settings for them.
    if "code" in mesh and not mesh["lines"]:
        code = "\n".join(f"    {line}" for line in mesh["code"])
        console.print("\nFor a DDP script, put `thinwire run` before torchrun. In new code write:")
        console.print(f"\n{code}\n", markup=False, soft_wrap=True)


def _reached(report: dict[str, Any]) -> str:
    if "problem" in report:
        return f"FAILED: {report['problem']}"
    return (
        "ok: the ranks reach each other; adding up a number over Gloo takes "
        f"{report['milliseconds']:.1f} ms"
    )


def _compiled(kernels: dict[str, Any]) -> str:
    if kernels["active"] != "cpu":
        return f"none, so rounds take far longer: {kernels['disabled']}"
    counted = f"{kernels['compiled']} of {kernels['kernels']} on disk"
    if kernels["warm_seconds"] is not None:
        return f"{counted}; compiling or loading them took {kernels['warm_seconds']:.1f} s"
    if kernels["compiled"] < kernels["kernels"]:
        if kernels["problem"]:
            return f"{counted}; {kernels['problem']}"
        return f"{counted}; `thinwire doctor --warm` compiles the others now"
    return counted


def _verdict(tested: dict[str, Any]) -> str:
    if not tested["ok"]:
        return f"FAILED: {tested['error']}"
    return (
        f"ok: 2 processes, equal parameters, {tested['round_trip_ms']:.1f} ms per round "
        f"({tested['kernels']} kernels)"
    )
