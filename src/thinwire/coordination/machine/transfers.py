"""Reports a long transfer's progress to the log, and through the launcher to the other machines."""

from __future__ import annotations

from collections.abc import Callable

from thinwire.base.log import LOG
from thinwire.base.system import System
from thinwire.coordination.machine.channel import Transfer, TransferKind

FIRST_LINE = 5.0
MAX_LINE_INTERVAL = 120.0
"""A transfer is first logged after `FIRST_LINE` seconds. The interval then doubles with each line,
up to `MAX_LINE_INTERVAL`."""
MIN_TIMED_SHARE = 0.001
"""A smaller share of a transfer, such as its header, says nothing about its rate."""


class TransferMeter:
    """Tracks the transfers of one thread, one after another.

    Args:
        name: this machine's name in the log.
        system: provides the clock.

    Attributes:
        on_change: called with the transfer whenever it changes, and with None when it has ended.
        current: the transfer that is running.
    """

    def __init__(self, name: str, system: System) -> None:
        self.on_change: Callable[[Transfer | None], None] = lambda transfer: None
        self.current: Transfer | None = None
        self._name = name
        self._system = system
        self._start_time = 0.0
        self._bytes_at_start = 0
        self._next_log_time = 0.0
        self._log_interval = FIRST_LINE

    def update(self, kind: TransferKind, done: int, total: int) -> None:
        """Records the progress of a transfer; the first call starts the transfer."""
        now = self._system.monotonic()
        if self.current is None:
            self._start_time = now
            self._bytes_at_start = done
            self._log_interval = FIRST_LINE
            self._next_log_time = now + FIRST_LINE
        moved_bytes = done - self._bytes_at_start
        total = max(done, total)
        elapsed = now - self._start_time
        has_rate = moved_bytes > MIN_TIMED_SHARE * total
        seconds_left = round(elapsed * (total - done) / moved_bytes, 1) if has_rate else 0.0
        self.current = Transfer(kind, done, total, seconds_left)
        if now >= self._next_log_time and moved_bytes > 0:
            self._log_interval = min(MAX_LINE_INTERVAL, 2 * self._log_interval)
            self._next_log_time = now + self._log_interval
            LOG.info("%s %s", self._name, self.current)
        self.on_change(self.current)

    def end(self) -> None:
        """Ends the transfer, if one is running."""
        if self.current is not None:
            self.current = None
            self.on_change(None)
