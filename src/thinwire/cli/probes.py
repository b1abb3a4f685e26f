"""Measures one direction of a link: connectivity, MTU, round-trip time, speed and packet loss.

This module uses plain sockets and no torch. The caller sends and a `Listener` answers. All tests
except the packet loss count use TCP, as training does, so they are also correct on a link that
drops ICMP or UDP.
"""

from __future__ import annotations

import contextlib
import os
import select
import socket
import statistics
import struct
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial

from thinwire.base.link import PACKET, SEGMENT
from thinwire.base.network import family_of
from thinwire.base.platforms import linux, native
from thinwire.errors import ConfigError

CONNECT = 10.0
"""The connect timeout in seconds, which is long enough to retransmit several lost packets."""
SILENT = 20.0
"""Seconds without any data after which a test connection times out."""
TRIPS = 15
"""The number of one-byte round trips to time. Their median is reported."""
SECONDS = 1.0
"""Seconds per speed test. `TRIPS_MORE` round trips are added to allow for TCP's slow start."""
TRIPS_MORE = 10
LONGEST = 10.0
"""The time limit in seconds for the round trips and for the speed test, whatever the latency."""
MOST_BYTES = 60_000_000
"""The maximum number of bytes that the speed test sends in one direction."""
PIECE = 1 << 18
DATAGRAMS, FEWEST_DATAGRAMS, BURST = 2000, 200, 10
"""The number of packets in the loss test: on most links, on the slowest links, and per burst."""
SIZES = 16
"""The number of packet sizes that are tried at once, on separate connections."""

_ECHO, _PACKET, _SPEED, _COUNT = b"?", b"p", b"s", b"n"
_LENGTH, _NUMBER = struct.Struct("!H"), struct.Struct("!d")
_SMALLEST = 1 + _LENGTH.size


@dataclass(frozen=True)
class Target:
    """The address, port and key of a machine's `Listener`.

    Args:
        address: the machine's address.
        port: the port for both TCP and UDP.
        key: the token that a caller must send first, so that unrelated traffic disturbs no test.
    """

    address: str
    port: int
    key: str


@dataclass(frozen=True)
class Measured:
    """The measurements of one direction of a link.

    Args:
        round_trip_ms: the median round-trip time.
        rate: bits per second, headers included.
        loss: the fraction of packets that did not arrive; None if it cannot be counted.
        counted: the number of UDP packets sent to measure the loss; 0 if the link carries no UDP.
            `loss` is then the fraction that TCP retransmitted, including drops from a full queue.
    """

    round_trip_ms: float
    rate: float
    loss: float | None
    counted: int


class Listener(threading.Thread):
    """Answers the other machines' tests at an address while a `with` statement runs.

    Args:
        address: this machine's address. The system chooses the port, as it does for Gloo.

    Attributes:
        target: the `Target` with which other machines connect to this listener.

    Raises:
        ConfigError: no program can listen at that address.
    """

    def __init__(self, address: str) -> None:
        super().__init__(name="thinwire-doctor", daemon=True)
        try:
            self._socket = socket.create_server((address, 0), family=family_of(address))
        except OSError as error:
            raise ConfigError(
                f"{socket.gethostname()} cannot listen at {address}: {reason(error)}. Give "
                "--master-addr an address that `ip address` shows with `scope global`"
            ) from error
        self.target = Target(address, self._socket.getsockname()[1], os.urandom(8).hex())
        self._datagrams = socket.socket(family_of(address), socket.SOCK_DGRAM)
        with contextlib.suppress(OSError):  # Then no UDP is counted, as behind a firewall.
            self._datagrams.bind((address, self.target.port))
        self._over, self._received = False, 0

    def __enter__(self) -> Listener:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._over = True

    def run(self) -> None:
        """Accepts connections and counts UDP packets until the `with` statement ends."""
        with self._socket, self._datagrams:
            while not self._over:
                # Closing a socket does not wake a thread that waits for it.
                ready = select.select([self._socket, self._datagrams], [], [], 0.2)[0]
                with contextlib.suppress(OSError):
                    if self._datagrams in ready:
                        packet = self._datagrams.recv(1 << 16)
                        self._received += packet.startswith(self.target.key.encode())
                    if self._socket in ready:
                        caller = self._socket.accept()[0]
                        threading.Thread(target=self._answer, args=(caller,), daemon=True).start()

    def _answer(self, connection: socket.socket) -> None:
        # A caller that has seen enough closes the connection.
        with connection, contextlib.suppress(OSError):
            connection.settimeout(SILENT)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if _exactly(connection, len(self.target.key)) != self.target.key.encode():
                return
            while (asked := _exactly(connection, 1)) != _SPEED:
                if asked == _PACKET:
                    _exactly(connection, *_LENGTH.unpack(_exactly(connection, _LENGTH.size)))
                connection.sendall(_NUMBER.pack(self._arrived()) if asked == _COUNT else _ECHO)
            _receive_at_full_speed(connection)

    def _arrived(self) -> int:
        """Returns how many UDP packets have arrived, including any that overflowed the buffer."""
        return self._received + linux.dropped_datagrams(self._datagrams)


