"""Trains 448 adapters, and stores the mock's launches and synchronizations after each step."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import torch
from torch import nn

from tests.integration.cuda import mock

folder = Path(sys.argv[1])
torch.manual_seed(0)
shapes = 112 * [(8, 48), (48, 8), (8, 128), (128, 8)]
adapters = nn.ParameterList(map(torch.randn, shapes))
base = nn.ParameterList(torch.randn(48, 48) for _ in range(224)).requires_grad_(False)
model = nn.ModuleList([base, adapters]).to("cuda", getattr(torch, sys.argv[2]))
optimizer = torch.optim.AdamW(adapters, 1e-2, fused=True)
gradient = torch.empty(sum(p.numel() for p in adapters), device="cuda", dtype=adapters[0].dtype)
for p, part in zip(adapters, gradient.split([p.numel() for p in adapters]), strict=True):
    p.grad = part.view_as(p)
torch.manual_seed(int(folder.name[-1]))
counts = []
for _ in range(32):
    gradient.normal_()
    optimizer.step()
    counts.append({"synchronizations": mock.synchronizations(), **mock.launches})
(folder / "counts.json").write_text(json.dumps(counts))
