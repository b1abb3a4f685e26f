"""What the scripts share. They are written as users write them, and know nothing of thinwire."""

from __future__ import annotations

import argparse
import hashlib
import json
import logging
import os
import time
from pathlib import Path

import torch
from torch import Tensor, nn

WORDS, BATCH, STEPS = 33, 16, 32
RANK, LOCAL_RANK = (int(os.environ.get(name, "0")) for name in ("RANK", "LOCAL_RANK"))

# With the level in each line, a test can tell warnings from news.
logging.basicConfig(format="%(levelname)s %(name)s: %(message)s")


def parser() -> argparse.ArgumentParser:
    made = argparse.ArgumentParser()
    made.add_argument("out", type=Path, help="this machine's folder")
    made.add_argument("--resume", action="store_true")
    made.add_argument("--pause-at", type=int, help="waits after this step, until it is released")
    return made


class Net(nn.Module):
    """Learns to repeat the first of four words. Two ranks cannot divide some of its rows."""

    def __init__(self, width: int = 64) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.table = nn.Embedding(WORDS, 8)
        self.hidden = nn.Sequential(
            nn.Linear(32, width), nn.LayerNorm(width), nn.GELU(), nn.Linear(width, width)
        )
        self.head = nn.Sequential(nn.Dropout(0.1), nn.Linear(width, WORDS))

    def forward(self, words: Tensor) -> Tensor:
        scores = self.head(self.hidden(self.table(words).flatten(1)))
        return nn.functional.cross_entropy(scores.float(), words[:, 0])


def texts(count: int, seed: int = 0) -> Tensor:
    return torch.randint(WORDS, (count, 4), generator=torch.Generator().manual_seed(seed))


def pause(out: Path) -> None:
    (out / "paused").touch()
    for _ in range(36_000):
        if (out / "released").exists():
            return
        time.sleep(0.1)


def digest(state: dict[str, Tensor]) -> str:
    values = (state[name].detach().cpu().float().numpy().tobytes() for name in sorted(state))
    return hashlib.sha256(b"".join(values)).hexdigest()


def report(out: Path, rank: int, **found: object) -> None:
    """Writes what a rank has found, for the test."""
    (out / f"end-{rank}.json").write_text(json.dumps(found))
