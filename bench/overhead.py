"""Measures what thinwire's own work adds to a run, and where that time goes.

    python -m bench.overhead launches small full

Two copies of a script run side by side: plainly, and then joined over loopback. Both pairs share
the cores alike, so their ratio is thinwire's cost. Two machines gain at most 2 over it.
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
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from bench import stored

THINWIRE = [sys.executable, "-m", "thinwire_cli"]
SCRIPT = Path(__file__).with_name("overhead_script.py")
TIMEOUT = 900
JOBS = {
    "launches": "a `Trainer` with 448 LoRA tensors on 32 narrow layers, whose time is Python's",
    "small": "a GPT of 0.8 M parameters in a plain loop",
    "full": "a `Trainer` with all 23 M weights of MiniLM",
}
PARTS = ("steps", "rounds", "waiting", "start", "end")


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
        row = {name: joined[name] / plain[name] for name in ("run", "step")}
        row |= {name: (joined[name] - plain[name]) / plain["run"] for name in PARTS}
        row |= {"launcher": joined["launcher"] / joined["run"], "seconds": plain["run"]}
        # The host's speed drifts between two runs, but a forward pass is the same work in both.
        row["steady"] = joined["step_in_forwards"] / plain["step_in_forwards"]
        row["host"] = joined["forward"] / plain["forward"]
        row["step_cost"] = (row["steady"] - 1) * plain["step"]
        row["round_cost"] = (row["rounds"] + row["waiting"]) * plain["run"] / joined["round_count"]
        print(job, {name: round(value, 3) for name, value in row.items()}, flush=True)
        rows.append(row | {"loss": joined["loss"], "plain_loss": plain["loss"]})
    return {name: round(median(row[name] for row in rows), 4) for name in rows[0]}


def page(rows: list[stored.Row]) -> list[str]:
    """Returns the paragraphs of the results' page."""
    head = ["job", "plain", "whole run", "median step", *PARTS, "launcher", "loss; plain"]
    lines = []
    for row in rows:
        cells = [
            f"`{row['job']}`",
            f"{row['seconds']:.1f} s",
            f"{row['run']:.2f}",
            f"{row['step']:.2f}",
        ]
        cells += [f"{100 * row[name]:+.0f} %" for name in PARTS]
        cells += [f"{100 * row['launcher']:.1f} %", f"{row['loss']:.2f}; {row['plain_loss']:.2f}"]
        lines.append(cells)
    costs = [
        [
            f"`{row['job']}`",
            f"{row['host']:.2f}",
            f"{row['steady']:.2f}",
            f"{1e3 * row['step_cost']:.1f} ms",
            f"{1e3 * row['round_cost']:.0f} ms" if "round_cost" in row else "",
        ]
        for row in rows
    ]
    return [
        "# What thinwire's own work costs",
        "Two copies of a script run side by side, plainly and then joined over loopback, with the "
        "default settings. Ratios are joined over plain, from the first step to the saved file.",
        stored.table(head, lines),
        "The signed columns say where the added time goes, as a share of the plain run. *Steps* is "
        "the processor time of steps without a round, and *rounds* the processor time beyond "
        "that. *Waiting* is time without the processor. *Start* is the first step, and *end* the "
        "last one with the save. *Launcher* is the share of a core that it and the listener take. "
        "The tokens are random, so the training loss shows only that no run diverges.",
        "**These cores are shared with other hosts, so the figures are rough.** A bare Python "
        "loop takes either 25 or 47 ms on them, for seconds on end, and seven pairs of `launches` "
        "gave whole runs of 1.23 to 1.83. Joined runs had slow steps far more often, and we have "
        "not found why.",
        "A forward pass is the same work in both runs, so the next table corrects each step by its "
        "own forward pass. It leaves out anything by which thinwire slows that pass, such as an "
        "overlapped round.",
        stored.table(
            ["job", "forward pass", "corrected step", "a step adds", "a round adds"], costs
        ),
        "\n".join(f"- `{job}`: {text}." for job, text in JOBS.items()),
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
