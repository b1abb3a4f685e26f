"""Logs long waits, in a script or in its launcher."""

from __future__ import annotations

import math
from collections.abc import Collection

from thinwire.base.log import LOG

LONG_WAIT = 25.0
"""The seconds after which a wait is first logged."""
MAX_LINE_INTERVAL = 600.0
"""The maximum seconds between two log lines about a wait; the interval doubles after each line."""
BEGIN_WITHOUT = "To begin without a host, press Ctrl-C, and leave it out of --hosts"


class WaitLog:
    """Logs the machines that are awaited, at growing intervals. It tracks one wait at a time."""

    def __init__(self) -> None:
        self._start_time = math.nan
        self._next_line = LONG_WAIT

    def remind(
        self, start_time: float, now: float, machines: Collection[int], purpose: str
    ) -> None:
        """Logs a line if one is due.

        Args:
            start_time: the time at which the wait began, which also identifies it.
            now: the current time.
            machines: the machines that are still awaited.
            purpose: what they are expected to do, such as "to vote".
        """
        if start_time != self._start_time:
            self._start_time = start_time
            self._next_line = LONG_WAIT
        waited = now - start_time
        if waited < self._next_line or not machines:
            return
        self._next_line = waited + min(waited, MAX_LINE_INTERVAL)
        noun = "machine" if len(machines) == 1 else "machines"
        numbers = ", ".join(map(str, sorted(machines)))
        LOG.info("waiting for %s %s %s (%.0f s so far)", noun, numbers, purpose, waited)
