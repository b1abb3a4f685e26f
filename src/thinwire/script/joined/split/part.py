"""What one machine computes of a step."""

from __future__ import annotations

from typing import NamedTuple

from torch import Tensor

from thinwire.join_mode.plans.plan import Plan
from thinwire.script.joined.split.coupling import BatchShape


class StepPart(NamedTuple):
    """What this machine has taken of a window or a batch.

    Args:
        fraction: of its items.
        weight: the micro-batches, samples or tokens over which the loss is a mean.
        plan: the one that has dealt it; None if none has.
        shape: of this rank's part of a batch; None for micro-batches.
        passes: the micro-batches that it has.
        place: the epoch and the index of its batch, or of its last one; empty if that is not known.
        is_copy: whether its batch stays whole to be timed, and another machine counts the samples.
    """

    fraction: float = 1.0
    weight: int | Tensor = 1
    plan: Plan | None = None
    shape: BatchShape | None = None
    passes: int = 1
    place: tuple[int, ...] = ()
    is_copy: bool = False
