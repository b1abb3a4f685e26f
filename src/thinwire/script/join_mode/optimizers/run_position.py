"""Where a run with local steps stands, for a machine that may be slower than the others.

Every count here is in *run steps*: the steps of the fastest machine. One step of a machine at half
that speed is two run steps.
"""

from __future__ import annotations

from dataclasses import dataclass
from fractions import Fraction

from thinwire.local_steps.join_protocol.state.run_state import RunState


@dataclass
class PositionInRun:
    """The run's position as of its last round, and this machine's position in its epoch.

    Args:
        step: the step of the most advanced machine.
        last_step: the step at which the fastest machine's trainer ends; 0 if it is unknown.
        in_epoch: the steps that this machine has counted since its epoch began.
    """

    step: int = 0
    last_step: int = 0
    in_epoch: int = 0

    def follow(self, state: RunState) -> None:
        """Takes the position from the result of a round."""
        self.step = state.most_advanced.step if state.most_advanced else 0
        self.last_step = state.last_step

    def count(self, steps: int) -> None:
        """Counts one step of this machine, which is worth so many run steps."""
        self.in_epoch += steps

    def begin_epoch(self) -> None:
        """Begins an epoch in step with the fastest machine."""
        self.in_epoch = 0

    def end_uneven_epoch(self, length: int, pending: int, speed: Fraction) -> int:
        """Begins the next epoch. Returns the steps counted too many; negative for too few.

        Args:
            length: the steps of the epoch that ends.
            pending: the steps that still belong to that epoch, and are yet to be counted.
            speed: this machine's steps per run step.
        """
        ahead = self.in_epoch + pending - length
        # A gap of over two of the machine's steps means that the epoch was resumed, or that this
        # optimizer has trained on only a part of it.
        if abs(ahead) > 2 / speed:
            ahead = 0
        self.in_epoch = max(0, ahead) - pending
        return ahead
