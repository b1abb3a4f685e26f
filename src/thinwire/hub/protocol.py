"""What a hub and its workers share: limits, frames in pieces, and reasons why a hub refuses."""

from __future__ import annotations

from collections.abc import Iterator
from enum import Enum

from thinwire.base import text
from thinwire.base.host import Bytes
from thinwire.errors import ThinwireError
from thinwire.hub.hub_pb2 import Piece

PIECE_BYTES = 1 << 20
"""A longer reply is sent in several messages."""
SHORT_BYTES = 1 << 17
"""Bytes of a piece of such a reply, and of a worker's longer updates. Each piece shows that its
sender is there, so a slow line must carry one within the hub's timeout."""
LEAST_BYTES = 1 << 12
"""The fewest bytes of any piece but the last: each takes extra memory until its frame is there."""
MESSAGE_BYTES = PIECE_BYTES + (1 << 22)
"""The longest message; a description of many tensors is the longest there is."""

OPTIONS: tuple[tuple[str, int], ...] = (
    ("grpc.max_receive_message_length", MESSAGE_BYTES),
    ("grpc.max_send_message_length", MESSAGE_BYTES),
    # A peer that is gone without notice is detected within half a minute.
    ("grpc.keepalive_time_ms", 15_000),
    ("grpc.keepalive_timeout_ms", 15_000),
    # Any data is a sign of life. Do not wait for the answers to pings and new settings: a relay may
    # hold megabytes before them, which take minutes on a slow line.
    ("grpc.http2.ping_timeout_ms", 3_600_000),
    ("grpc.http2.settings_timeout", 3_600_000),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.http2.min_ping_interval_without_data_ms", 10_000),
    ("grpc.http2.min_recv_ping_interval_without_data_ms", 5_000),
    # Two hubs never share a port.
    ("grpc.so_reuseport", 0),
)
DIALLING: tuple[tuple[str, int], ...] = (
    # Beside what its name says, it limits one try to connect: TCP, TLS and HTTP/2 take three round
    # trips, and each lost packet costs a second.
    ("grpc.min_reconnect_backoff_ms", 10_000),
    # Otherwise the channels of one process would share a failed connection, and its wait.
    ("grpc.use_local_subchannel_pool", 1),
)
"""Further options of a worker's side, which connects to a hub."""


def pieces(*parts: Bytes, base: int = 0, whole: int = PIECE_BYTES) -> Iterator[Piece]:
    """Yields the pieces of a frame, each copied when it is asked for.

    Args:
        parts: of the frame; a frame of a single part is never copied as a whole.
        base: the version that an update begins from.
        whole: the most bytes that are sent as one piece.
    """
    data = memoryview(parts[0] if len(parts) == 1 else b"".join(parts))
    size = whole if len(data) <= whole else SHORT_BYTES
    for at in range(0, len(data), size):
        yield Piece(data=bytes(data[at : at + size]), last=at + size >= len(data), base=base)


LONGEST = 500
"""The most characters of an error that a hub sends: the caller may have chosen some of them."""


class RejectCode(Enum):
    """Why a hub refuses; each reason has its own gRPC status code."""

    VERSION = "UNIMPLEMENTED"
    """The caller's release cannot train with the hub's."""
    TOKEN = "UNAUTHENTICATED"
    """No token, or a wrong one."""
    CERTIFICATE = "PERMISSION_DENIED"
    """Its certificate is valid, but has no accepted name."""
    SETTINGS = "INVALID_ARGUMENT"
    """It asks for other settings than the hub's."""
    MODEL = "FAILED_PRECONDITION"
    """Its tensors are not the hub's."""
    RUN = "NOT_FOUND"
    """A frame of another run."""
    REPLAY = "ALREADY_EXISTS"
    """A sequence number that was applied before, with other content."""
    NONFINITE = "OUT_OF_RANGE"
    """A NaN or an infinity."""
    FRAME = "DATA_LOSS"
    """Bytes that are no frame: truncated, altered, or of the wrong kind."""
    ORDER = "ABORTED"
    """A message at the wrong time: a sequence number was skipped, or the worker has not joined."""
    LIMIT = "RESOURCE_EXHAUSTED"
    """Too large, too many, too fast."""
    AGAIN = "UNAVAILABLE"
    """The hub shuts down, or the worker was silent for too long; it reconnects by itself."""


class Rejected(ThinwireError):
    """The hub refuses a worker or its message; nothing of the hub's state has changed.

    Args:
        why: the reason.
        sentence: the reason in words, for the user.
    """

    def __init__(self, why: RejectCode, sentence: str) -> None:
        self.why = why
        self.sentence = sentence
        self.worker = ""
        """The worker whose stream was refused, if that is known."""
        super().__init__(sentence)


def one_line(message: str) -> str:
    r"""Returns a sentence as one line of at most `LONGEST` characters, all of them printable.

    Example:
        >>> print(one_line("H\nis \ud800"), len(one_line("x" * 9000)))
        H\nis \ud800 500
    """
    return text.one_line(message, LONGEST)
