"""Small jobs of many kinds, each a script for one machine, and ways to run them on several."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import SGD, Adam, Optimizer
from torch.optim.lr_scheduler import LambdaLR, LRScheduler, MultiStepLR, OneCycleLR

import thinwire as tw
from bench.suite import job_data as data
from bench.suite import job_models as models
from bench.suite.job_data import HELD_OUT, Rows
from bench.suite.job_models import Model, perceptron


@dataclass(frozen=True)
class Job:
    """A training script for one machine.

    Args:
        model: makes its model.
        optimizer: makes the optimizer of some parameters.
        data: returns so many rows, of which the last are held out.
        batch: the rows of a step.
        batches: the steps of an epoch.
        epochs: how many it trains.
        schedule: makes the scheduler of an optimizer for so many steps; None keeps the rate.
        clip: the longest gradient; None for no limit.
        ema: the decay of an average of the weights that it saves; 0 saves the weights.
        shards: given the labels and N, returns each machine's rows; None deals them at random.
    """

    model: Callable[[], Model]
    optimizer: Callable[..., Optimizer]
    data: Callable[[int], Rows]
    batch: int = 64
    batches: int = 160
    epochs: int = 5
    schedule: Callable[[Optimizer, int], LRScheduler] | None = None
    clip: float | None = None
    ema: float = 0.0
    shards: Callable[[Tensor, int], list[Tensor]] | None = None

    @property
    def steps(self) -> int:
        """Those of one machine alone."""
        return self.batches * self.epochs


def adam(lr: float, **more: Any) -> Callable[..., Optimizer]:
    return partial(Adam, lr=lr, fused=True, **more)


def sgd(lr: float, **more: Any) -> Callable[..., Optimizer]:
    return partial(SGD, lr=lr, fused=True, **more)


def cosine(optimizer: Optimizer, steps: int) -> LRScheduler:
    return LambdaLR(optimizer, lambda step: (1 + math.cos(math.pi * step / steps)) / 2)


def stairs(optimizer: Optimizer, steps: int) -> LRScheduler:
    return MultiStepLR(optimizer, [steps // 2, 3 * steps // 4])


def one_cycle(optimizer: Optimizer, steps: int) -> LRScheduler:
    return OneCycleLR(optimizer, 0.3, steps)


def jobs(mnist: Path) -> dict[str, Job]:
    """Returns the jobs by name; none reads its data before it runs."""
    digits = partial(data.digits, mnist)
    classifier = partial(perceptron, 196, 96, 64, 10)
    smooth = partial(perceptron, activation=nn.Tanh)
    heavy = partial(sgd, 0.1, momentum=0.9)
    return {
        "linear": Job(partial(perceptron, 100, 1), sgd(0.01), data.sums, 32, 200, 4),
        "siren": Job(models.siren, adam(3e-4), data.picture, epochs=8, schedule=cosine),
        "pinn": Job(models.PINN, adam(1e-2), data.wave, 32, schedule=cosine),
        "factors": Job(models.Factors, sgd(2.0, weight_decay=1e-5), data.ratings, 128, epochs=8),
        "vae": Job(models.VAE, adam(1e-3), digits),
        "diffusion": Job(models.Diffusion, adam(1e-3), digits, ema=0.99),
        "gan": Job(models.GAN, adam(1e-3, betas=(0.5, 0.999)), digits),
        "contrastive": Job(models.Contrastive, adam(2e-3), digits, schedule=cosine),
        "lstm": Job(models.LSTM, adam(5e-3), data.adding, 32, epochs=8, schedule=cosine, clip=1.0),
        "gnn": Job(models.GNN, adam(5e-3), data.graphs, 16, schedule=cosine),
        "moe": Job(models.Experts, adam(1e-2), data.pieces, schedule=cosine),
        "vqvae": Job(models.VQVAE, adam(1e-3), digits),
        "stairs": Job(models.convnet, heavy(weight_decay=5e-4), digits, 32, 200, 4, stairs),
        "onecycle": Job(models.convnet, heavy(weight_decay=1e-4), digits, 32, 160, 4, one_cycle),
        "edge": Job(partial(smooth, 32, 64, 64, 8), sgd(2.0), data.teacher),
        "short-32": Job(classifier, adam(3e-3), digits, batches=32, epochs=1),
        "short-100": Job(classifier, adam(3e-3), digits, batches=100, epochs=1),
        "long": Job(partial(smooth, 32, 64, 8), adam(1e-3), data.teacher, 16, 3500, 8, cosine),
    }


def batches_of(job: Job, rows: Rows, N: int, batch: int, seed: int) -> Iterator[list[Rows]]:
    """Yields the batches of N machines for each step; all together pass the job's epochs."""
    order = torch.Generator().manual_seed(seed)
    count = job.batch * job.batches
    shards = None if job.shards is None or N == 1 else job.shards(rows[-1][:count], N)
    for _ in range(job.epochs):
        if shards is None:
            epoch = torch.randperm(count, generator=order).view(-1, N, batch)
        else:
            shuffled = [own[torch.randperm(len(own), generator=order)] for own in shards]
            epoch = torch.stack([own.view(-1, batch) for own in shuffled], dim=1)
        for step in epoch:
            yield [tuple(column[own] for column in rows) for own in step]


