"""Measures a machine's links: first by a probe to the listener, and then by its exchanges.

A *probe* is a short test transfer, and an *exchange* is one step's transfer of gradients. A message
is *due* when it would have arrived over a link of unlimited bandwidth.

A busy host can only lengthen a transfer, so a link is as fast as the quickest recent one.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from thinwire.algorithm.routes import MeasuredLink
from thinwire.base.log import routine
from thinwire.coordination.store.calls import Create, Names, Pause, Remove, StoreCoroutine, now
from thinwire.coordination.store.layout import numbers
from thinwire.coordination.store.link_probe import probe_link
from thinwire.sync.costs.estimates import HiddenTransfer, sizes_of_probe
from thinwire.sync.gradients.widths import gradient_bytes
from thinwire.sync.reducer.frames import LinkReport
from thinwire.transport.peers.messages import Connection, Kind, Message

PROBES = "step-probes"
TURNS = "steps/probing"
TURN_TIMEOUT = 10.0
"""A turn ends after so many seconds without a new transfer. Machines probe in turn, since they
share the listener's link."""
KEPT_TIMES = 5
MIN_TIMED_BYTES = 1 << 16
MIN_TIMED_SECONDS = 0.1
"""A transfer below both of these limits shows how busy the hosts are, not how fast the link is."""


class TimedTransfer(NamedTuple):
    """The timing of one exchange; see `LinkReport` for the fields."""

    per_byte: float
    overlap: HiddenTransfer = HiddenTransfer()
    slowest: int = -1
    per_byte_without: float = 0.0


class LinkTimer:
    """Measures the speed of one machine's links.

    Args:
        is_listener: whether this machine is the listener, which has nothing to probe.
        random_bytes: returns the given number of random bytes.
        connections: returns how often the store has connected.

    Attributes:
        probed: the result of the last probe.
    """

    def __init__(
        self,
        is_listener: bool,
        random_bytes: Callable[[int], bytes],
        connections: Callable[[], int],
    ) -> None:
        self.probed = MeasuredLink(0.0, 0.0, 0.0)
        self._is_listener = is_listener
        self._random_bytes = random_bytes
        self._connections = connections
        self._transfers: deque[TimedTransfer] = deque(maxlen=KEPT_TIMES)
        self._bits = 0.0

    def report(self, connections: Mapping[int, Connection], trips: int) -> LinkReport:
        """Returns the measured part of a report, for a step with `trips` round trips."""
        # Transfers compare by their first field, `per_byte`.
        quickest = min(self._transfers, default=TimedTransfer(self.probed.up))
        other_connections = [
            connection for machine, connection in connections.items() if machine != quickest.slowest
        ]
        return LinkReport(
            latency=trips
            * max((connection.trip for connection in connections.values()), default=0.0),
            per_byte=quickest.per_byte,
            overlap_seconds=quickest.overlap.seconds,
            overlap_share=quickest.overlap.share,
            slowest=quickest.slowest,
            latency_without=trips
            * max((connection.trip for connection in other_connections), default=0.0),
            per_byte_without=quickest.per_byte_without,
        )

    def probe(self, entries: int) -> StoreCoroutine[None]:
        """Measures the link to the listener again, for a gradient with `entries` elements."""
        self._transfers.clear()
        if self._is_listener:
            return
        prefix = f"{PROBES}/{self._random_bytes(4).hex()}"
        sizes = sizes_of_probe(entries)
        turn = yield from _await_turn()
        self.probed = yield from probe_link(prefix, sizes, self._random_bytes, self._connections)
        yield Remove((turn,))

    def exchange_ends(
        self,
        received: Sequence[Message],
        connections: Mapping[int, Connection],
        entries: int,
        bits: float,
    ) -> None:
        """Times an exchange by its messages.

        Args:
            received: the messages from the other members.
            connections: the connections to those members.
            entries: the number of elements in the gradient.
            bits: the gradient's width.
        """
        # Only gradient data can time a link. Frames hold a step's metadata, and are too small.
        if not any(
            message.tag.kind != Kind.FRAME and len(message.data) > 1 for message in received
        ):
            return
        seconds = _busy_seconds(received)
        all_ready_at = _end_of_backward(received)
        window = max(0.0, all_ready_at - min(message.due for message in received))
        share = _busy_seconds(received, until=all_ready_at) / seconds if seconds else 0.0

        def wait_for(machine: int) -> float:
            machine_messages = (message for message in received if message.author == machine)
            return connections[machine].trip + _busy_seconds(machine_messages)

        remote_machines = (
            m for m, connection in connections.items() if not connection.leads_to_listener
        )
        slowest = max(remote_machines, key=wait_for, default=-1)
        seconds_without = _busy_seconds(
            message for message in received if message.author != slowest
        )
        body_bytes = gradient_bytes(entries, bits)
        per_byte = seconds / body_bytes
        if body_bytes < MIN_TIMED_BYTES and seconds < MIN_TIMED_SECONDS:
            per_byte = min(per_byte, self.probed.up)
        overlap = HiddenTransfer(window, share)
        if bits != self._bits:  # A rate limiter's burst makes a small gradient seem quicker.
            self._bits = bits
            self._transfers.clear()
        self._transfers.append(
            TimedTransfer(per_byte, overlap, slowest, seconds_without / body_bytes)
        )


def _end_of_backward(received: Sequence[Message]) -> float:
    """Returns the time until which the other members' backward passes have hidden the transfer.

    This machine's own pass must not count: it may end later only because the link has delayed its
    start. Nor must the time between a member's last bucket and its frame. Links are timed around
    reviews, whose reports delay the frames, so wider gradients would seem to be free.
    """
    frame_dues = {m.author: m.due for m in received if m.tag.kind == Kind.FRAME}
    buckets = (message for message in received if message.tag.kind != Kind.FRAME)
    # An owner sends its last sums after its frame.
    early_dues = (m.due for m in buckets if m.due <= frame_dues.get(m.author, -math.inf))
    return max(early_dues, default=-math.inf)


def _busy_seconds(messages: Iterable[Message], until: float = math.inf) -> float:
    """Returns the seconds for which any message was on a link, excluding waits for its author."""
    seconds = 0.0
    free_at = -math.inf
    for due, arrived in sorted((message.due, min(until, message.arrived)) for message in messages):
        seconds += max(0.0, arrived - max(due, free_at))
        free_at = max(free_at, arrived)
    return seconds


def _await_turn() -> StoreCoroutine[str]:
    """Takes a ticket, and returns its name once all earlier tickets are gone."""
    while True:
        ticket = 1 + max(numbers((yield Names(TURNS))), default=0)
        if (yield Create(f"{TURNS}/{ticket}", b"")):
            break
    since: dict[int, float] = {}
    probe_objects: set[str] = set()
    log_at = (yield from now()) + 2 * TURN_TIMEOUT
    while (first_ticket := min(numbers((yield Names(TURNS))), default=ticket)) < ticket:
        since.setdefault(first_ticket, (yield from now()))
        time = yield Pause(TURN_TIMEOUT / 100)
        if time > log_at:
            log_at = math.inf
            routine("waiting for other machines to measure their links to the listener")
        if time - since[first_ticket] <= TURN_TIMEOUT:
            continue
        # A probe that began beside a slow one would be slow, too, and so would all later ones.
        new_objects = {*(yield Names(PROBES))} - probe_objects
        probe_objects |= new_objects
        if new_objects:
            since[first_ticket] = time
        else:
            yield Remove((f"{TURNS}/{first_ticket}",))
    return f"{TURNS}/{ticket}"
