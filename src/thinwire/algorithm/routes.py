"""The route of a round's updates, and the traffic that it puts on each link.

Between peers, each worker sends to all others. Through a store, each worker uploads one update and
downloads N - 1. The listener is the machine that the others connect to. The machines are peers, but
the listener relays between those that cannot reach each other. So its link carries N - 1 updates at
best, and (N - 1)^2 at worst.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, NamedTuple

from thinwire.algorithm.waits import Wait

RouteKind = Literal["peers", "listener", "bucket", "folder"]
LISTENER_TRIPS = 2
STORE_TRIPS = 11
"""The number of round trips per round. A listener pushes updates, but a store must be polled."""
POLLING = 1.125
"""The factor on transfer times for polling, which finds each object a little after it arrives."""
TWO_WAY = 0.1
"""A probe measures one direction at a time. If both are saturated, TCP's acknowledgements queue
behind data, and a transfer takes longer by about this fraction: less with BBR, twice with Reno."""
SHARDED_UPDATES = 4
"""The traffic of `Sharded` on a link, in updates: one update, plus a mean three times as large."""


class MeasuredLink(NamedTuple):
    """A machine's link to its run's store.

    Args:
        trip: the round-trip time in seconds.
        up, down: the seconds per byte sent, and per byte received.
    """

    trip: float
    up: float
    down: float


class Route(NamedTuple):
    """How N workers exchange their updates.

    Args:
        kind: "peers" for direct connections, or else the kind of store.
        N: the number of workers.
        is_sharded: whether each peer averages a part of the model.
        relayed: the number of pairs of machines between which the listener relays.
    """

    kind: RouteKind
    N: int
    is_sharded: bool = False
    relayed: int = 0

    @property
    def is_billed(self) -> bool:
        """Whether a provider may charge for each byte."""
        return self.kind == "bucket"

    @property
    def received(self) -> float:
        """The number of updates that a worker receives per round."""
        return SHARDED_UPDATES * (self.N - 1) / self.N if self.is_sharded else self.N - 1

    @property
    def sent(self) -> float:
        """The number of updates that a worker other than the listener sends per round."""
        return self.received if self.kind in ("peers", "listener") else 1

    @property
    def busiest(self) -> float:
        """The number of updates per round on the busiest link, in one direction."""
        return self.received + 2 * self.relayed

    def wait(self, links: Sequence[MeasuredLink]) -> Wait:
        """Returns the latency of a round through a store, and its time per byte of one update.

        Args:
            links: the links of all machines except the listener; at least one.

        Example:
            >>> link = MeasuredLink(trip=0.25, up=1.0, down=1.0)
            >>> [round(Route("listener", N).wait([link]).per_byte, 1) for N in (2, 4)]
            [1.1, 3.3]
            >>> Route("listener", 4, relayed=3).wait([link]).per_byte
            9.0
            >>> [Route("bucket", N).wait([link]).per_byte for N in (2, 4)]
            [2.25, 4.5]
        """
        trip = max(link.trip for link in links)
        up = max(link.up for link in links)
        down = max(link.down for link in links)
        peers = self.N - 1
        if self.kind != "listener":
            return Wait(STORE_TRIPS * trip, POLLING * (up + peers * down))
        # The listener's link is at least as fast as the quickest download from it.
        listener_time = self.busiest * min(link.down for link in links)
        upload_time = (peers - 2 * self.relayed / max(1, peers)) * up
        peer_time = max(upload_time, peers * down) + TWO_WAY * min(upload_time, peers * down)
        return Wait(LISTENER_TRIPS * trip, max(listener_time, peer_time))
