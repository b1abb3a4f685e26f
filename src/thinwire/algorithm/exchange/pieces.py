"""Splitting and encoding of pieces, for exchanges that give each rank a segment of the model.

    model     | segment of rank 0 | segment of rank 1 | ...
    frames    | part 0  | part 1  | part 2  | part 3  |

If one piece fails, the error is sent in place of later pieces, so all ranks raise the same error.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import islice

import torch
from torch import Tensor

from thinwire import kernels
from thinwire.algorithm.compress import Compressor
from thinwire.algorithm.compress.pending import Pending
from thinwire.algorithm.exchange.context import RoundContext, tensor_name
from thinwire.algorithm.exchange.failure import (
    ABORT_BODY,
    ALL_RANKS,
    ModelChanged,
    decode_abort,
    encode_abort,
)
from thinwire.algorithm.exchange.updates import Codec
from thinwire.algorithm.serialization.body import Reader, as_bytes
from thinwire.algorithm.serialization.frame import (
    FREE_PARTS,
    HEADER,
    LARGE_FRAME_BYTES,
    Kind,
    unseal,
)
from thinwire.algorithm.serialization.update import Update
from thinwire.base import host
from thinwire.base.host import Bytes
from thinwire.errors import FrameError, NonFiniteError
from thinwire.transport.ranks.base import CommCoroutine, CommStep, Recv, Send

AHEAD = 16
"""The number of upcoming receives that each step announces, so that a transport can start early."""
FAR_AHEAD = 256
"""Replaces `AHEAD` on a high-latency link, where only announced frames arrive in one round trip."""
UPDATES_PER_ELEMENT = 2
"""The approximate number of updates per element that a rank holds at the end of a round."""


@dataclass(frozen=True)
class Piece:
    """One piece of one segment: the elements low:high of the vector.

    Args:
        ctx: the round's context, with the piece's own spans, key and part.
        low: the position of the first element.
        high: one past the position of the last element.
        kind: the kind of the frames that carry the piece.
    """

    ctx: RoundContext
    low: int
    high: int
    kind: Kind = Kind.UPDATE

    @cached_property
    def max_bytes(self) -> int:
        """The maximum size in bytes of this piece's frame."""
        return HEADER + max(ABORT_BODY, self.ctx.compressor.nbytes(self.ctx.spans))

    @cached_property
    def codec(self) -> Codec:
        """The codec for this piece's frames."""
        return Codec(self.ctx, UPDATES_PER_ELEMENT, sliced=False)

    def of(self, u: Pending) -> Pending:
        """Returns this piece's elements of the whole vector u."""
        return u.piece(self.low, self.high)

    def as_mean(self, compressor: Compressor) -> Piece:
        """Returns the piece for the mean that the owner sends back, with another compressor."""
        return Piece(replace(self.ctx, compressor=compressor), self.low, self.high, Kind.MEAN)

    def sum(self, addends: Iterable[Update | None], u: Pending) -> Tensor:
        """Returns the float32 sum of the addends, in order; None stands for this piece of u."""
        n, device = self.high - self.low, self.ctx.device
        total, add = host.zeros(n, device), kernels.active(device).add_entries
        for addend in addends if n else ():
            if addend is None:
                add(total, kernels.Entries(self.of(u).vector()), 1.0)
                continue
            cuts = [*(part.low for part in addend.slices), n]
            for low, high, entries in zip(cuts, cuts[1:], addend.entries(cuts), strict=False):
                add(total[low:high], entries, 1.0)
        return total


def cut(ctx: RoundContext, pipeline: int) -> list[list[Piece]]:
    """Splits each segment into the same number of pieces, and returns them by segment.

    Segment g of N covers the elements g d // N to (g + 1) d // N, for any N >= 1 and any d.

    Args:
        ctx: the round's context.
        pipeline: the maximum number of elements per piece. Pieces are larger if a segment would
            otherwise need more than `FREE_PARTS // N` of them, since part numbers are limited.
    """

    def piece(part: int, low: int, high: int) -> Piece:
        spans, key = ctx.spans.piece(low, high), ctx.key.of_part(part)
        return Piece(replace(ctx, spans=spans, part=part, key=key), low, high)

    return [
        [piece(*extent) for extent in places(ctx.spans.d, ctx.N, g, pipeline)] for g in range(ctx.N)
    ]


