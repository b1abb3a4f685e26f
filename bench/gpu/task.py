"""Runs one task in this process and folder, and appends its rows to `ROWS`; see tasks.py."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from pathlib import Path

import torch

from bench.gpu import check, measure
from bench.netlab.jobs import JobFailed
from bench.scoreboard.jobs import JOBS
from bench.stored import Row
from thinwire import kernels
from thinwire.cli.dev import gpu
from thinwire.cli.signals import run_program
from thinwire.sync.gradients.placement import codec_device

ROWS = "rows.jsonl"


def _doctor(name: str) -> Iterator[Row]:
    part = next(each for each in gpu.PARTS if each.name == name)
    found = gpu.run(part, {"device": "cuda", "small": False}, part.limit)
    yield from found["rows"]
    if not found["ok"]:
        raise JobFailed(found["fault"])


def _compile() -> Iterator[Row]:
    """Compiles the kernels of synchronous steps, as the first run after an install does."""
    device = torch.device("cuda", 0)
    yield {"fault": kernels.device_failure(device, only_gradients=True)}
    if codec_device(device) != device or kernels.for_gradients(device).name != "gpu":
        raise JobFailed("the gradients would not be compressed by the GPU's kernels")


def _rows(part: str, name: str, data: Path, seed: int) -> Iterator[Row]:
    folder = Path.cwd()
    match part:
        case "compile":
            return _compile()
        case "doctor":
            return _doctor(name)
        case "jobs":
            return check.check(check.SCRIPTS[name], data, folder)
        case "losses":
            return measure.losses(JOBS[name], seed, data, folder)
        case "times":
            return measure.times(JOBS[name], seed, data, folder)
        case "codec":
            from bench.gpu.codec import codec_times  # It imports transformers.

            return codec_times(name, data)
    raise ValueError(f"no part is named {part!r}")


def main(part: str, name: str, data: str, seed: str) -> None:
    with open(ROWS, "a", encoding="utf-8", buffering=1) as file:
        for row in _rows(part, name, Path(data), int(seed)):
            print(json.dumps(row, default=str), file=file)


if __name__ == "__main__":
    sys.exit(run_program("task", lambda: main(*sys.argv[1:]), "its rows so far are kept"))
