"""What one machine computes of a step."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from torch import Tensor

from thinwire.coordination.plans.plan import Plan
from thinwire.script.join_mode.split.coupling import BatchShape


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


def weight_in_mean(
    weight: float | Tensor, parts: Sequence[StepPart], takers: int
) -> float | Tensor:
    """Returns a step's weight, which is divided among the machines if each computes all of it.

    Residuals are in the unit of the weights. If those added up to N steps, the next split step
    would get N times the rounding error.

    Example:
        >>> weight_in_mean(6, [StepPart(1 / 8)], takers=8), weight_in_mean(48, [StepPart()], 8)
        (6, 6.0)
    """
    is_copied = takers > 1 and all(part.fraction == 1 for part in parts)
    return weight / takers if is_copied else weight