def places(d: int, N: int, segment: int, pipeline: int) -> Iterator[tuple[int, int, int]]:
    """Yields (part, low, high) of each piece of a segment, as `cut` makes them."""
    low, high = segment * d // N, (segment + 1) * d // N
    longest = (d + N - 1) // N
    count = max(1, min((longest + pipeline - 1) // pipeline, FREE_PARTS // N))
    for number in range(count):
        a, b = (low + (high - low) * n // count for n in (number, number + 1))
        yield segment * count + number, a, b


def place(d: int, N: int, part: int, pipeline: int) -> tuple[int, int]:
    """Returns (low, high) of the piece with the given part number."""
    per_segment = len(list(places(d, N, 0, pipeline)))
    _, low, high = list(places(d, N, part // per_segment, pipeline))[part % per_segment]
    return low, high


def is_heavy(max_bytes: int, d: int) -> bool:
    """Returns whether a transport should free the frames of d elements once they are sent.

    Freeing costs a short wait, which is not worthwhile below half a byte per element.
    """
    return max_bytes >= LARGE_FRAME_BYTES and 2 * max_bytes > d


class RecvQueue:
    """All receives of a round, in order, so that each step can announce the upcoming receives.

    Args:
        recvs: the receives, in the order in which the round waits for them.
        far: whether the link has high latency, in which case each step announces more receives.
    """

    def __init__(self, recvs: Iterable[Recv], far: bool = False) -> None:
        self._remaining, self._ahead = deque(recvs), FAR_AHEAD if far else AHEAD

    def sendrecv(
        self, count: int = 0, sends: tuple[Send, ...] = (), flush: bool = False
    ) -> CommCoroutine[list[Bytes]]:
        """Yields a step with these sends and the next `count` receives; returns their frames."""
        now = tuple(self._remaining.popleft() for _ in range(count))
        frames = yield CommStep(
            sends, now, tuple(islice(self._remaining, self._ahead)), flush=flush
        )
        assert isinstance(frames, list)
        return frames


class PieceCoder:
    """Encodes and decodes the pieces of one round, and collects the errors of all pieces.

    Args:
        ctx: the round's context.
        u: this worker's pending update.
    """

    def __init__(self, ctx: RoundContext, u: Pending) -> None:
        self._ctx = ctx
        self._unchecked_update: Pending | None = u
        self._nonfinite: set[tuple[int, str]] = set()
        self._frame_error: FrameError | None = None
        self._changed = ctx.changed

    def look(self) -> None:
        """Records any NaN or infinity in this worker's own vector; only the first call checks."""
        if self._unchecked_update is not None:
            broken = self._unchecked_update.first_nonfinite(self._ctx.spans)
            self._unchecked_update = None
            self._note(broken, self._ctx, self._ctx.rank)

    @property
    def error(self) -> NonFiniteError | FrameError | None:
        """The error that all ranks raise, or None."""
        if self._changed:
            return ModelChanged(self._ctx.round)
        if self._nonfinite:
            # If a worker's own values are not finite, the sum is not either: name only the worker.
            by_worker = sorted(f for f in self._nonfinite if f[0] != ALL_RANKS)
            return NonFiniteError(by_worker or sorted(self._nonfinite), self._ctx.round)
        return self._frame_error

    def decode(self, frame: Bytes, piece: Piece, sender: int) -> list[Update]:
        """Returns a list with the frame's update, or [] for a broken frame or an error frame."""
        update = self._read(frame, piece, sender, lambda reader: piece.codec.read(reader, sender))
        return [] if update is None else [update]

    def decode_bits(self, frame: Bytes, piece: Piece, sender: int) -> Tensor:
        """Returns the bits of a received frame, (n,) int32; zeros if it reports a failure."""
        n, device = piece.high - piece.low, piece.ctx.device
        bits = self._read(frame, piece, sender, lambda reader: _bits(reader, n, device))
        return torch.zeros(n, dtype=torch.int32, device=device) if bits is None else bits

    def encode(self, z: Pending, piece: Piece) -> tuple[Bytes, Update | None]:
        """Returns the frame and update for C(z), or an error frame and None after a failure.

        Each piece is checked as it is sent. Before a rank reports a failure, even another rank's
        failure, it checks its whole vector. So all ranks learn the same thing: the first non-finite
        tensor of each rank.

        Args:
            z: the piece's elements.
            piece: the piece to encode.
        """
        ctx = piece.ctx
        if self.error is not None:
            self._note(z.first_nonfinite(ctx.spans), ctx, ALL_RANKS)
        elif isinstance(encoded := piece.codec.encode(z), int):
            self._note(encoded, ctx, ALL_RANKS)
        else:
            return ctx.seal(piece.kind, *encoded[0]), encoded[1]
        self.look()
        assert self.error is not None
        return ctx.seal(Kind.REFUSAL, encode_abort(self.error)), None

    def encode_mean(self, z: Tensor, piece: Piece) -> tuple[Bytes, Update | None]:
        """Like `encode`, for a result whose frame and update are kept until the round ends."""
        frame, update = self.encode(Pending(z), piece)
        ctx = piece.ctx
        if update is not None and ctx.device == host.CPU and is_heavy(len(frame), len(z)):
            # An update that is read from the frame holds views of the frame, which take no extra
            # memory.
            update = piece.codec.read(ctx.reader(memoryview(frame)[HEADER:], ctx.rank), ctx.rank)
        return frame, update

    def encode_bits(self, bits: Tensor, piece: Piece) -> Bytes:
        """Returns the frame for these bits, (n,) int32, or an error frame after a failure."""
        if self.error is not None:
            return piece.ctx.seal(Kind.REFUSAL, encode_abort(self.error))
        return piece.ctx.seal(Kind.UPDATE, as_bytes(kernels.active(bits.device).pack(bits, 1)))

    def end(self) -> None:
        """Raises the error of this round, if any rank had one."""
        if self.error is not None:
            raise self.error

    def _read[R](
        self, frame: Bytes, piece: Piece, sender: int, decode: Callable[[Reader], R]
    ) -> R | None:
        ctx = piece.ctx
        try:
            kind, body = unseal(frame, ctx.address(sender), piece.kind, Kind.REFUSAL)
            reader = ctx.reader(body, sender)
            if kind is piece.kind:
                sent = decode(reader)
                reader.end()
                return sent
            reported = decode_abort(reader, ctx.round)
        except FrameError as error:
            reported = error
        if isinstance(reported, ModelChanged):
            self._changed = True
        elif isinstance(reported, NonFiniteError):
            self._nonfinite.update(reported.found)
        else:
            self._frame_error = self._frame_error or reported
        return None

    def _note(self, broken: int, ctx: RoundContext, rank: int) -> None:
        if broken >= 0:
            self._nonfinite.add((rank, tensor_name(ctx, broken)))


def _bits(reader: Reader, n: int, device: torch.device) -> Tensor:
    packed = host.to_device(reader.codes(n, 1, 1, "bits"), device)
    return kernels.active(device).unpack(packed, n, 1)
