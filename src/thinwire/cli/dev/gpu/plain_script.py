"""A training script that knows nothing of thinwire: a small language model on Python's own source.

    python plain_script.py DEVICE WIDTH STEPS

It writes `result.json`: the time of each step by its own clock, and its losses on held-out text.
"""

from __future__ import annotations

import argparse
import hashlib
import inspect
import json
import sys
import time
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

BATCH = 32
LAYERS = 4


class Model(nn.Module):
    """A Transformer that predicts each next byte. It returns its loss."""

    def __init__(self, width: int, context: int) -> None:
        super().__init__()
        self.tokens = nn.Embedding(256, width)
        self.positions = nn.Parameter(torch.randn(context, width))
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(width, 4, 4 * width, 0.0, batch_first=True, norm_first=True)
            for _ in range(LAYERS)
        )
        self.head = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 256))

    def forward(self, text: Tensor) -> Tensor:
        x = self.tokens(text[:, :-1]) + self.positions
        mask = nn.Transformer.generate_square_subsequent_mask(x.shape[1], x.device)
        for block in self.blocks:
            x = block(x, mask, is_causal=True)
        return nn.functional.cross_entropy(self.head(x).flatten(0, 1), text[:, 1:].flatten())


def main(device: str, width: int, steps: int) -> None:
    """Trains, and writes the result."""
    torch.manual_seed(0)
    context = width // 2
    text = torch.tensor([*inspect.getsource(argparse).encode()])
    windows = text.unfold(0, context + 1, 1)
    cut = len(windows) * 9 // 10
    held_out = windows[cut + context :: context][: 2 * BATCH].to(device)
    samples = TensorDataset(windows[torch.randint(cut, (steps * BATCH,))])
    model = Model(width, context).to(device)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 1e-3, total_steps=steps)

    def evaluate() -> float:
        with torch.no_grad():
            return float(model(held_out))

    first_loss = evaluate()
    times = [time.perf_counter()]
    for (batch,) in DataLoader(samples, BATCH):
        model(batch.to(device)).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()
        times.append(time.perf_counter())
    model.eval()
    torch.save(model.state_dict(), "model.pt")
    weights = nn.utils.parameters_to_vector(model.parameters()).detach().cpu()
    digest = hashlib.sha256(weights.numpy().tobytes()).hexdigest()
    result = {"times": times, "first_loss": first_loss, "loss": evaluate(), "digest": digest}
    Path("result.json").write_text(json.dumps(result))


if __name__ == "__main__":
    main(sys.argv[1], *map(int, sys.argv[2:]))
