"""The way that a round's updates take, and what that puts on each link.

Between peers each worker sends to the others. Through a store each uploads one update, and
downloads N - 1. The machines of a listener are peers, but it relays between those that cannot reach
each other. So its link carries N - 1 updates at best, and (N - 1)^2 at worst.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, NamedTuple

from thinwire.algorithm.waits import Wait

RouteKind = Literal["peers", "listener", "bucket", "folder"]
LISTENER_TRIPS = 2
STORE_TRIPS = 11
"""The round trips of a round. A listener pushes updates, while a store is asked and listed."""
POLLING = 1.125
"""A machine that polls a store finds each object a little after it is there."""
TWO_WAY = 0.1
"""A probe measures one direction at a time. If both are full, TCP's acknowledgements queue behind
data, and a transfer takes longer by about this share: less with BBR, and twice that with Reno."""
SHARDED_UPDATES = 4
"""What `Sharded` puts on a link, in updates: its own, and a mean of three times the bytes."""


class MeasuredLink(NamedTuple):
    """A machine's link to its run's store.

    Args:
        trip: the seconds of a round trip.
        up, down: the seconds for each byte that it sends, and that it receives.
    """

    trip: float
    up: float
    down: float


class Route(NamedTuple):
    """How N workers exchange their updates.

    Args:
        kind: directly, or through which kind of store.
        N: the number of workers.
        is_sharded: whether each peer averages a part of the model.
        relayed: the pairs between which the listener relays.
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
        """The updates that a worker receives in a round."""
        return SHARDED_UPDATES * (self.N - 1) / self.N if self.is_sharded else self.N - 1

    @property
    def sent(self) -> float:
        """The updates that it sends, unless it is the listener."""
        return self.received if self.kind in ("peers", "listener") else 1

    @property
    def busiest(self) -> float:
        """The updates on the busiest link, in one direction."""
        return self.received + 2 * self.relayed

    def wait(self, links: Sequence[MeasuredLink]) -> Wait:
        """Returns the wait of a round through a store, for each byte of one update.

        Args:
            links: of the machines that are not the listener; at least one.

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
        others = self.N - 1
        if self.kind != "listener":
            return Wait(STORE_TRIPS * trip, POLLING * (up + others * down))
        # The listener's link is at least as fast as the quickest download from it.
        at_listener = self.busiest * min(link.down for link in links)
        sending = (others - 2 * self.relayed / max(1, others)) * up
        at_others = max(sending, others * down) + TWO_WAY * min(sending, others * down)
        return Wait(LISTENER_TRIPS * trip, max(at_listener, at_others))
