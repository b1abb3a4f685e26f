"""Starts the scripts of this folder as two ranks or two machines: by DDP, or with rounds."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import torch

from tests.helpers.ports import free_port
from tests.helpers.programs import other_engine

HERE = Path(__file__).parent
THINWIRE_RUN = [sys.executable, "-m", "thinwire.cli", "run"]
FIXED = ["--H", "8"]
"""Claims about rounds and bits must not depend on the clock."""
LATE = ["--H", "((0, 8, 8, 0),)"]
"""The most overlap that H="auto" chooses, from the first round on."""
TORCHRUN = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]
QUIET = {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1", "GLOO_SOCKET_IFNAME": "lo"}
BESIDE_NCCL = {other_engine.VARIABLE: other_engine.NAME}


def command(*words: object, **environment: str) -> subprocess.CompletedProcess[str]:
    """Runs a command to its end, with one thread in each process."""
    return subprocess.run(
        list(map(str, words)), capture_output=True, text=True, timeout=400, check=False,
        env={**os.environ, **QUIET, **environment},
    )  # fmt: skip


def two_ranks(script: str, folder: Path, way: str) -> list[dict[str, Any]]:
    """Returns what each rank found; `way` is "ddp", "run", "late", "auto", or "line".

    The one changed line runs beside an engine that is not Gloo's.
    """
    options = {"run": FIXED, "late": LATE, "auto": []}
    prefix = [*THINWIRE_RUN, *options[way]] if way in options else []
    engine = BESIDE_NCCL if way == "line" else {}
    done = command(*prefix, *TORCHRUN, HERE / script, folder, way, **engine)
    assert done.returncode == 0, done.stderr[-4000:]
    # A plug-in's rounds are not the follower's, and must not be taken for steps by hand.
    assert script == "idioms.py" or "without torch.optim" not in done.stderr
    return [torch.load(folder / f"end-{rank}.pt") for rank in range(2)]


def two_machines(script: str, folder: Path) -> list[dict[str, Any]]:
    """Returns what four ranks found under `thinwire run`, beside an engine that is not Gloo's."""
    words, port = [*THINWIRE_RUN, *FIXED, sys.executable, HERE / script, folder], free_port()
    with ExitStack() as running:
        log, ranks = running.enter_context((folder / "log").open("ab")), []
        for rank in range(4):
            # What two torchruns would set; they would be two more processes that import torch.
            told = {
                "RANK": rank, "WORLD_SIZE": 4, "LOCAL_RANK": rank % 2, "LOCAL_WORLD_SIZE": 2,
                "GROUP_RANK": rank // 2, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port,
                "TORCHELASTIC_RUN_ID": "none",
            }  # fmt: skip
            environment = {**os.environ, **QUIET, **BESIDE_NCCL, **{n: str(told[n]) for n in told}}
            process = subprocess.Popen(words, env=environment, stdout=log, stderr=log)
            ranks.append(running.enter_context(process))
            running.callback(process.kill)
        until = time.monotonic() + 800
        while None in (codes := [rank.poll() for rank in ranks]):
            if any(codes) or time.monotonic() > until:
                break
            time.sleep(0.1)
    assert codes == [0] * 4, (folder / "log").read_text()[-4000:]
    return [torch.load(folder / f"end-{rank}.pt") for rank in range(4)]
