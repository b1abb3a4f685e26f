"""Measures what thinwire's own work adds to a run, and where that time goes.

    python -m bench.overhead launches small full

Two copies of a script run side by side: plainly, and then joined over loopback. The host's speed
varies from second to second, so each step is measured against its own forward and backward pass.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from bench import stored

THINWIRE = [sys.executable, "-m", "thinwire.cli"]
SCRIPT = Path(__file__).with_name("overhead_script.py")
TIMEOUT = 900
JOBS = {
    "launches": "a `Trainer` with 448 LoRA tensors on 32 narrow layers, bound by Python overhead",
    "small": "a GPT of 0.8 M parameters in a plain loop",
    "full": "a `Trainer` with all 23 M weights of MiniLM",
}
PER_PASSES = ("with_rounds", "without_round", "waiting")
"""The script's figures that are in units of its passes."""


def run_pair(job: str, joined: bool) -> dict[str, float]:
    """Returns the times of the first of two copies, which is the listener's if they are joined."""
    with tempfile.TemporaryDirectory() as root, ExitStack() as stack:
        with socket.create_server(("127.0.0.1", 0)) as free:
            place = [f"127.0.0.1:{free.getsockname()[1]}", "--key", f"{root}/key"]
        subprocess.run([*THINWIRE, "key", place[-1]], check=True, capture_output=True)
        env = os.environ | {"OMP_NUM_THREADS": "1", "BENCHMARK_PID": str(os.getpid())}
        running = {}
        for machine, option in enumerate(("--listen", "--join")):
            folder = Path(root, str(machine))
            folder.mkdir()
            prefix = [*THINWIRE, "run", option, *place, "--machine", f"{machine}/2"]
            prefix += ["--sync", "updates"]
            # Through `runpy`, so that no module of this folder hides a library.
            program = f"import runpy; runpy.run_path({str(SCRIPT)!r})['main']({job!r})"
            command = [*(prefix if joined else ()), sys.executable, "-c", program]
            log = stack.enter_context((folder / "log").open("w"))
            running[folder] = subprocess.Popen(command, cwd=folder, env=env, stdout=log, stderr=log)
            stack.callback(running[folder].terminate)
        for folder, process in running.items():
            if process.wait(TIMEOUT):
                sys.exit((folder / "log").read_text())
        counts = re.findall(r"ended after (\d+) rounds", Path(root, "0", "log").read_text())
        times = json.loads(Path(root, "0", "times.json").read_text())
        return times | {"round_count": sum(map(int, counts))}


def measure(job: str, pairs: int) -> dict[str, float]:
    """Returns the median of each figure."""
    rows = []
    for _ in range(pairs):
        plain = run_pair(job, joined=False)
        joined = run_pair(job, joined=True)
        row = {name: joined[name] / plain[name] for name in ("with_rounds", "without_round")}
        row |= {name: joined[name] for name in ("passes", "start", "end", "loss")}
        row |= {f"plain_{name}": plain[name] for name in ("start", "end", "loss")}
        row["quick_loop"] = min(joined["quick_loop"], plain["quick_loop"])
        row["slow_loop"] = max(joined["slow_loop"], plain["slow_loop"])
        row["host"] = joined["loop"] / plain["loop"]
        row["launcher"] = joined["launcher"] / joined["run"]
        added = {name: (joined[name] - plain[name]) * joined["passes"] for name in PER_PASSES}
        steps_of_round = joined["steps"] / joined["round_count"]
        row["step_cost"] = added["without_round"]
        row["round_cost"] = (added["with_rounds"] - added["without_round"]) * steps_of_round
        row["round_wait"] = added["waiting"] * steps_of_round
        row["H"] = steps_of_round
        print(job, {name: round(value, 4) for name, value in row.items()}, flush=True)
        rows.append(row)
    return {name: round(median(row[name] for row in rows), 5) for name in rows[0]}


def page(rows: list[stored.Row]) -> list[str]:
    """Returns the paragraphs of the results' page."""

    def table(head: list[str], line: Callable[[stored.Row], list[str]]) -> str:
        return stored.table(["job", *head], [[f"`{row['job']}`", *line(row)] for row in rows])

    def ms(seconds: float, digits: int = 0) -> str:
        return f"{1e3 * seconds:.{digits}f} ms"

    return [
        "# What local steps cost",
        "Two copies of a script run side by side: first without thinwire (the *plain* run), and "
        "then joined over loopback with `--sync updates`. The host's speed varies, so each step's "
        "time is divided by the CPU time of its own forward and backward pass. Each figure is a "
        "median over pairs of runs, whose number is given by `--pairs` in the commands below.",
        "\n".join(f"- `{job}`: {text}." for job, text in JOBS.items()),
        "The first two figures in each row are the joined run's step time divided by the plain "
        "run's, with and without the rounds. The other cells give the joined run's figure, and "
        "then the plain run's.",
        table(
            [
                "a step, with rounds",
                "without a round",
                "first step; plain",
                "last; plain",
                "loss; plain",
            ],
            lambda row: [
                f"{row['with_rounds']:.2f}",
                f"{row['without_round']:.2f}",
                f"{row['start']:.2f} s; {row['plain_start']:.2f}",
                f"{row['end']:.2f} s; {row['plain_end']:.2f}",
                f"{row['loss']:.2f}; {row['plain_loss']:.2f}",
            ],
        ),
        "The first step includes connecting the machines, and the last step includes the final "
        "round and saving the model. The tokens are random, so the training loss shows only that "
        "no run diverges.",
        "In the next table, *both passes* is the time of the forward and backward pass. *Waiting* "
        "is time spent off the CPU, waiting for the other machine or for a core. *Launcher* is "
        "the share of one core that the launcher and the listener use.",
        table(
            [
                "both passes",
                "a step adds",
                "a round adds",
                "of that, waiting",
                "steps a round",
                "launcher",
            ],
            lambda row: [
                ms(row["passes"]),
                ms(row["step_cost"], 1),
                ms(row["round_cost"]),
                ms(row["round_wait"]),
                f"{row['H']:.0f}",
                f"{100 * row['launcher']:.1f} %",
            ],
        ),
        "A fixed Python loop runs before every step, and its time shows how the host's speed "
        "varies:",
        table(
            ["its quickest tenth", "its slowest tenth", "its median, joined over plain"],
            lambda row: [ms(row["quick_loop"], 2), ms(row["slow_loop"], 2), f"{row['host']:.2f}"],
        ),
        stored.source(rows),
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("jobs", nargs="+", choices=JOBS)
    parser.add_argument("--pairs", type=int, default=3, help="of runs, whose median counts")
    options = parser.parse_args()
    stored.origin()
    for job in options.jobs:
        command = f"python -m bench.overhead {job} --pairs {options.pairs}"
        stored.store("overhead", command, {"job": job}, measure(job, options.pairs))
    stored.write_page("overhead", page(stored.rows_of("overhead")))


if __name__ == "__main__":
    main()
