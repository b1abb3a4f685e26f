"""The protocol between a hub and its workers: size limits, frame splitting and reject codes."""

from __future__ import annotations

from collections.abc import Iterator
from enum import Enum

from thinwire.base import text
from thinwire.base.host import Bytes
from thinwire.errors import ThinwireError
from thinwire.hub.hub_pb2 import Piece

PIECE_BYTES = 1 << 20
"""The maximum size of a reply that is sent as one message. Longer replies are split."""
SHORT_BYTES = 1 << 17
"""The piece size in bytes for split replies and for a worker's longer updates.

Each piece shows that its sender is alive, so a slow link must carry one within the hub's timeout.
"""
LEAST_BYTES = 1 << 12
"""The minimum size of all but the last piece. Each piece uses memory until its frame is whole."""
MESSAGE_BYTES = PIECE_BYTES + (1 << 22)
"""The maximum message size in bytes. The longest messages are descriptions of many tensors."""

OPTIONS: tuple[tuple[str, int], ...] = (
    ("grpc.max_receive_message_length", MESSAGE_BYTES),
    ("grpc.max_send_message_length", MESSAGE_BYTES),
    # A peer that is gone without notice is detected within half a minute.
    ("grpc.keepalive_time_ms", 15_000),
    ("grpc.keepalive_timeout_ms", 15_000),
    # Any data is a sign of life. Do not wait for the answers to pings and new settings: a relay may
    # buffer megabytes ahead of them, which take minutes on a slow link.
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
    # Despite its name, this also limits each connection attempt. TCP, TLS and HTTP/2 take three
    # round trips, and each lost packet costs a second.
    ("grpc.min_reconnect_backoff_ms", 10_000),
    # Otherwise the channels of one process would share a failed connection and its backoff.
    ("grpc.use_local_subchannel_pool", 1),
)
"""Additional gRPC options for the worker's side of a connection."""


def pieces(*parts: Bytes, base: int = 0, whole: int = PIECE_BYTES) -> Iterator[Piece]:
    """Yields the pieces of a frame, copying each piece only when it is requested.

    Args:
        parts: the parts of the frame. A single-part frame is never copied as a whole.
        base: the model version on which an update is based.
        whole: the maximum size in bytes of a frame that is sent as one piece.
    """
    data = memoryview(parts[0] if len(parts) == 1 else b"".join(parts))
    size = whole if len(data) <= whole else SHORT_BYTES
    for at in range(0, len(data), size):
        yield Piece(data=bytes(data[at : at + size]), last=at + size >= len(data), base=base)


LONGEST = 500
"""The maximum length of a hub's error message, which may contain text chosen by the caller."""


class RejectCode(Enum):
    """The reasons for which a hub rejects a request, each with its own gRPC status code."""

    VERSION = "UNIMPLEMENTED"
    """The caller's release cannot train with the hub's."""
    TOKEN = "UNAUTHENTICATED"
    """The token is missing or wrong."""
    CERTIFICATE = "PERMISSION_DENIED"
    """The caller's certificate is valid, but has no accepted name."""
    SETTINGS = "INVALID_ARGUMENT"
    """The caller's settings differ from the hub's."""
    MODEL = "FAILED_PRECONDITION"
    """The caller's tensors differ from the hub's."""
    RUN = "NOT_FOUND"
    """The frame belongs to another run."""
    REPLAY = "ALREADY_EXISTS"
    """The sequence number was already applied, with different content."""
    NONFINITE = "OUT_OF_RANGE"
    """The update contains a NaN or an infinity, or would make the model infinite."""
    FRAME = "DATA_LOSS"
    """The frame is truncated, corrupted, or of the wrong kind."""
    ORDER = "ABORTED"
    """A message at the wrong time: a sequence number was skipped, or the worker has not joined."""
    LIMIT = "RESOURCE_EXHAUSTED"
    """A limit on size, count or rate was exceeded."""
    AGAIN = "UNAVAILABLE"
    """The hub shuts down, or the worker was silent for too long; it reconnects by itself."""


class Rejected(ThinwireError):
    """The hub rejects a worker or its message. The hub's state is unchanged.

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
