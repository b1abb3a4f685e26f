"""Checks that a job is split on two machines, and ends as it does on one."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from statistics import fmean

from bench.gpu.runs import ALONE, THINWIRE, Run, Script
from bench.netlab import jobs
from bench.stored import Row

MAX_LOSS_ERROR = 0.05
MAX_SHARE = 0.85
"""A step counts as split if no machine computes more than this share of one machine's samples."""
SCRIPTS = {
    "bert-plain": Script("bert", "plain", 150),
    "resnet-counting": Script("resnet", "counting", 100),
    "resnet-lightning": Script("resnet", "lightning", 60),
    "gpt2-own-batches": Script("gpt2", "own_batches", 60),
    "gpt2-compiled": Script("gpt2", "plain", 40, ["--compile"]),
    "whisper-trainer": Script("whisper", "trainer", 24),
    "lora-accumulating": Script("lora", "accumulating", 16),
    "llama-plain": Script("llama", "plain", 12),
}


def check(script: Script, data: Path, folder: Path) -> Iterator[Row]:
    """Yields the figures of both runs, and then raises `JobFailed` if they are wrong.

    The card runs at its own speed, so two machines are slower than one, and must be told to split.
    """
    command = script.command(data)
    with ExitStack() as stack:
        single = Run(stack, folder / "alone", command, ALONE)
        pair = Run(stack, folder / "pair", command, THINWIRE, options=["--sync=gradients"])
        single.advance(script.steps)
        (alone,) = single.finish()
        pair.advance(script.steps)
        machines = pair.finish()
    print(pair.log)
    later = slice(script.steps // 2, None)
    shares = [fmean(each.samples[later]) / fmean(alone.samples[later]) for each in machines]
    yield {
        "losses": [round(each.loss, 4) for each in (alone, *machines)],
        "shares": [round(share, 2) for share in shares],
        "peak_bytes": [each.peak_bytes for each in (alone, *machines)],
        "bits": jobs.bits_in(pair.log),
        "warnings": jobs.warnings_in(pair.log),
    }
    if machines[0].checksum != machines[1].checksum:
        raise jobs.JobFailed("the machines have ended with different weights")
    if max(shares) > MAX_SHARE:
        raise jobs.JobFailed("the steps were not split")
    if not abs(machines[0].loss / alone.loss - 1) < MAX_LOSS_ERROR:
        raise jobs.JobFailed("the held-out loss is not one machine's")
    if "slow-kernels" in jobs.warnings_in(pair.log):
        raise jobs.JobFailed("the gradients were not compressed by the fastest kernels")
