"""Captures a model's passes, or its whole step, in a CUDA graph: early, or after some steps."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader

folder, kind = Path(sys.argv[1]), sys.argv[2]
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(16, 16), nn.Tanh(), nn.Linear(16, 16)).cuda()
data = torch.randn(24 * 8, 16)
x = data[:8].cuda()
if kind == "passes":
    torch.cuda.make_graphed_callables(model, (x,))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
eager_steps = {"passes": 24, "step": 1, "late step": 12}[kind]


def step(x):
    optimizer.zero_grad()
    nn.functional.mse_loss(model(x), x.roll(1, 1)).backward()
    optimizer.step()


for batch in DataLoader(data[: 8 * eager_steps], 8):
    step(batch.cuda())
if kind != "passes":
    x = batch.cuda()
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        step(x)
    for batch in DataLoader(data, 8):
        x.copy_(batch)
        graph.replay()
(folder / "weights.json").write_text(json.dumps(model[0].weight.flatten().tolist()))