def score(model: Model, rows: Rows) -> float:
    """Returns a model's loss on the held-out rows."""
    with torch.no_grad(), torch.random.fork_rng():
        torch.manual_seed(0)
        return model.eval().score(*(column[-HELD_OUT:] for column in rows)).item()


def train(job: Job, seed: int, N: int = 1, divisor: int = 1, **method: Any) -> float:
    """Returns the held-out loss of what a script saves.

    Args:
        job: the script.
        seed: of its weights, and of the order of its data.
        N: the machines.
        divisor: each machine takes the script's batch divided by this.
        **method: the arguments of `LocalSGD`; without any, gradients are averaged as DDP does.
    """
    rows = job.data(job.batch * job.batches + HELD_OUT)
    torch.manual_seed(seed)
    saved = job.model()
    replicas = [copy.deepcopy(saved) for _ in range(N if method else 1)]
    parts = [
        _Part(job, replicas, n, job.steps * divisor // N, method) for n in range(len(saved.parts()))
    ]
    for batches in batches_of(job, rows, N, job.batch // divisor, seed):
        for part in parts:
            part.step(batches)
        if job.ema:
            for average, p in zip(saved.parameters(), replicas[0].parameters(), strict=True):
                average.data.lerp_(p.detach(), 1 - job.ema)
    for part in parts:
        part.finish()
    if not job.ema:
        saved.load_state_dict(replicas[0].state_dict())
    return score(saved, rows)


class _Part:
    """The optimizers and schedulers that train one part of a model on all machines."""

    def __init__(
        self, job: Job, replicas: list[Model], number: int, steps: int, method: dict[str, Any]
    ) -> None:
        self._clip = job.clip
        self._replicas = replicas
        self._number = number
        modules = [replica.parts()[number] for replica in replicas]
        self._params = [list(module.parameters()) for module in modules]
        optimizers = [job.optimizer(own) for own in self._params]
        if method:
            optimizers = [
                tw.LocalSGD(module, inner, group=tw.Seat(rank, len(modules)), **method)
                for rank, (module, inner) in enumerate(zip(modules, optimizers, strict=True))
            ]
            for each in optimizers:
                each.worker.set_step_ratio(job.steps / steps)
        self._stepped = tw.LockStep(optimizers) if method else optimizers[0]
        self._schedulers = [job.schedule(each, steps) for each in optimizers if job.schedule]

    def step(self, batches: list[Rows]) -> None:
        for rank, (replica, params) in enumerate(zip(self._replicas, self._params, strict=True)):
            for p in params:
                p.grad = None
            own = batches[rank :: len(self._replicas)]
            losses = [replica.loss_of(self._number, *batch) for batch in own]
            loss = losses[0] if len(own) == 1 else torch.stack(losses).mean()
            loss.backward(inputs=params)
            if self._clip is not None:
                nn.utils.clip_grad_norm_(params, self._clip, foreach=True)
        self._stepped.step()
        for scheduler in self._schedulers:
            scheduler.step()

    def finish(self) -> None:
        """Sends the steps since the last round."""
        if isinstance(self._stepped, tw.LockStep) and self._stepped.workers[0].worker.ahead:
            self._stepped.sync()
