"""Raises all gains while the learning rate is so low that the model moves in a straight line.

N machines take an Nth of the steps that one takes on the same data. At a rate that is too low to
reach the optimum, they would so learn much less. Their moves show it: each continues the earlier.

    c     = the mean cosine of each tensor's move in the last 8 steps or more with its earlier moves
    boost = boost exp(UP (c - STRAIGHT))    if c is above STRAIGHT
    boost = boost exp(DOWN (c - BENT))      if c is below BENT

At a rate that fits, c falls below STRAIGHT within a few moves, and the boost stays at exactly 1.
The brake still acts on each tensor, and these limits keep the boost from overshooting:

- 1.5 N^(3/4), which makes up for the missing steps; with a third more, SGD can diverge. N counts as
  at least 3, or two workers would learn too slowly at a very low rate.
- Moves of a fifth of the weights' size, which training from scratch has without a boost. That holds
  for the hidden matrices alone, too. A SIREN's are tiny beside its other weights, and a few long,
  orthogonalized moves fill them with noise that it never unlearns.
- A learning rate that is low on purpose: in a warm-up, or once it has decayed.

The constants were chosen on the suite's fine-tunings with four workers.

A rate that has decayed gets a factor of its own, `Boost.for_decay`. Gains must be low enough for
the peak rate, at which a round's delay makes the model overshoot. At a lower rate they would leave
the end of a run too little progress.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np

from thinwire.method.damping import TINY
from thinwire.method.sample import PerTensor, Sample, Values

STEPS = 8
"""A move has at least so many local steps; momentum makes shorter ones agree at any rate."""
STRAIGHT = (0.57, 0.45, 0.38)
"""For the second move, the third, and all later ones: the first ones agree at any rate."""
BENT, UP, DOWN = 0.22, 8.0, 2.0
FOLLOWS = 1 / 16
"""The rate at which the average of the earlier moves follows them."""
LONGEST = 0.2
"""No boost lengthens a move beyond this share of the weights' norm."""
HIGHEST = 8.0
DECAYED = 0.6
"""Below this share of its peak, a learning rate lets the boost only fall."""
DECAY_POWER = 0.35
MAX_DECAY = 50.0
"""Gains are multiplied by min(peak rate / rate, MAX_DECAY) ** DECAY_POWER. The power is under 1, so
a lower rate always means shorter moves."""


@dataclass(frozen=True, eq=False)
class Boost:
    """What a worker remembers of the anchor's moves for the boost.

    Args:
        values: the sample of the anchor when the present move began.
        earlier: the average of its earlier moves, each of which had the norm 1 in each tensor.
        factor: on all gains, at least 1.
        moves: how many there were.
        steps: the local steps of the present move.
        lr: the learning rate at the end of the last move.
        peak_lr: the highest of these rates.

    Example:
        >>> from thinwire.base.flat import Spans
        >>> sample, ones = Sample.of(Spans.of(500)), np.ones(500, np.float32)
        >>> travels = swings = Boost.at(100 * ones)
        >>> for n in (1, 2):
        ...     travels = travels.after((100 + n) * ones, sample, steps=8, lr=0.1, N=4)
        ...     swings = swings.after((100 + n % 2) * ones, sample, steps=8, lr=0.1, N=4)
        >>> round(travels.factor, 2), swings.factor
        (4.24, 1.0)
    """

    values: Values
    earlier: Values
    factor: float = 1.0
    moves: int = 0
    steps: int = 0
    lr: float = 0.0
    peak_lr: float = 0.0

    @staticmethod
    def at(values: Values, factor: float = 1.0) -> Boost:
        """Returns the boost of an anchor whose earlier moves are not known."""
        return Boost(values, np.zeros_like(values), factor)

    def for_decay(self, lr: float) -> float:
        """Returns the factor for a decayed learning rate, in a round that ends with `lr`.

        Example:
            >>> boost = Boost(np.zeros(1), np.zeros(1), lr=0.1, peak_lr=1.0)
            >>> [round(boost.for_decay(lr), 2) for lr in (0.1, 0.0, 1.0)]
            [2.24, 2.24, 1.0]
        """
        # The higher rate, since a schedule may drop or restart amid a round.
        highest = max(lr, self.lr, self.peak_lr / MAX_DECAY)
        return float((self.peak_lr / highest) ** DECAY_POWER) if highest < self.peak_lr else 1.0

    def after(
        self,
        values: Values,
        sample: Sample,
        steps: int,
        lr: float,
        N: int,
        hidden: Sequence[bool] = (),
    ) -> Boost:
        """Returns the boost after a round.

        Args:
            values: the sample of the new anchor.
            sample: its layout.
            steps: the round's local steps.
            lr: the learning rate at their end.
            N: the round's workers.
            hidden: whether each tensor is a hidden matrix.
        """
        if self.steps + steps < STEPS:
            return replace(self, steps=self.steps + steps)
        move = values - self.values
        squares, lengths = sample.dots(move, move), sample.dots(self.earlier, self.earlier)
        move *= sample.spread((squares > TINY) / np.sqrt(squares + TINY))
        weights, factor = sample.counts * (squares > TINY) * (lengths > TINY), self.factor
        if weights.any():
            cosines = sample.dots(self.earlier, move) / np.sqrt(lengths + TINY)
            # The cosine of n entries is uncertain by 1 / sqrt(n).
            c = math.fsum(weights * cosines) / weights.sum() - 1 / math.sqrt(weights.sum())
            straight = STRAIGHT[min(self.moves, len(STRAIGHT)) - 1]
            rises = self.lr / lr if lr > self.lr else math.exp(UP * max(0.0, c - straight))
            if lr < DECAYED * self.peak_lr:
                rises = min(1.0, rises)
            size = _size_in_moves(sample.dots(values, values), squares, hidden)
            factor *= min(rises * math.exp(DOWN * min(0.0, c - BENT)), LONGEST * size)
        factor = max(1.0, min(factor, 1.5 * max(N, 3) ** 0.75, HIGHEST))
        earlier = self.earlier + np.float32(FOLLOWS) * (move - self.earlier)
        return Boost(values, earlier, factor, self.moves + 1, 0, lr, max(lr, self.peak_lr))


def _size_in_moves(weights: PerTensor, moves: PerTensor, hidden: Sequence[bool]) -> float:
    """Returns the norm of the weights over that of their move, given each tensor's squares."""
    ratio = math.fsum(weights) / math.fsum(moves)
    matrices = np.flatnonzero(hidden)
    if moves[matrices].any():
        ratio = min(ratio, math.fsum(weights[matrices]) / math.fsum(moves[matrices]))
    return math.sqrt(ratio)
