"""Frames: a 26-byte header with the body's kind, address and checksum, followed by the body.

FORMAT.md beside this file defines every byte.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass
from enum import IntEnum

from isal.isal_zlib import crc32

from thinwire.base.host import Bytes, large
from thinwire.base.units import LINE
from thinwire.errors import ConfigError, FrameError
from thinwire.transport.ranks.private import MAGIC as ENCRYPTED_MAGIC

MAGIC = b"tw"
VERSION = 4
READ = (3, VERSION)
"""The frame versions that can be read, since a hub's journal stores frames as received."""
HEADER = 26
_LAYOUT = struct.Struct("<2sBBIIHHIHI")
_START = struct.Struct("<2sBBIIHHIH")
CHECKED = _START.size
"""Bytes of the header that the checksum covers, together with the body."""
MAX_BODY = (1 << 48) - 1
LARGE_FRAME_BYTES = 1 << 20
"""From this many bytes on, allocating new memory costs more than filling it."""
FREE_PARTS = 0xFFE0
"""Parts below this number are for pieces of the parameters; the others have fixed meanings."""
BUFFER_PART = 0xFFFF
"""The part number under which a model's buffers are shared."""
REPAIR_PART = 0xFFFE
"""The part number of a message with the sender's replica, for a neighbour that missed one."""
DRIFT_PART = 0xFFFC
"""The part of the frames by which workers compare and correct their gradients."""
WATCH_PART = 0xFFFD
"""The part number under which ranks compare replicas, and agree to write a snapshot or to stop."""


CALLED = 1 << 31
"""This bit of a run's fingerprint is flipped if `sync()` started the round, not its H-th step."""


class Kind(IntEnum):
    """The kind of content in a frame's body."""

    HELLO = 1
    """A worker's settings, before anything else (JSON)."""
    VERDICT = 2
    """The root's answer to the hellos (JSON)."""
    VECTOR = 3
    """A dense float32 vector: the first anchor, or broadcast buffers."""
    UPDATE = 4
    """A worker's compressed message."""
    REPLY = 5
    """The mean, sent back by the master."""
    ALARM = 6
    """Sent instead of a message: this worker holds a NaN or an infinity (in which tensor)."""
    REFUSAL = 7
    """Sent instead of a reply: the round failed, with the reason and the responsible ranks."""
    SILENCE = 8
    """Sent instead of a message: this worker has too little to send."""
    REPAIR_REQUEST = 10
    """An update that also asks the neighbours to send their replicas with their next updates."""
    NUMBER = 9
    """One float64 that all workers must agree on."""
    ANCHOR = 11
    """A hub's or a master's model for one worker, as a change to the model that the worker has."""
    CHANGED = 12
    """Sent instead of a message: the program has changed this worker's model."""
    MEAN = 13
    """An owner's compressed mean of a piece of the model."""
    PARTS = 14
    """The compressed message of a worker whose ranks have each compressed their own shard."""


TIMELESS = (Kind.HELLO, Kind.VERDICT)
"""The kinds that every version can read, so that ranks can report a version mismatch."""


@dataclass(frozen=True)
class Address:
    """Where in a run a frame belongs; a receiver knows this before the frame arrives.

    Args:
        run: the run's 32-bit fingerprint; 0 before the ranks have agreed on it.
        round: the round number.
        rank: the sender.
        part: distinguishes several messages of the same round.
    """

    run: int
    round: int
    rank: int
    part: int = 0


def seal(kind: Kind, address: Address, *body: Bytes) -> bytes:
    """Returns a frame with this body.

    Args:
        kind: what the body holds.
        address: the sender, and where in the run the frame belongs.
        body: the body in pieces; at most 2**48 - 1 bytes in all.

    Example:
        >>> len(seal(Kind.ALARM, Address(run=1, round=2, rank=3), b"body")) - HEADER
        4
    """
    return b"".join((header(kind, address, body), *body))


def seal_pooled(kind: Kind, address: Address, *body: Bytes) -> Bytes:
    """Returns the same frame as `seal`; one of 1 MiB or more uses memory that is reused later."""
    n = HEADER + sum(len(piece) for piece in body)
    if n < LARGE_FRAME_BYTES:
        return seal(kind, address, *body)
    # The body starts on a cache line, so that its values can be read in place.
    frame, offset = large(n + LINE)[-HEADER % LINE :][:n].data, 0
    for piece in (header(kind, address, body), *body):
        frame[offset : offset + len(piece)] = piece
        offset += len(piece)
    return frame


