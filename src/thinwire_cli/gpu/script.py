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
from pathlib import Path
from typing import Any

from thinwire.errors import ThinwireError
from thinwire_cli.local_group import Emit

SCRIPT = Path(__file__).with_name("ddp_script.py")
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
    """Returns what each rank has found, with its log.

    Raises:
        ThinwireError: a rank has failed; the others are ended.
    """
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    prefix = [sys.executable, "-m", "thinwire_cli", "run", "--H", STAGES]
    command = [*prefix, sys.executable, SCRIPT, folder, device]
    logs = [folder / f"log-{rank}" for rank in range(N)]
    with ExitStack() as running:
        ranks = []
        for rank, log in enumerate(logs):
            environment = {**os.environ, **_variables(rank, N, each, port)}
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
            raise ThinwireError(f"rank {rank} ended with {code}: {last}")
    ends = (json.loads((folder / f"end-{rank}.json").read_text()) for rank in range(N))
    return [{**end, "log": text} for end, text in zip(ends, texts, strict=True)]


def _variables(rank: int, N: int, each: int, port: int) -> dict[str, str]:
    """Returns what torchrun would tell a rank; all traffic stays on loopback."""
    given = {
        "RANK": rank, "WORLD_SIZE": N, "LOCAL_RANK": rank % each, "LOCAL_WORLD_SIZE": each,
        "GROUP_RANK": rank // each, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port,
        "OMP_NUM_THREADS": 1, "NCCL_SOCKET_IFNAME": "lo",
        # NCCL refuses two ranks on one card, unless it takes them for two hosts.
        "NCCL_HOSTID": f"thinwire-{rank}",
    }  # fmt: skip
    return {name: str(value) for name, value in given.items()}
