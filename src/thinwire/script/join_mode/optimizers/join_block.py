"""Tracks `with model.join():` blocks of DDP, in which ranks may have uneven inputs."""

from __future__ import annotations

from enum import Enum

from thinwire.local_steps.store_rounds.metadata import BLOCK_ENDED, IN_BLOCK


class BlockState(Enum):
    """Where a script is relative to a `join()` block. The values are sent in round metadata."""

    OUTSIDE = 0
    INSIDE = IN_BLOCK
    WAITING = BLOCK_ENDED


class JoinBlock:
    """Records which machines are inside a `join()` block, for the rounds of one optimizer.

    Attributes:
        state: where this machine's script is.
        others: the state's value for each other machine in a block; None until a round shows them.
        was_entered: whether the script has entered a block since the rounds began.
    """

    def __init__(self) -> None:
        self.state = BlockState.OUTSIDE
        self.others: list[int] | None = None
        self.was_entered = False

    def begin_inside(self) -> None:
        """Records that the rounds begin inside a block that the script has entered earlier."""
        self.state = BlockState.INSIDE

    def enter(self) -> None:
        """Records that the script enters a block."""
        self.state = BlockState.INSIDE
        self.others = None
        self.was_entered = True

    def run_out_of_inputs(self) -> None:
        """Records that the script is at the end of its block, and waits for other machines."""
        self.state = BlockState.WAITING

    def leave(self) -> None:
        """Records that the script has left its block."""
        self.state = BlockState.OUTSIDE

    def record_others(self, others: list[int] | None) -> None:
        """Records what a round has shown about the other machines."""
        self.others = others
