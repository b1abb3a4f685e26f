"""Asks the machines that compute the other parts of the step under way for a few numbers."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Literal

from thinwire.base.system import REAL

SwapNotes = Callable[[str, Sequence[float]], list[list[float]]]
WayOfLosses = Literal["none", "in frames", "by notes"]


class OtherParts:
    """Each question costs a round trip, and waits until all machines have come to it.

    Attributes:
        group: changes with the machines that take part; empty while there are no others.
        is_open: whether the kind of steps allows questions.
        losses: how the script gets the whole step's loss after a backward pass.
        on_wait: are told the seconds of each question.
    """

    def __init__(self) -> None:
        self.group: tuple[object, ...] = ()
        self.is_open = False
        self.losses: WayOfLosses = "none"
        self.on_wait: list[Callable[[float], None]] = []
        self._swap: SwapNotes = lambda topic, numbers: []

    @property
    def shares_losses(self) -> bool:
        """Whether the script is to see the whole step's loss and metrics."""
        return bool(self.group) and self.losses != "none"

    def follow(
        self, group: tuple[object, ...], swap: SwapNotes, losses: WayOfLosses = "in frames"
    ) -> None:
        """Takes the machines of the next step, and the way to them."""
        self.group = group
        self.is_open = True
        self.losses = losses
        self._swap = swap

    def close(self) -> None:
        """Asks nothing from now on."""
        self.group = ()
        self.is_open = False
        self.losses = "none"

    def rows(self, topic: str, numbers: Sequence[float], fraction: float) -> list[list[float]]:
        """Returns the numbers of all parts that make up the step; none if it cannot learn them.

        Args:
            topic: says what the numbers mean.
            numbers: this machine's.
            fraction: of the step that it computes; 0 if its part does not count.
        """
        if not self.group:
            return []
        began = REAL.monotonic()
        rows = self._swap(topic, [fraction, *numbers])
        for call in self.on_wait:
            call(REAL.monotonic() - began)
        # A machine that has read whole batches ahead has the others' parts, too.
        counted = [row for row in rows if row[0] == 1] or [row for row in rows if row[0]]
        return [row[1:] for row in counted]


def weighted_mean(values: Sequence[float], weights: Sequence[float]) -> float:
    """Returns a mean in which a value without weight may be NaN, and equal values stay as they are.

    Example:
        >>> weighted_mean([1.0, 4.0, math.nan], [2, 1, 0]), weighted_mean([0.1] * 3, [1, 1, 1])
        (2.0, 0.1)
    """
    pairs = [(value, weight) for value, weight in zip(values, weights, strict=True) if weight]
    if len({value for value, _ in pairs}) < 2:
        return pairs[0][0] if pairs else math.nan
    return sum(value * weight for value, weight in pairs) / sum(weight for _, weight in pairs)
