"""Do fine-tunings reach the loss of exact gradients with the gradient codec?

    python -m bench.gradients.quality --text FOLDER --cifar FOLDER --seeds 0 1 2

The models come from Hugging Face's hub. Runs that are stored already are left out.
"""

from __future__ import annotations

import argparse
import math
from functools import cache, partial
from itertools import product
from pathlib import Path

import torch
from torch import nn

from bench import stored
from bench.gradients import further_jobs
from bench.gradients.gradients_page import EXACT, LABELS, MACHINES, NAME
from bench.gradients.workers import Workers
from bench.suite import run
from bench.suite.fine_tuning_jobs import Recipe, recipes, trained
from bench.suite.fine_tunings import WARM_UP, batches_of
from thinwire.sync.gradients.widths import WIDTHS, checked_width

COMMAND = "python -m bench.gradients.quality"


def train(recipe: Recipe, seed: int, bits: float, workers: int) -> dict[str, float]:
    """Returns a run's scores. All machines take the same steps, so one model stands for all."""
    torch.manual_seed(seed)
    model = recipe.model().train()
    batches = list(batches_of(recipe, workers, seed))
    params = trained(model)
    optimizer = recipe.optimizer(model)
    reducers = Workers(model, optimizer, workers, bits)

    def rate(step: int) -> float:
        return min((step + 1) / (WARM_UP * len(batches)), (1 - step / len(batches)) / (1 - WARM_UP))

    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, rate)
    for batch in batches:
        for part in batch.chunk(workers):
            reducers.take(recipe.loss(model, [recipe.rows[n] for n in part.tolist()]))
        reducers.average()
        if recipe.clip is not None:
            nn.utils.clip_grad_norm_(params, recipe.clip, foreach=True)
        reducers.step()
        scheduler.step()
    with torch.no_grad():
        scores = recipe.score(model.eval()) | reducers.figures()
    return {name: float(f"{score:.5g}") for name, score in scores.items() if math.isfinite(score)}


def main() -> None:
    p = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    p.add_argument("--text", type=Path, default=Path("text"), help="see suite/fine_tuning_jobs.py")
    p.add_argument("--cifar", type=Path, default=Path("cifar10"), help="see recipes/cifar10")
    p.add_argument("--jobs", nargs="*", choices=LABELS, default=LABELS)
    p.add_argument("--bits", nargs="*", type=float, choices=WIDTHS, default=[4, 3, 2, 1, 0.5])
    p.add_argument("--workers", nargs="*", type=int, choices=(2, 4, 8), default=[MACHINES])
    asked = run.begin_measuring(p)
    makers = recipes(asked.text, asked.cifar) | {
        "distilbert": partial(further_jobs.distilbert, asked.text),
        "siren": further_jobs.siren,
        "thin": further_jobs.thin,
    }
    known = {name: cache(make) for name, make in makers.items()}

    def measure(job: str, seed: int, bits: float, workers: int) -> dict[str, float]:
        return train(known[job](), seed, bits, workers)

    widths = [checked_width("--bits", bits) for bits in asked.bits]
    for seed, N, job, bits in product(asked.seeds, asked.workers, asked.jobs, (EXACT, *widths)):
        key = {"kind": "quality", "job": job, "workers": N, "bits": bits, "seed": seed}
        stored.store_if_missing(NAME, COMMAND, key, partial(measure, job, seed, bits, N), asked.out)
    print("`python -m bench.pages` writes the page")


if __name__ == "__main__":
    main()
