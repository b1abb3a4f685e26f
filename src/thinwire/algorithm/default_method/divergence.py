"""Tells a run that diverges from one that learns, by the size and the moves of the agreed weights.

Sound weights may grow a thousandfold from their start, or jump to a far optimum. So size alone says
little, and these three count as divergence:

    growth      a tensor doubles three times, and no more slowly each time
    swings      its entries keep changing by about as much as they are large
    explosion   it is a thousand times too large, in a model of several layers
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from thinwire.algorithm.default_method.sample import FEWEST, PerTensor, Sample, Values

EVERY = 5
"""Rounds of a tensor from one check to the next; odd, so that a swing in every round shows."""
LARGE, LARGE_ALONE = 0.2, 2.0
"""Doublings count from this size on. Single scales and biases are often larger, and erratic."""
SMALL = 0.02
"""Weights count as at least so large, even if they are all zero."""
WILD, IN_A_ROW, STEPS = 0.7, 4, 100
"""A swing is `WILD` times the weights' size. Beyond `STEPS` local steps between two checks the
limit rises: with time, weight decay replaces sound weights, too."""
EXPLODED = 1000
"""No layer of a deep model survives growth to so many times the size where doublings begin."""
NEVER = -1.0


class Finding(NamedTuple):
    """The number of a tensor that diverges, and in words what it does."""

    tensor: int
    what: str


@dataclass(frozen=True, eq=False)
class Trend:
    """What the checks have seen of each tensor. A size is the root mean square of its entries.

    Args:
        values: the sample of the anchor at the last check.
        checked: the round of that check.
        first: the sizes at the start.
        level: the most doublings that each has reached.
        doubled: (4, T), the rounds at which it passed its last four whole levels.
        swings: the checks in a row at which it had swung.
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
        none = np.zeros(len(sample.counts))
        doubled = np.full((4, len(none)), NEVER)
        return Trend(values, none + NEVER, sample.rms(values), none - 1, doubled, none)

    def after(
        self, values: Values, sample: Sample, round: int, steps: int
    ) -> tuple[Trend, Finding | None]:
        """Returns the trend after a check, and the tensor that has grown most if any diverges.

        Args:
            values: the sample of the anchor.
            sample: its layout.
            round: the rounds that each tensor has had.
            steps: about how many local steps a round has.
        """
        size, move = sample.rms(values), sample.rms(values - self.values)
        many = sample.sizes >= min(FEWEST, sample.sizes.max())
        base = np.maximum(2 * self.first, np.where(many, LARGE, LARGE_ALONE))
        level = np.maximum(self.level, np.log2((size / base).clip(min=0.5)))
        doubled, grows = self._doublings(level, round)
        usual = max(SMALL, float(np.sqrt(np.average(size**2, weights=sample.sizes + 1))))
        limit = WILD * max(1.0, EVERY * steps / STEPS) ** 0.5
        wild = many & (move > limit * np.maximum(size, self.first).clip(min=usual))
        # Weights that shrink back after a blow-up move much, too.
        swings = (self.swings + 1) * (wild & (2 * size > sample.rms(self.values)))
        if len(size) > 2:
            grows |= many & (size > EXPLODED * base)
        else:
            # A weight and a bias alone take the size of their targets, and may do so in one jump.
            grows &= self.level > 1
        trend = Trend(values, np.full(len(size), float(round)), self.first, level, doubled, swings)
        if not (found := grows | (swings >= IN_A_ROW)).any():
            return trend, None
        t = int(np.where(found, size / base, -1).argmax())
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
            # Steady learning takes longer for each doubling. A slow first one belongs to an earlier
            # phase, such as one with a lower rate.
            grows[t] = doubled[0, t] != NEVER and c <= 1.25 * min(a, b + 1) and a <= 2 * c + 8
        return doubled, grows
