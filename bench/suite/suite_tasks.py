"""The suite's tasks, each with the settings that it has under DDP."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cache
from pydoc_data.topics import topics

import torch
from torch import Tensor, nn

from recipes.gpt import gpt_data
from recipes.gpt.gpt_model import GPT, Shape
from recipes.gpt.gpt_muon import MuonAndAdamW

SHAPE = Shape(layers=2, heads=2, width=64, context=32)
Batch = tuple[Tensor, Tensor]


@dataclass(frozen=True)
class Task:
    """A training script, in parts.

    Args:
        model: returns the first model of a seed.
        optimizer: returns the optimizer of a model.
        batch: returns the batch of all workers together.
        loss: of a model on a batch.
        score: returns "loss" on held-out data.
        steps: of the optimizer.
        warm_up: the share of them in which the rate rises; it then falls linearly to 0.
        clip: the longest gradient; None for no limit.
        falls: False keeps the rate constant after the warm-up.
    """

    model: Callable[[int], nn.Module]
    optimizer: Callable[[nn.Module], torch.optim.Optimizer]
    batch: Callable[[torch.Generator], Batch]
    loss: Callable[[nn.Module, Tensor, Tensor], Tensor]
    score: Callable[[nn.Module], dict[str, float]]
    steps: int
    warm_up: float = 0.05
    clip: float | None = 1.0
    falls: bool = True

    def rate(self, step: int) -> float:
        """Returns the factor on the peak learning rate."""
        rise = max(1.0, self.warm_up * self.steps)
        later = (self.steps - step) / (self.steps - rise) if self.falls else 1.0
        return max(0.0, min((step + 1) / rise, later))

    def backward(self, model: nn.Module, parts: list[Batch]) -> None:
        """Leaves the clipped mean gradient of these batches in a model."""
        model.zero_grad()
        for x, y in parts:
            (self.loss(model, x, y) / len(parts)).backward()
        if self.clip is not None:
            nn.utils.clip_grad_norm_(model.parameters(), self.clip, foreach=True)


@cache
def code() -> gpt_data.Text:
    """Returns Python's standard library; the first half of its held-out text chose settings."""
    files = [file for file in gpt_data.standard_library() if "pydoc_data" not in file.parts]
    text = gpt_data.load(files, SHAPE.context)
    return replace(text, held=text.held[len(text.held) // 2 :])


@cache
def prose() -> gpt_data.Text:
    """Returns Python's documentation; the 30,000 bytes before the held-out ones chose settings."""
    words = bytearray(" ".join(" ".join(topics.values()).split()).encode())
    text = torch.frombuffer(words, dtype=torch.uint8)
    return gpt_data.Text(text[:-60_000], text[-30_000:], "Python's documentation")


def language(
    text: Callable[[], gpt_data.Text], lr: float, steps: int, muon: bool = False,
    windows: int = 32, scored: int = 2048,
) -> Task:  # fmt: skip
    """Returns the task of learning a text with the small GPT.

    A step has `windows` windows of the text, and the score has `scored` held-out ones.
    """

    def optimizer(model: nn.Module) -> torch.optim.Optimizer:
        named = [(name, p) for name, p in model.named_parameters() if p.requires_grad]
        hidden = [p for name, p in named if p.dim() == 2 and name.startswith("blocks")]
        groups = [
            {"params": hidden, "muon": muon},
            {"params": [p for name, p in named if p.dim() == 2 and not name.startswith("blocks")]},
            {"params": [p for _, p in named if p.dim() != 2], "weight_decay": 0.0},
        ]
        kind = MuonAndAdamW if muon else torch.optim.AdamW
        return kind(groups, lr=lr, betas=(0.9, 0.95), weight_decay=0.1, fused=True)

    @torch.no_grad()
    def score(model: nn.Module) -> dict[str, float]:
        x, y = text().judged(scored, SHAPE.context)
        nats = [float(model.loss(*part)) for part in zip(x.chunk(16), y.chunk(16), strict=True)]
        return {"loss": sum(nats) / len(nats) / math.log(2)}

    return Task(
        model=lambda seed: GPT(SHAPE, seed),
        optimizer=optimizer,
        batch=lambda draws: text().batch(0, 1, windows, SHAPE.context, draws),
        loss=lambda model, x, y: model.loss(x, y),
        score=score,
        steps=steps,
    )


@cache
def pretrained() -> nn.Module:
    """Returns the small GPT after 1600 steps of Muon on code."""
    task, draws = language(code, 8e-3, 1600, muon=True), torch.Generator().manual_seed(100)
    optimizer = task.optimizer(model := task.model(100))
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, task.rate)
    for _ in range(task.steps):
        task.backward(model, [task.batch(draws)])
        optimizer.step()
        schedule.step()
    return model


class LoRA(nn.Module):
    """A frozen linear layer with an adapter of rank 8."""

    def __init__(self, base: nn.Linear) -> None:
        super().__init__()
        self.base = base
        self.down = nn.Linear(base.in_features, 8, bias=False)
        self.up = nn.Linear(8, base.out_features, bias=False)
        nn.init.zeros_(self.up.weight)

    def forward(self, x: Tensor) -> Tensor:
        return self.base(x) + 2 * self.up(self.down(x))


def with_adapters(seed: int) -> nn.Module:
    model = copy.deepcopy(pretrained()).requires_grad_(False)
    torch.manual_seed(seed)
    for block in model.blocks:
        for name in ("qkv", "out", "up", "down"):
            setattr(block, name, LoRA(getattr(block, name)))
    return model


def tasks() -> dict[str, Task]:
    """Returns the tasks of text by name; none reads its data before it runs."""
    return {
        "gpt-adamw": language(code, 4e-3, 800),
        "gpt-constant": replace(language(code, 4e-3, 800), falls=False),
        "gpt-muon": language(code, 8e-3, 800, muon=True),
        "fine-tuning": replace(
            language(prose, 2e-3, 200), model=lambda _: copy.deepcopy(pretrained())
        ),
        "lora": replace(language(prose, 8e-3, 200), model=with_adapters),
    }


def tasks_of_one_machine() -> dict[str, Task]:
    """Returns scripts that were written for one machine; `on_machines` cuts their batches."""

    def tuning(lr: float, model: Callable[[int], nn.Module]) -> Task:
        return replace(language(prose, lr, 384), model=model)

    def whole(_: int) -> nn.Module:
        return copy.deepcopy(pretrained())

    return {
        "one-lora": tuning(8e-3, with_adapters),
        "one-fine-tuning": tuning(2e-3, whole),
        "one-fine-tuning-low": tuning(2e-4, whole),
    }


def on_machines(task: Task, N: int) -> Task:
    """Returns a script as `--join` runs it: each of N machines takes 8 windows a step."""

    def batch(draws: torch.Generator) -> Batch:
        x, y = task.batch(draws)
        return x[: 8 * N], y[: 8 * N]

    return replace(task, batch=batch, steps=task.steps // N)