def reason(error: OSError) -> str:
    """Returns why a connection failed, in a few words."""
    if isinstance(error, TimeoutError):
        return "no answer"
    # Python adds the arguments of a call in brackets.
    return (error.strerror or str(error)).partition(" (while")[0].lower()


def failure_to_reach(target: Target) -> str | None:
    """Returns why this machine cannot connect to the target, or None if it can."""
    try:
        _called(target).close()
    except OSError as error:
        return reason(error)
    return None


def packet_sizes(target: Target) -> tuple[int, int]:
    """Returns the sizes in bytes of the largest IP packets that arrive and that TCP sends.

    The two are equal on a healthy link, even if a router reports a lower MTU and TCP adapts to it.

    Raises:
        OSError: the link has stopped responding.
    """
    with _called(target) as connection:
        full, headers = _segment(connection), _headers(connection)
        # Let TCP retransmit several times, so that random loss is not mistaken for a size limit.
        arrives = partial(_arrives, target, 1.5 + 4 * min(_trip(connection) for _ in range(2)))
    if arrives(full):
        return full + headers, full + headers
    with ThreadPoolExecutor(2 * SIZES) as pool:

        def largest(sizes: Sequence[int]) -> int:
            answers = list(pool.map(arrives, sizes))
            if all(answer is None for answer in answers):
                raise TimeoutError
            return max((n for n, answer in zip(sizes, answers, strict=True) if answer), default=0)

        low, high = _SMALLEST, full + 1  # Packets of size `low` pass, and of size `high` do not.
        while low < full:
            if high - low > 1:
                sizes = range(high - 1, low, -((high - low) // SIZES + 1))
                low = max(low, largest([*sizes, *sizes]))
                high = min([high, *(size for size in sizes if size > low)])
                continue
            found = largest([low, high] * (SIZES // 2))
            if found == low:
                break
            if not found:
                raise TimeoutError
            low, high = high, full + 1  # That size had only failed because of random loss.
    return low + headers, full + headers


def _arrives(target: Target, wait: float, size: int) -> bool | None:
    """Returns whether a packet with `size` bytes of data arrives; None if connecting fails."""
    try:
        connection = _called(target)
    except OSError:
        return None
    with connection, contextlib.suppress(OSError):
        connection.settimeout(wait)
        connection.sendall((_PACKET + _LENGTH.pack(size - _SMALLEST)).ljust(size))
        return _exactly(connection, 1) == _ECHO
    return False


def measured(target: Target) -> Measured:
    """Measures the link from this machine to the target, which takes a few seconds.

    Raises:
        OSError: the link has stopped responding.
    """
    with _called(target) as connection:
        trips: list[float] = []
        while len(trips) < TRIPS and sum(trips) < LONGEST:
            trips.append(_trip(connection))
        trip = statistics.median(trips)
        rate = _send_at_full_speed(connection, min(SECONDS + TRIPS_MORE * trip, LONGEST))
        resent = _resent(connection)
    sent, arrived = _count_datagrams(target, rate)
    if not arrived:
        return Measured(1000 * trip, rate, resent, 0)
    return Measured(1000 * trip, rate, max(0, sent - arrived) / sent, sent)


def _send_at_full_speed(connection: socket.socket, seconds: float) -> float:
    """Sends data until the receiver reports its measured rate, and returns that rate in bit/s."""
    connection.sendall(_SPEED + _NUMBER.pack(seconds))
    piece, left = memoryview(bytes(PIECE)), MOST_BYTES
    while True:
        more = [connection] if left else []
        answered, free, _ = select.select([connection], more, [], seconds + SILENT)
        if answered:
            return _number(connection)
        if not free:
            raise TimeoutError
        left -= connection.send(piece[:left])


def _receive_at_full_speed(connection: socket.socket) -> None:
    seconds, buffer = _number(connection), bytearray(PIECE)
    n, marks = 0, [(time.perf_counter(), 0)]
    while n < MOST_BYTES and marks[-1][0] - marks[0][0] < seconds:
        if not (got := connection.recv_into(buffer)):
            return
        n += got
        marks.append((time.perf_counter(), n))
    connection.sendall(_NUMBER.pack(rate_of(marks)))
    # To close with unread data would reset the connection, and the answer could be lost.
    while connection.recv_into(buffer):
        pass


def rate_of(marks: Sequence[tuple[float, int]]) -> float:
    """Returns the bits per second on the wire, including headers, in a transfer's second half.

    The first half is ignored, because TCP starts slowly and buffered data arrives in a burst.

    Args:
        marks: pairs of a time in seconds and the total bytes received by then.

    Example:
        >>> round(rate_of([(0.0, 0), (1.0, 9_000), (2.0, 1_457_000)]))
        12112000
    """
    (began, _), (ended, n) = marks[0], marks[-1]
    at, before = next(mark for mark in marks if mark[0] >= (began + ended) / 2)
    if at == ended:
        at, before = marks[0]
    return 8 * (n - before) * (1 + PACKET / SEGMENT) / max(ended - at, 1e-9)


def _count_datagrams(target: Target, rate: float) -> tuple[int, int]:
    """Returns how many UDP packets were sent in a second, and how many of them arrived.

    The packets use at most half of the link's rate, so that they do not overflow a queue.
    """
    budget = int(rate / 8 / 2 * SECONDS)
    count = min(DATAGRAMS, max(FEWEST_DATAGRAMS, budget // (PACKET + len(target.key))))
    family = family_of(target.address)
    with _called(target) as connection, socket.socket(family, socket.SOCK_DGRAM) as datagrams:

        def arrived() -> int:
            connection.sendall(_COUNT)
            return int(_number(connection))

        packet = target.key.encode().ljust(
            min(budget // count - PACKET, _segment(connection), 1200)
        )
        before = arrived()
        for n in range(count):
            with contextlib.suppress(OSError):  # This machine's own firewall may refuse it.
                datagrams.sendto(packet, (target.address, target.port))
            if n % BURST == 0:
                time.sleep(SECONDS * BURST / count)
        # A packet may arrive after the count request, or may not have been read yet.
        now, earlier = arrived(), None
        while now != earlier and now - before < count:
            time.sleep(0.2)
            now, earlier = arrived(), now
    return count, now - before


def _called(target: Target) -> socket.socket:
    """Returns a connection to a listener that has answered once."""
    with contextlib.ExitStack() as unless_answered:
        connection = socket.create_connection((target.address, target.port), CONNECT)
        unless_answered.enter_context(connection)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        # Discard unsent data when a test ends, so that it cannot disturb the next test.
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, native.NO_LINGER)
        connection.sendall(target.key.encode())
        _trip(connection)
        connection.settimeout(SILENT)
        unless_answered.pop_all()
    return connection


def _trip(connection: socket.socket) -> float:
    began = time.perf_counter()
    connection.sendall(_ECHO)
    _exactly(connection, 1)
    return time.perf_counter() - began


def _segment(connection: socket.socket) -> int:
    """Returns the bytes of data in a full packet of this connection."""
    with contextlib.suppress(OSError, AttributeError):
        return connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG) or SEGMENT
    return SEGMENT


def _tcp_info(connection: socket.socket) -> bytes:
    """Returns Linux's `struct tcp_info`; empty bytes on other systems."""
    with contextlib.suppress(OSError):
        return linux.tcp_info(connection, 160)
    return b""


def _headers(connection: socket.socket) -> int:
    """Returns the bytes of a packet's IP and TCP headers; timestamps, if used, take 12."""
    info = _tcp_info(connection)
    timestamps = info[5] & 1 if info else native.SENDS_TCP_TIMESTAMPS
    return (60 if connection.family == socket.AF_INET6 else 40) + 12 * timestamps


def _resent(connection: socket.socket) -> float | None:
    """Returns the fraction of packets that TCP retransmitted; None if the system cannot tell."""
    with contextlib.suppress(struct.error, ZeroDivisionError):
        again, packets = struct.unpack("100xI52xI", _tcp_info(connection))
        return float(again / packets)
    return None


def _number(connection: socket.socket) -> float:
    return float(_NUMBER.unpack(_exactly(connection, _NUMBER.size))[0])


def _exactly(connection: socket.socket, n: int) -> bytes:
    got = b""
    while len(got) < n:
        piece = connection.recv(n - len(got))
        if not piece:
            raise ConnectionError("the other machine closed the connection")
        got += piece
    return got
