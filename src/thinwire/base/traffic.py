"""Counts the bytes that cross a machine's link, as its network interface and its provider do."""

from __future__ import annotations

import copy
import math
import sys
import threading
from collections.abc import Callable, Iterable
from threading import Lock

from thinwire.base.store import Store
from thinwire.base.system import REAL, System

HEADERS = 66 / 1448
"""The bytes of Ethernet, IP and TCP headers per payload byte of a full packet."""
ACKS = HEADERS / 2
"""The bytes of acknowledgements per payload byte: TCP acknowledges every second packet."""
REQUEST = 800
RESPONSE = 400
LISTED_NAME = 250
"""The approximate bytes of a call to an object store: its signed request, the headers of its
response, and each entry of a listing."""
BURST_SECONDS = 0.02
"""The seconds of unused time that a capped link can save up, to make up for late wake-ups."""
SMALL_MESSAGE = 1 << 11


class Throttle:
    """Keeps one direction of a link within a rate, by making its callers wait.

    Args:
        limit: bits per second, including packet headers; None for no limit.
        system: provides the clock.
    """

    def __init__(self, limit: float | None = None, system: System = REAL) -> None:
        self._limit = limit
        self._system = system
        self._busy_until = -math.inf
        self._lock = Lock()

    def bytes_in(self, seconds: float) -> int:
        """Returns how many bytes may pass in `seconds`, but at least twice `SMALL_MESSAGE`."""
        if self._limit is None:
            return sys.maxsize
        return max(2 * SMALL_MESSAGE, int(seconds * self._limit / 8))

    def wait(self, nbytes: int, began: float | None = None) -> None:
        """Blocks until a link at the limit would have carried `nbytes`; thread-safe.

        Args:
            nbytes: the size of the data, without headers.
            began: the monotonic time at which the transfer began, if it has already happened.
        """
        if self._limit is None:
            return
        now = self._system.monotonic()
        seconds = 8 * (1 + HEADERS) * nbytes / self._limit
        with self._lock:
            start = max(self._busy_until, (now if began is None else began) - BURST_SECONDS)
            done = self._busy_until = start + seconds
        # A heartbeat or a reply is counted, but overtakes a long transfer of another thread.
        if nbytes > SMALL_MESSAGE and done > now:
            self._system.sleep(done - now)


class Traffic:
    """Bytes sent and received so far. The data is counted; the packets' headers are estimated.

    Args:
        limit: the user's cap on each direction, in bits per second; None for no cap.

    Attributes:
        up, down: the throttles on which senders and receivers wait.
        on_count: is called with the result of `on_link` when it grows, from one thread at a time.
    """

    def __init__(self, limit: float | None = None) -> None:
        self.up = Throttle(limit)
        self.down = Throttle(limit)
        self.on_count: Callable[[int, int], None] | None = None
        self._sent = 0
        self._received = 0
        self._lock = Lock()

    def add(self, sent: int = 0, received: int = 0) -> None:
        """Counts data; any thread may call this."""
        with self._lock:
            self._sent += sent
            self._received += received
            if (notify := self.on_count) is not None:
                notify(*self.on_link())

    def send(self, nbytes: int) -> None:
        """Counts a message that is about to leave, and waits for the cap."""
        self.add(sent=nbytes)
        self.up.wait(nbytes)

    def receive(self, nbytes: int) -> None:
        """Counts a message that has arrived, and waits for the cap."""
        self.add(received=nbytes)
        self.down.wait(nbytes)

    def on_link(self) -> tuple[int, int]:
        """Returns the bytes sent and received, with headers and acknowledgements.

        Example:
            >>> traffic = Traffic()
            >>> traffic.add(sent=1448 * 1000)
            >>> traffic.on_link()
            (1514000, 33000)
        """
        sent = (1 + HEADERS) * self._sent + ACKS * self._received
        received = (1 + HEADERS) * self._received + ACKS * self._sent
        return round(sent), round(received)


class LinkMeter:
    """Divides the bytes on a machine's link among its trainings, such as the phases of a run.

    Args:
        read: returns the bytes that the machine has sent and received so far.
    """

    def __init__(self, read: Callable[[], tuple[int, int]]) -> None:
        self._read = read
        self._own = (0, 0)
        # The bytes that all trainings have claimed; all meters of one link share this list.
        self._claimed = [0, 0]
        self._lock = threading.RLock()

    def for_training(self) -> LinkMeter:
        """Returns the meter of a further training on this link."""
        meter = copy.copy(self)
        meter._own = (0, 0)
        return meter

    def total(self) -> tuple[int, int]:
        """Returns all bytes sent and received."""
        return self._read()

    def claim(self) -> tuple[int, int]:
        """Claims all unclaimed bytes, and returns this training's total bytes sent and received."""
        with self._lock:
            sent, received = self._read()
            own_sent = self._own[0] + sent - self._claimed[0]
            own_received = self._own[1] + received - self._claimed[1]
            self._own = (own_sent, own_received)
            self._claimed[:] = sent, received
            return self._own


class CountedStore(Store):
    """Wraps an object store or shared folder to count its traffic. A port counts its own bytes."""

    def __init__(self, store: Store, traffic: Traffic, is_folder: bool) -> None:
        self._store = store
        self._traffic = traffic
        self._is_folder = is_folder
        self.exclusive = store.exclusive

    def __str__(self) -> str:
        return str(self._store)

    def _count(self, sent: int = 0, received: int = 0) -> None:
        if self._is_folder:  # A network disk's overhead is unknown, and a local disk has none.
            self._traffic.add(sent, received)
        else:
            self._traffic.add(sent + REQUEST, received + RESPONSE)

    def create(self, name: str, data: bytes) -> bool:
        began = REAL.monotonic()
        created = self._store.create(name, data)
        self._count(sent=len(data))
        self._traffic.up.wait(len(data), began)
        return created

    def create_of(self, name: str, pieces: Iterable[bytes | memoryview]) -> bool:
        pieces = tuple(pieces)
        nbytes = sum(map(len, pieces))
        began = REAL.monotonic()
        created = self._store.create_of(name, pieces)
        self._count(sent=nbytes)
        self._traffic.up.wait(nbytes, began)
        return created

    def get(self, name: str) -> bytes | None:
        began = REAL.monotonic()
        data = self._store.get(name)
        self._count(received=len(data or b""))
        self._traffic.down.wait(len(data or b""), began)
        return data

    def names(self, folder: str) -> list[str]:
        names = self._store.names(folder)
        self._count(received=0 if self._is_folder else LISTED_NAME * len(names))
        return names

    def remove(self, names: Iterable[str]) -> None:
        for name in names:
            self._store.remove([name])
            self._count()

    def probe(self, name: str) -> bool:
        self.exclusive = self._store.probe(name)
        return self.exclusive

    def renew(self) -> None:
        self._store.renew()

    def explain(self, error: BaseException) -> str:
        return self._store.explain(error)
