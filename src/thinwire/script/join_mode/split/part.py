"""The part of a step that one machine computes, and the batches in which a script gets it."""

from __future__ import annotations

from typing import NamedTuple

from torch import Tensor

from thinwire.coordination.plans.plan import Plan

Place = tuple[int, ...]
"""The epoch and the index of a batch, which identify it on all machines; empty if unknown."""


class StepPart(NamedTuple):
    """This machine's part of an accumulation window or of a batch.

    Args:
        fraction: the fraction of the micro-batches or samples that this machine computes.
        weight: the number of micro-batches, samples or tokens over which the loss is averaged.
        plan: the plan that assigned this part; None if no plan did.
        samples: the number of samples in this rank's part of a batch; 0 for micro-batches.
        passes: the number of micro-batches in this part.
        place: the place of the part's batch, or of its last batch.
        is_copy: whether the batch stays whole for timing, and another machine counts its samples.
    """

    fraction: float = 1.0
    weight: int | Tensor = 1
    plan: Plan | None = None
    samples: int = 0
    passes: int = 1
    place: Place = ()
    is_copy: bool = False


class OpenBatch:
    """A batch that the script has received, and is not done with.

    Attributes:
        place: the batch's place.
        passes: the number of backward passes that have begun on it; 0 if its place is unknown.
        has_trained: whether such a pass has ended.
    """

    def __init__(self, place: Place = ()) -> None:
        self.place = place
        self.passes = 0
        self.has_trained = False

    def pass_begins(self) -> None:
        """Runs before a backward pass."""
        self.passes += bool(self.place)

    def pass_ends(self) -> bool:
        """Runs after a backward pass. Returns whether a known batch has had its first."""
        is_first = bool(self.place) and not self.has_trained
        self.has_trained = True
        return is_first
