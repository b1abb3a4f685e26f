"""Lowers the step size of a tensor that oscillates, and raises it again when it moves steadily.

    c         = the smallest cosine between this round's move of the anchor and its earlier moves
    step size = min(full step size, step size exp(RATE c))

The anchor is the global model. A large step size helps while a tensor is far from its optimum, and
successive moves agree. Near the optimum it only amplifies noise, or overshoots; either way later
moves undo earlier ones, and c is negative. Momentum and overlapped rounds cause slow oscillations,
so the earlier moves are averaged over four time scales.

The constants were chosen on small regressions and a small GPT, with other seeds than the suite's.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from thinwire.algorithm.default_method.sample import TINY, PerTensor, Sample, Values

WEIGHTS = (1 / 4, 1 / 4, 1 / 8, 1 / 16)
"""The rates of four chained moving averages, whose mean ages are 4, 7, 14 and 29 rounds."""
MARGINS = (0.035, 0.065, 0.085, 0.085)
"""Added to the cosines with these averages. Weight decay and the noise of compression undo old
moves in a healthy run, too."""
DOWN = 3.0
UP = 0.3
"""The RATE for a negative and for a positive cosine."""
GENTLY = 0.05
"""A step size below 1 falls at only this fraction of the rate, since a tensor must be able to
recover after a single overshoot."""
PULL = 0.1
"""Below a step size of 1, PULL * -ln(step size) is added to c, so that mere noise cannot stop a
tensor."""
LOWEST = 0.01


@dataclass(frozen=True, eq=False)
class Damping:
    """The damping state: a history of the anchor's moves, which is the same on all workers.

    Args:
        factors: the factor on each tensor's full step size, at most 1.
        values: the sample of the anchor after the last round.
        earlier: (4, elements), the moving averages of earlier moves, each normalized per tensor.

    Example:
        >>> from thinwire.base.flat import Spans
        >>> sample, ones = Sample.of(Spans.of(500)), np.ones(500, np.float32)
        >>> travels = swings = Damping.at(0 * ones, sample)
        >>> for n in (1, 2):
        ...     travels = travels.after(n * ones, sample, np.array([3.0]))
        ...     swings = swings.after(n % 2 * ones, sample, np.array([3.0]))
        >>> travels.factors, swings.factors.round(2)
        (array([1.]), array([0.31]))
    """

    factors: PerTensor
    values: Values
    earlier: Values

    @staticmethod
    def at(values: Values, sample: Sample) -> Damping:
        """Returns the damping of an anchor that has not moved yet."""
        earlier = np.zeros((len(WEIGHTS), len(values)), np.float32)
        return Damping(np.ones(len(sample.counts)), values, earlier)

    def after(self, values: Values, sample: Sample, full: PerTensor) -> Damping:
        """Returns the damping after a round; a tensor that has not moved keeps its state.

        Args:
            values: the sample of the new anchor.
            sample: the layout of `values`.
            full: each tensor's step size without the damping.
        """
        move = values - self.values
        norms = np.sqrt(sample.dots(move, move))
        moved = norms > TINY
        move *= sample.spread(moved / (norms + TINY))
        lengths = np.sqrt([sample.unit_dots(average, average) for average in self.earlier])
        cosines = np.array([sample.unit_dots(average, move) for average in self.earlier]) / (
            lengths + TINY
        )
        # The cosine of n elements has a standard error of 1 / sqrt(n).
        c = (cosines + np.array(MARGINS)[:, None]).min(0) + 0.5 / np.sqrt(sample.counts)
        level = np.log(self.factors * full)
        c -= PULL * level.clip(max=0)
        step = np.where(c < 0, DOWN, UP) * c * moved
        below_one = (step + level.clip(min=0)).clip(max=0)
        factors = self.factors * np.exp(step - (1 - GENTLY) * below_one)
        earlier, follows = self.earlier.copy(), sample.spread(moved.astype(np.float64))
        for age, weight in enumerate(WEIGHTS):
            earlier[age] += weight * follows * ((earlier[age - 1] if age else move) - earlier[age])
        return Damping(factors.clip(LOWEST / full, 1), values, earlier)
