"""Small tasks on made-up data, which get near their optimum at a constant learning rate."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.optim import SGD, Adam, SparseAdam

from bench.suite.suite_tasks import Batch, Task

Data = Callable[[int, torch.Generator], Batch]


@cache
def truth(rows: int, columns: int) -> Tensor:
    """Returns the matrix that a task has to find."""
    return torch.randn(rows, columns, generator=torch.Generator().manual_seed(rows + columns))


def regression(inputs: int, outputs: int, noise: float, bent: bool = False) -> Data:
    """Returns noisy samples of a linear function, or of its sine."""

    def data(n: int, draws: torch.Generator) -> Batch:
        x = torch.randn(n, inputs, generator=draws)
        y = x @ truth(inputs, outputs) / 8
        return x, (y.sin() if bent else y) + noise * torch.randn(y.shape, generator=draws)

    return data


def ratings(n: int, draws: torch.Generator) -> Batch:
    """Returns ratings of 300 items by 300 users, of whom a few are much more frequent."""
    pairs = (300 * torch.rand(n, 2, generator=draws) ** 2).long() + torch.tensor([0, 300])
    return pairs, truth(600, 4)[pairs].prod(1).sum(1) / 2 + 0.3 * torch.randn(n, generator=draws)


def classes(n: int, draws: torch.Generator) -> Batch:
    """Returns points of 16 classes, each of which has four clusters; the clusters overlap."""
    cluster = torch.randint(64, (n,), generator=draws)
    return truth(64, 48)[cluster] / 2 + torch.randn(n, 48, generator=draws), cluster % 16


def unlike(data: Data, every: int = 1) -> Data:
    """Sorts one row in `every` by its class, so that the workers get different classes."""

    def sorted_data(n: int, draws: torch.Generator) -> Batch:
        x, y = data(n, draws)
        order = y[::every].argsort(stable=True)
        x[::every], y[::every] = x[::every][order], y[::every][order]
        return x, y

    return sorted_data


class Factors(nn.Module):
    """Predicts a rating from two rows of a table that has sparse gradients."""

    def __init__(self) -> None:
        super().__init__()
        self.table = nn.Embedding(600, 16, sparse=True)
        nn.init.normal_(self.table.weight, std=0.1)

    def forward(self, pairs: Tensor) -> Tensor:
        return self.table(pairs).prod(1).sum(1)


def two_layers(inputs: int, outputs: int) -> nn.Module:
    return nn.Sequential(nn.Linear(inputs, 128), nn.GELU(), nn.Linear(128, outputs))


def small(
    make: Callable[[], nn.Module],
    optimizer: Callable[..., torch.optim.Optimizer],
    data: Data,
    batch: int = 128,
    steps: int = 400,
) -> Task:
    """Returns a task without warm-up, clipping or a falling rate."""

    def model(seed: int) -> nn.Module:
        torch.manual_seed(seed)
        return make()

    def loss(model: nn.Module, x: Tensor, y: Tensor) -> Tensor:
        measure = functional.mse_loss if y.is_floating_point() else functional.cross_entropy
        return measure(model(x), y)

    @torch.no_grad()
    def score(model: nn.Module) -> dict[str, float]:
        return {"loss": float(loss(model, *data(8192, torch.Generator().manual_seed(1000))))}

    return Task(
        model, lambda model: optimizer(list(model.parameters())), partial(data, batch), loss, score,
        steps=steps, warm_up=0.0, clip=None, falls=False,
    )  # fmt: skip


def small_tasks() -> dict[str, Task]:
    """Returns the tasks by name."""
    linear, lines = partial(nn.Linear, 64, 32), regression(64, 32, 0.1)
    network, curves = partial(two_layers, 40, 40), regression(40, 40, 0.05, bent=True)
    classifier, adam = partial(two_layers, 48, 16), partial(Adam, lr=3e-3, fused=True)
    return {
        "linear-sgd": small(linear, partial(SGD, lr=0.1, momentum=0.9), lines),
        "linear-fast": small(linear, partial(SGD, lr=1.0, momentum=0.9), lines, batch=1024),
        "linear-adam": small(linear, partial(adam, lr=0.01), regression(64, 32, 0.02)),
        "surrogate": small(network, adam, curves, steps=800),
        "sparse-table": small(Factors, partial(SparseAdam, lr=0.01), ratings, batch=512),
        "unlike-half": small(classifier, adam, unlike(classes, every=2)),
        "unlike-all": small(classifier, adam, unlike(classes)),
    }
