"""Relates another machine's clock to this one's, to tell how long its messages were on the link.

The two clocks differ by an unknown offset. The least difference between a message's arrival and its
departure is that offset plus the latency. Any more is time that the message has spent on the link,
and the least differences of both directions add up to the round trip.

Clocks drift, under WSL by several percent. One side's least difference then falls, which a minimum
follows. The other side's rises, which looks like a link that gets ever slower. So each side tells
the other its least difference, and the other side's may rise by as much as that has fallen.
"""

from __future__ import annotations

import math

USUAL_DRIFT = 2e-4
"""The share of the time by which a least difference may always rise."""
MAX_DRIFT = 0.1
"""The share by which it may rise at most."""


class ClockOffset:
    """One side's view of a connection's clocks.

    Attributes:
        least_delay: the seconds from a departure by the other clock to an undelayed arrival here.
        trip: the seconds of a round trip.
    """

    def __init__(self) -> None:
        self.least_delay = math.inf
        self.trip = 0.0
        self._heard_at = -math.inf
        # The other side's least delay, and when that has last changed.
        self._least_delay_there = math.inf
        self._changed_there_at = -math.inf

    def message_arrives(self, now: float, departed: float, least_delay_there: float) -> None:
        """Takes a message's arrival by this clock, and what the other side has written into it."""
        rise = USUAL_DRIFT * (now - self._heard_at)
        if least_delay_there != self._least_delay_there:
            fall = self._least_delay_there - least_delay_there
            if math.isfinite(fall) and fall > 0:
                rise += min(fall, MAX_DRIFT * (now - self._changed_there_at))
            self._least_delay_there = least_delay_there
            self._changed_there_at = now
        self.least_delay = min(self.least_delay + rise, now - departed)
        self._heard_at = now
        if math.isfinite(least_delay_there):
            self.trip = max(0.0, self.least_delay + least_delay_there)
