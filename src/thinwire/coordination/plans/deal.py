"""The one rule by which machines divide data: who takes which items of a step.

The items are a step's micro-batches, a batch's samples, or the batches that all machines train on
in one cycle of their step ratio.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import lru_cache
from itertools import accumulate
from typing import NamedTuple

from thinwire.coordination.plans.plan import Unit

GOLDEN_RATIO = (math.sqrt(5) - 1) / 2


def dealt(
    items: int, shares: Sequence[int], machine: int, step: int = 0, least: int = 1, shift: int = 0
) -> list[int]:
    """Returns the indices of the items that a machine takes in a step.

    The machines that have a share together take each item once. What does not divide evenly
    rotates, so that any `sum(shares)` steps in a row give each machine exactly its share.

    Args:
        items: how many the step has.
        shares: a weight for each machine.
        machine: its number.
        step: its number, as all machines count it.
        least: no machine takes fewer, since a script cannot step on nothing. One without a share
            repeats so many items of the others. If there are too few, each machine takes all.
        shift: the index at which the first machine's items begin.

    Example:
        >>> [dealt(8, (3, 1), machine) for machine in (0, 1)]
        [[0, 1, 2, 3, 4, 5], [6, 7]]
        >>> [dealt(3, (1, 1), 0, step) for step in range(3)]
        [[0], [0, 1], [0]]
    """
    takers = len(shares) - shares.count(0)
    if not shares[machine]:
        return list(range(min(least, items)))
    if items < least * takers:
        return list(range(items))
    total = sum(shares)
    offset = step * _stride(total) % total
    start = end = 0
    for share, so_far in zip(shares[: machine + 1], accumulate(shares), strict=False):
        if share:
            takers -= 1
            start = end
            end = max((items * so_far + offset) // total, start + least)
            end = min(end, items - least * takers)
    return [(index + shift) % items for index in range(start, end)]


@lru_cache(64)
def _stride(total: int) -> int:
    """Returns a stride that visits all offsets, and spreads those of a few steps evenly."""
    candidates = range(round(GOLDEN_RATIO * total), total + 1)
    return next(stride for stride in candidates if math.gcd(stride, total) == 1)


class Cut(NamedTuple):
    """How a step is split.

    Args:
        unit: what is divided; "batch" if the step cannot be split.
        items: the micro-batches of a full step, or the samples of a full batch.
        least: the fewest that a machine may take.
        multiple: they are dealt so many at a time.
        why: the reason for the unit "batch", or for a step that only one machine can take.
    """

    unit: Unit
    items: int = 0
    least: int = 1
    multiple: int = 1
    why: str = ""

    @property
    def word(self) -> str:
        """What the machines compare at the start of a run."""
        # Stored runs name a larger least part only for BatchNorm.
        least = self.least if self.least > 2 else self.multiple
        return f"{_STORED_UNITS[self.unit]}:{self.items}:{least}:{self.multiple}"

    @property
    def capacity(self) -> int:
        """The most machines that can share a step."""
        return self.items // self.least

    @property
    def in_words(self) -> str:
        """What is divided, for the log."""
        if self.unit == "micro-batch":
            return f"the {self.items} micro-batches of each step"
        return f"the {self.items} samples of each batch"

    def taken(self, shares: Sequence[int], machine: int, step: int, items: int) -> list[int]:
        """Returns the ascending indices that a machine takes of so many items.

        Example:
            >>> [Cut("sample", 6, 2, 2).taken((1, 1), machine, 0, 6) for machine in (0, 1)]
            [[0, 1], [2, 3, 4, 5]]
        """
        size = 1 if items % self.multiple else self.multiple
        bundles = items // size
        # A sampler may sort a batch by length or by class, so no machine keeps one end of it.
        shift = step * bundles // (len(shares) - shares.count(0))
        own = dealt(bundles, shares, machine, step, self.least // size, shift)
        return [bundle * size + index for bundle in sorted(own) for index in range(size)]


_STORED_UNITS = {"batch": "nothing", "micro-batch": "window", "sample": "batch"}