def header(kind: Kind, address: Address, body: tuple[Bytes, ...]) -> bytes:
    """Returns the 26-byte header for a body that is given in pieces."""
    a, n = address, sum(len(piece) for piece in body)
    head = checked_head(kind, a.run, a.round, a.rank, a.part, n)
    checksum = crc32(head)
    for piece in body:
        checksum = crc32(piece, checksum)
    return head + checksum.to_bytes(4, "little")


def checked_head(kind: Kind, run: int, round: int, rank: int, part: int, n: int) -> bytes:
    """Returns the 22 header bytes before the checksum, for a body of n bytes."""
    if n > MAX_BODY:
        raise ConfigError(f"a frame's body holds at most {MAX_BODY} bytes, but this one has {n}")
    return _START.pack(
        MAGIC, VERSION, kind, run, round & 0xFFFFFFFF, rank, part, n & 0xFFFFFFFF, n >> 32
    )


def length(header: Bytes) -> int:
    """Returns the length of a whole frame, given its first 26 bytes.

    Raises:
        FrameError: these bytes are not the start of a frame.
    """
    if len(header) < HEADER:
        raise FrameError(f"{len(header)} bytes are too few for a frame; a header alone is {HEADER}")
    if header[:2] == ENCRYPTED_MAGIC:
        raise FrameError("it is encrypted; give this worker the key= that its sender has")
    if header[:2] != MAGIC:
        raise FrameError(f"a frame starts with {MAGIC!r}; this starts with {bytes(header[:2])!r}")
    low, high = _LAYOUT.unpack_from(header)[7:9]
    return HEADER + int(low) + (int(high) << 32)


def peek_kind(frame: Bytes) -> int:
    """Returns the number of a frame's `Kind`, as its header has it; nothing is checked."""
    return frame[3]


def part_of(frame: Bytes) -> int:
    """Returns the part in a frame's header, 0 if there are too few bytes; it checks nothing."""
    return int.from_bytes(frame[14:16], "little")


def address_of(frame: Bytes) -> Address:
    """Returns the address in a frame's header; it checks nothing else.

    Raises:
        FrameError: these bytes are not the start of a frame.
    """
    length(frame)
    _, _, _, run, round, rank, part, _, _, _ = _LAYOUT.unpack_from(frame)
    return Address(run, round, rank, part)


SAME_CHECKPOINT = "if the program loads a checkpoint, load the same one on all ranks"


def unseal(frame: Bytes, address: Address, *kinds: Kind) -> tuple[Kind, memoryview]:
    """Returns kind and body of a received frame, after checking that it belongs to `address`.

    Args:
        frame: the received bytes.
        address: where it must belong.
        kinds: the kinds that are expected.

    Raises:
        FrameError: the frame is truncated, altered, or of another run or round; it says which.
    """
    where = f"frame from rank {address.rank}, round {address.round}, part {address.part}"
    try:
        announced = length(frame)
    except FrameError as error:
        raise FrameError(f"{where}: {error}") from None
    if announced != len(frame):
        raise FrameError(
            f"{where}: {len(frame)} bytes arrived, its header announces {announced}. It was cut "
            f"short, or is of another round; {SAME_CHECKPOINT}"
        )
    _, _, kind, run, round, rank, part, _, _, checksum = _LAYOUT.unpack_from(frame)
    if frame[2] not in READ and kind not in TIMELESS:
        raise FrameError(
            f"{where}: it has frame version {frame[2]}, but this thinwire uses {VERSION}. "
            "Install the same version on every rank"
        )
    view = memoryview(frame)
    if crc32(view[HEADER:], crc32(view[:CHECKED])) != checksum:
        raise FrameError(f"{where}: the checksum does not match; the bytes were altered on the way")
    if run == address.run ^ CALLED:
        raise FrameError(
            f"{where}: one of the two ranks called sync(), the other has taken the H local steps "
            "of a round: they were given different numbers of batches. Give all ranks the same "
            "number, as DistributedSampler does, or end the epoch on all ranks when the shortest "
            "ends. With H=Timed(...), train on all ranks while optimizer.round < rounds"
        )
    if run != address.run:
        raise FrameError(
            f"{where}: it belongs to run {run:#010x}, but this run is {address.run:#010x}: "
            "the ranks have different settings, or started from different weights"
        )
    if (round, rank, part) != (address.round & 0xFFFFFFFF, address.rank, address.part):
        raise FrameError(
            f"{where}: its header says rank {rank}, round {round}, part {part}; "
            f"it is of another round, or went to the wrong place; {SAME_CHECKPOINT}"
        )
    if kind not in kinds:
        expected = " or ".join(k.name for k in kinds)
        name = Kind(kind).name if kind in Kind._value2member_map_ else f"unknown kind {kind}"
        raise FrameError(f"{where}: it is a {name}, expected {expected}")
    return Kind(kind), view[HEADER:]
