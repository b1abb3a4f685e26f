"""Detects a training loss that stays far above its best value, or above its initial value."""

from __future__ import annotations

from dataclasses import dataclass

WINDOW = 32
"""Losses are compared as means over windows of this many steps."""
WINDOWS_IN_A_ROW = 4
ABOVE_FIRST = 1.25
ABOVE_BEST = 2.0
MIN_LOST = 0.25
"""The fraction of its improvement that a loss must have lost. Near zero, it doubles by chance."""


@dataclass(frozen=True)
class LossRise:
    """A summary of the mean losses of all windows so far.

    Args:
        first: the mean loss of the first window; None until that window ends.
        best: the lowest mean loss of any window.
        latest: the mean loss of the last window.
        high: the number of consecutive windows whose mean was too high.
        total: the sum of all losses at the end of the last window.
        steps: the number of losses in that sum.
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
        # A loss that can be negative, as in reinforcement learning, is no distance from an optimum.
        return self.high >= WINDOWS_IN_A_ROW and self.best > 0

    def after(self, total: float, steps: int) -> LossRise:
        """Returns the summary after a step; `total` is the sum of the losses of all `steps`."""
        if steps - self.steps < WINDOW:
            return self
        mean = (total - self.total) / (steps - self.steps)
        first = mean if self.first is None else self.first
        best = min(self.best, mean)
        has_relapsed = mean > ABOVE_BEST * best and mean - best > MIN_LOST * (first - best)
        is_high = has_relapsed or mean > ABOVE_FIRST * first
        return LossRise(first, best, mean, self.high + 1 if is_high else 0, total, steps)
