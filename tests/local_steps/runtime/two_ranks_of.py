"""Starts a program as two ranks on loopback, and returns the JSON that each prints last."""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path

from tests.helpers import forked
from tests.helpers.ports import free_port


def two_ranks_of(name: str) -> list[dict]:
    """Returns what each of two ranks of a program of this folder printed, and its last lines."""
    port = free_port()
    where = {
        **os.environ, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port), "WORLD_SIZE": "2",
        "GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1",
    }  # fmt: skip
    program = Path(__file__).with_name(name)
    ranks = [
        subprocess.Popen(
            [forked.python(), program], env={**where, "RANK": str(rank)}, text=True,
            stdout=subprocess.PIPE, stderr=subprocess.PIPE,
        )
        for rank in range(2)
    ]  # fmt: skip
    try:
        ends = [rank.communicate(timeout=240) for rank in ranks]
    finally:
        for rank in ranks:
            rank.kill()
    assert [rank.returncode for rank in ranks] == [0, 0], ends
    return [{**json.loads(out.splitlines()[-1]), "last words": err} for out, err in ends]
