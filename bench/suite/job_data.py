"""The data of the suite's other jobs. Each function returns n rows, one tensor for each column."""

from __future__ import annotations

import gzip
import math
from functools import cache
from pathlib import Path

import torch
from torch import Tensor
from torch.nn import functional

Rows = tuple[Tensor, ...]
HELD_OUT = 4000
"""The last rows of each data set, on which a model is scored."""
MNIST_IMAGES = 20_000


def normal(seed: int, *shape: int) -> Tensor:
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


def uniform(*shape: int) -> Tensor:
    return torch.rand(*shape, generator=torch.Generator().manual_seed(1))


@cache
def mnist(folder: Path) -> Rows:
    """Returns MNIST's first training images, at 14 by 14 pixels, and their labels."""

    def read(kind: str, header: int, width: int) -> Tensor:
        with gzip.open(folder / f"train-{kind}-ubyte.gz") as file:
            content = file.read(header + MNIST_IMAGES * width)
        return torch.frombuffer(bytearray(content[header:]), dtype=torch.uint8)

    images = read("images-idx3", 16, 28 * 28).view(-1, 28, 28) / 255
    return functional.avg_pool2d(images, 2).flatten(1), read("labels-idx1", 8, 1).long()


def digits(folder: Path, n: int) -> Rows:
    return tuple(torch.cat([each[: n - HELD_OUT], each[-HELD_OUT:]]) for each in mnist(folder))


def sums(n: int) -> Rows:
    x = normal(1, n, 100)
    return x, x.sum(1, keepdim=True) + 0.03 * normal(2, n, 1)


def picture(n: int) -> Rows:
    """Returns points of a square, and their brightness, without noise."""
    x = 2 * uniform(n, 2) - 1
    waves = (x @ (8 * normal(2, 2, 24)) + normal(3, 24)).sin()
    return x, (waves.sum(1, keepdim=True) / 4).tanh()


def wave(n: int) -> Rows:
    x = 2 * uniform(n, 2)[:, :1] - 1
    return x, (2 * math.pi * x).sin()


def teacher(n: int) -> Rows:
    """Returns the noisy outputs of a random network."""
    x = normal(1, n, 32)
    hidden = (x @ normal(2, 32, 96) / 4).tanh()
    return x, hidden @ normal(3, 96, 8) / 8 + 0.05 * normal(4, n, 8)


def pieces(n: int) -> Rows:
    """Returns a function that is linear on each of four regions."""
    x = normal(1, n, 32)
    matrices = normal(2, 4, 32, 8)[x[:, :4].argmax(1)]
    return x, (x[:, None] @ matrices)[:, 0] / 6 + 0.1 * normal(3, n, 8)


def ratings(n: int) -> Rows:
    user, item = (uniform(2, n) ** 1.5 * 300).long()
    exact = (normal(2, 300, 4)[user] * normal(3, 300, 4)[item]).sum(1) / 2
    return user, item, exact + 0.1 * normal(4, n)


def adding(n: int) -> Rows:
    """Returns 20 numbers of which two are marked, and the sum of those two."""
    values, priorities = uniform(2, n, 20)
    marks = torch.zeros(n, 20).scatter(1, priorities.topk(2).indices, 1.0)
    return torch.stack([values, marks], 2), (values * marks).sum(1, keepdim=True)


def graphs(n: int) -> Rows:
    """Returns graphs in which each node predicts a function of its neighbours' neighbours."""
    edges = (uniform(n, 10, 10) < 0.3).float().triu(1)
    adjacency = (edges + edges.mT) / 3
    x = normal(2, n, 10, 4)
    exact = (adjacency @ (adjacency @ x[..., :1] * x[..., 1:2]).abs()).tanh()
    return adjacency, x, exact + 0.05 * normal(3, n, 10, 1)
