"""Jobs of many kinds on four machines, beside one machine and DDP; and each heuristic switched off.

    python -m bench.suite.other_jobs --mnist DIR --cifar DIR --seeds 0 1 2    # half an hour
    python -m bench.suite.other_jobs --mnist DIR --cifar DIR --ablate         # as long
    python -m bench.suite.other_jobs --jobs linear siren

Results go to bench/results/jobs.json, and jobs.md is generated from them. Runs that are stored
already are left out, so several processes can share the jobs.
"""

from __future__ import annotations

import argparse
import gc
import math
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path

import thinwire as tw
from bench import stored
from bench.suite import jobs, run
from bench.suite.budgets import chosen
from bench.suite.heuristics import HEURISTICS, logged_warnings
from bench.suite.jobs import Job
from bench.suite.jobs_page import BUDGET, MACHINES, page
from bench.suite.non_iid_jobs import non_iid_jobs

NAME = "jobs"
COMMAND = "python -m bench.suite.other_jobs"
DEPEND_ON_BATCH = ("contrastive", "moe", "stairs", "onecycle")
"""Their loss is no mean over samples, so DDP with a divided batch is not one machine's training."""


def with_thinwire(job: Job, seed: int, divisor: int, outer: tw.Outer) -> float:
    """Returns a job's loss with the schedule that `H="auto"` chooses."""
    stages, _ = chosen(job.model(), job.steps * divisor // MACHINES, BUDGET)
    schedule = tuple(map(tuple, stages.chosen))
    return jobs.train(job, seed, MACHINES, divisor, **tw.isoloco(H=schedule) | {"outer": outer})


class Measurement:
    """Measures and stores the runs of one job and seed."""

    def __init__(self, name: str, seed: int, folder: Path) -> None:
        self._name = name
        self._seed = seed
        self._folder = folder

    def of_job(self, job: Job, ablates: bool) -> None:
        train = partial(jobs.train, job, self._seed)
        self._row("alone", 1, train)
        divided = partial(with_thinwire, job, self._seed, MACHINES)
        if job.shards is not None:
            self._thinwire(MACHINES, divided, HEURISTICS if ablates else ("correction",))
            return
        self._row("ddp", 1, partial(train, MACHINES))
        off = HEURISTICS if ablates and self._name != "long" else ()
        self._thinwire(1, partial(with_thinwire, job, self._seed, 1), off)
        if self._name in DEPEND_ON_BATCH:
            self._row("ddp", MACHINES, partial(train, MACHINES, MACHINES))
        if self._name != "long":
            self._thinwire(MACHINES, divided, ())

    def _thinwire(
        self, divisor: int, train: Callable[[tw.Outer], float], off: Iterable[str]
    ) -> None:
        self._row("thinwire", divisor, partial(train, tw.Evened()))
        for part in off:
            self._row(
                "thinwire", divisor, partial(train, tw.Evened(without=(HEURISTICS[part],))), part
            )

    def _row(
        self, method: str, divisor: int, train: Callable[[], float], off: str = ""
    ) -> stored.Row:
        key = {
            "job": self._name,
            "method": method,
            "divisor": divisor,
            "off": off,
            "seed": self._seed,
        }
        if known := stored.find(stored.reusable(NAME, self._folder), **key):
            return known[0]
        with logged_warnings() as warnings:
            try:
                loss = train()
            except tw.NonFiniteError:
                loss = math.inf
        found: stored.Row = {"loss": float(f"{loss:.5g}") if math.isfinite(loss) else None}
        if method == "thinwire":
            found["warnings"] = sorted(warnings)
        stored.store(NAME, COMMAND, key, found, self._folder)
        return found


def main() -> None:
    p = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    p.add_argument("--mnist", type=Path, default=Path("mnist"), help="the folder of its IDX files")
    p.add_argument("--cifar", type=Path, default=Path("cifar10"), help="see recipes/cifar10")
    p.add_argument("--jobs", nargs="*", help="by default all")
    p.add_argument("--ablate", action="store_true", help="switch each heuristic off")
    asked = run.begin_measuring(p)
    known = jobs.jobs(asked.mnist) | non_iid_jobs(asked.mnist, asked.cifar)
    names = list(known)
    if unknown := set(asked.jobs or ()) - set(names):
        p.error(f"no such jobs: {', '.join(sorted(unknown))}. Choose from {', '.join(names)}")
    gc.freeze()  # Each new optimizer searches all objects.
    for seed in asked.seeds:
        for name in names if asked.jobs is None else asked.jobs:
            if seed and name == "long":
                continue  # It takes minutes.
            Measurement(name, seed, asked.out).of_job(known[name], asked.ablate)
    stored.write_page(NAME, page(stored.rows_of(NAME, asked.out)), asked.out)


if __name__ == "__main__":
    main()
