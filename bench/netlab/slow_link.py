"""A `Trainer` script on two machines whose link has a budget of 0.02, beside one machine alone.

    sudo python -m bench.netlab.slow_link

The script knows of one machine only. Its passes sleep, as if they waited for a GPU.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from bench import stored_tables
from bench.netlab import jobs
from bench.netlab.lab import PORT, Lab
from thinwire.base.units import format_size
from thinwire.cli.signals import run_program

STEP = 0.5
TRIP = 0.05
"""Seconds of a step's forward and backward pass, and of a round trip."""
BUDGET = 0.02
PYTHIA = 14_067_712
"""Its parameters."""
THINWIRE = [sys.executable, "-m", "thinwire.cli"]
COMMAND = "python -m bench.netlab.slow_link"


def run(command: Sequence[str], N: int, home: str) -> dict[str, Any]:
    """Runs a command on N machines; a single one has no thinwire.

    Returns:
        What the first machine has found, the `bytes` on its link, and the `log`.
    """

    rate = BUDGET * PYTHIA / STEP
    with tempfile.TemporaryDirectory() as folder, Lab(2, rate, trip=TRIP) as lab:
        key, port = f"{folder}/key", f"{lab.address(0)}:{PORT}"
        subprocess.run([*THINWIRE, "key", key], check=True, capture_output=True)
        with jobs.together() as running:
            for host in range(N):
                place = [port] if host else [f"{folder}/run", "--listen", port]
                prefix = [*THINWIRE, "run", "--join", *place, "--key", key, "--machine"]
                prefix.append(f"{host}/{N}")
                inside = ["ip", "netns", "exec", lab.names[host], *prefix * (N > 1)]
                given = {"STEP_SECONDS": f"{STEP}", "FOUND": f"{folder}/{host}"}
                given["XDG_CACHE_HOME"] = home
                running.append(jobs.start([*inside, *command], given, Path(folder, "log")))
            try:
                jobs.wait(running)
            finally:
                sys.stderr.write(log := Path(folder, "log").read_text())
        found = [json.loads(Path(folder, f"{host}").read_text()) for host in range(N)]
        sent = max(lab.counters(lab.names[0]))
    assert len({each["model"] for each in found}) == 1, "the machines have saved different models"
    return {**found[0], "bytes": sent, "log": log}


def trainer_command(home: str) -> list[str]:
    """Returns the command that fine-tunes Pythia-14m, for an epoch of 600 steps alone."""
    from transformers import AutoModelForCausalLM, AutoTokenizer

    script, model = Path(__file__).with_name("slow_link_script.py"), f"{home}/model"
    for kind in (AutoModelForCausalLM, AutoTokenizer):  # The hosts have no way to the hub.
        kind.from_pretrained("EleutherAI/pythia-14m").save_pretrained(model)
    return [sys.executable, str(script), model, "600"]


def slow_link(home: str) -> list[str]:
    """Returns the table of the Trainer script, alone and on two machines."""

    command = trainer_command(home)
    lines = ["| machines | seconds | time beside one | forecast | loss | bytes | warnings |"]
    alone = run(command, 1, home)
    two = run(command, 2, home)
    speedup = jobs.forecasts_in(two["log"])[0]
    warnings = jobs.warnings_in(two["log"])
    return [
        *lines,
        f"| 1, without thinwire | {alone['seconds']:.0f} | 1 | | {alone['loss']:.3f} | | |",
        f"| 2 | {two['seconds']:.0f} | {two['seconds'] / alone['seconds']:.2f} | "
        f"{1 / speedup:.2f} | {two['loss']:.3f} | {format_size(two['bytes'])} | "
        f"{', '.join(warnings) or 'none'} |",
    ]


def main() -> None:

    argparse.ArgumentParser(description=__doc__.splitlines()[0]).parse_args()
    jobs.compile_kernels()
    with tempfile.TemporaryDirectory() as home:
        stored_tables.record("budgets", "slow", COMMAND, slow_link(home))


if __name__ == "__main__":
    sys.exit(run_program("slow_link", main, "all hosts are removed"))
