"""The connections of one run: one Gloo group, or several on a high-latency link.

One TCP connection carries at most its send buffer in a round trip, by default 4 MiB: 110 Mbit/s at
300 ms. It also starts slowly after each pause, and one lost packet halves its speed. A Gloo group
has one connection for each pair of ranks. So on a high-latency link a run has several groups, its
lanes, and messages take them in turn.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from thinwire.base import host
from thinwire.base.link import FAR
from thinwire.errors import ALL, PeerLost, RoundTimeout, TransportError
from thinwire.transport.ranks.board import Board, BoardStore, in_thread
from thinwire.transport.ranks.lines import LINES, Peers

STREAMS = 8
"""A rank's total number of connections on a high-latency link, unless it has more peers."""
ENDING, MEASURING = 1, 2
"""The tags of a message that is never sent, and of the messages that measure the link."""
SHORT = 256
"""The maximum size in bytes of a message that measures the link."""
MOST_ADDRESSES = 4


@dataclass(eq=False)
class Lanes:
    """The Gloo groups that carry one run's frames, and what is known of the link below them.

    Args:
        groups: Gloo groups of the same ranks, one for each lane.
        trip: seconds of the longest round trip between two ranks, equal on all; 0 if unknown.
        peers: the other machines.
        stores: the groups' stores, which a group may use for as long as it exists.
    """

    groups: list[Any]
    trip: float = 0.0
    peers: Peers = field(default_factory=lambda: Peers(0, {}))
    stores: list[BoardStore] = field(default_factory=list)

    @property
    def far(self) -> bool:
        """Whether the link is high-latency: its round trip takes at least `FAR` seconds."""
        return self.trip >= FAR

    def measure(self, ranks: Sequence[int]) -> None:
        """Finds the other machines and agrees on the round trip; all ranks must call this.

        Args:
            ranks: the number by which the log names each rank.
        """
        group = self.groups[0]
        # Both receives are posted at once, so that the second exchange takes half a round trip.
        first, second = _AllToAll(group), _AllToAll(group)
        connections = LINES.keep_alive()
        own = sorted({each.local for each in connections})[:MOST_ADDRESSES]
        trips: dict[str, float] = {}
        for each in connections:
            trips[each.remote] = min(each.trip, trips.get(each.remote, each.trip))
        reached = {rank: trips.keys() & set(theirs) for rank, theirs in first.send(own).items()}
        addresses = {ranks[rank]: sorted(found) for rank, found in reached.items() if found}
        longest = max((min(trips[a] for a in found) for found in addresses.values()), default=0.0)
        self.trip = max([longest, *second.send(longest).values()])
        self.peers = Peers(ranks[group.rank()], addresses)
        LINES.watch(self.peers)

    def close(self) -> None:
        """Closes all connections, which ends the waits of any thread here and on other ranks."""
        for group in self.groups:
            # Gloo's `abort` ends no wait, but a wait that times out ends all others of its group.
            other, nothing = int(group.rank() == 0), host.empty(1, torch.uint8)
            with suppress(RuntimeError):
                group.recv([nothing], other, ENDING).wait(timedelta(milliseconds=1))


def lanes_of(N: int) -> int:
    """Returns how many connections each pair of N ranks has on a high-latency link."""
    return max(1, STREAMS // (N - 1))


def connect(
    board: Board, rank: int, ranks: Sequence[int], options: Any, timeout: timedelta
) -> Lanes:
    """Connects this rank with all others; all of them must call this.

    Args:
        board: a new board, on which the ranks exchange their addresses.
        rank: this rank's index in `ranks`.
        ranks: the global ranks.
        options: Gloo's group options, with the network device and the timeout.
        timeout: how long to wait for the others' addresses.

    Raises:
        TransportError: a rank cannot be reached.
    """
    count = lanes_of(len(ranks))
    stores = [BoardStore(board, f"{lane}/", timeout) for lane in range(count)]

    def lane(store: BoardStore) -> Any:
        return or_peer_lost(ALL, dist.ProcessGroupGloo, store, rank, len(ranks), options)

    lanes = Lanes([lane(stores[0])], stores=stores)
    lanes.measure(ranks)
    if lanes.far:
        # In parallel, since each group takes some round trips to connect.
        others = [in_thread(lane, store) for store in stores[1:]]
        lanes.groups += [other.result() for other in others]
    return lanes


def or_peer_lost[R](rank: int, call: Callable[..., R], *arguments: Any) -> R:
    """Runs a backend call and returns its result; a failure raises an error that names `rank`."""
    try:
        return call(*arguments)
    except RuntimeError as error:
        why = reason_of(error)
        # Gloo writes "timed out", and NCCL how long it ran "before timing out".
        if "timed out" in why.lower() or "timing out" in why:
            raise RoundTimeout(rank, why) from error
        if rank == ALL:
            raise TransportError(f"lost one of the ranks: {why}") from error
        raise PeerLost(rank, why) from error


def reason_of(error: BaseException) -> str:
    """Returns a backend error's message, without Gloo's source line and its general advice.

    Example:
        >>> reason_of(RuntimeError("[gloo/pair.cc:5] Read error. This is typically caused by ..."))
        'Read error'
    """
    first = (str(error).splitlines() or ["no reason given"])[0]
    return re.sub(r"^\[\S+:\d+\] |\.? This is typically caused by.*", "", first)


class _AllToAll:
    """An exchange of short JSON messages among all ranks; creating it posts the receives."""

    def __init__(self, group: Any) -> None:
        self._group = group
        others = [rank for rank in range(group.size()) if rank != group.rank()]
        self._rooms = {rank: host.empty(SHORT, torch.uint8).fill_(ord(" ")) for rank in others}
        self._works = [
            (rank, or_peer_lost(rank, group.recv, [room], rank, MEASURING))
            for rank, room in self._rooms.items()
        ]

    def send(self, own: Any) -> dict[int, Any]:
        """Sends this rank's message, and returns the others' by rank."""
        message = torch.frombuffer(bytearray(json.dumps(own).encode()), dtype=torch.uint8)
        for rank in self._rooms:
            sent = or_peer_lost(rank, self._group.send, [message], rank, MEASURING)
            self._works.append((rank, sent))
        for rank, work in self._works:
            or_peer_lost(rank, work.wait)
        return {rank: json.loads(bytes(room.tolist())) for rank, room in self._rooms.items()}
