"""Pieces: how exchanges that give each rank a segment of the model cut it, and code each piece.

    model     | segment of rank 0 | segment of rank 1 | ...
    frames    | part 0  | part 1  | part 2  | part 3  |

A failure in one piece travels on in place of the later ones, so all ranks raise the same error.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import islice
from typing import TypeVar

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
from thinwire.algorithm.serialization.frame import FREE_PARTS, HEADER, LARGE, Kind, unseal
from thinwire.algorithm.serialization.update import Update
from thinwire.base import host
from thinwire.base.host import Bytes
from thinwire.errors import FrameError, NonFiniteError
from thinwire.transport.ranks.base import CommCoroutine, CommStep, Recv, Send

R = TypeVar("R")
AHEAD = 16
"""How many of the next receives each step names, so that a transport may begin them early."""
FAR_AHEAD = 256
"""The same on a long line, where no more than these would cross in a round trip."""
HELD = 2
"""A rank holds about so many updates of each entry at the end of a round."""


@dataclass(frozen=True)
class Piece:
    """One piece of one segment: the entries low:high of the vector.

    Args:
        ctx: the round's context, with the piece's own spans, key and part.
        low: first entry.
        high: one past the last.
        kind: the kind of the frames that send it.
    """

    ctx: RoundContext
    low: int
    high: int
    kind: Kind = Kind.UPDATE

    @cached_property
    def max_bytes(self) -> int:
        """The most bytes a frame of this piece can have."""
        return HEADER + max(ABORT_BODY, self.ctx.compressor.nbytes(self.ctx.spans))

    @cached_property
    def codec(self) -> Codec:
        """Encodes and decodes its frames."""
        return Codec(self.ctx, HELD, sliced=False)

    def of(self, u: Pending) -> Pending:
        """Returns its entries of the whole vector u."""
        return u.piece(self.low, self.high)

    def as_mean(self, compressor: Compressor) -> Piece:
        """Returns the same entries as their owner sends them back, with another compressor."""
        return Piece(replace(self.ctx, compressor=compressor), self.low, self.high, Kind.MEAN)

    def sum(self, addends: Iterable[Update | None], u: Pending) -> Tensor:
        """Returns the sum of these updates in order, float32; None stands for its part of u."""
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
    """Returns the pieces of each segment, each of at most `pipeline` entries; equally many of each.

    Segment g of N is the entries g d // N to (g + 1) d // N, so any N >= 1 and any d will do.

    Args:
        ctx: the round's context.
        pipeline: entries of a piece.
    """

    def piece(part: int, low: int, high: int) -> Piece:
        spans, key = ctx.spans.piece(low, high), ctx.key.of_part(part)
        return Piece(replace(ctx, spans=spans, part=part, key=key), low, high)

    return [[piece(*at) for at in places(ctx.spans.d, ctx.N, g, pipeline)] for g in range(ctx.N)]


def places(d: int, N: int, segment: int, pipeline: int) -> Iterator[tuple[int, int, int]]:
    """Yields (part, low, high) of each piece of a segment, as `cut` makes them."""
    low, high = segment * d // N, (segment + 1) * d // N
    longest = (d + N - 1) // N
    most = max(1, min((longest + pipeline - 1) // pipeline, FREE_PARTS // N))
    for number in range(most):
        a, b = (low + (high - low) * n // most for n in (number, number + 1))
        yield segment * most + number, a, b


def place(d: int, N: int, part: int, pipeline: int) -> tuple[int, int]:
    """Returns (low, high) of the piece of that part."""
    each = len(list(places(d, N, 0, pipeline)))
    _, low, high = list(places(d, N, part // each, pipeline))[part % each]
    return low, high


def is_heavy(most_bytes: int, d: int) -> bool:
    """Returns whether a transport should free the frames of d entries once they are sent.

    That costs a short wait, which frames of less than half a byte an entry are not worth.
    """
    return most_bytes >= LARGE and 2 * most_bytes > d


class RecvQueue:
    """All frames that a round will receive, in order, so that each step can name the next ones.

    Args:
        all: the receives, in the order in which the round waits for them.
        far: whether the line is long; each step then names more of them.
    """

    def __init__(self, all: Iterable[Recv], far: bool = False) -> None:
        self._left, self._ahead = deque(all), FAR_AHEAD if far else AHEAD

    def sendrecv(
        self, count: int = 0, sends: tuple[Send, ...] = (), flush: bool = False
    ) -> CommCoroutine[list[Bytes]]:
        """Yields a step with these sends and the next `count` receives; returns their frames."""
        now = tuple(self._left.popleft() for _ in range(count))
        frames = yield CommStep(sends, now, tuple(islice(self._left, self._ahead)), flush=flush)
        assert isinstance(frames, list)
        return frames


class PieceCoder:
    """Encodes and decodes the pieces of one round, and collects what goes wrong in any of them.

    Args:
        ctx: the round's context.
        own: this worker's pending update.
    """

    def __init__(self, ctx: RoundContext, own: Pending) -> None:
        self._ctx = ctx
        self._own: Pending | None = own
        self._found: set[tuple[int, str]] = set()
        self._frame: FrameError | None = None
        self._changed = ctx.changed

    def look(self) -> None:
        """Notes whether this worker's own vector holds a NaN or an infinity; checks it once."""
        if self._own is not None:
            broken, self._own = self._own.first_nonfinite(self._ctx.spans), None
            self._note(broken, self._ctx, self._ctx.rank)

    @property
    def error(self) -> NonFiniteError | FrameError | None:
        """What all ranks raise, or None."""
        if self._changed:
            return ModelChanged(self._ctx.round)
        if self._found:
            # If a worker's own values are not finite, the sum is not either: name only the worker.
            own = sorted(f for f in self._found if f[0] != ALL_RANKS)
            return NonFiniteError(own or sorted(self._found), self._ctx.round)
        return self._frame

    def decode(self, frame: Bytes, piece: Piece, sender: int) -> list[Update]:
        """Returns the update in a received frame; none if it is broken or reports a failure."""
        update = self._read(frame, piece, sender, lambda reader: piece.codec.read(reader, sender))
        return [] if update is None else [update]

    def decode_bits(self, frame: Bytes, piece: Piece, sender: int) -> Tensor:
        """Returns the bits of a received frame, (n,) int32; zeros if it reports a failure."""
        n, device = piece.high - piece.low, piece.ctx.device
        bits = self._read(frame, piece, sender, lambda reader: _bits(reader, n, device))
        return torch.zeros(n, dtype=torch.int32, device=device) if bits is None else bits

    def encode(self, z: Pending, piece: Piece) -> tuple[Bytes, Update | None]:
        """Returns the frame that sends C(z) and its content, or the one that reports what failed.

        Each piece is checked as it is sent. A rank that reports a failure, its own or another's,
        has first checked its whole vector. So all ranks learn the same: the first tensor of each
        rank.

        Args:
            z: the piece's entries.
            piece: which piece.
        """
        ctx = piece.ctx
        if self.error is not None:
            self._note(z.first_nonfinite(ctx.spans), ctx, ALL_RANKS)
        elif isinstance(made := piece.codec.encode(z), int):
            self._note(made, ctx, ALL_RANKS)
        else:
            return ctx.seal(piece.kind, *made[0]), made[1]
        self.look()
        assert self.error is not None
        return ctx.seal(Kind.REFUSAL, encode_abort(self.error)), None

    def encode_mean(self, z: Tensor, piece: Piece) -> tuple[Bytes, Update | None]:
        """Does the same for a result, whose frame and content are kept until the round ends."""
        frame, update = self.encode(Pending(z), piece)
        ctx = piece.ctx
        if update is not None and ctx.device == host.CPU and is_heavy(len(frame), len(z)):
            # Read from the frame, its values are views of it, and take no memory of their own.
            update = piece.codec.read(ctx.reader(memoryview(frame)[HEADER:], ctx.rank), ctx.rank)
        return frame, update

    def encode_bits(self, bits: Tensor, piece: Piece) -> Bytes:
        """Returns the frame that sends these bits, (n,) int32, or that reports what failed."""
        if self.error is not None:
            return piece.ctx.seal(Kind.REFUSAL, encode_abort(self.error))
        return piece.ctx.seal(Kind.UPDATE, as_bytes(kernels.active(bits.device).pack(bits, 1)))

    def end(self) -> None:
        """Raises the error of this round, if any rank had one."""
        if self.error is not None:
            raise self.error

    def _read(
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
            self._found.update(reported.found)
        else:
            self._frame = self._frame or reported
        return None

    def _note(self, broken: int, ctx: RoundContext, rank: int) -> None:
        if broken >= 0:
            self._found.add((rank, tensor_name(ctx, broken)))


def _bits(reader: Reader, n: int, device: torch.device) -> Tensor:
    packed = host.to_device(reader.codes(n, 1, 1, "bits"), device)
    return kernels.active(device).unpack(packed, n, 1)
