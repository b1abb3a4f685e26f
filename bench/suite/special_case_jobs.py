"""Recipes that meet the method's special cases: other optimizers, and non-IID data."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import logsigmoid

from bench.suite.fine_tuning_jobs import Recipe, Scores, banking, resnet, scratch, sft, trained
from bench.suite.non_iid_jobs import by_class


def prodigy(model: nn.Module) -> torch.optim.Optimizer:
    from prodigyopt import Prodigy

    return Prodigy(trained(model))


def lion(model: nn.Module) -> torch.optim.Optimizer:
    from lion_pytorch import Lion

    return Lion(trained(model), 3e-4, weight_decay=0.03)


def word2vec(text: Path, held_out: int = 20_000, negatives: int = 5) -> Recipe:
    """Skip-gram with negative sampling on WikiText-2, in sparse tables."""
    words = (text / "wikitext2/valid.txt").read_text().lower().split()
    known, numbers = np.unique(words, return_inverse=True)
    ids = torch.from_numpy(numbers)
    rng = torch.Generator().manual_seed(0)
    pairs = ids.unfold(0, 2, 1)[torch.randperm(len(ids) - 1, generator=rng)]
    noise = (ids.bincount() ** 0.75).multinomial(len(pairs) * negatives, True, generator=rng)
    examples = torch.cat([pairs, noise.view(-1, negatives)], 1)
    signs = torch.tensor([1.0] + [-1.0] * negatives)

    def model() -> nn.Module:
        tables = nn.ModuleList(nn.Embedding(len(known), 32, sparse=True) for _ in range(2))
        for table in tables:
            nn.init.normal_(table.weight, std=0.05)
        return tables

    def sparse_adam(model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.SparseAdam(trained(model), 0.025)

    def loss(model: nn.Module, at: Sequence[int]) -> Tensor:
        rows = examples[list(at)]
        logits = (model[0](rows[:, :1]) * model[1](rows[:, 1:])).sum(2)
        return -logsigmoid(signs * logits).sum(1).mean()

    def score(model: nn.Module) -> Scores:
        return {"loss": loss(model, range(held_out))}

    return Recipe(model, sparse_adam, range(held_out, len(pairs)), 512, 1, loss, score, clip=None)


def special_recipes(text: Path, cifar: Path) -> dict[str, Callable[[], Recipe]]:
    """Returns what makes each recipe, by name."""
    return {
        "prodigy": partial(scratch, text, prodigy),
        "prodigy/sft": lambda: replace(sft(text, 1.0), optimizer=prodigy, epochs=2),
        "word2vec": partial(word2vec, text),
        "banking/class": lambda: replace(banking(text), epochs=1, shards=by_class),
        "lion/class": lambda: replace(banking(text), epochs=1, optimizer=lion, shards=by_class),
        "resnet/class": lambda: replace(resnet(cifar), shards=by_class),
    }
