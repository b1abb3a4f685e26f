"""Detects whether the workers' data differ (non-IID), from the updates that they send anyway.

    A, B = for each worker, the signs of its updates minus the workers' mean of these, added up
           over two windows of steps
    the data differ if cos(A, B) > LASTING

With IID data, a worker's deviation from the mean is noise, which is new in each window. The pause
between the windows lets the inner optimizer's momentum fade. All sums are integers, so workers that
have received the same updates reach the same decision.

In the benchmark suite, IID data give a cosine under 0.1, and data split by class 0.25 to 0.5.
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import Enum
from typing import Any

import numpy as np
from numpy.typing import NDArray

from thinwire.algorithm.default_method.sample import Sample

Signs = NDArray[np.int8]
"""(workers, elements): the signs of sampled elements of each worker's update, or sums of them."""
WORKERS, ENTRIES = 8, 4096
"""The maximum numbers of workers and of elements that are compared."""
FIRST, PAUSE, SECOND, REST = range(4)
STEPS = (16, 16, 8, 472)
"""The number of local steps in each phase; a phase has at least one round."""
LASTING, SURE = 0.2, 6.0
"""The minimum cosine, and the number of standard errors by which it must exceed 0."""
IN_SEGMENT = 0.3
"""The minimum cosine for a worker that receives only its segment of the updates. One segment
decides for all workers. In the suite, the highest of 16 segments reaches 0.24 with IID data, and
0.39 or more with data split by class."""


class Skew(Enum):
    """How strongly the workers correct for non-IID data: not at all, at a low rate, or fully."""

    NONE = "none"
    MILD = "mild"
    STRONG = "strong"


def _no_signs() -> Signs:
    return np.zeros((0, 0), np.int8)


@dataclass(frozen=True, eq=False)
class Comparison:
    """A worker's progress in comparing the workers' updates.

    Args:
        phase: `FIRST`, `PAUSE`, `SECOND` or `REST`.
        steps: the number of local steps in this phase so far.
        first: the sum of the first window's signs.
        second: the sum of the second window's signs.
        found: whether the comparison has detected non-IID data.

    Example:
        >>> signs, state = np.array([[1] * 64, [-1] * 64], np.int8), Comparison()
        >>> [(state := state.after(signs, 16)).found for _ in range(3)]
        [False, False, True]
    """

    phase: int = FIRST
    steps: int = 0
    first: Signs = field(default_factory=_no_signs)
    second: Signs = field(default_factory=_no_signs)
    found: bool = False

    @property
    def needs_signs(self) -> bool:
        """Whether the next round is in a window."""
        return self.phase in (FIRST, SECOND) and not self.found

    def after(self, signs: Signs | None, steps: int, is_whole: bool = True) -> Comparison:
        """Returns the comparison after a round.

        Args:
            signs: the signs of the round's updates; None outside a window.
            steps: the number of local steps in the round.
            is_whole: False if this worker has received only a segment of each update.
        """
        first, second = self.first, self.second
        if signs is not None:
            if len(signs) < 2 or (first.size and first.shape != signs.shape):
                return Comparison()  # Workers have joined or left.
            if self.phase == FIRST:
                first = first + signs if first.size else signs
            else:
                second = second + signs if second.size else signs
        if self.steps + steps < STEPS[self.phase]:
            return replace(self, steps=self.steps + steps, first=first, second=second)
        if self.phase == SECOND:
            found = _deviations_persist(first, second, LASTING if is_whole else IN_SEGMENT)
            return Comparison(REST, found=found)
        return replace(self, phase=(self.phase + 1) % len(STEPS), steps=0, first=first)

    def to_json(self) -> dict[str, Any]:
        """Returns the comparison as plain data."""
        return {
            **vars(self),
            "first": signs_to_json(self.first),
            "second": signs_to_json(self.second),
        }

    @staticmethod
    def from_json(saved: Mapping[str, Any] | None) -> Comparison:
        """Restores a comparison from the result of `to_json`; None gives a new comparison."""
        if saved is None:
            return Comparison()
        first, second = (signs_from_json(saved[name]) for name in ("first", "second"))
        return Comparison(saved["phase"], saved["steps"], first, second, saved["found"])


def signs_to_json(signs: Signs) -> list[str]:
    """Encodes the signs as one base64 string per worker."""
    return [b64encode(row.tobytes()).decode() for row in signs]


def signs_from_json(rows: list[str]) -> Signs:
    """Returns the signs that `signs_to_json` has stored."""
    return np.stack([np.frombuffer(b64decode(r), np.int8) for r in rows]) if rows else _no_signs()


def compared(sample: Sample) -> slice:
    """Returns the elements of a sample whose signs are compared."""
    return slice(None, None, -(-len(sample) // ENTRIES))


def _deviations_persist(first: Signs, second: Signs, min_cosine: float) -> bool:
    """Returns whether the workers deviate from their mean in the same way in both windows."""
    a, b = (len(signs) * signs.astype(np.int64) - signs.sum(0) for signs in (first, second))
    products = (a * b).sum(0)
    total, lengths = int(products.sum()), int((a * a).sum()) * int((b * b).sum())
    return total > 0 and total**2 > max(min_cosine**2 * lengths, SURE**2 * int((products**2).sum()))
