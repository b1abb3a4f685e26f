"""Do N machines, with an Nth of the batch each, train the model that one machine trains?

    python bench/suite/fine_tunings.py --text FOLDER --cifar FOLDER --seeds 0 1 2
    python bench/suite/fine_tunings.py --text FOLDER --jobs dpo --without orthogonalization

A seed takes about 40 minutes of one core. The models come from Hugging Face's hub. Results go
to bench/results/fine_tunings.json, and fine_tunings.md is generated from them. Runs that are stored
already are left out.
"""

from __future__ import annotations

import argparse
import copy
import gc
import sys
from functools import cache
from itertools import product
from pathlib import Path
from typing import Any

import torch
from torch import nn

sys.path.append(str(Path(__file__).parent.parent))
import run
import stored
from budgets import chosen
from fine_tuning_jobs import Recipe, recipes, trained
from fine_tunings_page import BUDGETS, JOBS, MACHINES, page
from heuristics import logged_warnings

import thinwire as tw
from thinwire.method.rule import PARTS

NAME = "fine_tunings"
COMMAND = "python bench/suite/fine_tunings.py"
WARM_UP = 0.05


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
    rng = torch.Generator().manual_seed(seed)
    orders = [torch.randperm(len(recipe.rows), generator=rng) for _ in range(recipe.epochs)]
    batches = [each for order in orders for each in order.unfold(0, recipe.batch, recipe.batch)]
    steps = len(batches)
    models = [copy.deepcopy(first) for _ in range(N)]
    optimizers = [recipe.optimizer(model) for model in models]
    stepped = optimizers[0]
    if N > 1:
        schedule = tuple(map(tuple, chosen(first, steps, budget)[0].chosen))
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


def main() -> None:
    p = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    p.add_argument("--text", type=Path, default=Path("text"), help="see fine_tuning_jobs.py")
    p.add_argument("--cifar", type=Path, default=Path("cifar10"), help="see recipes/cifar10")
    p.add_argument("--jobs", nargs="*", choices=JOBS, default=JOBS)
    p.add_argument("--machines", nargs="+", type=int, choices=MACHINES, default=MACHINES)
    p.add_argument("--budgets", nargs="+", type=float, default=BUDGETS)
    p.add_argument("--without", nargs="+", choices=PARTS, default=(), help="for an ablation")
    asked = run.begin_measuring(p)
    # Else transformers takes bench/kernels.py for the library of that name.
    sys.path[:] = [folder for folder in sys.path if Path(folder) != Path(__file__).parent.parent]
    known = {name: cache(make) for name, make in recipes(asked.text, asked.cifar).items()}
    outer = tw.Evened(without=tuple(asked.without))
    runs = [(1, 0.0, ""), *product(asked.machines, asked.budgets, [",".join(outer.without)])]
    for seed, name, (N, budget, without) in product(asked.seeds, asked.jobs, runs):
        key = {"job": name, "machines": N, "budget": budget, "without": without, "seed": seed}
        if stored.find(stored.rows_of(NAME, asked.out), **key):
            continue
        recipe = known[name]()
        gc.collect()
        gc.freeze()  # Each new optimizer searches all objects.
        with logged_warnings() as warnings:
            found = train(recipe, seed, N, budget, outer=outer)
        stored.store(NAME, COMMAND, key, {**found, "warnings": sorted(warnings)}, asked.out)
    stored.write_page(NAME, page(stored.rows_of(NAME, asked.out)), asked.out)


if __name__ == "__main__":
    main()
