"""Weighs a part whose terms or passes have unlike divisors, by those of the other parts."""

from __future__ import annotations

from collections.abc import Sequence
from math import isclose

from torch import Tensor

from thinwire.script.joined.split.others import OtherParts

REGULAR_PASSES = 32
"""If one weight has sufficed in so many passes, the machines stop asking."""


class DivisorShares:
    """Learns this machine's share of each divisor from the others, unless one weight suffices.

    All machines see the same numbers, so they begin and end to ask in the same step.
    """

    def __init__(self, others: OtherParts) -> None:
        self._others = others
        self._group: object = ()
        self._regular_passes = 0
        self._needs_shares = False
        self._accumulates = False
        self._asks = False
        # The weight of each pass of the step under way, and its share of all machines' weights.
        self._weight: tuple[float, float] | None = None

    def pass_begins(self, is_first: bool) -> None:
        """Takes each backward pass, and whether it is the first of its step."""
        self._accumulates |= not is_first
        if not is_first:
            return
        if self._group != self._others.group:
            self._group = self._others.group
            self._regular_passes = 0
            self._needs_shares = False
        self._asks = bool(self._group) and (
            self._needs_shares or self._regular_passes < REGULAR_PASSES
        )
        self._weight = None

    def scales(
        self, divisors: Sequence[float | Tensor], samples: int, fraction: float, by_divisor: bool
    ) -> tuple[float, list[float]] | None:
        """Returns a pass's weight, and a factor for each term; None if its usual weight holds.

        Args:
            divisors: of its terms.
            samples: those of the part.
            fraction: see `OtherParts.rows`.
            by_divisor: whether the usual weight is the first divisor; else it is the samples.
        """
        if not (self._asks and (self._accumulates or len(divisors) > 1 or not by_divisor)):
            return None
        own = [float(samples), *map(float, divisors)]
        rows = self._others.rows("divisors", own, fraction)
        if not rows:
            return None
        totals = [sum(column) for column in zip(*rows, strict=True)]
        usual = int(by_divisor and not self._accumulates)
        if all(_is_in_proportion(row, totals, usual) for row in rows):
            self._regular_passes += 1
        else:
            self._needs_shares = True
        if len(rows) < 2 or not 0 < fraction < 1:
            return None
        if self._weight is None:
            share = samples / totals[0]
            self._weight = share * (totals[int(by_divisor)] or totals[0]), share
        weight, share = self._weight
        pairs = zip(own[1:], totals[1:], strict=True)
        return weight, [each / total / share if total else 0.0 for each, total in pairs]


def _is_in_proportion(row: Sequence[float], totals: Sequence[float], usual: int) -> bool:
    """Returns whether a machine has the same share of each divisor as of the usual weight."""
    own = [each * totals[usual] for each in row[1:]]
    return are_close(own, [total * row[usual] for total in totals[1:]])


def are_close(first: Sequence[float], second: Sequence[float]) -> bool:
    """Returns whether numbers differ by no more than float16 may have rounded them."""
    return all(isclose(a, b, rel_tol=1e-3) for a, b in zip(first, second, strict=False))
