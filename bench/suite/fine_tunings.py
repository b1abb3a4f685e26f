"""Do N machines, with an Nth of the batch each, train the model that one machine trains?

    python -m bench.suite.fine_tunings --text FOLDER --cifar FOLDER --seeds 0 1 2
    python -m bench.suite.fine_tunings --text FOLDER --jobs dpo --without orthogonalization

A seed takes about an hour of one core. The models come from Hugging Face's hub. Results go
to bench/results/fine_tunings.json, and fine_tunings.md is generated from them. Runs that are stored
already are left out.
"""

from __future__ import annotations

import argparse
import copy
import gc
from collections.abc import Iterator
from functools import cache
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import nn

import thinwire as tw
from bench import stored
from bench.suite import run
from bench.suite.budgets import chosen
from bench.suite.budgets_page import CODING
from bench.suite.fine_tuning_jobs import Recipe, recipes, trained
from bench.suite.fine_tunings_page import BUDGETS, JOBS, MACHINES, ON_CPUS, SPECIAL_CASES, page
from bench.suite.heuristics import logged_warnings
from bench.suite.special_case_jobs import special_recipes
from thinwire.algorithm.default_method.rule import PARTS

NAME = "fine_tunings"
COMMAND = "python -m bench.suite.fine_tunings"
WARM_UP = 0.05


def batches_of(recipe: Recipe, N: int, seed: int) -> Iterator[torch.Tensor]:
    """Yields the rows of each step; machine n takes the nth part of them."""
    rng = torch.Generator().manual_seed(seed)
    shards = [torch.arange(len(recipe.rows))]
    if recipe.shards is not None and N > 1:
        shards = recipe.shards(recipe.labels, N)
    size = recipe.batch // len(shards)
    for _ in range(recipe.epochs):
        orders = [own[torch.randperm(len(own), generator=rng)] for own in shards]
        for parts in zip(*(order.unfold(0, size, size) for order in orders), strict=False):
            yield torch.cat(parts)


def train(recipe: Recipe, seed: int, N: int, budget: float, **method: Any) -> dict[str, float]:
    """Returns the scores of a run, and how far it has `moved` the weights.

    Args:
        recipe: the script.
        seed: of new weights, and of the order of the data.
        N: the machines.
        budget: of their link, for which `H="auto"` chooses the schedule.
        **method: arguments of `LocalSGD` that replace the default's.
    """
    torch.manual_seed(seed)
    first = recipe.model().train()
    batches = list(batches_of(recipe, N, seed))
    steps = len(batches)
    models = [copy.deepcopy(first) for _ in range(N)]
    optimizers = [recipe.optimizer(model) for model in models]
    stepped = optimizers[0]
    if N > 1:
        coding = 2.0 if budget == ON_CPUS else CODING
        schedule = tuple(map(tuple, chosen(first, steps, budget, coding)[0].chosen))
        optimizers = [
            tw.LocalSGD(model, inner, group=tw.Seat(rank, N), **tw.isoloco(schedule) | method)
            for rank, (model, inner) in enumerate(zip(models, optimizers, strict=True))
        ]
        stepped = tw.LockStep(optimizers)

    def rate(step: int) -> float:
        return min((step + 1) / (WARM_UP * steps), (1 - step / steps) / (1 - WARM_UP))

    schedulers = [torch.optim.lr_scheduler.LambdaLR(each, rate) for each in optimizers]
    params = [trained(model) for model in models]
    for batch in batches:
        for model, own, part in zip(models, params, batch.chunk(N), strict=True):
            for p in own:
                p.grad = None
            recipe.loss(model, [recipe.rows[n] for n in part.tolist()]).backward()
            if recipe.clip is not None:
                nn.utils.clip_grad_norm_(own, recipe.clip, foreach=True)
        stepped.step()
        for scheduler in schedulers:
            scheduler.step()
    if N > 1 and optimizers[0].worker.ahead:
        stepped.sync()
    with torch.no_grad():
        pairs = zip(params[0], trained(first), strict=True)
        moved = sum((p - start).square().sum() for p, start in pairs).sqrt()
        scores = recipe.score(models[0].eval()) | {"moved": moved}
    return {name: float(f"{score:.5g}") for name, score in scores.items()}


class Run(NamedTuple):
    """The key of a stored row. One machine has the budget 0."""

    job: str
    machines: int
    budget: float
    without: str
    seed: int


def runs_of(asked: argparse.Namespace, seed: int) -> Iterator[Run]:
    without = ",".join(sorted(asked.without))
    for job in asked.jobs:
        yield Run(job, 1, 0.0, "", seed)
        for N, budget in product(asked.machines, asked.budgets):
            yield Run(job, N, budget, without, seed)
    for case in SPECIAL_CASES if asked.special_cases else ():
        for part in ("", case.part):
            yield Run(case.job, case.machines, case.budget, part, seed)


def measure(key: Run, recipe: Recipe, out: Path) -> None:
    """Trains, and stores the scores."""
    outer = tw.Evened(without=tuple(filter(None, key.without.split(","))))
    gc.collect()
    gc.freeze()  # Each new optimizer searches all objects.
    with logged_warnings() as warnings:
        found = train(recipe, key.seed, key.machines, key.budget, outer=outer)
    stored.store(NAME, COMMAND, key._asdict(), {**found, "warnings": sorted(warnings)}, out)


def main() -> None:
    p = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    p.add_argument("--text", type=Path, default=Path("text"), help="see fine_tuning_jobs.py")
    p.add_argument("--cifar", type=Path, default=Path("cifar10"), help="see recipes/cifar10")
    p.add_argument("--jobs", nargs="*", choices=JOBS, default=JOBS)
    p.add_argument("--machines", nargs="+", type=int, choices=MACHINES, default=MACHINES)
    p.add_argument("--budgets", nargs="+", type=float, default=(*BUDGETS, ON_CPUS))
    p.add_argument("--without", nargs="+", choices=PARTS, default=(), help="for an ablation")
    p.add_argument("--special-cases", action="store_true", help="needs prodigyopt, lion-pytorch")
    asked = run.begin_measuring(p)
    makers = recipes(asked.text, asked.cifar) | special_recipes(asked.text, asked.cifar)
    known = {name: cache(make) for name, make in makers.items()}
    for seed in asked.seeds:
        for key in runs_of(asked, seed):
            if not stored.find(stored.reusable(NAME, asked.out), **key._asdict()):
                measure(key, known[key.job](), asked.out)
    stored.write_page(NAME, page(stored.rows_of(NAME, asked.out)), asked.out)


if __name__ == "__main__":
    main()
