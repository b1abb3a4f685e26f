"""Detects a diverging run from the size and the movement of the global model's weights.

Healthy weights may grow a thousandfold from their start, or jump to a distant optimum. So size
alone says little, and these three patterns count as divergence:

    growth      a tensor's size doubles three times, and the doublings do not slow down
    swings      a tensor's elements keep changing by about their own magnitude
    explosion   a tensor is a thousand times too large, in a model of several layers
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from thinwire.algorithm.default_method.sample import MIN_ELEMENTS, PerTensor, Sample, Values

CHECK_INTERVAL = 5
"""The number of a tensor's rounds between checks. It is odd, to reveal a swing in every round."""
MIN_GROWTH_SIZE, MIN_GROWTH_SIZE_SMALL_TENSOR = 0.2, 2.0
"""The size from which doublings count, and the same for tensors with few elements. Single scales
and biases are often larger, and erratic."""
SMALL = 0.02
"""The lower bound of the weights' typical size, which matters if they are all zero."""
WILD, IN_A_ROW, STEPS = 0.7, 4, 100
"""A swing is a move of over `WILD` times the weights' size; `IN_A_ROW` swings are divergence. The
limit rises if checks are over `STEPS` local steps apart, since over time weight decay replaces
healthy weights, too."""
EXPLODED = 1000
"""No layer of a deep model survives growth to this multiple of the size where doublings begin."""
NEVER = -1.0


class Finding(NamedTuple):
    """The index of a diverging tensor, and a description of its behavior."""

    tensor: int
    what: str


@dataclass(frozen=True, eq=False)
class Trend:
    """The history of each tensor's size, which is the root mean square of its elements.

    Args:
        values: the sample of the anchor at the last check.
        checked: the round of that check.
        first: each tensor's initial size.
        level: the largest number of doublings that each tensor has reached.
        doubled: (4, T), the rounds in which each tensor passed its last four integer levels.
        swings: the number of consecutive checks at which each tensor had swung.
    """

    values: Values
    checked: PerTensor
    first: PerTensor
    level: PerTensor
    doubled: PerTensor
    swings: PerTensor

    @staticmethod
    def at(values: Values, sample: Sample) -> Trend:
        """Returns the trend of a run that starts from this sample of the anchor."""
        zeros = np.zeros(len(sample.counts))
        doubled = np.full((4, len(zeros)), NEVER)
        return Trend(values, zeros + NEVER, sample.rms(values), zeros - 1, doubled, zeros)

    def after(
        self, values: Values, sample: Sample, round: int, steps: int
    ) -> tuple[Trend, Finding | None]:
        """Returns the trend after a check, and the tensor that has grown most if any diverges.

        Args:
            values: the sample of the anchor.
            sample: the layout of `values`.
            round: the number of rounds that each tensor has completed.
            steps: the approximate number of local steps per round.
        """
        size, move = sample.rms(values), sample.rms(values - self.values)
        has_many_elements = sample.sizes >= min(MIN_ELEMENTS, int(sample.sizes.max()))
        base = np.maximum(
            2 * self.first,
            np.where(has_many_elements, MIN_GROWTH_SIZE, MIN_GROWTH_SIZE_SMALL_TENSOR),
        )
        level = np.maximum(self.level, np.log2((size / base).clip(min=0.5)))
        doubled, grows = self._doublings(level, round)
        typical_size = max(SMALL, float(np.sqrt(np.average(size**2, weights=sample.sizes + 1))))
        limit = WILD * max(1.0, CHECK_INTERVAL * steps / STEPS) ** 0.5
        has_swung = has_many_elements & (
            move > limit * np.maximum(size, self.first).clip(min=typical_size)
        )
        # Weights that shrink back after a blow-up also make large moves, so they are excluded.
        swings = (self.swings + 1) * (has_swung & (2 * size > sample.rms(self.values)))
        if len(size) > 2:
            grows |= has_many_elements & (size > EXPLODED * base)
        else:
            # A lone weight and bias grow to the size of their targets, possibly in one jump.
            grows &= self.level > 1
        trend = Trend(values, np.full(len(size), float(round)), self.first, level, doubled, swings)
        if not (diverges := grows | (swings >= IN_A_ROW)).any():
            return trend, None
        t = int(np.where(diverges, size / base, -1).argmax())
        if grows[t]:
            return trend, Finding(t, f"have grown from about {self.first[t]:.2g} to {size[t]:.2g}")
        return trend, Finding(t, f"are about {size[t]:.2g}, and keep swinging by {move[t]:.2g}")

    def _doublings(self, level: PerTensor, round: int) -> tuple[PerTensor, NDArray[np.bool_]]:
        """Returns `doubled` at these levels, and which tensors grow exponentially."""
        doubled, grows = self.doubled.copy(), np.zeros(len(level), np.bool_)
        # Until the first check, weights may be on their way to a far optimum.
        for t in np.flatnonzero((np.floor(level) > self.level) & (self.checked != NEVER)):
            passed = np.arange(np.floor(self.level[t]), np.floor(level[t])) + 1
            rounds = np.interp(passed, (self.level[t], level[t]), (self.checked[t], round))
            doubled[:, t] = np.append(doubled[:, t], rounds)[-4:]
            a, b, c = np.diff(doubled[:, t])
            # Steady learning takes longer for each doubling. A slow first doubling belongs to an
            # earlier phase, such as one with a lower learning rate.
            grows[t] = doubled[0, t] != NEVER and c <= 1.25 * min(a, b + 1) and a <= 2 * c + 8
        return doubled, grows
