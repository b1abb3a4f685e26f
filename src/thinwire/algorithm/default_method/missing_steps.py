"""Raises the step size of a run that takes fewer steps than its script would on one machine.

Machines that share an epoch each take an Nth of its steps. If the learning rate is too low to reach
the optimum, they therefore learn much less. This shows in the global model (the anchor): each move
continues the earlier moves. The *boost* is then a factor on all step sizes:

    c      = the mean cosine of each tensor's last move with its earlier moves
    factor = factor exp(UP (c - STRAIGHT))    if c is above STRAIGHT
    factor = factor exp(DOWN (c - BENT))      if c is below BENT

The factor is at least 1, and takes the model no further than the missing steps would have. At a
high learning rate it stays at 1, since a longer move would overshoot where more steps would not.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

import numpy as np

from thinwire.algorithm.default_method.sample import TINY, Sample, Values

STEPS = 8
"""The minimum number of local steps per move, since momentum always aligns shorter moves."""
STRAIGHT = (0.57, 0.45, 0.38)
"""The thresholds for the second, the third, and all later moves. Early moves always align."""
BENT = 0.22
UP = 8.0
DOWN = 2.0
FOLLOWS = 1 / 16
"""The rate of the moving average of earlier moves."""
LONGEST = 0.2
"""No boost lengthens a move beyond this fraction of the weights' norm."""
MAX_STEP_SIZE = 8.0
"""The boost raises no step size beyond this, however many steps are missing."""


@dataclass(frozen=True, eq=False)
class Boost:
    """The boost factor, and the history of the anchor's moves from which it is computed.

    Args:
        values: the sample of the anchor when the current move began.
        earlier: the moving average of earlier moves, each normalized per tensor.
        factor: the factor on all step sizes, at least 1.
        moves: the number of completed moves.
        steps: the number of local steps in the current move.
        lr: the learning rate at the end of the last move.

    Example:
        >>> from thinwire.base.flat import Spans
        >>> sample, ones = Sample.of(Spans.of(500)), np.ones(500, np.float32)
        >>> travels = swings = Boost.at(100 * ones)
        >>> for n in (1, 2):
        ...     travels = travels.after((100 + n) * ones, sample, steps=8, lr=0.1, limit=4.0)
        ...     swings = swings.after((100 + n % 2) * ones, sample, steps=8, lr=0.1, limit=4.0)
        >>> round(travels.factor, 2), swings.factor
        (4.0, 1.0)
    """

    values: Values
    earlier: Values
    factor: float = 1.0
    moves: int = 0
    steps: int = 0
    lr: float = 0.0

    @staticmethod
    def at(values: Values, factor: float = 1.0) -> Boost:
        """Returns the boost of an anchor whose earlier moves are not known."""
        return Boost(values, np.zeros_like(values), factor)

    def after(self, values: Values, sample: Sample, steps: int, lr: float, limit: float) -> Boost:
        """Returns the boost after a round.

        Args:
            values: the sample of the new anchor.
            sample: the layout of `values`.
            steps: the number of local steps in the round.
            lr: the learning rate at the end of these steps.
            limit: the maximum factor; see `limit_for`.
        """
        if self.steps + steps < STEPS:
            return replace(self, steps=self.steps + steps)
        move = values - self.values
        squares, lengths = sample.dots(move, move), sample.dots(self.earlier, self.earlier)
        move *= sample.spread((squares > TINY) / np.sqrt(squares + TINY))
        weights, factor = sample.counts * (squares > TINY) * (lengths > TINY), self.factor
        if weights.any():
            cosines = sample.dots(self.earlier, move) / np.sqrt(lengths + TINY)
            # The cosine of n elements has a standard error of 1 / sqrt(n).
            c = math.fsum(weights * cosines) / weights.sum() - 1 / math.sqrt(weights.sum())
            straight = STRAIGHT[min(self.moves, len(STRAIGHT)) - 1]
            # During a warm-up the learning rate is low on purpose, so its rise replaces the boost.
            rises = self.lr / lr if lr > self.lr else math.exp(UP * max(0.0, c - straight))
            size = math.sqrt(math.fsum(sample.dots(values, values)) / math.fsum(squares))
            factor *= min(rises * math.exp(DOWN * min(0.0, c - BENT)), LONGEST * size)
        factor = max(1.0, min(factor, limit))
        earlier = self.earlier + np.float32(FOLLOWS) * (move - self.earlier)
        return Boost(values, earlier.astype(np.float32, copy=False), factor, self.moves + 1, 0, lr)


def limit_for(step_ratio: float, step_size: float) -> float:
    """Returns the factor that makes up for all missing steps, given the step size without it.

    Example:
        >>> limit_for(4.0, step_size=2.0), limit_for(4.0, 1.0), limit_for(1.0, 2.0)
        (2.0, 4.0, 1.0)
    """
    return max(1.0, min(step_ratio, MAX_STEP_SIZE) / step_size)


def limit_of_earlier_releases(N: int) -> float:
    """Returns the limit that earlier releases gave any run, whose learning rate may rely on it."""
    return float(min(1.5 * max(N, 3) ** 0.75, MAX_STEP_SIZE))
