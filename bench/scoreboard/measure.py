"""Runs one job of the scoreboard with each of its methods."""

from __future__ import annotations

import argparse
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path

from bench import launches, package_environment
from bench.headline import headline_page, run
from bench.lan import paced_script
from bench.lan.run import Scaled, run_on_lab
from bench.netlab import jobs
from bench.scoreboard.jobs import ALONE, DDP, LIMIT, POWERSGD, THINWIRE, RealJob, ScaledJob
from bench.stored import Row
from thinwire.base import units

ARGUMENTS = {"lora": ["--each-step"], "banking": ["--steps=100"]}
HALF_OF_STEP = {"lora": ["--accumulation=1"], "banking": ["--batch=16"]}
"""The arguments with which two processes together take one machine's step."""
HALF_OF_DATA = {"lora": ["--samples=96"], "banking": []}
DEMO_ROWS = {
    ALONE: "one machine",
    THINWIRE: "two, thinwire",
    DDP: "two, DDP",
    LIMIT: "two, with a free link",
}
DDP_SECONDS = 4.0
MIN_DDP_STEPS = 4
"""DDP is steady from its third step on, so its runs take about so long, and so many steps."""


def measure(job: RealJob | ScaledJob, seed: int, data: Path) -> Iterator[tuple[str, Row]]:
    """Yields each method with its figures. `data` is the folder of Banking77."""
    if isinstance(job, ScaledJob):
        for method in job.methods:
            yield method, _scaled_run(job, method, seed)
        return
    runs = _demo_runs(job) if job.script == "demo" else _real_runs(job, seed, data)
    alone: Row = {}
    for method, row in runs:
        alone = alone or row
        speedup = round(alone["seconds"] / row["seconds"], 2)
        yield (
            method,
            {**row, "speedup": speedup, "loss_ratio": round(row["loss"] / alone["loss"], 4)},
        )


def _real_runs(job: RealJob, seed: int, data: Path) -> Iterator[tuple[str, Row]]:
    options = argparse.Namespace(job=job.script, samples=None, data=data)
    script = [*run.script_of(options, seed), *ARGUMENTS[job.script]]
    half = [*script, *HALF_OF_STEP[job.script]]
    ways = {
        THINWIRE: (headline_page.THINWIRE, script),
        DDP: (headline_page.DDP, [*half, "--ddp"]),
        POWERSGD: (headline_page.DDP, [*half, "--ddp", "--powersgd"]),
        LIMIT: (run.HALVES, [*half, *HALF_OF_DATA[job.script]]),
    }
    yield ALONE, _run_alone(*script)
    for method in job.methods:
        way, command = ways[method]
        row = run.measure(way, command, job.rate, trip=0.0)
        if method != THINWIRE:
            row.pop("losses", None)  # Only the tutorial's picture shows them.
        yield method, row


@cache
def _run_alone(*script: str) -> Row:
    """Times one machine once for all links."""
    return run.measure(headline_page.ALONE, [*script])


def _demo_runs(job: RealJob) -> Iterator[tuple[str, Row]]:
    command = [sys.executable, "-m", "thinwire.cli", "demo-lan", f"--link={job.rate:.0f}bit"]
    printed = subprocess.run(
        command,
        env=os.environ | package_environment(),
        check=True,
        text=True,
        stdout=subprocess.PIPE,
    ).stdout
    for method in (ALONE, *job.methods):
        cells = rf"^{DEMO_ROWS[method]} +([\d.]+) s +\S+x +([\d.]+)% +([\d.]+) *(.*)$"
        seconds, accuracy, loss, sent = re.findall(cells, printed, re.MULTILINE)[0]
        row = {"seconds": float(seconds), "loss": float(loss), "accuracy": float(accuracy) / 100}
        # The demo prints what a machine has sent, and it has received as much.
        yield method, {**row, "bytes": 2 * units.size(sent) if sent else 0}


def _launch_seconds(job: ScaledJob) -> list[list[float]]:
    """Returns `Step.launches`, from the launches of the job's real tensors."""
    by_width = [launches.count(launches.MODELS[job.model], bits) for bits in (4, 1)]
    seconds = job.pace * launches.LAUNCH_SECONDS
    return [[seconds * count for count in counts] for counts in zip(*by_width, strict=True)]


def _scaled_run(job: ScaledJob, method: str, seed: int) -> Row:
    rate = job.rate * paced_script.PARAMETERS / job.parameters / job.pace
    # Only the jobs with a fixed share model a GPU's queue, and the time of the codec on it.
    scale = job.pace * job.parameters / paced_script.PARAMETERS if job.fixed else 0.0
    step = paced_script.Step(
        job.seconds * job.pace, job.tensors, job.passes, job.fixed, job.has_trainer, scale
    )
    if scale:
        step = step._replace(launches=_launch_seconds(job))
    steps = job.steps
    if method == DDP:
        seconds = max(step.seconds, 32 * paced_script.PARAMETERS / rate)
        steps = max(MIN_DDP_STEPS, round(DDP_SECONDS / seconds))
    alone = paced_script.train("alone", steps, step._replace(seconds=0.0), seed)
    # A GPU's queue hides the host's time on one machine, too. DDP's ranks have no queue.
    if scale and method != DDP:
        step_alone = max(step.seconds, alone["seconds"])
    else:
        step_alone = step.seconds + alone["seconds"]
    way = "ddp" if method == DDP else "default"
    found, log = run_on_lab(way, job.machines, seed, Scaled(step, steps, rate))
    # The first machine has the result, also if the others have stood by.
    whole = found[0]["ended"] - max(each["began"] for each in found)
    return {
        "speedup": round(steps * step_alone / whole, 2),
        "steady": round(step_alone / found[0]["seconds"], 2),
        "learned": round(found[0]["learned"] / alone["learned"], 3),
        "steps": steps,
        "bits": jobs.bits_in(log),
        "warnings": jobs.warnings_in(log),
    }
