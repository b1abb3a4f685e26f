"""Decides when there is enough evidence that another division of the work would be faster."""

from __future__ import annotations

from typing import NamedTuple

MIN_SPEEDUP = 1.1
"""Another plan is considered only if it is faster by at least this factor."""
MIN_ROUNDS = 4
"""The number of consecutive rounds in which the other plan must have been faster."""
MIN_SAVED_MS = 2000
"""The milliseconds that the other plan must have been able to save in those rounds."""
LARGE_SPEEDUP = 1.8
"""At this speedup or above, one round is enough evidence."""
MIN_SAVED_MS_IF_LARGE = 300
"""Replaces `MIN_SAVED_MS` if the speedup is large."""


class ImbalanceStreak(NamedTuple):
    """The consecutive rounds in which another plan would have been faster, and the time saved."""

    rounds: int = 0
    saved_ms: int = 0

    def after(self, seconds: float, speedup: float) -> ImbalanceStreak:
        """Returns a streak that is one round longer; that round's steps took `seconds`."""
        saved_ms = int(1e3 * seconds * (1 - 1 / speedup))
        return ImbalanceStreak(self.rounds + 1, self.saved_ms + saved_ms)

    def is_enough_for(self, speedup: float) -> bool:
        """Returns whether to change to a plan that promises this speedup."""
        if speedup >= LARGE_SPEEDUP:
            return self.saved_ms >= MIN_SAVED_MS_IF_LARGE
        return self.rounds >= MIN_ROUNDS and self.saved_ms >= MIN_SAVED_MS
