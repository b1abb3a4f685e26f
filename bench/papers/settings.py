"""The settings that the MLP's experiments share with their page, and how a curve is read."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

NAME = "papers"
DDP = "DDP"
LOCAL = "local SGD"
QSGD = "QSGD"
RING = "QPRSGD, ring"
GOSSIP = "QPRSGD, gossip"
TOPK = "TopK-SGD"
QSPARSE = "Qsparse, SignTopK"

HIDDEN = 32
PARAMETERS = 785 * HIDDEN + 10 * (HIDDEN + 1)
TARGET = 0.5
SCORED = 2000
"""A run ends at this cross-entropy, on so many test images."""
MAX_STEPS = 2000
SEEDS = (0, 1, 2)
TUNING_SEED = 3
USUAL_WORKERS = 4
USUAL_H = 5

SCALED = (LOCAL, QSPARSE, RING, GOSSIP)
SCALING_BATCH = 4
WORKER_COUNTS = (1, 2, 4, 8)
INTERVALS = (1, 5, 20, 80)

COMPARED = (
    (DDP, 1), (LOCAL, 5), (QSGD, 1), (RING, 5), (GOSSIP, 5), (RING, 20), (GOSSIP, 20),
    (TOPK, 1), (QSPARSE, 5),
)  # fmt: skip
"""The method and H of each curve."""
CURVE_BATCH = 16
MBITS = (100, 10, 3, 1)
TRIP = 0.002


class Point(NamedTuple):
    """A score, and the cost so far: bytes on the busiest link, or seconds in a timed run."""

    step: float
    loss: float
    cost: float


def at_target(curve: Sequence[Sequence[float]]) -> Point | None:
    """Returns where a curve first falls to the target, between two scores; None if it does not."""
    for before, after in pairwise(map(Point._make, curve)):
        if after.loss <= TARGET:
            share = (before.loss - TARGET) / (before.loss - after.loss)
            return Point(*(a + share * (b - a) for a, b in zip(before, after, strict=True)))
    return None


def label(method: str, H: int) -> str:
    return method if H == 1 else f"{method}, H = {H}"
