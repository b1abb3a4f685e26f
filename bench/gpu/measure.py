"""Measures a job of the scoreboard on a GPU: each method's loss, and its later steps on each link.

One machine's and DDP's steps are steady after a few, and their losses depend on no link. So they
train to the end at the card's own speed, and only some steps are timed. thinwire chooses its width
by the link, so its whole training is timed.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from statistics import fmean

from bench.gpu import runs
from bench.gpu.protocol import Report
from bench.gpu.runs import Run, Script
from bench.netlab import jobs
from bench.scoreboard.jobs import ALONE, BARE, FLOAT16, LIMIT, POWERSGD, THINWIRE, GpuJob
from bench.stored import Row

WAYS = {ALONE: runs.ALONE, LIMIT: "halves", FLOAT16: "float16", POWERSGD: "powersgd", BARE: "bare"}
FIRST_STEPS = 4
"""These steps of a baseline choose its kernels and buckets, and are not timed."""
MIN_TIMED_STEPS = 3
MAX_TIMED_STEPS = 40
TIMED_SECONDS = 2.0
LATER_SHARE = 1 / 3
"""The last steps of thinwire's run that count as its later ones."""


def losses(job: GpuJob, seed: int, data: Path, folder: Path) -> Iterator[Row]:
    """Yields the held-out loss of one machine and of DDP's variants."""
    command = Script(job.model, job.loop, job.steps, [f"--seed={seed}"]).command(data)
    with ExitStack() as stack:
        started = {
            method: Run(stack, folder / f"loss-{WAYS[method]}", command, WAYS[method])
            for method in (ALONE, FLOAT16, POWERSGD)
        }
        for method, run in started.items():
            run.advance(job.steps)
            yield {"method": method, "loss": round(run.finish()[0].loss, 4)}


def times(job: GpuJob, seed: int, data: Path, folder: Path) -> Iterator[Row]:
    """Yields the later steps of each method on each link. Nothing else may use the card."""
    script = Script(job.model, job.loop, job.steps, [f"--seed={seed}", "--paced"])
    # A baseline is ended once it has been timed, and must not run out of batches before.
    endless = script._replace(steps=FIRST_STEPS + len(job.rates) * (MAX_TIMED_STEPS + 3))
    with ExitStack() as stack:
        ours = {
            rate: Run(
                stack, folder / f"thinwire-{rate:g}", script.command(data), runs.THINWIRE, True
            )
            for rate in job.rates
        }
        others = {
            method: Run(stack, folder / way, endless.command(data), way, has_link=True)
            for method, way in WAYS.items()
        }
        for rate, run in ours.items():
            run.lab.set_rate(rate)
        for run in (*others.values(), *ours.values()):
            run.advance(0)
        for method, run in others.items():
            first_seconds = sum(run.advance(FIRST_STEPS).seconds)
            if method in (ALONE, LIMIT):
                row = _time_some_steps(run)
                rest = (job.steps - FIRST_STEPS) * row["milliseconds"] / 1e3
                yield {"method": method, **row, "seconds": round(first_seconds + rest, 1)}
        for rate, run in ours.items():
            row = _time_whole_run(run, job.steps)
            yield {"method": THINWIRE, "rate": rate, **row}
            for method in (BARE, FLOAT16, POWERSGD):
                others[method].lab.set_rate(rate)
                timed = _time_some_steps(others[method], row["bytes"])
                yield {"method": method, "rate": rate, **timed}


def _later_steps(report: Report, first: int) -> Row:
    return {
        "milliseconds": round(1e3 * fmean(report.seconds[first:]), 1),
        "bytes": round(fmean(report.sent[first:])),
    }


def _time_some_steps(run: Run, step_bytes: int = 0) -> Row:
    """Times a baseline. The first step after a pause allocates memory, and is left out."""
    taken = len(run.advance(0).seconds) + 1
    seconds = run.advance(taken, step_bytes).seconds[-1]
    steps = min(max(MIN_TIMED_STEPS, round(TIMED_SECONDS / seconds)), MAX_TIMED_STEPS)
    return _later_steps(run.advance(taken + 1 + steps, step_bytes), taken + 1)


def _time_whole_run(run: Run, steps: int) -> Row:
    run.advance(steps)
    reports = run.finish()
    first = reports[0]
    print(run.log, [round(1e3 * seconds) for seconds in first.seconds], sep="\n", flush=True)
    later = round((1 - LATER_SHARE) * steps)
    return {
        **_later_steps(first, later),
        "seconds": round(sum(first.seconds), 1),
        "loss": round(first.loss, 4),
        "share": round(fmean(first.samples[later:]), 2),
        "are_equal": len({report.checksum for report in reports}) == 1,
        "bits": jobs.bits_in(run.log),
        "warnings": jobs.warnings_in(run.log),
    }
