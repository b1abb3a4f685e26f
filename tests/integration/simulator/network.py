"""Links with a bandwidth and a latency. Transfers that use one link share it equally."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass

from tests.integration.simulator.scheduler import Scheduler

OVERHEAD = 1.045
"""Bytes on the link for each byte of data: TCP/IP and Ethernet add 66 to every 1448."""
ACKS = 0.022
"""Bytes that go back for each of these: TCP acknowledges every second packet."""
ENVELOPE = 150
"""Bytes of a request or an answer without its data."""
SMALL = 1 << 14
"""A message of up to so many bytes does not wait for its share of the link."""


@dataclass(eq=False)
class Link:
    """One machine's link. `rate` is in bytes a second each way, and `latency` is one way."""

    rate: float = math.inf
    latency: float = 0.0
    slowdown: float = 1.0
    is_stalled: bool = False
    sent: float = 0.0
    received: float = 0.0

    @property
    def capacity(self) -> float:
        return 0.0 if self.is_stalled else self.rate / self.slowdown


@dataclass(eq=False)
class Transfer:
    """Bytes on their way from one link to another."""

    source: Link
    target: Link
    size: float
    on_done: Callable[[], None]
    moved: float = 0.0
    rate: float = 0.0
    has_latency: bool = True


def latency(source: Link, target: Link) -> float:
    return 0.0 if source is target else source.latency + target.latency


class Network:
    """Moves all transfers forward whenever one begins or ends, or a link changes."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._transfers: list[Transfer] = []
        self._updated = 0.0
        self._version = 0

    def seconds_of_small(self, source: Link, target: Link, size: float) -> float:
        """Counts a small message, and returns how long it takes."""
        if source is target:
            return 1e-4
        size += ENVELOPE
        source.sent += size
        target.received += size
        return latency(source, target) + size / min(source.rate, target.rate)

    def send(
        self, source: Link, target: Link, size: float, on_done: Callable[[], None]
    ) -> Transfer:
        transfer = Transfer(source, target, OVERHEAD * size, on_done)
        if size <= SMALL or source is target:
            self._scheduler.after(self.seconds_of_small(source, target, size), on_done)
        else:
            self.update()
            self._transfers.append(transfer)
            self.update()
        return transfer

    def stream(
        self, source: Link, target: Link, size: float, on_done: Callable[[], None]
    ) -> Transfer:
        """Like `send`, but it is done when the last byte has left."""
        transfer = Transfer(source, target, OVERHEAD * size, on_done, has_latency=False)
        self._transfers.append(transfer)
        # Many begin at the same time, and one update serves them all.
        self._version += 1
        version = self._version
        self._scheduler.after(0.0, lambda: version == self._version and self.update())
        return transfer

    def cancel(self, transfer: Transfer) -> None:
        self.update()
        if transfer in self._transfers:
            self._transfers.remove(transfer)
            self.update()

    def update(self) -> None:
        """Counts what has moved since the last call, and shares the links anew."""
        elapsed = self._scheduler.now - self._updated
        self._updated = self._scheduler.now
        for transfer in list(self._transfers):
            moved = min(transfer.rate * elapsed, transfer.size - transfer.moved)
            transfer.moved += moved
            transfer.source.sent += moved
            transfer.target.received += moved
            transfer.target.sent += ACKS * moved
            transfer.source.received += ACKS * moved
            if transfer.size - transfer.moved <= 1e-6 * transfer.rate:
                self._transfers.remove(transfer)
                seconds = latency(transfer.source, transfer.target) if transfer.has_latency else 0.0
                self._scheduler.after(seconds, transfer.on_done)
        sending = Counter(transfer.source for transfer in self._transfers)
        receiving = Counter(transfer.target for transfer in self._transfers)
        next_end = math.inf
        for transfer in self._transfers:
            up = transfer.source.capacity / sending[transfer.source]
            down = transfer.target.capacity / receiving[transfer.target]
            transfer.rate = min(up, down)
            if transfer.rate:
                next_end = min(next_end, (transfer.size - transfer.moved) / transfer.rate)
        self._version += 1
        version = self._version
        if next_end < math.inf:
            self._scheduler.after(next_end, lambda: version == self._version and self.update())
