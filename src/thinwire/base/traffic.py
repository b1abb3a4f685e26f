"""Counts the bytes that cross a machine's link, as its network interface and its provider do."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from threading import Lock

from thinwire.base.store import Store

HEADERS = 66 / 1448
"""What Ethernet, IP and TCP add to each byte of a full packet."""
ACKS = HEADERS / 2
"""What flows back for each byte: TCP acknowledges every second packet."""
REQUEST = 800
RESPONSE = 400
LISTED_NAME = 250
"""About the bytes of a call to an object store: its signed request, the headers of its response,
and each entry of a listing."""


class Traffic:
    """Bytes sent and received so far. The data is counted; the packets' headers are estimated."""

    def __init__(self) -> None:
        self._sent = 0
        self._received = 0
        self._lock = Lock()

    def add(self, sent: int = 0, received: int = 0) -> None:
        """Counts data; any thread may call this."""
        with self._lock:
            self._sent += sent
            self._received += received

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
        self._reported = (0, 0)

    def since_last_report(self) -> tuple[int, int]:
        """Returns the bytes sent and received that no training has reported at its end."""
        sent, received = self._read()
        return sent - self._reported[0], received - self._reported[1]

    def report(self) -> tuple[int, int]:
        """Like `since_last_report`, for a training that has ended."""
        sent, received = self.since_last_report()
        self._reported = (self._reported[0] + sent, self._reported[1] + received)
        return sent, received


class CountedStore(Store):
    """A bucket or a shared folder, whose calls are counted. A port counts its own messages."""

    def __init__(self, store: Store, traffic: Traffic, is_folder: bool) -> None:
        self._store = store
        self._traffic = traffic
        self._is_folder = is_folder
        self.exclusive = store.exclusive

    def __str__(self) -> str:
        return str(self._store)

    def _count(self, sent: int = 0, received: int = 0) -> None:
        if self._is_folder:  # What a network disk adds is not known, and a local one adds nothing.
            self._traffic.add(sent, received)
        else:
            self._traffic.add(sent + REQUEST, received + RESPONSE)

    def create(self, name: str, data: bytes) -> bool:
        created = self._store.create(name, data)
        self._count(sent=len(data))
        return created

    def create_of(self, name: str, pieces: Iterable[bytes | memoryview]) -> bool:
        pieces = tuple(pieces)
        created = self._store.create_of(name, pieces)
        self._count(sent=sum(map(len, pieces)))
        return created

    def get(self, name: str) -> bytes | None:
        data = self._store.get(name)
        self._count(received=len(data or b""))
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
