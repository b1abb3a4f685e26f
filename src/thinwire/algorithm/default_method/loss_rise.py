"""Finds a training loss that stays far above its own best, or above its first."""

from __future__ import annotations

from dataclasses import dataclass

WINDOW = 32
"""Losses are compared as means of so many steps."""
WINDOWS_IN_A_ROW = 4
ABOVE_FIRST = 1.25
ABOVE_BEST = 2.0
MIN_LOST = 0.25
"""The part of its fall that a loss must have lost again. Near zero, it doubles by chance."""


@dataclass(frozen=True)
class LossRise:
    """What the windows so far have shown.

    Args:
        first: the mean loss of the first window; None before its end.
        best: the lowest mean.
        latest: the last mean.
        high: the windows in a row whose mean was too high.
        total: the sum of all losses at the end of the last window.
        steps: their number.
    """

    first: float | None = None
    best: float = float("inf")
    latest: float = 0.0
    high: int = 0
    total: float = 0.0
    steps: int = 0

    @property
    def is_found(self) -> bool:
        """Whether the loss has stayed too high."""
        # A loss of either sign, as in reinforcement learning, is no distance from an optimum.
        return self.high >= WINDOWS_IN_A_ROW and self.best > 0

    def after(self, total: float, steps: int) -> LossRise:
        """Returns it after a step, given the sum of the losses of so many steps."""
        if steps - self.steps < WINDOW:
            return self
        mean = (total - self.total) / (steps - self.steps)
        first = mean if self.first is None else self.first
        best = min(self.best, mean)
        has_relapsed = mean > ABOVE_BEST * best and mean - best > MIN_LOST * (first - best)
        is_high = has_relapsed or mean > ABOVE_FIRST * first
        return LossRise(first, best, mean, self.high + 1 if is_high else 0, total, steps)
