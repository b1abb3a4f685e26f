"""Tasks with their DDP settings unchanged: DDP beside both presets, with 2, 4 and 16 workers.

    python -m bench.suite.run                          # 25 minutes of one core
    python -m bench.suite.run --tasks lora linear-sgd

Results go to bench/results/suite.json, and suite.md is generated from them. Runs that are stored
already are left out, so several processes can share the tasks.
"""

from __future__ import annotations

import argparse
import copy
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch

import thinwire as tw
from bench import stored
from bench.suite import suite_tasks
from bench.suite.suite_page import COSTLY, DEFAULT_RUNS, TASKS
from bench.suite.suite_pretrained import pythia
from bench.suite.suite_small import small_tasks
from bench.suite.suite_tasks import Task
from thinwire.base.busiest import ddp_link

NAME, COMMAND = "suite", "python -m bench.suite.run"
STAGES = ((4, 0), (16, 0), (16, 16))
"""The values of H and late that show what `H="auto"` may choose, beside (8, 0) and (8, 8)."""


class Run(NamedTuple):
    """One run of a task; DDP's has H = 1."""

    method: str
    workers: int
    H: int = 8
    late: int = 0


def tasks() -> dict[str, Task]:
    """Returns all tasks by name; none reads its data before it runs."""
    of_ddp = {**small_tasks(), **suite_tasks.tasks(), "pythia": pythia()}
    return {**of_ddp, **suite_tasks.tasks_of_one_machine()}


def runs_of(name: str, task: Task) -> Iterator[Run]:
    """Yields the runs of a task."""
    yield Run("ddp", 1, 1)
    for workers, late in DEFAULT_RUNS:
        if workers <= 4 or name not in COSTLY:
            yield Run("isoloco", workers, late=late)
    if task.falls:
        yield Run("qsparse_local_sgd", 4)
    if name in ("gpt-adamw", "fine-tuning"):
        yield from (Run("isoloco", 4, H, late) for H, late in STAGES)


def train(task: Task, run: Run, seed: int, step_ratio: int = 1, **changed: Any) -> dict[str, float]:
    """Returns the scores of a run in this process; `changed` replaces settings of its preset."""
    if run.method in ("alone", "joined"):
        run = run._replace(method="isoloco" if run.workers > 1 else "ddp")
        return train(suite_tasks.on_machines(task, run.workers), run, seed, run.workers, **changed)
    first, N, draws = task.model(seed), run.workers, torch.Generator().manual_seed(seed)
    models = [copy.deepcopy(first) for _ in range(1 if run.method == "ddp" else N)]
    inner = [task.optimizer(model) for model in models]
    workers: list[Any] = inner
    if run.method != "ddp":
        preset = {**tw.PRESETS[run.method](H=run.H), **changed}
        workers = [
            tw.LocalSGD(model, own, group=tw.Seat(rank, N), late=run.late, **preset)
            for rank, (model, own) in enumerate(zip(models, inner, strict=True))
        ]
        for each in workers:
            each.worker.set_step_ratio(step_ratio)
    stepped = inner[0] if run.method == "ddp" else tw.LockStep(workers)
    schedules = [torch.optim.lr_scheduler.LambdaLR(each, task.rate) for each in workers]
    for _ in range(task.steps):
        parts = list(zip(*(each.chunk(N) for each in task.batch(draws)), strict=True))
        for rank, model in enumerate(models):
            task.backward(model, parts[rank :: len(models)])
        stepped.step()
        for schedule in schedules:
            schedule.step()
    if run.method == "ddp":
        return task.score(models[0])
    # What a script saves after its last step: the agreed model, without a further round.
    first.load_state_dict(models[0].state_dict())
    d = sum(p.numel() for p in first.parameters() if p.requires_grad)
    fewer = ddp_link(d, N, task.steps) / max(worker.stats.link for worker in workers)
    alarms = sum(each.worker.monitor.diverged is not None for each in workers)
    return {**task.score(first), "fewer_bytes": fewer, "alarms": alarms}


def begin_measuring(p: argparse.ArgumentParser) -> argparse.Namespace:
    """Parses the arguments, with --seeds and --out, and sets torch up for the suite's tasks."""
    p.add_argument("--seeds", nargs="+", type=int, default=[0])
    p.add_argument("--out", type=Path, default=stored.FOLDER, help="the folder of the results")
    asked = p.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # Some processors compute with them a hundred times as slowly.
    stored.origin()
    return asked


def rounded_figures(task: Task, run: Run, seed: int, **changed: Any) -> stored.Row:
    """Returns the results of `train`, with five digits."""
    figures = train(task, run, seed, **changed)
    return {name: float(f"{value:.5g}") for name, value in figures.items()}


def main() -> None:
    p = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    p.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    asked = begin_measuring(p)
    known = tasks()
    for name in asked.tasks:
        for seed in asked.seeds:
            for run in runs_of(name, known[name]):
                key = {"task": name, **run._asdict(), "seed": seed}
                measure = partial(rounded_figures, known[name], run, seed)
                stored.store_if_missing(NAME, COMMAND, key, measure, asked.out)
    print("`python -m bench.pages` writes the page")


if __name__ == "__main__":
    main()
