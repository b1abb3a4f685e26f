"""Further recipes for the gradient codec: a wide model, and two jobs that lose below 2 bits."""

from __future__ import annotations

import csv
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import numpy as np
import torch
import transformers as hf
from torch import Tensor, nn

from bench.suite import job_data, job_models, jobs
from bench.suite.fine_tuning_jobs import (
    Recipe,
    Scores,
    adamw,
    banking_classifier,
    classified,
    padded,
    renumbered,
)

DISTILBERT = "distilbert/distilbert-base-uncased"


def distilbert(text: Path) -> Recipe:
    """One epoch of every second sample of Banking77, in bfloat16 with float32 weights."""
    train, test = (
        list(csv.reader((text / f"banking77/{part}.csv").read_text().splitlines(True)))[1::2]
        for part in ("train", "test")
    )
    texts, names = zip(*train, *test, strict=True)
    labels = torch.from_numpy(np.unique(names, return_inverse=True)[1])
    tokenizer = hf.AutoTokenizer.from_pretrained(DISTILBERT)
    tokens = tokenizer(texts, truncation=True, max_length=24)["input_ids"]
    used, (_, *rows) = renumbered([[tokenizer.pad_token_id], *tokens])
    model = partial(banking_classifier, DISTILBERT, used)

    def logits(model: nn.Module, at: Sequence[int]) -> Tensor:
        x = padded([rows[n] for n in at])
        with torch.autocast("cpu"):
            return model(x, attention_mask=x > 0).logits.float()

    def loss(model: nn.Module, at: Sequence[int]) -> Tensor:
        return classified(logits(model, at), labels[list(at)])["loss"]

    def score(model: nn.Module) -> Scores:
        parts = torch.arange(len(train), len(rows)).split(128)
        every = torch.cat([logits(model, part.tolist()) for part in parts])
        return classified(every, labels[len(train) :])

    return Recipe(model, adamw(2e-4), range(len(train)), 32, 1, loss, score)


def siren() -> Recipe:
    """A network of sines fits a picture without noise, so any noise of its own shows."""
    samples = 10_240
    x, y = data = job_data.picture(samples + job_data.HELD_OUT)

    def optimizer(model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.Adam(model.parameters(), 3e-4, fused=True)

    def loss(model: nn.Module, at: Sequence[int]) -> Tensor:
        return model(x[at], y[at])

    def score(model: nn.Module) -> Scores:
        return {"loss": torch.tensor(jobs.score(model, data))}

    return Recipe(job_models.siren, optimizer, range(samples), 64, 8, loss, score, clip=None)


def thin() -> Recipe:
    """Two layers with a side of 8 learn by SGD with momentum, at a rate near its limit."""
    samples = 4000
    x = torch.randn(samples + 1000, 8, generator=torch.Generator().manual_seed(0))
    y = x.roll(1, 1).sin()

    def model() -> nn.Module:
        return job_models.perceptron(8, 256, 8, activation=nn.Tanh)

    def optimizer(model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)

    def loss(model: nn.Module, at: Sequence[int]) -> Tensor:
        return model(x[at], y[at])

    def score(model: nn.Module) -> Scores:
        return {"loss": model(x[samples:], y[samples:])}

    return Recipe(model, optimizer, range(samples), 24, 1, loss, score, clip=None)
