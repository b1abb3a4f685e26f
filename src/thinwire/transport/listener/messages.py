"""The protocol between a listener and a client: a stream of messages in each direction.

    kind (1 byte) | number (8 bytes) | name's length (2 bytes) | name | data (up to `PIECE` bytes)

The *listener* is the machine that serves a run's folder, and a *session* is one client's stream.
Each message is encrypted with the secret of its session's login, for its direction and its position
in the stream. So nobody else can forge, repeat, drop or reorder a message. Longer data is split
into pieces, which travel in messages of kind MORE, except that the last piece has the real kind.

A client numbers its requests 1, 2, 3, ..., and an answer has its request's number. The listener
numbers the objects that it pushes unasked -1, -2, -3, ..., so the two sequences never collide.
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from enum import IntEnum
from queue import Empty, SimpleQueue
from typing import NamedTuple

from thinwire.base.encryption import SharedKey

SERVICE, METHOD = "thinwire.Port2", "Session"
"""A new message format gets a new service name, so that incompatible releases can be detected."""
PIECE = 1 << 16
"""The maximum bytes of data in one message. This is unrelated to `is_piece`."""
LIMIT = PIECE + (1 << 12)
"""The maximum size of a message, in bytes."""
PING = 5.0
"""The seconds after which a side with nothing to send sends a ping."""
OPTIONS = (
    ("grpc.max_receive_message_length", LIMIT),
    # No compression: a small message could unpack to a large one.
    ("grpc.compression_enabled_algorithms_bitset", 1),
    # A forwarder may queue megabytes ahead of a ping's answer, which takes minutes on a slow link.
    ("grpc.http2.ping_timeout_ms", 3_600_000),
    ("grpc.http2.settings_timeout", 3_600_000),
)
ENVELOPE = 140
"""The approximate bytes that encryption, gRPC and a separate packet add to a message."""
_HEAD = struct.Struct("<BqH")


class Kind(IntEnum):
    """The kind of a message: a request, an answer, or a change notification."""

    PING = 0
    MORE = 1
    """A piece of a long request or answer, other than its last."""
    # Requests.
    CREATE = 2
    GET = 3
    NAMES = 4
    REMOVE = 5
    FOLLOW = 6
    FREE_BYTES = 13
    MUTE = 14
    """A request without an answer."""
    # Answers.
    YES = 7
    NO = 8
    FAILED = 9
    # Changes in followed folders.
    ADDED = 10
    """If the name is a folder, each line of the data names an object in it."""
    GONE = 11
    COMING = 12
    """An object was added, and follows as an answer with this message's (negative) number."""


class Message(NamedTuple):
    """One message, before it is encrypted."""

    kind: Kind
    number: int = 0
    name: str = ""
    data: bytes | memoryview = b""

    @property
    def size(self) -> int:
        """The message's approximate size on the link, in bytes."""
        return ENVELOPE + len(self.name) + len(self.data)


class Follow(NamedTuple):
    """The changes and objects that a listener pushes to a client without being asked.

    Attributes:
        names: the top-level folders in which the listener reports each change.
        objects: the folders among `names` whose new objects the listener pushes, unless this
            client has created them.
        ahead: how many objects the listener may push ahead of the client. Each `create` by the
            client renews this allowance, so a stalled client costs little. The client also keeps
            at most this many pushed objects that it has not read.
    """

    names: tuple[str, ...] = ()
    objects: tuple[str, ...] = ()
    ahead: int = 0


class Muted(NamedTuple):
    """The followed objects that a listener should not push, since the client gets them elsewhere.

    Attributes:
        folder: the folder that holds the muted objects, at any depth.
        stems: the stems of the muted objects. A stem is a name's last component, up to its first
            dot. So "2" matches "rounds/7/2", the update of machine 2 in round 7, and also
            "rounds/7/2.a1-0", the first part of such an update that is stored in parts.

    Example:
        >>> [Muted("rounds", ("2",)).has(name) for name in ("rounds/7/2.a1-0", "rounds/2/7")]
        [True, False]
    """

    folder: str = ""
    stems: tuple[str, ...] = ()

    def has(self, name: str) -> bool:
        """Returns whether the object with this name is muted."""
        stem = name.rpartition("/")[2].partition(".")[0]
        return stem in self.stems and name.startswith(f"{self.folder}/")


