"""Do fine-tunings reach the loss of exact gradients with the gradient codec?

    python -m bench.gradients.quality --text FOLDER --cifar FOLDER --seeds 0 1 2

The models come from Hugging Face's hub. Runs that are stored already are left out.
"""

from __future__ import annotations

import argparse
from functools import cache, partial
from itertools import product
from pathlib import Path

import torch
from torch import Tensor, nn

from bench import stored
from bench.gradients import further_jobs
from bench.gradients.gradients_page import EXACT, LABELS, MACHINES, NAME
from bench.suite import run
from bench.suite.fine_tuning_jobs import Recipe, recipes, trained
from bench.suite.fine_tunings import WARM_UP, batches_of
from tests.sync.in_memory import Exchange
from thinwire.sync.gradients.scales import needs_unbiased_scale
from thinwire.sync.gradients.widths import WIDTHS, checked_width, width_of_step
from thinwire.sync.reducer.frames import GradientInfo
from thinwire.sync.reducer.mean import GradientMean

COMMAND = "python -m bench.gradients.quality"


class Workers:
    """The reducers of all workers, for the gradients of one model."""

    def __init__(
        self, model: nn.Module, optimizer: torch.optim.Optimizer, count: int, bits: float
    ) -> None:
        self._params = trained(model)
        self._bits = bits
        self._gradients: list[list[Tensor | None]] = []
        self._steps = 0
        is_unbiased = needs_unbiased_scale([optimizer])
        self._means = [
            GradientMean(self._params, modules=[model], is_unbiased=is_unbiased)
            for _ in range(count)
        ]
        for mean in self._means:
            mean.params = [p.detach() for p in self._params]
        self.sent_bits = 0.0

    def take(self) -> None:
        """Takes the model's gradient as that of the next worker."""
        self._gradients.append([p.grad for p in self._params])
        for p in self._params:
            p.grad = None

    def average(self) -> None:
        """Gives the model the mean of the gradients. A small batch leaves some workers idle."""
        gradients = self._gradients
        self._gradients = []
        means = self._exact(gradients) if self._bits == EXACT else self._compressed(gradients)
        for p, mean in zip(self._params, means, strict=True):
            p.grad = mean

    def _exact(self, gradients: list[list[Tensor | None]]) -> list[Tensor | None]:
        columns = [[g for g in each if g is not None] for each in zip(*gradients, strict=True)]
        return [torch.stack(each).sum(0) / len(gradients) if each else None for each in columns]

    def _compressed(self, gradients: list[list[Tensor | None]]) -> list[Tensor | None]:
        for mean, gradient in zip(self._means, gradients, strict=False):
            for p, grad in zip(mean.params, gradient, strict=True):
                p.grad = grad
        N = len(self._means)
        infos = [GradientInfo(divisor=float(worker < len(gradients))) for worker in range(N)]
        bits = width_of_step(self._bits, self._steps)
        exchange = Exchange(self._means, bits, range(N) if N > 2 else ())
        exchange.run(infos)
        self._steps += 1
        entries = sum(p.numel() for p in self._params)
        self.sent_bits += 8 * sum(exchange.sent.values()) / (2 * (N - 1) * entries)
        return [p.grad for p in self._means[0].params]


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
        model.zero_grad()
        for part in batch.chunk(workers):
            recipe.loss(model, [recipe.rows[n] for n in part.tolist()]).backward()
            reducers.take()
        reducers.average()
        if recipe.clip is not None:
            nn.utils.clip_grad_norm_(params, recipe.clip, foreach=True)
        optimizer.step()
        scheduler.step()
    with torch.no_grad():
        scores = recipe.score(model.eval()) | {"sent_bits": reducers.sent_bits / len(batches)}
    return {name: float(f"{score:.5g}") for name, score in scores.items()}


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
    widths = [checked_width("--bits", bits) for bits in asked.bits]
    for seed, N, job, bits in product(asked.seeds, asked.workers, asked.jobs, (EXACT, *widths)):
        key = {"kind": "quality", "job": job, "workers": N, "bits": bits, "seed": seed}
        if not stored.find(stored.reusable(NAME, asked.out), **key):
            stored.store(NAME, COMMAND, key, train(known[job](), seed, bits, N), asked.out)
    print("`python -m bench.pages` writes the page")


if __name__ == "__main__":
    main()
