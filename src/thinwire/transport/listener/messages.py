"""What travels between a listener and a client: a stream of messages in each direction.

    kind 1 | number 8 | length of the name 2 | name | at most `PIECE` bytes of data

Each message is encrypted for its session, its direction and its place in the stream. So nobody
without the key can make, repeat, drop or reorder one. An answer has the number of its request.
Longer data travels in messages of kind MORE, and the last piece has the real kind.
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from enum import IntEnum
from queue import Empty, SimpleQueue
from typing import NamedTuple

from thinwire.base.encryption import SharedKey

SERVICE, METHOD = "thinwire.Port1", "Session"
"""Another format gets another service, so that releases which differ can say so."""
PIECE = 1 << 16
LIMIT = PIECE + (1 << 12)
"""Bytes of the longest message."""
PING = 5.0
"""Seconds after which a side with nothing to send shows that it is there."""
OPTIONS = (
    ("grpc.max_receive_message_length", LIMIT),
    # No compression: a small message could unpack to a large one.
    ("grpc.compression_enabled_algorithms_bitset", 1),
    # A forwarder may hold megabytes before the answer to a ping, which take minutes on a slow line.
    ("grpc.http2.ping_timeout_ms", 3_600_000),
    ("grpc.http2.settings_timeout", 3_600_000),
)
ENVELOPE = 140
"""About what encryption, gRPC and a packet of its own add to a message."""
_HEAD = struct.Struct("<BqH")


class Kind(IntEnum):
    """What a message asks or says."""

    PING = 0
    MORE = 1
    # Requests.
    CREATE = 2
    GET = 3
    NAMES = 4
    REMOVE = 5
    FOLLOW = 6
    FREE_BYTES = 13
    MUTE = 14
    """Has no answer. A listener that knows it says so in its answer to FOLLOW."""
    # Answers.
    YES = 7
    NO = 8
    FAILED = 9
    # Changes in followed folders.
    ADDED = 10
    """If the name is a folder, each line of the data names an object in it."""
    GONE = 11
    COMING = 12
    """An object was added, and follows as the answer with this message's number, below zero."""


class Message(NamedTuple):
    """One message, before it is encrypted."""

    kind: Kind
    number: int = 0
    name: str = ""
    data: bytes | memoryview = b""

    @property
    def size(self) -> int:
        """Its bytes on a link."""
        return ENVELOPE + len(self.name) + len(self.data)


class Follow(NamedTuple):
    """What a listener sends to a client without being asked.

    Attributes:
        names: the top folders in which it reports each change.
        objects: those of them whose new objects it sends, unless this client has created them.
        ahead: how many objects it sends after the client's last `create`, and how many unread ones
            the client keeps. So a client that has stopped working costs little.
    """

    names: tuple[str, ...] = ()
    objects: tuple[str, ...] = ()
    ahead: int = 0


class Muted(NamedTuple):
    """The followed objects that a client gets in another way.

    Example:
        >>> [Muted("rounds", ("2",)).has(name) for name in ("rounds/7/2.a1-0", "rounds/2/7")]
        [True, False]
    """

    folder: str = ""
    stems: tuple[str, ...] = ()

    def has(self, name: str) -> bool:
        """Returns whether an object is one of them."""
        stem = name.rpartition("/")[2].partition(".")[0]
        return stem in self.stems and name.startswith(f"{self.folder}/")


def is_piece(name: str) -> bool:
    """Returns whether an object is a piece of a larger one; `Follow.ahead` does not count those."""
    return "-" in name.rpartition("/")[2]


def counted(messages: Iterable[Message], count: Callable[[int], None]) -> Iterator[Message]:
    """Yields the messages, and gives `count` the size of each."""
    for message in messages:
        count(message.size)
        yield message


def pieces_read(
    last: Message, read_at: Callable[[int, int], bytes | memoryview], size: int
) -> Iterator[Message]:
    """Yields the messages that carry so many bytes; each piece is read when it is asked for."""
    for at in range(0, max(1, size), PIECE):
        kind = Kind.MORE if at + PIECE < size else last.kind
        yield last._replace(kind=kind, data=read_at(at, min(size, at + PIECE)))


def pieces(whole: Message) -> Iterator[Message]:
    """Yields the messages that carry one with data of any length."""
    data = memoryview(whole.data)
    return pieces_read(whole, lambda low, high: data[low:high], len(data))


def encrypted(messages: Iterable[Message], key: SharedKey, stream: bytes) -> Iterator[bytes]:
    """Yields the bytes of each message; `stream` names session and direction."""
    for count, (kind, number, name, data) in enumerate(messages):
        plain = b"".join((_HEAD.pack(kind, number, len(name)), name.encode("ascii"), data))
        yield bytes(key.encrypt(plain, b"port %b %d" % (stream, count)))


def decrypted(received: Iterable[bytes], key: SharedKey, stream: bytes) -> Iterator[Message]:
    """Yields what `encrypted` was given; raises a FrameError at anything else."""
    for count, sealed in enumerate(received):
        plain = key.decrypt(sealed, b"port %b %d" % (stream, count))
        kind, number, length = _HEAD.unpack_from(plain)
        rest = plain[_HEAD.size :]
        yield Message(Kind(kind), number, str(rest[:length], "ascii"), rest[length:])


class Outbox:
    """Messages that wait to be sent: any thread adds some, and one iterates until `close`."""

    def __init__(self) -> None:
        self._short: deque[Message] = deque()
        self._long: deque[Iterator[Message]] = deque()
        # No Event: a finalizer may call `close` in a thread that holds its lock.
        self._wake: SimpleQueue[None] = SimpleQueue()
        self._closed = False

    def __len__(self) -> int:
        return len(self._short) + len(self._long)

    def send(self, message: Message) -> None:
        """Adds a message, which passes all transfers."""
        self._short.append(message)
        self._wake.put(None)

    def transfer(self, messages: Iterator[Message]) -> None:
        """Adds messages, which are made when the transfers before them have been sent."""
        self._long.append(messages)
        self._wake.put(None)

    def close(self) -> None:
        """Ends the iteration; what still waits is not sent."""
        self._closed = True
        self._wake.put(None)

    def __iter__(self) -> Iterator[Message]:
        while not self._closed:
            if self._short:
                yield self._short.popleft()
            elif self._long:
                if (message := next(self._long[0], None)) is None:
                    self._long.popleft()
                else:
                    yield message
            else:
                try:
                    self._wake.get(timeout=PING)
                except Empty:
                    yield Message(Kind.PING)
        self._long.clear()
