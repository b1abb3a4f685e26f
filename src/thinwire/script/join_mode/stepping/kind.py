"""The interface that local steps and synchronous steps both implement.

world.py reports the script's events, such as a backward pass, through this interface. local.py and
synchronous.py implement it.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from thinwire.trainers.follow import Skipper


class Stepping(ABC):
    """A way for machines to train together, which is notified of the script's events."""

    @abstractmethod
    def attach(self, optimizer: Optimizer, number: int, models: list[nn.Module]) -> bool:
        """Attaches to an optimizer at its first step. Returns False if that is not supported."""

    @abstractmethod
    def skipper(self, last: Skipper | None, steps_of_epoch: float) -> Skipper | None:
        """Returns the `Skipper` for a trainer to catch up with, reusing `last` if still valid."""

    def scaler_scales(self, scaler: Any) -> None:  # noqa: B027
        """Records the gradient scaler that scales the next gradients."""

    def backward_begins(self) -> None:  # noqa: B027
        """Runs before each backward pass."""

    def backward_ended(self) -> None:  # noqa: B027
        """Runs after each backward pass."""

    def gradients_are_needed(self, params: Sequence[Tensor]) -> None:  # noqa: B027
        """Runs before the script clips or unscales the gradients of these tensors."""

    def script_has_ended(self) -> None:  # noqa: B027
        """Runs when the script's main thread ends."""
