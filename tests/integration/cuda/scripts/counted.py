"""Trains a model of several buckets, and stores the mock's synchronizations in each step."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import torch
from common import digest
from torch import nn

from tests.integration.cuda import mock

folder = Path(sys.argv[1])
is_mixed = sys.argv[2] == "mixed"
# Such a script never selects its card, so its current device stays cuda:0.
device = "cuda:1" if sys.argv[2] == "second card" else "cuda"
torch.manual_seed(0)
layers = [nn.Linear(256, 256) for _ in range(6)]
norm = nn.BatchNorm1d(256) if is_mixed else nn.LayerNorm(256)
model = nn.Sequential(*layers, norm, nn.Linear(256, 10)).to(device)
data = torch.utils.data.TensorDataset(torch.randn(48 * 32, 256), torch.randint(10, (48 * 32,)))
optimizer = torch.optim.AdamW(model.parameters(), fused=True)
if device == "cuda:1":  # Torch's Adam opens a context on the current device by itself.
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
scaler = torch.amp.GradScaler(init_scale=256.0, enabled=is_mixed)
marks = []
layers[0].weight.register_hook(lambda _: marks.append(mock.synchronizations()))
counts = []
for batch in torch.utils.data.DataLoader(data, 32):
    x, labels = (each.to(device) for each in batch)
    began = mock.synchronizations()
    encodings = mock.launches["_encode_gradient"]
    optimizer.zero_grad()
    scaler.scale(nn.functional.cross_entropy(model(x), labels)).backward()
    scaler.step(optimizer)
    scaler.update()
    counts.append(
        {
            "until the last gradient": marks[-1] - began,
            "in all": mock.synchronizations() - began,
            "encodings": mock.launches["_encode_gradient"] - encodings,
        }
    )
found = {"counts": counts, "model": digest(model.state_dict())}
found["contexts"] = [
    n for n in range(torch.cuda.device_count()) if torch._C._cuda_hasPrimaryContext(n)
]
(folder / "counts.json").write_text(json.dumps(found))
