"""The part of `thinwire doctor --gpu` that runs a script for DDP over NCCL, and resumes it."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from importlib import import_module
from pathlib import Path
from typing import Any

from thinwire.errors import ThinwireError
from thinwire_cli.local_group import Emit

SCRIPT = Path(__file__).with_name("ddp_script.py")
PREFIX = (sys.executable, "-m", "thinwire_cli", "run")
Launch = tuple[list[Any], dict[str, str]]
"""A command, and its further environment variables."""
LAYOUTS = {"two ranks": (2, 2), "two machines of two ranks": (4, 2)}
"""The number of ranks, and of those on each machine."""
STAGES = "((0, 8, 0, 0), (2, 8, 8, 1), (4, 4, 0, 1))"
"""What H="auto" may choose; its own choice depends on the clock, and would differ between runs."""


def script(rank: int, N: int, args: dict[str, Any], emit: Emit) -> None:
    """Runs an unchanged script twice; the second run resumes, and must end bit-identically."""
    for name, (ranks, each) in LAYOUTS.items():
        with tempfile.TemporaryDirectory(prefix="thinwire-script-") as folder:
            try:
                whole, resumed = (_run(Path(folder), ranks, each, args["device"]) for _ in range(2))
                fault = judge(whole, resumed, in_sites=ranks > each)
            except ThinwireError as error:
                fault = str(error)
        emit("row", layout=name, ok=not fault, fault=fault)


def joined(rank: int, N: int, args: dict[str, Any], emit: Emit) -> None:
    """Runs the script on a machine of two ranks and on one of one, which share a folder."""
    # FSDP2 is public from torch 2.6 on.
    has_fsdp2 = hasattr(import_module("torch.distributed.fsdp"), "fully_shard")
    for inside in ("DDP", "FSDP2")[: 1 + has_fsdp2]:
        with tempfile.TemporaryDirectory(prefix="thinwire-join-") as folder:
            try:
                ends = _run_joined(Path(folder), args["device"], inside.lower())
                (first, last), models = ends[0]["scores"], {each["digest"] for each in ends}
                fault = "the machines end with different models" * (len(models) > 1)
                if not (fault or last < first / 2):
                    fault = f"the loss went from {first:.3g} to {last:.3g}"
            except ThinwireError as error:
                fault = str(error)
        emit(
            "row", layout=f"{inside} on machines of two ranks and of one", ok=not fault, fault=fault
        )


def _run_joined(folder: Path, device: str, inside: str) -> list[dict[str, Any]]:
    launches: list[Launch] = []
    for machine, ranks in enumerate((2, 1)):
        (own := folder / str(machine)).mkdir()
        join = ["--H", STAGES, "--join", folder / "run", "--machine", f"{machine}/2", "--own-data"]
        torchrun = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node", ranks]
        torchrun += ["--master-addr", "127.0.0.1", "--master-port", _free_port()]
        launches.append(([*PREFIX, *join, *torchrun, SCRIPT, own, device, inside], {}))
    _logs_of(launches, folder, "machine")
    return [json.loads(file.read_text()) for file in sorted(folder.glob("*/end-*.json"))]


def judge(whole: list[dict[str, Any]], resumed: list[dict[str, Any]], in_sites: bool) -> str:
    """Returns what is wrong with the ranks' results, or ""."""
    log, (first, last) = whole[0]["log"], whole[0]["scores"]
    faults = {
        "no round has run": "training ended after" not in log,
        "the machines were not found": ("with DDP inside" in log) != in_sites,
        "the ranks end with different models": len({each["digest"] for each in whole}) > 1,
        f"the loss went from {first:.3g} to {last:.3g}": not last < first / 2,
        "the second run did not resume": not all(each["first"] for each in resumed),
        "the resumed run ends with another model": (
            {each["digest"] for each in resumed} != {whole[0]["digest"]}
        ),
    }
    return next((fault for fault, found in faults.items() if found), "")


def _run(folder: Path, N: int, each: int, device: str) -> list[dict[str, Any]]:
    """Returns what each rank has found, with its log."""
    command, port = [*PREFIX, "--H", STAGES, sys.executable, SCRIPT, folder, device], _free_port()
    texts = _logs_of([(command, _variables(r, N, each, port)) for r in range(N)], folder, "rank")
    ends = (json.loads((folder / f"end-{rank}.json").read_text()) for rank in range(N))
    return [{**end, "log": text} for end, text in zip(ends, texts, strict=True)]


def _free_port() -> int:
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        return int(free.getsockname()[1])


def _logs_of(launches: list[Launch], folder: Path, kind: str) -> list[str]:
    """Runs commands side by side, and returns what each has printed.

    Raises:
        ThinwireError: one has failed; the others are ended.
    """
    logs = [folder / f"log-{number}" for number in range(len(launches))]
    with ExitStack() as running:
        ranks = []
        for (command, own), log in zip(launches, logs, strict=True):
            environment = {**os.environ, "OMP_NUM_THREADS": "1", "NCCL_SOCKET_IFNAME": "lo", **own}
            output = running.enter_context(log.open("wb"))
            process = subprocess.Popen(
                list(map(str, command)), env=environment, stdout=output, stderr=output
            )
            ranks.append(running.enter_context(process))
            running.callback(process.kill)
        while None in (codes := [process.poll() for process in ranks]) and not any(codes):
            time.sleep(0.05)
    texts = [log.read_text(errors="replace") for log in logs]
    for rank, code in enumerate(codes):
        if code:
            last = " ".join(texts[rank].strip().splitlines()[-2:])[:300]
            raise ThinwireError(f"{kind} {rank} ended with {code}: {last}")
    return texts


def _variables(rank: int, N: int, each: int, port: int) -> dict[str, str]:
    """Returns what torchrun would tell a rank; all traffic stays on loopback."""
    given = {
        "RANK": rank, "WORLD_SIZE": N, "LOCAL_RANK": rank % each, "LOCAL_WORLD_SIZE": each,
        "GROUP_RANK": rank // each, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port,
    }  # fmt: skip
    return {name: str(value) for name, value in given.items()}
