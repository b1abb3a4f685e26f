"""Steps to a target against the workers and against H, and loss against bits. Nothing is timed.

    python -m bench.papers.scaling --data DIR      # ten minutes of one core

Stored runs are left out.
"""

from __future__ import annotations

import argparse
import gc
from collections.abc import Iterator
from pathlib import Path

import torch

from bench import stored
from bench.papers.settings import (
    COMPARED,
    CURVE_BATCH,
    INTERVALS,
    NAME,
    SCALED,
    SCALING_BATCH,
    SEEDS,
    USUAL_H,
    USUAL_WORKERS,
    WORKER_COUNTS,
    at_target,
)
from bench.papers.task import Run, train, tuned_rate
from thinwire.cli.research.train.mnist import Digits, load_mnist
from thinwire.cli.signals import run_program

COMMAND = "python -m bench.papers.scaling --data DIR"


def runs() -> Iterator[tuple[str, Run]]:
    """Yields each run with the kind of its row."""
    for method, H in COMPARED:
        yield "bits", Run(method, H, USUAL_WORKERS, CURVE_BATCH)
    for method in SCALED:
        for N in WORKER_COUNTS:
            yield "scaling", Run(method, USUAL_H, N, SCALING_BATCH)
        for H in INTERVALS:
            yield "scaling", Run(method, H, USUAL_WORKERS, SCALING_BATCH)


def measure(data: Digits, kind: str, run: Run) -> stored.Row:
    """Returns the tuned learning rate, and with it one curve, or each seed's steps."""
    lr = tuned_rate(data, run, first=0.1 if run.workers <= 2 else 0.2)
    if kind == "bits":
        return {"lr": lr, "curve": train(data, run, lr, SEEDS[0])}
    reached = [at_target(train(data, run, lr, seed)) for seed in SEEDS]
    return {"lr": lr, "steps": [None if each is None else round(each.step) for each in reached]}


def measure_all(folder: Path, out: Path) -> None:
    data = load_mnist(folder)
    torch.set_num_threads(1)
    stored.origin()
    for kind, run in runs():
        key = {"kind": kind, **run._asdict()}
        if not stored.find(stored.reusable(NAME, out), **key):
            gc.collect()
            gc.freeze()  # Each new optimizer searches all objects.
            stored.store(NAME, COMMAND, key, measure(data, kind, run), out)
    print("`python -m bench.pages` writes the page")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--data", type=Path, required=True, help="the folder of MNIST's IDX files")
    parser.add_argument("--out", type=Path, default=stored.FOLDER, help="the folder of the results")
    asked = parser.parse_args()
    return run_program(
        NAME, lambda: measure_all(asked.data, asked.out), "the same command continues"
    )


if __name__ == "__main__":
    raise SystemExit(main())
