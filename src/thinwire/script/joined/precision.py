"""Notices a job whose loss falls by orders of magnitude. Pure.

Local steps leave some noise in the model. Usually the data's own noise hides it, but not in a
noise-free regression; see the SIREN and the PINN of bench/results/jobs.md.
"""

from __future__ import annotations

FIRST_STEPS = 4
"""The first loss is the mean of so many steps."""
WINDOW = 32
"""Each later loss is the mean of so many steps."""
DEEP_FALL = 100.0


class LossFall:
    """Follows the training loss until it has fallen by `DEEP_FALL`."""

    def __init__(self) -> None:
        self._first: float | None = None
        self._sum = 0.0
        self._steps = 0
        self._is_over = False

    def caution(self, total: float, steps: int) -> str:
        """Returns a line for the log, at most once, given the sum of the losses of all steps."""
        count = steps - self._steps
        if self._is_over or count < (FIRST_STEPS if self._first is None else WINDOW):
            return ""
        mean = (total - self._sum) / count
        self._sum = total
        self._steps = steps
        if self._first is None:
            self._first = mean
        if mean <= 0:  # A loss of either sign is no distance from an optimum.
            self._is_over = True
        if self._is_over or DEEP_FALL * mean > self._first:
            return ""
        self._is_over = True
        return (
            f"the training loss has fallen from {self._first:.3g} to {mean:.3g}. If its last "
            "digits matter, as in a regression without noise, compare with one machine alone: "
            "local steps can end at many times its loss"
        )