def is_piece(name: str) -> bool:
    """Returns whether a stored object is one part of a larger one, as a suffix like "-0" shows.

    `Follow.ahead` does not count such parts. Each is an object with a name of its own, unlike the
    pieces of `PIECE` bytes in which any object travels.
    """
    return "-" in name.rpartition("/")[2]


def counted(messages: Iterable[Message], count: Callable[[int], None]) -> Iterator[Message]:
    """Yields the messages, and calls `count` with the size of each."""
    for message in messages:
        count(message.size)
        yield message


def pieces_read(
    last: Message, read_at: Callable[[int, int], bytes | memoryview], size: int
) -> Iterator[Message]:
    """Yields the messages that carry `size` bytes; each piece is read only when it is needed."""
    for offset in range(0, max(1, size), PIECE):
        kind = Kind.MORE if offset + PIECE < size else last.kind
        yield last._replace(kind=kind, data=read_at(offset, min(size, offset + PIECE)))


def pieces(message: Message) -> Iterator[Message]:
    """Splits a message with data of any length into messages of at most `PIECE` bytes of data."""
    data = memoryview(message.data)
    return pieces_read(message, lambda low, high: data[low:high], len(data))


def encrypted(messages: Iterable[Message], key: SharedKey, direction: bytes) -> Iterator[bytes]:
    """Yields each message encrypted with a session's key, for one direction of that session."""
    for count, (kind, number, name, data) in enumerate(messages):
        plain = b"".join((_HEAD.pack(kind, number, len(name)), name.encode("ascii"), data))
        yield bytes(key.encrypt(plain, b"port %b %d" % (direction, count)))


def decrypted(received: Iterable[bytes], key: SharedKey, direction: bytes) -> Iterator[Message]:
    """Yields the messages that were passed to `encrypted`; raises a FrameError on other input."""
    for count, ciphertext in enumerate(received):
        plain = key.decrypt(ciphertext, b"port %b %d" % (direction, count))
        kind, number, length = _HEAD.unpack_from(plain)
        body = plain[_HEAD.size :]
        yield Message(Kind(kind), number, str(body[:length], "ascii"), body[length:])


class Outbox:
    """A queue of messages to send. Any thread may add to it, and one iterates until `close`."""

    def __init__(self) -> None:
        self._messages: deque[Message] = deque()
        self._transfers: deque[Iterator[Message]] = deque()
        # Not an Event: a finalizer may call `close` in a thread that holds the Event's lock.
        self._wake: SimpleQueue[None] = SimpleQueue()
        self._closed = False

    def __len__(self) -> int:
        return len(self._messages) + len(self._transfers)

    def send(self, message: Message) -> None:
        """Queues a single message, which is sent ahead of all pending transfers."""
        self._messages.append(message)
        self._wake.put(None)

    def transfer(self, messages: Iterator[Message]) -> None:
        """Queues a transfer, whose messages are produced once earlier transfers have been sent."""
        self._transfers.append(messages)
        self._wake.put(None)

    def close(self) -> None:
        """Ends the iteration; messages that are still queued are not sent."""
        self._closed = True
        self._wake.put(None)

    def __iter__(self) -> Iterator[Message]:
        while not self._closed:
            if self._messages:
                yield self._messages.popleft()
            elif self._transfers:
                if (message := next(self._transfers[0], None)) is None:
                    self._transfers.popleft()
                else:
                    yield message
            else:
                try:
                    self._wake.get(timeout=PING)
                except Empty:
                    yield Message(Kind.PING)
        self._transfers.clear()
