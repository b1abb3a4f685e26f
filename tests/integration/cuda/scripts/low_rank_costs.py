"""Counts what an exchange with a member on the host asks of a card, for models of two depths."""

from __future__ import annotations

import gc

import torch
from common import parser, report
from torch import nn

from tests.integration.cuda import mock
from tests.sync.in_memory import Exchange
from thinwire.sync.reducer.mean import GradientMean


def costs(layers: int, bits: float) -> dict[str, int]:
    means = []
    for device in ("cuda", "cpu"):
        blocks = (nn.Sequential(nn.Linear(128, 256), nn.Linear(256, 128)) for _ in range(layers))
        model = nn.ModuleList([nn.Embedding(2176, 16), *blocks]).to(device)
        for p in model.parameters():
            p.grad = torch.randn_like(p)
        means.append(GradientMean(list(model.parameters()), modules=[model]))
    gc.collect()
    torch.cuda.reset_peak_memory_stats()
    held = torch.cuda.memory_allocated()
    # The first exchange sizes the workspace, and graphs are captured when a call is repeated.
    for _ in range(3):
        Exchange(means, bits).run()
        gc.collect()
    for on_card, on_host in zip(*(mean.params for mean in means), strict=True):
        on_card.grad.normal_()
        on_host.grad.normal_()
    replays = mock.launches["graph"]
    launches, synchronizations = mock.launches.total(), mock.synchronizations()
    Exchange(means, bits).run()
    found = {
        "launches": mock.launches.total() - launches,
        "replays": mock.launches["graph"] - replays,
        "synchronizations": mock.synchronizations() - synchronizations,
        "peak_bytes": torch.cuda.max_memory_allocated() - held,
        "entries": sum(means[0].entries),
        "buckets": len(means[0].entries),
        "largest_bucket": max(means[0].entries),
    }
    assert all(a.grad.cpu().equal(b.grad) for a, b in zip(*(m.params for m in means), strict=True))
    return found


asked = parser().parse_args()
report(asked.out, 0, shallow=costs(24, 0.5), deep=costs(48, 0.5), dense=costs(48, 4))
