"""Counts the samples that all machines together have trained on."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass
class SampleCounts:
    """Counts the training samples of all machines together.

    Args:
        trained: the samples that the machines have trained on.
        expected: the value that `trained` would have if no machine had missed a round.
        repeated: the samples of steps that a machine took a second time after it rejoined.
        had_absence: whether some machine has stopped during this count.
    """

    trained: float = 0
    expected: float = 0
    repeated: float = 0
    had_absence: bool = False

    @property
    def missed(self) -> float:
        """The share of the expected samples that no machine has trained on."""
        return (
            max(0.0, 1 - (self.trained - self.repeated) / self.expected) if self.expected else 0.0
        )
