"""The one rule by which machines divide data: who takes which items of a step.

With `--batch split` the items are a step's micro-batches, or a batch's samples. With `--batch keep`
they are the batches that all machines train on in one cycle of their step ratio.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import lru_cache
from itertools import accumulate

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
    takers = sum(1 for share in shares if share)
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
