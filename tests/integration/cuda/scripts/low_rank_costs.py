"""Counts what an exchange between two members asks of a card, for models of two depths."""

from __future__ import annotations

import torch
from common import parser, report
from torch import nn

from tests.integration.cuda import mock
from tests.sync.in_memory import Exchange
from thinwire.sync.reducer.mean import GradientMean


def costs(layers: int, bits: float) -> dict[str, int]:
    means = []
    for _ in range(2):
        blocks = (nn.Sequential(nn.Linear(128, 256), nn.Linear(256, 128)) for _ in range(layers))
        model = nn.ModuleList([nn.Embedding(2176, 16), *blocks]).cuda()
        for p in model.parameters():
            p.grad = torch.randn_like(p)
        means.append(GradientMean(list(model.parameters()), modules=[model]))
    Exchange(means, bits).run()
    torch.cuda.reset_peak_memory_stats()
    launches, synchronizations = mock.launches.total(), mock.synchronizations()
    Exchange(means, bits).run()
    return {
        "launches": mock.launches.total() - launches,
        "synchronizations": mock.synchronizations() - synchronizations,
        "peak_bytes": torch.cuda.max_memory_allocated() - torch.cuda.memory_allocated(),
    }


asked = parser().parse_args()
report(asked.out, 0, shallow=costs(24, 1), deep=costs(48, 1), dense=costs(48, 4))
