"""Which batches of a loader are one machine's, so that all machines take equally many steps."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Literal, NamedTuple

Reading = Literal["own", "dispatched", "split"]
"""What a machine reads for a step: each rank a batch, the first one for each rank, or one batch."""


class Share(NamedTuple):
    """Of every `period` batches, a machine takes `taken`, from the one numbered `first`.

    Example:
        A step of a machine with two ranks covers twice the samples, so these do not overlap:

        >>> [[n for n in range(6) if Share.of(m, (1, 2)).has(n)] for m in (0, 1)]
        [[0, 1], [1, 2, 4, 5]]
    """

    first: int
    taken: int
    period: int

    @staticmethod
    def of(machine: int, sizes: Sequence[int], reading: Reading = "own") -> Share:
        """Returns the share of one of the machines that have so many ranks."""
        if reading == "split":
            return Share(machine, 1, len(sizes))
        if reading == "dispatched":
            return Share(*(sizes[machine] * number for number in Share.of(machine, sizes)))
        taken, own = math.lcm(*sizes) // math.gcd(*sizes), sizes[machine]
        return Share(taken * sum(sizes[:machine]) // own, taken, taken * sum(sizes) // own)

    def has(self, number: int) -> bool:
        """Returns whether a batch is this machine's."""
        return 0 <= number % self.period - self.first < self.taken

    def length(self, batches: int, drop_last: bool) -> int:
        """Returns the steps of an epoch, for a loader of so many batches."""
        steps, rest = divmod(batches * self.taken, self.period)
        return steps + (rest > 0 and not (drop_last and steps))
