"""Classifiers on three real data sets, whose classes are dealt unequally to the machines."""

from __future__ import annotations

import sysconfig
from dataclasses import replace
from functools import cache, partial
from pathlib import Path

import numpy as np
import torch
from PIL import Image
from torch import Tensor, nn

from bench.suite import job_data as data
from bench.suite.job_data import HELD_OUT, Rows
from bench.suite.job_models import Model, Supervised, mlp, perceptron
from bench.suite.jobs import Job, adam, cosine, sgd

CONCENTRATION = 0.3
"""Of the Dirichlet distribution from which each machine's shares of the classes are drawn."""
PACKAGES = ("asyncio", "email", "http", "importlib", "logging", "multiprocessing", "urllib", "xml")
WINDOW = 48
PAIRS = 1021
"""Pairs of bytes are hashed into so many rows of a table."""


def by_class(labels: Tensor, N: int) -> list[Tensor]:
    return list(labels.argsort(stable=True).chunk(N))


def by_dirichlet(labels: Tensor, N: int) -> list[Tensor]:
    """Lets the machines draw rows in turns, each by its own shares of the classes that are left."""
    rng = np.random.default_rng(0)
    left = [(labels == label).nonzero()[:, 0].tolist() for label in labels.unique()]
    shares = rng.dirichlet([CONCENTRATION] * len(left), N) + 1e-9
    shards: list[list[int]] = [[] for _ in range(N)]
    for turn in range(len(labels)):
        weights = shares[turn % N] * [bool(rows) for rows in left]
        label = rng.choice(len(left), p=weights / weights.sum())
        shards[turn % N].append(left[label].pop())
    return [torch.tensor(shard) for shard in shards]


@cache
def photos(folder: Path, n: int) -> Rows:
    """Returns images of CIFAR-10 at 8 by 8 pixels, and their labels."""
    classes = [sorted(each.iterdir()) for each in sorted((folder / "train").iterdir())]
    labels = torch.arange(n) % len(classes)
    pixels = []
    for row, label in enumerate(labels.tolist()):
        with Image.open(classes[label][row // len(classes)]) as image:
            pixels.append(np.asarray(image.convert("RGB").reduce(4)))
    return (torch.from_numpy(np.stack(pixels)).flatten(1).float() - 120) / 64, labels


@cache
def code(n: int) -> Rows:
    """Returns pieces of Python's standard library as pairs of bytes, and their packages."""
    pieces = []
    for package in PACKAGES:
        files = sorted(Path(sysconfig.get_path("stdlib"), package).rglob("*.py"))
        words = b" ".join(word for file in files for word in file.read_bytes().split())
        windows = torch.frombuffer(bytearray(words), dtype=torch.uint8).unfold(0, WINDOW, WINDOW)
        pieces.append(windows[data.uniform(len(windows)).argsort()[: n // len(PACKAGES)]])
    text = torch.stack(pieces, dim=1).flatten(0, 1).long()
    assert len(text) == n > HELD_OUT
    return (256 * text[:, :-1] + text[:, 1:]) % PAIRS, torch.arange(n) % len(PACKAGES)


def bag_of_pairs() -> Model:
    return Supervised(nn.Sequential(nn.EmbeddingBag(PAIRS, 32), mlp(32, 32, len(PACKAGES))))


def non_iid_jobs(mnist: Path, cifar: Path) -> dict[str, Job]:
    """Returns the jobs by name; none reads its data before it runs."""
    digits = partial(data.digits, mnist)
    deep = partial(perceptron, 196, 96, 64, 10)
    mixed = {
        "mnist": Job(partial(perceptron, 196, 32, 10), adam(5e-3), digits),
        "mnist-sgd": Job(deep, sgd(0.05, momentum=0.9), digits, schedule=cosine),
        "cifar": Job(partial(perceptron, 192, 96, 64, 10), adam(1e-3), partial(photos, cifar)),
        "code": Job(bag_of_pairs, adam(5e-3), code, schedule=cosine),
    }
    splits = {"class": by_class, "dirichlet": by_dirichlet}
    return {
        f"{name}/{split}": replace(job, shards=shards)
        for name, job in mixed.items()
        for split, shards in splits.items()
    }
