"""The demo's link, which is the same for thinwire and for DDP.

Bytes cross loopback. The receiving process then holds each message back until a link of the given
rate would have delivered it. No relay takes CPU time from either method, and no root is needed.
"""

from __future__ import annotations

import math
import time

from thinwire.base.link import Link, Port

LATENCY = 0.0001
"""The seconds from one machine to the other."""


class PacedLink:
    """One direction of a link that carries so many bits per second, headers included."""

    def __init__(self, bandwidth: float) -> None:
        self._link = Link(None if math.isinf(bandwidth) else bandwidth, LATENCY)
        self._port = Port()

    def arrival(self, departure: float, nbytes: int) -> float:
        """Returns when a message arrives, by `time.monotonic`. Call it in the order of sending."""
        return self._port.serve(departure, self._link.seconds(nbytes)) + LATENCY


def sleep_until(moment: float) -> None:
    """Returns once `time.monotonic` has reached a moment."""
    if (seconds := moment - time.monotonic()) > 0:
        time.sleep(seconds)
