"""Finds out whether the workers' data differ, from the updates that they send anyway.

    A, B = for each worker, the signs of its updates minus the workers' mean of these, added up
           over two windows of steps
    the data differ if cos(A, B) > LASTING

With like data, what sets a worker apart is noise, and is new in each window. The pause between the
windows lets the inner optimizer's momentum fade. All sums are of whole numbers, so workers that
have received the same updates come to the same verdict.

In the suite, like data give a cosine under 0.1, and data that is dealt by class 0.25 to 0.5.

The cosine does not say whether the difference harms: a Dirichlet split has it, too, and trains well
without a correction. What harms is that the workers' updates cancel. With S, T the sums of signs:

    agreement = mean of <S_i, T_j> over different workers i, j  /  mean of <S_i, T_i>

It is near 1 with like data, whatever their noise, and under 0 if the mean goes nowhere. While it is
high the skew is mild, and so is the correction, if there is any; see drift_correction.py.
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import Enum
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from thinwire.method.sample import Sample

Signs = NDArray[np.int8]
"""(workers, entries): the signs of some entries of each worker's update, or sums of such signs."""
Weights = NDArray[np.int64]
WORKERS, ENTRIES = 8, 4096
"""At most so many are compared."""
FIRST, PAUSE, SECOND, REST = range(4)
STEPS = (16, 16, 8, 472)
"""The local steps of each of these phases; a phase has at least one round."""
LASTING, SURE = 0.2, 6.0
"""The least cosine, and by how many standard errors it must be above 0."""
IN_SEGMENT = 0.3
"""The least cosine for a worker that has only its segment of the updates. One segment decides for
all, and the highest of 16 reaches 0.24 with like data in the suite, and 0.39 or more by class."""
CONFLICT = 0.3
"""Below this agreement, the skew is strong. In the suite, jobs that diverge without the
correction have up to 0.25, and those that it would make worse have 0.3 to 0.7."""
CLEAR_CONFLICT = 0.15
"""The same for the first comparison that finds a difference. An optimizer's first steps blur the
gap, so above this a second comparison follows at once, and decides."""


class Skew(Enum):
    """How far the workers' data differ."""

    NONE = "none"
    MILD = "mild"
    STRONG = "strong"


class Agreement(NamedTuple):
    """The agreement as a fraction. Those of segments add up to that of the whole updates."""

    shared: int = 0
    own: int = 0

    @staticmethod
    def of(first: Signs, second: Signs, weights: Weights) -> Agreement:
        """Returns it for the sums of two windows; see `weights_of`."""
        a = first.astype(np.int64) * weights
        b = second.astype(np.int64)
        own = int((a * b).sum())
        shared = int((a.sum(0) * b.sum(0)).sum()) - own
        return Agreement(shared, (len(a) - 1) * own)

    def exceeds(self, least: float) -> bool:
        """Returns whether the fraction is above `least`."""
        return self.shared > least * self.own


def _no_signs() -> Signs:
    return np.zeros((0, 0), np.int8)


