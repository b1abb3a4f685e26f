"""The interface that local steps and synchronous steps both implement.

world.py reports the script's events, such as a backward pass, through this interface. The splitter
and the sweeps report its batches and epochs.
"""

from __future__ import annotations

from abc import ABC, abstractmethod

from torch import nn
from torch.optim import Optimizer

from thinwire.script.join_mode.data.records import EpochListener
from thinwire.script.join_mode.split.splitter import PartListener
from thinwire.trainers.follow import Skipper


class Stepping(PartListener, EpochListener, ABC):
    """A way for machines to train together, which is notified of the script's events."""

    @abstractmethod
    def attach(self, optimizer: Optimizer, number: int, models: list[nn.Module]) -> None:
        """Attaches to an optimizer at its first step."""

    @abstractmethod
    def skipper(self, last: Skipper | None, steps_of_epoch: float) -> Skipper | None:
        """Returns the `Skipper` for a trainer to catch up with, reusing `last` if still valid."""

    def forget_times(self) -> None:
        """Discards this machine's step times, since another model begins to train."""

    def backward_begins(self) -> None:
        """Runs before each backward pass."""

    def backward_ended(self) -> None:
        """Runs after each backward pass."""

    def has_own_gradients(self) -> bool:
        """Returns whether some optimizer's gradients still wait for those of other machines."""
        return False

    def gradient_is_needed(self, optimizer: Optimizer) -> None:
        """Runs before the script clips or unscales an optimizer's gradients."""

    def scaler_has_stepped(self, optimizer: Optimizer) -> None:
        """Runs after a scaler has stepped an optimizer, or has skipped the step."""

    def is_behind(self) -> bool:
        """Returns whether the weights belong to a later step than the script's."""
        return False

    def script_has_ended(self) -> None:
        """Runs when the script's main thread ends."""
