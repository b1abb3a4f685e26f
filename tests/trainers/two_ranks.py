"""Runs a trainer's program as two processes, and counts all that crosses between them."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import torch

from tests.helpers import forked
from tests.helpers.unpatched import users_environment

N = 2

Ended = tuple[list[dict[str, Any]], int | None]


def run(program: str, folder: Path, *more: object) -> Ended:
    """Runs them in a network of their own, where this process may make one.

    Args:
        program: leaves what each rank ends with in end-RANK.pt.
        folder: its first argument.
        more: further ones.

    Returns:
        What each rank left, and the bytes that crossed the loopback interface; None if unknown.
    """
    file = Path(__file__).with_name(program)
    command = [*forked.torchrun(N, *forked.TRAINERS), str(file)]
    command += [str(folder), *map(str, more)]
    apart = os.geteuid() == 0 and shutil.which("unshare") and shutil.which("ip")
    if apart:
        told = 'ip link set lo up && "$@" && grep lo: /proc/net/dev'
        command = ["unshare", "--net", "sh", "-c", told, "sh", *command]
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=300, check=False,
        env={**os.environ, "OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"},
    )  # fmt: skip
    assert done.returncode == 0, done.stderr[-4000:]
    crossed = int(done.stdout.split("lo:")[-1].split()[0]) if apart else None
    return [torch.load(folder / f"end-{rank}.pt") for rank in range(N)], crossed


def example(folder: Path, name: str, ranks: int = 1) -> str:
    """Runs one of examples/ as a user would, and returns what it prints."""
    file = Path(__file__).parents[2] / "examples" / name
    torchrun = ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node", str(ranks)]
    done = subprocess.run(
        [sys.executable, *(torchrun if ranks > 1 else []), str(file)],
        cwd=folder, capture_output=True, text=True, timeout=300, check=False,
        env=users_environment(HF_HUB_OFFLINE="1"),
    )  # fmt: skip
    assert done.returncode == 0, done.stderr[-4000:]
    return done.stdout
