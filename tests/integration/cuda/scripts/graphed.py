"""Captures a model's passes, or its whole step, in a CUDA graph: early, or after some steps."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import torch
from torch import nn

folder, kind = Path(sys.argv[1]), sys.argv[2]
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(16, 16), nn.Tanh(), nn.Linear(16, 16)).cuda()
data = torch.randn(24 * 8, 16)
x = data[:8].cuda()
if kind == "passes":
    torch.cuda.make_graphed_callables(model, (x,))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
first_captured = {"passes": None, "step": 1, "late step": 12}[kind]
graph = None


def step(x):
    optimizer.zero_grad()
    nn.functional.mse_loss(model(x), x.roll(1, 1)).backward()
    optimizer.step()


for number, batch in enumerate(torch.utils.data.DataLoader(data, 8)):
    if number == first_captured:
        x = batch.cuda()
        graph = torch.cuda.CUDAGraph()
        with torch.cuda.graph(graph):
            step(x)
    if graph is None:
        step(batch.cuda())
    else:
        x.copy_(batch)
        graph.replay()
(folder / "weights.json").write_text(json.dumps(model[0].weight.flatten().tolist()))
