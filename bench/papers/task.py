"""The task on which the papers' methods are compared: an MLP learns MNIST to a target loss."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from functools import cache
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.func import functional_call
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector

import thinwire as tw
from bench.papers.settings import (
    DDP,
    GOSSIP,
    HIDDEN,
    LOCAL,
    MAX_STEPS,
    QSGD,
    QSPARSE,
    RING,
    SCORED,
    TARGET,
    TOPK,
    TUNING_SEED,
    Point,
    at_target,
)
from bench.tuning import climb
from thinwire.algorithm.presets import Preset
from thinwire.cli.research.train.mnist import Digits

LEARNING_RATES = (0.0125, 0.025, 0.05, 0.1, 0.2, 0.4, 0.8, 1.6)
SCORE_EVERY = 10
"""Steps between two scores. A run with longer rounds is scored after each round."""
PRESETS: dict[str, Callable[[int], Preset]] = {
    # A master's link would carry twice the bytes of an all-reduce, which is unfair to a baseline.
    LOCAL: lambda H: tw.local_sgd(H) | {"exchange": tw.Ring("ring")},
    QSGD: lambda H: tw.qprsgd_ring(H, form="ring"),
    RING: lambda H: tw.qprsgd_ring(H, form="ring"),
    GOSSIP: tw.qprsgd_gossip,
    TOPK: lambda H: tw.qsparse_local_sgd(H, tw.TopK(density=0.01), tw.Gather()),
    QSPARSE: lambda H: tw.qsparse_local_sgd(H, density=0.01, exchange=tw.Gather()),
}


class Run(NamedTuple):
    """A method, its local steps in a round, its workers, and the images of each in a step."""

    method: str
    H: int
    workers: int
    batch: int

    def is_scored(self, step: int) -> bool:
        return step % math.lcm(self.H, SCORE_EVERY) == 0


def new_model(seed: int) -> nn.Module:
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(784, HIDDEN), nn.ReLU(), nn.Linear(HIDDEN, 10))


def batches(data: Digits, run: Run, rank: int, seed: int) -> Iterator[tuple[Tensor, Tensor]]:
    """Yields a worker's batches from its IID shard, without end."""
    shard = torch.arange(rank, len(data.train_y), run.workers)
    rng = torch.Generator().manual_seed(1000 * seed + rank)
    while True:
        rows = shard[torch.randint(len(shard), (run.batch,), generator=rng)]
        yield data.train_x[rows], data.train_y[rows]


def weights_of(model: nn.Module) -> Tensor:
    """Returns a copy of a model's parameters, as one vector."""
    return parameters_to_vector(model.parameters()).detach()


def loss_of_mean(model: nn.Module, weights: list[Tensor], data: Digits) -> float:
    """Returns the test loss of the mean of the workers' weights, which differ only in gossip."""
    named = dict(model.named_parameters())
    parts = torch.stack(weights).mean(0).split([p.numel() for p in named.values()])
    mean = {name: part.view_as(named[name]) for name, part in zip(named, parts, strict=True)}
    # The test images come from two groups of writers, so the first ones would not stand for all.
    stride = max(1, len(data.test_y) // SCORED)
    logits = functional_call(model, mean, data.test_x[::stride])
    return round(float(cross_entropy(logits, data.test_y[::stride])), 4)


def train(data: Digits, run: Run, lr: float, seed: int, steps: int = MAX_STEPS) -> list[Point]:
    """Trains in one process until the target, a divergence or the last step; returns the scores."""
    N = run.workers
    models = [new_model(seed) for _ in range(N)]
    # With plain SGD, the exact mean after every step is DDP's step.
    preset = PRESETS[LOCAL if run.method == DDP else run.method](run.H)
    workers = []
    for rank, model in enumerate(models):
        inner = torch.optim.SGD(model.parameters(), lr)
        workers.append(tw.LocalSGD(model, inner, group=tw.Seat(rank, N), seed=seed, **preset))
    cluster = tw.LockStep(workers)
    loaders = [batches(data, run, rank, seed) for rank in range(N)]
    scorer = new_model(seed)
    curve = [Point(0, loss_of_mean(scorer, [weights_of(scorer)], data), 0)]
    for step in range(1, steps + 1):
        for model, loader in zip(models, loaders, strict=True):
            x, y = next(loader)
            model.zero_grad()
            cross_entropy(model(x), y).backward()
        try:
            cluster.step()
        except tw.NonFiniteError:
            break
        if run.is_scored(step):
            loss = loss_of_mean(scorer, [weights_of(model) for model in models], data)
            curve.append(Point(step, loss, max(worker.stats.link for worker in workers)))
            if loss <= TARGET:
                break
    return curve


def tuned_rate(data: Digits, run: Run, first: float) -> float:
    """Returns a learning rate that reaches the target no later than half or twice that rate."""
    limit = MAX_STEPS

    def score(lr: float) -> float:
        nonlocal limit
        curve = train(data, run, lr, TUNING_SEED, limit)
        reached = at_target(curve)
        if reached is None:
            return -MAX_STEPS - min(point.loss for point in curve)
        limit = int(curve[-1].step)  # A longer run could not win.
        return -reached.step

    scored = cache(score)
    scored(first)  # The likeliest rate sets the first limit.
    return climb(LEARNING_RATES, first, scored)
