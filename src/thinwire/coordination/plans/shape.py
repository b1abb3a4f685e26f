"""What a machine's steps consist of, as the machines tell each other at the start of a run."""

from __future__ import annotations

from typing import NamedTuple


class MachineShape(NamedTuple):
    """A machine's number of ranks, batch size per rank (0 if unknown), and batches per step.

    With `--batch split`, `cut` is the `word` of the `Cut` that it proposes.
    """

    ranks: int
    batch: int = 0
    accumulates: int = 1
    cut: str = ""

    @property
    def samples(self) -> int:
        """A number proportional to the machine's samples per step."""
        return self.ranks * (self.batch or 1) * self.accumulates
