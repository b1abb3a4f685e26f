"""Starts the scripts of this folder as two ranks: by DDP, or under `thinwire run`."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import torch

HERE = Path(__file__).parent
THINWIRE_RUN = [sys.executable, "-m", "thinwire_cli", "run"]
TORCHRUN = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]


def command(*words: object, **environment: str) -> subprocess.CompletedProcess[str]:
    """Runs a command to its end, with one thread in each process."""
    own = {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1", "GLOO_SOCKET_IFNAME": "lo"}
    return subprocess.run(
        list(map(str, words)), capture_output=True, text=True, timeout=400, check=False,
        env={**os.environ, **own, **environment},
    )  # fmt: skip


def two_ranks(script: str, folder: Path, way: str) -> list[dict[str, Any]]:
    """Returns what each rank found; `way` is "ddp", "run", or "line" for the one changed line."""
    prefix = THINWIRE_RUN if way == "run" else []
    done = command(*prefix, *TORCHRUN, HERE / script, folder, way)
    assert done.returncode == 0, done.stderr[-4000:]
    return [torch.load(folder / f"end-{rank}.pt") for rank in range(2)]
