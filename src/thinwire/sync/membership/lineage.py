"""The history of a machine's weights, which tells how many steps another model would discard.

As in version control, the history is a chain of branches. A new branch begins whenever other
machines take the steps. A *position* is a number of optimizer steps.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

KEPT_BRANCHES = 64


class Branch(NamedTuple):
    """A stretch of steps that the same machines have taken together, from position `first` on."""

    name: str
    first: int


class Lineage:
    """The latest branches that have led to a machine's weights.

    Args:
        branches: the `branches` of another lineage, possibly after a trip through JSON.
    """

    def __init__(self, branches: Iterable[Sequence[Any]] = ()) -> None:
        self.branches = [Branch(*branch) for branch in branches]

    def follow(self, name: str, position: int) -> None:
        """Records that the steps from this position on belong to the branch with this name."""
        if not self.branches or self.branches[-1].name != name:
            self.branches = [*self.branches, Branch(name, position)][-KEPT_BRANCHES:]

    def steps_missing_in(self, other: Lineage, position: int, other_position: int) -> int:
        """Returns how many of this lineage's steps another lineage lacks.

        Args:
            other: the lineage of the weights that are kept.
            position: the position that this lineage has reached.
            other_position: the position that the other lineage has reached.

        Example:
            >>> alone = Lineage([("together", 0), ("machine 2", 40)])
            >>> alone.steps_missing_in(Lineage([("together", 0), ("pair", 41)]), 47, 60)
            7
        """
        if not self.branches:
            return 0
        ends = self._ends(position)
        other_ends = other._ends(other_position)
        forks = [
            min(ends[branch], other_ends[branch]) for branch in ends.keys() & other_ends.keys()
        ]
        # Without a common branch, one of the machines has started again from a stored state.
        starts = [branch.first for branch in (*self.branches[:1], *other.branches[:1])]
        return max(0, position - max(forks or starts))

    def _ends(self, position: int) -> dict[Branch, int]:
        """Returns the position at which each branch ends; the last one ends at `position`."""
        ends = [*(branch.first for branch in self.branches[1:]), position]
        return dict(zip(self.branches, ends, strict=False))
