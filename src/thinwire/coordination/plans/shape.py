"""The shape of a machine's steps, which the machines exchange at the start of a run."""

from __future__ import annotations

from typing import NamedTuple

SHAPES = "machines/ranks"
"""The folder of the run's store that has each machine's shape."""


class MachineShape(NamedTuple):
    """A machine's number of ranks, batch size per rank (0 if unknown), and batches per step.

    With `--batch split`, `cut` describes how the machine proposes to split a step; see `Cut.word`.
    """

    ranks: int
    batch: int = 0
    accumulates: int = 1
    cut: str = ""

    @property
    def samples(self) -> int:
        """A number proportional to the machine's samples per step."""
        return self.ranks * (self.batch or 1) * self.accumulates
