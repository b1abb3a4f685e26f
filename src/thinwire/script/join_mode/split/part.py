"""The part of a step that one machine computes, and its weight in the mean over machines."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from torch import Tensor

from thinwire.coordination.plans.plan import Plan
from thinwire.script.join_mode.split.coupling import BatchShape


class StepPart(NamedTuple):
    """This machine's part of an accumulation window or of a batch.

    Args:
        fraction: the fraction of the micro-batches or samples that this machine computes.
        weight: the number of micro-batches, samples or tokens over which the loss is averaged.
        plan: the plan that assigned this part; None if no plan did.
        shape: the shape of this rank's part of a batch; None for micro-batches.
        passes: the number of micro-batches in this part.
        place: the epoch and the index of the part's batch, or of its last batch; empty if unknown.
        is_copy: whether the batch stays whole for timing, and another machine counts its samples.
    """

    fraction: float = 1.0
    weight: int | Tensor = 1
    plan: Plan | None = None
    shape: BatchShape | None = None
    passes: int = 1
    place: tuple[int, ...] = ()
    is_copy: bool = False


def weight_in_mean(
    weight: float | Tensor, parts: Sequence[StepPart], active_machines: int
) -> float | Tensor:
    """Returns a step's weight, which is divided among the machines if each computes all of it.

    Residuals (what compression has left out) are scaled like these weights. If the weights of N
    machines added up to N steps, the next split step would get N times the rounding error.

    Example:
        >>> weight_in_mean(6, [StepPart(1 / 8)], 8), weight_in_mean(48, [StepPart()], 8)
        (6, 6.0)
    """
    is_copied = active_machines > 1 and all(part.fraction == 1 for part in parts)
    return weight / active_machines if is_copied else weight
