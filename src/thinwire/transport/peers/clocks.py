"""Relates another machine's clock to the local clock, to measure its messages' time on the link.

The two clocks differ by an unknown offset. The minimum delay from a message's departure time to its
arrival time is that offset plus the latency. Any further delay is time that the message has spent
on the link, and the minimum delays of both directions add up to the round-trip time.

Clocks drift, under WSL by several percent. One side's minimum delay then falls, which a running
minimum tracks. The other side's minimum delay rises, which looks like a link that keeps getting
slower. So each side sends its minimum delay to the other, and may raise its own minimum by as much
as the other side's minimum has fallen.
"""

from __future__ import annotations

import math

USUAL_DRIFT = 2e-4
"""The fraction of the elapsed time by which a minimum delay may always rise."""
MAX_DRIFT = 0.1
"""The largest fraction of the elapsed time by which a minimum delay may rise to follow a drift."""


class ClockOffset:
    """One side's estimate of the offset between the two clocks of a connection.

    Attributes:
        least_delay: the minimum seconds from a message's departure, by the remote clock, to its
            arrival, by the local clock.
        trip: the round-trip time, in seconds.
    """

    def __init__(self) -> None:
        self.least_delay = math.inf
        self.trip = 0.0
        self._last_arrival = -math.inf
        # The other side's minimum delay, and the time at which it last changed.
        self._remote_least_delay = math.inf
        self._remote_changed_at = -math.inf

    def message_arrives(self, now: float, departed: float, least_delay_there: float) -> None:
        """Updates the estimates from a message that has arrived.

        Args:
            now: the arrival time, by the local clock.
            departed: the departure time, by the remote clock.
            least_delay_there: the sender's `least_delay`, which the message carries.
        """
        rise = USUAL_DRIFT * (now - self._last_arrival)
        if least_delay_there != self._remote_least_delay:
            fall = self._remote_least_delay - least_delay_there
            if math.isfinite(fall) and fall > 0:
                rise += min(fall, MAX_DRIFT * (now - self._remote_changed_at))
            self._remote_least_delay = least_delay_there
            self._remote_changed_at = now
        self.least_delay = min(self.least_delay + rise, now - departed)
        self._last_arrival = now
        if math.isfinite(least_delay_there):
            self.trip = max(0.0, self.least_delay + least_delay_there)