@dataclass(frozen=True, eq=False)
class Comparison:
    """How far a worker has come in comparing the workers' updates.

    Args:
        phase: `FIRST`, `PAUSE`, `SECOND` or `REST`.
        steps: the local steps of this phase so far.
        first: the sum of the first window's signs.
        second: that of the second.
        found: whether it has shown that the data differ, and `concluded` is due.
        is_repeat: whether it follows one that has shown a difference, but not how strong it is.
        agreement: of the last two windows, in what this worker has received.

    Example:
        >>> signs, state = np.array([[1] * 64, [-1] * 64], np.int8), Comparison()
        >>> [(state := state.after(signs, 16, np.ones(64, int))).found for _ in range(3)]
        [False, False, True]
        >>> state.concluded()[0]
        <Skew.STRONG: 'strong'>
    """

    phase: int = FIRST
    steps: int = 0
    first: Signs = field(default_factory=_no_signs)
    second: Signs = field(default_factory=_no_signs)
    found: bool = False
    is_repeat: bool = False
    agreement: Agreement = field(default_factory=Agreement)

    @property
    def needs_signs(self) -> bool:
        """Whether the next round is in a window."""
        return self.phase in (FIRST, SECOND) and not self.found

    def after(
        self, signs: Signs | None, steps: int, weights: Weights, is_whole: bool = True
    ) -> Comparison:
        """Returns it after a round.

        Args:
            signs: of the round's updates; None outside a window.
            steps: the round's local steps.
            weights: what `weights_of` returns.
            is_whole: False if this worker has received only a segment of each update.
        """
        first, second = self.first, self.second
        if signs is not None:
            if len(signs) < 2 or (first.size and first.shape != signs.shape):
                return Comparison()  # Workers have come or gone.
            if self.phase == FIRST:
                first = first + signs if first.size else signs
            else:
                second = second + signs if second.size else signs
        if self.steps + steps < STEPS[self.phase]:
            return replace(self, steps=self.steps + steps, first=first, second=second)
        if self.phase == SECOND:
            found = self.is_repeat or _lasts(first, second, LASTING if is_whole else IN_SEGMENT)
            agreement = Agreement.of(first, second, weights)
            return Comparison(REST, found=found, is_repeat=self.is_repeat, agreement=agreement)
        return replace(self, phase=(self.phase + 1) % len(STEPS), steps=0, first=first)

    def concluded(self) -> tuple[Skew, Comparison]:
        """Returns the verdict and the next comparison, once some worker has found a difference.

        Its `agreement` must be that of the whole updates.
        """
        least = CONFLICT if self.is_repeat else CLEAR_CONFLICT
        if not self.agreement.exceeds(least):
            return Skew.STRONG, Comparison()
        if self.is_repeat:
            return Skew.MILD, Comparison()
        return Skew.NONE, Comparison(is_repeat=True)

    def to_json(self) -> dict[str, Any]:
        """Returns it as plain data."""
        return {
            **vars(self),
            "first": signs_to_json(self.first),
            "second": signs_to_json(self.second),
            "agreement": list(self.agreement),
        }

    @staticmethod
    def from_json(saved: Mapping[str, Any] | None) -> Comparison:
        """Returns what `to_json` has stored; a new one for None."""
        if saved is None:
            return Comparison()
        first, second = (signs_from_json(saved[name]) for name in ("first", "second"))
        return Comparison(
            saved["phase"],
            saved["steps"],
            first,
            second,
            saved["found"],
            saved.get("is_repeat", False),
            Agreement(*saved.get("agreement", ())),
        )


def signs_to_json(signs: Signs) -> list[str]:
    """Returns a string for each worker."""
    return [b64encode(row.tobytes()).decode() for row in signs]


def signs_from_json(rows: list[str]) -> Signs:
    """Returns the signs that `signs_to_json` has stored."""
    return np.stack([np.frombuffer(b64decode(r), np.int8) for r in rows]) if rows else _no_signs()


def weights_of(sample: Sample) -> Weights:
    """Returns how many entries of the model each entry that is compared stands for."""
    return np.repeat(sample.sizes // sample.counts, sample.counts)[compared(sample)]


def compared(sample: Sample) -> slice:
    """Returns the entries of a sample whose signs are compared."""
    return slice(None, None, -(-len(sample) // ENTRIES))


def _lasts(first: Signs, second: Signs, least: float) -> bool:
    """Returns whether what has set the workers apart in the first window does so in the second."""
    a, b = (len(each) * each.astype(np.int64) - each.sum(0) for each in (first, second))
    products = (a * b).sum(0)
    total, lengths = int(products.sum()), int((a * a).sum()) * int((b * b).sum())
    return total > 0 and total**2 > max(least**2 * lengths, SURE**2 * int((products**2).sum()))
