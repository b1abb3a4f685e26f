"""Do fine-tunings reach the loss of exact gradients with the gradient codec?

    python -m bench.gradients.quality --text FOLDER --cifar FOLDER --seeds 0 1 2

The models come from Hugging Face's hub. Runs that are stored already are left out.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from functools import cache
from itertools import product
from pathlib import Path

import torch
from torch import Tensor, nn

from bench import stored
from bench.gradients.gradients_page import EXACT, MACHINES, NAME
from bench.suite import run
from bench.suite.fine_tuning_jobs import Recipe, recipes, trained
from bench.suite.fine_tunings import WARM_UP, batches_of
from bench.suite.fine_tunings_page import JOBS
from tests.sync.in_memory import Exchange
from thinwire.sync.gradients.codec import BITS
from thinwire.sync.reducer.frames import GradientInfo
from thinwire.sync.reducer.mean import GradientMean

COMMAND = "python -m bench.gradients.quality"


def flat_gradient(params: Sequence[Tensor]) -> Tensor:
    parts = [torch.zeros_like(p) if p.grad is None else p.grad for p in params]
    return torch.cat([part.flatten() for part in parts])


def mean_of(gradients: list[Tensor], means: list[GradientMean], bits: int) -> Tensor:
    """Returns what the workers' reducers make of the gradients; a small batch leaves some idle."""
    if bits == EXACT:
        return torch.stack(gradients).mean(0)
    for mean, gradient in zip(means, gradients, strict=False):
        mean.params[0].grad = gradient
    workers = range(len(means))
    infos = [GradientInfo(divisor=float(worker < len(gradients))) for worker in workers]
    Exchange(means, bits, workers if len(workers) > 2 else ()).run(infos)
    return gradients[0]


def train(recipe: Recipe, seed: int, bits: int, workers: int) -> dict[str, float]:
    """Returns a run's scores. All machines take the same steps, so one model stands for all."""
    torch.manual_seed(seed)
    model = recipe.model().train()
    batches = list(batches_of(recipe, workers, seed))
    params = trained(model)
    lengths = [p.numel() for p in params]
    means = [GradientMean([torch.empty(sum(lengths))]) for _ in range(workers)]
    optimizer = recipe.optimizer(model)

    def rate(step: int) -> float:
        return min((step + 1) / (WARM_UP * len(batches)), (1 - step / len(batches)) / (1 - WARM_UP))

    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, rate)
    for batch in batches:
        gradients = []
        for part in batch.chunk(workers):
            model.zero_grad()
            recipe.loss(model, [recipe.rows[n] for n in part.tolist()]).backward()
            gradients.append(flat_gradient(params))
        for p, mean in zip(params, mean_of(gradients, means, bits).split(lengths), strict=True):
            p.grad = mean.view_as(p)
        if recipe.clip is not None:
            nn.utils.clip_grad_norm_(params, recipe.clip, foreach=True)
        optimizer.step()
        scheduler.step()
    with torch.no_grad():
        return {name: float(f"{score:.5g}") for name, score in recipe.score(model.eval()).items()}


def main() -> None:
    p = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    p.add_argument("--text", type=Path, default=Path("text"), help="see suite/fine_tuning_jobs.py")
    p.add_argument("--cifar", type=Path, default=Path("cifar10"), help="see recipes/cifar10")
    p.add_argument("--jobs", nargs="*", choices=JOBS, default=JOBS)
    p.add_argument("--bits", nargs="*", type=int, choices=BITS, default=[4])
    p.add_argument("--workers", nargs="*", type=int, choices=(2, 4, 8), default=[MACHINES])
    asked = run.begin_measuring(p)
    known = {name: cache(make) for name, make in recipes(asked.text, asked.cifar).items()}
    for seed, N, job, bits in product(asked.seeds, asked.workers, asked.jobs, (EXACT, *asked.bits)):
        key = {"kind": "quality", "job": job, "workers": N, "bits": bits, "seed": seed}
        if not stored.find(stored.reusable(NAME, asked.out), **key):
            stored.store(NAME, COMMAND, key, train(known[job](), seed, bits, N), asked.out)
    print("`python -m bench.pages` writes the page")


if __name__ == "__main__":
    main()
