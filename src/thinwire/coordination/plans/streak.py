"""The evidence that another division of the work would be faster, and when it is enough."""

from __future__ import annotations

from typing import NamedTuple

MIN_SPEEDUP = 1.1
"""Another plan is considered only if it is faster by at least this factor."""
MIN_ROUNDS = 4
"""The consecutive rounds in which it must have been faster."""
MIN_SAVED_MS = 2000
"""The milliseconds that it must have been able to save in these rounds."""
LARGE_SPEEDUP = 1.8
"""From this speedup on, one round is enough evidence."""
MIN_SAVED_MS_IF_LARGE = 300
"""Replaces `MIN_SAVED_MS` if the speedup is large."""


class ImbalanceStreak(NamedTuple):
    """The consecutive rounds in which another plan would have been faster, and the time saved."""

    rounds: int = 0
    saved_ms: int = 0

    def after(self, seconds: float, speedup: float) -> ImbalanceStreak:
        """Returns it after a further round, whose steps have taken so many seconds."""
        return ImbalanceStreak(
            self.rounds + 1, self.saved_ms + int(1e3 * seconds * (1 - 1 / speedup))
        )

    def is_enough_for(self, speedup: float) -> bool:
        """Returns whether to change to a plan that promises this speedup."""
        if speedup >= LARGE_SPEEDUP:
            return self.saved_ms >= MIN_SAVED_MS_IF_LARGE
        return self.rounds >= MIN_ROUNDS and self.saved_ms >= MIN_SAVED_MS
