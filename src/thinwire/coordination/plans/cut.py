"""The single rule that assigns the items of a step to machines.

The items are a step's micro-batches, a batch's samples, or the batches that all machines train on
in one cycle of their step ratio. A `Cut` describes the items into which a step is split.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import lru_cache
from itertools import accumulate
from typing import NamedTuple

from thinwire.coordination.plans.plan import Unit

GOLDEN_RATIO = (math.sqrt(5) - 1) / 2


def assigned_indices(
    items: int, shares: Sequence[int], machine: int, step: int = 0, least: int = 1, shift: int = 0
) -> list[int]:
    """Returns the indices of the items that a machine takes in a step.

    Together, the machines that have a share take each item once. The remainder of an uneven
    division rotates, so any `sum(shares)` consecutive steps give each machine exactly its share.

    Args:
        items: the number of items in the step.
        shares: a weight for each machine.
        machine: the number of the machine whose items are returned.
        step: the step number, which is the same on all machines.
        least: the minimum number of items per machine, since a script cannot step without data. A
            machine without a share repeats this many of the other machines' items. If there are
            too few items, each machine takes all of them.
        shift: the index at which the first machine's items begin.

    Example:
        >>> [assigned_indices(8, (3, 1), machine) for machine in (0, 1)]
        [[0, 1, 2, 3, 4, 5], [6, 7]]
        >>> [assigned_indices(3, (1, 1), 0, step) for step in range(3)]
        [[0], [0, 1], [0]]
    """
    machines_left = len(shares) - shares.count(0)
    if not shares[machine]:
        return list(range(min(least, items)))
    if items < least * machines_left:
        return list(range(items))
    total = sum(shares)
    # Each boundary between two machines is rounded down after adding offset / total, in [0, 1).
    offset = step * _stride(total) % total
    start = end = 0
    for share, cumulative_share in zip(shares[: machine + 1], accumulate(shares), strict=False):
        if share:
            machines_left -= 1
            start = end
            end = max((items * cumulative_share + offset) // total, start + least)
            end = min(end, items - least * machines_left)  # Leave enough for the later machines.
    return [(index + shift) % items for index in range(start, end)]


@lru_cache(64)
def _stride(total: int) -> int:
    """Returns a stride that visits every offset, and spreads consecutive steps' offsets evenly."""
    candidates = range(round(GOLDEN_RATIO * total), total + 1)
    return next(stride for stride in candidates if math.gcd(stride, total) == 1)


class Cut(NamedTuple):
    """How a step is split.

    Args:
        unit: the kind of item that is divided; "batch" if the step cannot be split.
        items: the number of micro-batches in a full step, or of samples in a full batch.
        least: the minimum number of items that a machine may take.
        multiple: items are assigned in bundles of this size.
        reason: why the unit is "batch", or why only one machine can take a step.
    """

    unit: Unit
    items: int = 0
    least: int = 1
    multiple: int = 1
    reason: str = ""

    @property
    def word(self) -> str:
        """A string that describes the split, which the machines compare at the start of a run."""
        # Stored runs record a minimum above `multiple` only for BatchNorm.
        least = self.least if self.least > 2 else self.multiple
        return f"{_STORED_UNITS[self.unit]}:{self.items}:{least}:{self.multiple}"

    @property
    def capacity(self) -> int:
        """The maximum number of machines that can share a step."""
        return self.items // self.least

    @property
    def in_words(self) -> str:
        """A description of the divided items, for the log."""
        if self.unit == "micro-batch":
            return f"the {self.items} micro-batches of each step"
        return f"the {self.items} samples of each batch"

    def sizes(self, shares: Sequence[int]) -> list[int]:
        """Returns the number of items that each machine takes from a full step.

        Example:
            >>> Cut("micro-batch", 5).sizes((1, 0, 1))
            [2, 0, 3]
        """
        return [len(self.taken(shares, m, self.items)) if n else 0 for m, n in enumerate(shares)]

    def taken(self, shares: Sequence[int], machine: int, items: int, turn: int = 0) -> list[int]:
        """Returns the ascending indices that a machine takes from a step with `items` items.

        They are the same in every step, since a model may carry a state for each row of a batch.
        Only another `turn` gives the remainder of an uneven division to other machines.
        A sampler may sort a batch by length or class, so they are spread over the whole batch.

        Example:
            >>> [Cut("sample", 8).taken((1, 1), machine, 8) for machine in (0, 1)]
            [[0, 3, 4, 7], [1, 2, 5, 6]]
            >>> [Cut("sample", 6, 2, 2).taken((1, 1), machine, 6) for machine in (0, 1)]
            [[2, 3], [0, 1, 4, 5]]
            >>> [Cut("micro-batch", 3).taken((1, 1), 0, 3, turn) for turn in range(3)]
            [[1], [0, 2], [1]]
        """
        size = 1 if items % self.multiple else self.multiple  # The items per bundle.
        turn %= sum(shares)
        bundles = _interleaved(items // size, tuple(shares), machine, self.least // size, turn)
        return [bundle * size + index for bundle in bundles for index in range(size)]


@lru_cache(64)
def _interleaved(
    items: int, shares: tuple[int, ...], machine: int, min_items: int, step: int
) -> tuple[int, ...]:
    """Returns as many indices as `assigned_indices` gives a machine, at even distances."""
    active_machines = [m for m, share in enumerate(shares) if share]
    if machine not in active_machines or items < min_items * len(active_machines):
        return tuple(assigned_indices(items, shares, machine, least=min_items))
    # Space each machine's items evenly over (0, 1). Sorting all positions interleaves the machines.
    turns = []
    for active_machine in active_machines:
        count = len(assigned_indices(items, shares, active_machine, step, min_items))
        for turn in range(count):
            # Machines with equal counts alternate in going first, so none always gets the longest.
            precedence = -active_machine if turn % 2 else active_machine
            turns.append(((turn + 0.5) / count, precedence, active_machine))
    return tuple(index for index, (_, _, owner) in enumerate(sorted(turns)) if owner == machine)


_STORED_UNITS = {"batch": "nothing", "micro-batch": "window", "sample": "batch"}
"""Each unit's name in `Cut.word`. Runs store these names, so they must not change."""
