"""Does the guard keep the loss of exact gradients?

    python -m bench.gradients.harm --mnist DIR --text DIR --cifar DIR --seeds 0 1 2
    python -m bench.gradients.harm --mnist DIR --text DIR --cifar DIR --bits 16 4 1 0.5

The first command runs the guard, and the second fixed widths. Runs that are stored already are left
out. The models come from Hugging Face's hub.
"""

from __future__ import annotations

import argparse
import copy
import math
from collections.abc import Callable
from functools import cache, partial
from itertools import product
from pathlib import Path

import torch
from torch import nn

from bench import stored
from bench.gradients import further_jobs, quality
from bench.gradients.gradients_page import EXACT, GUARDED, MACHINES
from bench.gradients.harm_page import LABELS, NAME
from bench.gradients.workers import Workers
from bench.suite import jobs, run
from bench.suite.fine_tuning_jobs import Recipe, recipes
from bench.suite.job_data import HELD_OUT
from thinwire.sync.gradients.widths import SAFE_BITS, WIDTHS, checked_width

COMMAND = "python -m bench.gradients.harm"
Train = Callable[[int, float, int], dict[str, float]]
"""Returns the figures of a run, given its seed, its width and its number of workers."""


def train(job: jobs.Job, seed: int, bits: float, workers: int) -> dict[str, float]:
    """Like `quality.train`, for a small job."""
    rows = job.data(job.batch * job.batches + HELD_OUT)
    torch.manual_seed(seed)
    model = job.model()
    saved = copy.deepcopy(model) if job.ema else model
    parts = model.parts()
    if len(parts) > 1 and bits == GUARDED:
        bits = SAFE_BITS  # See `Guard.for_other_tensors`.
    optimizers = [job.optimizer(part.parameters()) for part in parts]
    reducers = [Workers(p, o, workers, bits) for p, o in zip(parts, optimizers, strict=True)]
    schedulers = [job.schedule(each, job.steps) for each in optimizers if job.schedule]
    for batches in jobs.batches_of(job, rows, workers, job.batch // workers, seed):
        for number, (part, reducer) in enumerate(zip(parts, reducers, strict=True)):
            for batch in batches:
                reducer.take(model.loss_of(number, *batch))
            reducer.average()
            if job.clip is not None:
                nn.utils.clip_grad_norm_(part.parameters(), job.clip, foreach=True)
            reducer.step()
        for scheduler in schedulers:
            scheduler.step()
        for average, p in zip(saved.parameters(), model.parameters(), strict=True):
            if job.ema:
                average.data.lerp_(p.detach(), 1 - job.ema)
    figures = {"loss": jobs.score(saved, rows)} | reducers[0].figures()
    return {name: float(f"{value:.5g}") for name, value in figures.items() if math.isfinite(value)}


def trainers(mnist: Path, text: Path, cifar: Path) -> dict[str, Train]:
    """Returns what trains each job, by name. None reads its data before it runs."""

    def fine_tune(make: Callable[[], Recipe], *run: float) -> dict[str, float]:
        return quality.train(make(), *run)

    makers = recipes(text, cifar) | {"thin": further_jobs.thin}
    small = {name: partial(train, job) for name, job in jobs.jobs(mnist).items()}
    return small | {name: partial(fine_tune, cache(make)) for name, make in makers.items()}


def main() -> None:
    p = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    p.add_argument("--mnist", type=Path, default=Path("mnist"), help="the folder of its IDX files")
    p.add_argument("--text", type=Path, default=Path("text"), help="see suite/fine_tuning_jobs.py")
    p.add_argument("--cifar", type=Path, default=Path("cifar10"), help="see recipes/cifar10")
    p.add_argument("--jobs", nargs="*", choices=LABELS, default=LABELS)
    p.add_argument("--bits", nargs="*", type=float, choices=WIDTHS, help="instead of the guard")
    p.add_argument("--workers", nargs="*", type=int, choices=(2, 4, 8), default=[MACHINES])
    asked = run.begin_measuring(p)
    known = trainers(asked.mnist, asked.text, asked.cifar)
    widths = [checked_width("--bits", bits) for bits in asked.bits or ()] or [GUARDED]
    for seed, N, job, bits in product(asked.seeds, asked.workers, asked.jobs, (EXACT, *widths)):
        key = {"job": job, "workers": N, "bits": bits, "seed": seed}
        stored.store_if_missing(NAME, COMMAND, key, partial(known[job], seed, bits, N), asked.out)
    print("`python -m bench.pages` writes the page")


if __name__ == "__main__":
    main()
