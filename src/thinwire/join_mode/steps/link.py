"""Measures a machine's link to the listener: first by a probe, and then by its exchanges.

A busy host can only lengthen a transfer. So the link is as fast as the quickest recent one.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from thinwire.algorithm.routes import MeasuredLink
from thinwire.bucket.calls import StoreCoroutine, get, now
from thinwire.bucket.link_probe import probe_link
from thinwire.join_mode.steps.admission import PROBE_ERROR
from thinwire.join_mode.steps.ahead import AheadTimes
from thinwire.join_mode.steps.choice import HiddenTransfer, sizes_of_probe

PROBES = "step-probes"
KEPT_TIMES = 5
KEPT_SECONDS = 5.0
"""The recent transfers are at least so many, and cover at least so many seconds."""
MIN_TIMED_BYTES = 1 << 16
MIN_TIMED_SECONDS = 0.1
"""The time of a smaller body shows how busy the hosts are, unless it is longer than this."""
MIN_PING_INTERVAL = 2.0
PING_SHARE = 0.005
"""The round trip is timed again after so many seconds, but for at most this share of the time."""


class TimedTransfer(NamedTuple):
    """One exchange: the seconds for each byte of a body, its overlap, and when it has ended."""

    per_byte: float
    overlap: HiddenTransfer = HiddenTransfer()
    time: float = 0.0


class LinkTimer:
    """The link of one machine.

    Args:
        is_listener: if so, there is none to measure.
        random_bytes: returns so many.
        connections: returns how often the store has connected.

    Attributes:
        probed: the result of the last probe.
        has_failed_steps: whether real steps have shown it to be too slow.
    """

    def __init__(
        self,
        is_listener: bool,
        random_bytes: Callable[[int], bytes],
        connections: Callable[[], int],
    ) -> None:
        self.probed = MeasuredLink(0.0, 0.0, 0.0)
        self.has_failed_steps = False
        self._is_listener = is_listener
        self._random_bytes = random_bytes
        self._connections = connections
        self._trips: deque[float] = deque(maxlen=KEPT_TIMES)
        self._transfers: deque[TimedTransfer] = deque()
        self._pinged_at = -math.inf

    @property
    def trip(self) -> float:
        """The seconds of a round trip."""
        return min(self._trips, default=0.0)

    @property
    def promised(self) -> MeasuredLink:
        """What a leader is told. A link that has failed loses the benefit of the doubt."""
        factor = PROBE_ERROR if self.has_failed_steps else 1.0
        return self.probed._replace(up=factor * self.probed.up, down=factor * self.probed.down)

    @property
    def quickest(self) -> TimedTransfer:
        """The quickest recent transfer."""
        return min(self._transfers, default=TimedTransfer(self.probed.up))

    def probe(self, entries: int) -> StoreCoroutine[None]:
        """Measures the link anew, for a gradient of so many entries."""
        if self._is_listener:
            return
        prefix = f"{PROBES}/{self._random_bytes(4).hex()}"
        sizes = sizes_of_probe(entries)
        self.probed = yield from probe_link(prefix, sizes, self._random_bytes, self._connections)
        self._pinged_at = yield from now()
        self._trips = deque([self.probed.trip], KEPT_TIMES)
        self._transfers.clear()

    def exchange_ends(
        self, ahead: AheadTimes, link_seconds: float, body_bytes: int
    ) -> StoreCoroutine[None]:
        """Takes the times of an exchange, and now and then times a round trip."""
        if self._is_listener:
            return
        time = yield from now()
        seconds = ahead.hidden + max(0.0, link_seconds - self.trip)
        per_byte = seconds / body_bytes
        if body_bytes < MIN_TIMED_BYTES and seconds < MIN_TIMED_SECONDS:
            per_byte = min(per_byte, self.probed.up)
        overlap = HiddenTransfer(ahead.window, ahead.hidden / seconds if seconds else 0.0)
        transfers = self._transfers
        transfers.append(TimedTransfer(per_byte, overlap, time))
        while len(transfers) > KEPT_TIMES and transfers[0].time < time - KEPT_SECONDS:
            transfers.popleft()
        if time - self._pinged_at > max(MIN_PING_INTERVAL, self.trip / PING_SHARE):
            yield from get(f"{PROBES}/ping")
            self._pinged_at = yield from now()
            self._trips.append(self._pinged_at - time)
