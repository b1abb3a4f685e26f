"""Measures a machine's links: first by a probe to the listener, and then by its exchanges.

A busy host can only lengthen a transfer. So a link is as fast as the quickest recent one, and a
transfer whose duration the host's own delays could explain is no reason for fewer than 4 bits.

A rate limiter lets a burst pass at full speed. Its link seems fast once the gradients are small,
and the run would return to a width that is too slow. So if narrow gradients are at once much
quicker per byte than the wider ones before them, the wider ones' speed counts for a while.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from thinwire.algorithm.routes import MeasuredLink
from thinwire.base.log import LOG
from thinwire.coordination.store.calls import Create, Names, Pause, Remove, StoreCoroutine, now
from thinwire.coordination.store.layout import numbers
from thinwire.coordination.store.link_probe import probe_link
from thinwire.sync.costs.admission import PROBE_ERROR
from thinwire.sync.costs.choice import MIN_RECOVERY, SAFE_BITS, HiddenTransfer, sizes_of_probe
from thinwire.sync.gradients.widths import gradient_bytes
from thinwire.sync.reducer.frames import LinkReport
from thinwire.transport.peers.messages import Connection, Kind, Message

PROBES = "step-probes"
TURNS = "steps/probing"
TURN_TIMEOUT = 10.0
"""The maximum seconds of a turn. Machines probe in turn, since they share the listener's link."""
KEPT_TIMES = 5
KEPT_SECONDS = 5.0
"""The recent transfers number at least `KEPT_TIMES`, and cover at least `KEPT_SECONDS`."""
MIN_TIMED_BYTES = 1 << 16
MIN_TIMED_SECONDS = 0.1
"""A transfer below both of these limits shows how busy the hosts are, not how fast the link is."""
BURST_SECONDS = 300.0
"""The seconds for which a wider gradient's transfer counts. Then the run may try that width again,
so this must be less than `MIN_SLOW_SECONDS`, after which it would turn to local steps for good."""
WAKE_UPS_OF_MESSAGE = 2
"""The number of times that a message may wait for a core: once on each host."""


class TimedTransfer(NamedTuple):
    """The timing of one exchange, which began at `time`; see `LinkReport` for the other fields."""

    per_byte: float
    time: float = 0.0
    overlap: HiddenTransfer = HiddenTransfer()
    slowest: int = -1
    per_byte_without: float = 0.0
    is_host_busy: bool = False


class LinkTimer:
    """Measures the speed of one machine's links.

    Args:
        is_listener: whether this machine is the listener, which has nothing to probe.
        random_bytes: returns the given number of random bytes.
        connections: returns how often the store has connected.

    Attributes:
        probed: the result of the last probe.
        has_failed_steps: whether real steps have shown the link to be too slow.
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
        self._exchanges = 0
        # Pairs of an exchange count and a transfer, which is dropped once a later one is quicker.
        self._quickest: deque[tuple[int, TimedTransfer]] = deque()
        self._bits = 0.0
        # The quickest transfer at an earlier, wider width, while the link may be passing bursts.
        self._wider: TimedTransfer | None = None

    @property
    def promised(self) -> MeasuredLink:
        """The link speed reported to a leader. A failed link loses the benefit of the doubt."""
        factor = PROBE_ERROR if self.has_failed_steps else 1.0
        return self.probed._replace(up=factor * self.probed.up, down=factor * self.probed.down)

    def report(self, connections: Mapping[int, Connection], trips: int) -> LinkReport:
        """Returns the measured part of a report, for a step with `trips` round trips."""
        quickest = self._quickest[0][1] if self._quickest else TimedTransfer(self.probed.up)
        if self._wider is not None and self._wider.per_byte > quickest.per_byte:
            quickest = self._wider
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
            is_host_busy=quickest.is_host_busy,
        )

    def probe(self, entries: int) -> StoreCoroutine[None]:
        """Measures the link to the listener again, for a gradient with `entries` elements."""
        self._quickest.clear()
        self._wider = None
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
        start_time: float,
        entries: int,
        bits: float,
    ) -> None:
        """Times an exchange by its messages.

        Args:
            received: the messages from the other members.
            connections: the connections to those members.
            start_time: the time at which this machine's gradient was ready.
            entries: the number of elements in the gradient.
            bits: the gradient's width.
        """
        if not any(
            message.tag.kind != Kind.FRAME and len(message.data) > 1 for message in received
        ):
            return
        seconds = _busy_seconds(received)
        all_ready_at = max(
            start_time, *(message.due for message in received if message.tag.kind == Kind.FRAME)
        )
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
        # Connections wait in parallel, but the messages of one connection wait in sequence.
        messages = len(received) / max(1, len(connections))
        host_delay = max(
            (connection.host_delay for connection in connections.values()), default=0.0
        )
        is_busy = seconds < WAKE_UPS_OF_MESSAGE * messages * host_delay
        overlap = HiddenTransfer(window, share)
        if bits != self._bits:
            self._width_changes(bits)
        self._add(
            TimedTransfer(
                per_byte, start_time, overlap, slowest, seconds_without / body_bytes, is_busy
            )
        )

    def _width_changes(self, bits: float) -> None:
        if bits >= min(SAFE_BITS, self._bits):
            self._wider = None
        elif self._wider is None and self._quickest:
            self._wider = self._quickest[0][1]
        if min(bits, self._bits) < SAFE_BITS:
            self._quickest.clear()
            self._exchanges = 0
        self._bits = bits

    def _add(self, transfer: TimedTransfer) -> None:
        self._exchanges += 1
        quickest = self._quickest
        while quickest and quickest[-1][1].per_byte >= transfer.per_byte:
            quickest.pop()
        quickest.append((self._exchanges, transfer))
        while (
            quickest[0][0] <= self._exchanges - KEPT_TIMES
            and quickest[0][1].time < transfer.time - KEPT_SECONDS
        ):
            quickest.popleft()
        if (wider := self._wider) is not None:
            is_as_slow = MIN_RECOVERY * quickest[0][1].per_byte > wider.per_byte
            has_no_bursts = self._exchanges == KEPT_TIMES and is_as_slow
            if has_no_bursts or transfer.time > wider.time + BURST_SECONDS:
                self._wider = None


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
    log_at = (yield from now()) + 2 * TURN_TIMEOUT
    while (first_ticket := min(numbers((yield Names(TURNS))), default=ticket)) < ticket:
        since.setdefault(first_ticket, (yield from now()))
        time = yield Pause(TURN_TIMEOUT / 100)
        if time > log_at:
            log_at = math.inf
            LOG.info("waiting for other machines to measure their links to the listener")
        if time - since[first_ticket] > TURN_TIMEOUT:
            yield Remove((f"{TURNS}/{first_ticket}",))
    return f"{TURNS}/{ticket}"
