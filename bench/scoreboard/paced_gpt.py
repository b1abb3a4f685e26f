"""The scoreboard's first task: the suite's GPT at 10.7 M parameters."""

from __future__ import annotations

import math
from dataclasses import replace

import torch
from suite_tasks import GPT, Shape, Task, code, language
from torch import Tensor, nn

SHAPE = Shape(layers=6, heads=6, width=384, context=32)
WINDOWS, SCORED, STEPS = 8, 512, 384
"""The windows of a step, of both hosts together; those that are scored; DDP's steps."""


class MixedGPT(GPT):
    """Computes in bfloat16, as on a GPU. Weights, gradients and losses stay in float32."""

    def forward(self, x: Tensor) -> Tensor:
        with torch.autocast("cpu", torch.bfloat16):
            return super().forward(x).float()


@torch.no_grad()
def score(model: nn.Module) -> dict[str, float]:
    x, y = code().judged(SCORED, SHAPE.context)
    nats = [float(model.loss(*part)) for part in zip(x.chunk(16), y.chunk(16), strict=True)]
    return {"loss": sum(nats) / len(nats) / math.log(2)}


def task() -> Task:
    return replace(
        language(code, 5e-4, STEPS),
        model=lambda seed: MixedGPT(SHAPE, seed),
        batch=lambda draws: code().batch(0, 1, WINDOWS, SHAPE.context, draws),
        score=score,
    )
