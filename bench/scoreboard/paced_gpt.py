"""The scoreboard's first task: the suite's GPT at 10.7 M parameters."""

from __future__ import annotations

from dataclasses import replace

import torch
from suite_tasks import GPT, Shape, Task, code, language
from torch import Tensor

SHAPE = Shape(layers=6, heads=6, width=384, context=32)
WINDOWS, SCORED, STEPS = 8, 512, 384
"""The windows of a step, of both hosts together; those that are scored; DDP's steps."""


class MixedGPT(GPT):
    """Computes in bfloat16, as on a GPU. Weights, gradients and losses stay in float32."""

    def forward(self, x: Tensor) -> Tensor:
        with torch.autocast("cpu", torch.bfloat16):
            return super().forward(x).float()


def task() -> Task:
    small = language(code, 5e-4, STEPS, windows=WINDOWS, scored=SCORED)
    return replace(small, model=lambda seed: MixedGPT(SHAPE, seed))
