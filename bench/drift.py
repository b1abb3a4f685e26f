"""Measures how far the weights of two machines drift apart if they only round differently.

Both clip and apply the same gradients, as with synchronous steps, and nothing repairs them. A row
has their distance as a share of how far the weights have moved.
"""

import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from itertools import product
from pathlib import Path

import numpy as np
import torch

from bench import stored

NAME = "drift"
ABOUT = """\
Two copies of AdamW clip and apply the same random gradients, but round differently, and their
weights are never resynchronized. Each cell is the distance between their weights, as a fraction of
the distance that the weights have moved."""
STEPS = (10, 100, 1000, 10_000)
SIZE = 20_000
DTYPES = ("float32", "bfloat16")
OTHERS = {
    "no vector instructions": ("plain", {"ATEN_CPU_CAPABILITY": "default"}),
    "fused AdamW": ("fused", {}),
}


def train(dtype: str, kind: str, file: str) -> None:
    """Saves the weights at the start, and after each of `STEPS`."""
    torch.set_num_threads(1)
    numbers = np.random.default_rng(0)

    def draw() -> torch.Tensor:
        return torch.from_numpy(numbers.standard_normal(SIZE, np.float32))

    weight = (0.02 * draw()).to(getattr(torch, dtype)).requires_grad_()
    optimizer = torch.optim.AdamW([weight], 1e-3, fused=kind == "fused")
    kept = [weight.detach().double()]
    for step in range(1, STEPS[-1] + 1):
        weight.grad = draw().to(weight.dtype)
        torch.nn.utils.clip_grad_norm_([weight], 1.0)
        optimizer.step()
        if step in STEPS:
            kept.append(weight.detach().double())
    torch.save(torch.stack(kept), file)


def weights_of(dtype: str, kind: str, variables: dict[str, str]) -> torch.Tensor:
    """Runs `train` in a new process, since torch chooses its instructions when it is imported."""
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "weights.pt")
        command = [sys.executable, "-m", "bench.drift", dtype, kind, file]
        subprocess.run(command, env=os.environ | variables, check=True)
        return torch.load(file)


def page(rows: Sequence[stored.Row]) -> list[str]:
    """Returns the paragraphs and the table of the page."""
    head = ["weights", "the other machine has", *(f"{n:,} steps" for n in rows[0]["steps"])]
    lines = [[r["dtype"], r["other"], *(f"{each:.1e}" for each in r["distances"])] for r in rows]
    return ["# Drift by rounding", ABOUT, stored.table(head, lines), stored.source(rows)]


def main() -> None:
    """Stores a row for each dtype and each other machine."""
    first = {dtype: weights_of(dtype, "plain", {}) for dtype in DTYPES}
    for dtype, name in product(DTYPES, OTHERS):
        own = first[dtype]
        other = weights_of(dtype, *OTHERS[name])
        shares = (own - other)[1:].norm(dim=1) / (own[1:] - own[0]).norm(dim=1)
        key = {"job": "drift", "dtype": dtype, "other": name}
        found = {"steps": STEPS, "distances": [float(f"{share:.2g}") for share in shares]}
        stored.store(NAME, "python -m bench.drift", key, found)


if __name__ == "__main__":
    train(*sys.argv[1:]) if sys.argv[1:] else main()
