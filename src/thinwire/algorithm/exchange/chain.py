"""Uncompressed collectives on whole vectors: `broadcast` from rank 0, and `average` over all ranks.

A vector is passed in pieces along a chain of ranks, and each piece is written in place. So no rank
needs memory for a second vector, and a rank's traffic does not grow with the number of workers.

    broadcast   0 -> 1 -> ... -> N - 1
    average     0 -> 1 -> ... -> N - 1      each rank adds its own, so the sum is in rank order
                N - 1 -> 0 -> ... -> N - 2  the sum, divided once

Pieces are frames of the kind VECTOR, with the piece's number in place of the round.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

import torch
from torch import Tensor

from thinwire.algorithm.exchange.consensus import ROOT, Info, decide
from thinwire.algorithm.exchange.context import RoundContext, tensor_name
from thinwire.algorithm.exchange.failure import ALL_RANKS, first_nonfinite
from thinwire.algorithm.exchange.outcome import divisor
from thinwire.algorithm.serialization.frame import (
    BUFFER_PART,
    HEADER,
    WATCH_PART,
    Address,
    Kind,
    seal_pooled,
    unseal,
)
from thinwire.algorithm.serialization.reader import Reader, as_tensor
from thinwire.base import flat, host
from thinwire.base.host import Bytes
from thinwire.errors import FrameError, NonFiniteError
from thinwire.transport.ranks.base import CommCoroutine, CommStep, Recv, Send

PIECE = 1 << 21
"""The maximum size of a piece in bytes. Each rank in a chain adds one piece's transfer time."""
AHEAD = 16
"""The number of pieces that a transport may request at once, to saturate a high-latency link."""
TINY = 256
"""The root sends a vector of up to this many bytes directly to all ranks, as `decide` does."""
LONGEST = 64
"""A tree replaces the chain if there are more ranks than both this limit and the number of pieces.
Such a chain would spend most of its time waiting."""
MAX_BROADCAST_BYTES = 1 << 25
"""The maximum total size in bytes of the tensors that are concatenated into one broadcast."""


def broadcast(
    vector: Tensor, run: int, part: int, rank: int, N: int, root: int = ROOT
) -> CommCoroutine[Tensor]:
    """Overwrites `vector` on every rank with the root's vector, and returns it.

    Cost: a rank sends the vector once at most; twice if the chain is a tree (see `LONGEST`).

    Args:
        vector: (d,) finite float32, or uint8, on any device. All ranks must pass the same length.
        run: the run's fingerprint.
        part: the part number in the frames' address, which separates them from other traffic.
        rank: this worker's rank.
        N: the number of workers.
        root: the source rank. The chain continues from there in ascending rank order, and wraps
            around.

    Raises:
        FrameError: a piece is broken. The other pieces are still written and forwarded, so that no
            rank waits forever.
    """
    if N == 1:
        return vector
    pieces = _pieces(vector)
    fan = N if vector.nbytes <= TINY else 2 if max(LONGEST, len(pieces)) < N else 1
    source, targets = _neighbours(rank, N, root, fan)
    errors: list[FrameError] = []

    def process_piece(number: int, frame: Bytes | None) -> Bytes:
        address, piece = Address(run, number, root, part), pieces[number]
        if frame is None:
            return seal_pooled(Kind.VECTOR, address, host.bytes_of(piece))
        try:
            piece.copy_(_values(frame, address, piece))
        except FrameError as error:
            errors.append(error)
        return frame

    yield from _relay(pieces, source, targets, process_piece, forwarded=source is not None)
    if errors:
        raise errors[0]
    return vector


def adopt(tensor: Tensor, run: int, rank: int, N: int) -> CommCoroutine[None]:
    """Overwrites a tensor of any dtype and device with rank 0's values; see `broadcast`."""
    detached = tensor.detach()
    dense = detached.contiguous()
    yield from broadcast(dense.view(-1).view(torch.uint8), run, BUFFER_PART, rank, N)
    if rank != ROOT and not detached.is_contiguous():
        flat.once_each(detached).copy_(flat.once_each(dense, like=detached))


def adopt_all(tensors: Sequence[Tensor], run: int, rank: int, N: int) -> CommCoroutine[None]:
    """Overwrites tensors with rank 0's values. Small tensors are batched to save round trips."""
    batches: list[list[Tensor]] = []
    size = 0
    for tensor in tensors:
        if not batches or size + tensor.nbytes > MAX_BROADCAST_BYTES:
            batches, size = [*batches, []], 0
        batches[-1].append(tensor.detach())
        size += tensor.nbytes
    for batch in batches:
        if len(batch) == 1:
            yield from adopt(batch[0], run, rank, N)
            continue
        raw = [host.to_cpu(t.contiguous().view(-1).view(torch.uint8)) for t in batch]
        yield from adopt(joined := torch.cat(raw), run, rank, N)
        chunks = joined.split([len(tensor_bytes) for tensor_bytes in raw])  # type: ignore[no-untyped-call]
        for tensor, chunk in zip(batch, chunks, strict=True):
            # Copy, since the tensor's offset in the buffer may not be aligned for its dtype.
            values = chunk.clone().view(tensor.dtype).view(tensor.shape)
            flat.once_each(tensor).copy_(flat.once_each(values, like=tensor))


def stream(
    size: int,
    chain: Sequence[int],
    rank: int,
    run: int,
    read: Callable[[int, int], bytes],
    write: Callable[[int, memoryview], object],
) -> CommCoroutine[Exception | None]:
    """Streams bytes from a chain's first rank to the others, and returns this rank's first error.

    After an error, the other pieces are still forwarded, so that no rank waits forever.

    Args:
        size: the number of bytes.
        chain: the participating ranks, in the order in which the bytes pass through them.
        rank: this worker's rank, which must be in `chain`.
        run: the run's fingerprint.
        read: called on the first rank with (low, high); returns the bytes in that range.
        write: called on the other ranks with the offset and the bytes of each piece, in order.
    """
    if len(chain) < 2 or not size:
        return None
    position, errors = chain.index(rank), []
    pieces = _pieces(torch.empty(size, dtype=torch.uint8, device="meta"))

    def process_piece(number: int, frame: Bytes | None) -> Bytes:
        address, low = Address(run, number, chain[0], BUFFER_PART), number * PIECE
        try:
            if frame is None:
                return seal_pooled(Kind.VECTOR, address, read(low, low + len(pieces[number])))
            write(low, host.bytes_of(_values(frame, address, pieces[number])))
        except Exception as error:
            errors.append(error)
        return seal_pooled(Kind.VECTOR, address, b"") if frame is None else frame

    source = chain[position - 1] if position else None
    yield from _relay(
        pieces, source, list(chain[position + 1 : position + 2]), process_piece, bool(position)
    )
    return next(iter(errors), None)


def average(vector: Tensor, ctx: RoundContext) -> CommCoroutine[Tensor]:
    """Overwrites a vector with the mean of all ranks' vectors, and returns it.

    The mean is bit-identical to an uncompressed `Server`'s: summed in rank order, divided once.
    Cost: a rank sends and receives the vector twice, as in a ring all-reduce.

    Args:
        vector: (d,) float32 and finite, on any device.
        ctx: this worker's context. Its round number is used only in error messages.

    Raises:
        NonFiniteError, FrameError: the sum overflows, or a piece is broken. Raised on every rank.
    """
    pieces, rank, last = _pieces(vector), ctx.rank, ctx.N - 1
    problem: Info = {}

    def add(number: int, frame: Bytes | None) -> Bytes:
        piece, low = pieces[number], number * len(pieces[0])
        total = host.zeros(len(piece))
        try:
            if frame is not None:
                total += _values(frame, Address(ctx.run, number, rank - 1, BUFFER_PART), piece)
        except FrameError as error:
            problem.setdefault("problem", str(error)[:500])
        total += host.to_cpu(piece)
        starts = (ctx.spans.starts - low).clamp(0, len(piece))
        if (broken := first_nonfinite(None, total, starts)) >= 0:
            problem.setdefault("tensor", tensor_name(ctx, broken)[:500])
            total.zero_()  # The next rank would refuse the piece; all raise the error below.
        if rank == last:
            piece.copy_(total.div_(divisor(ctx.N, total)))
            return b""
        address = Address(ctx.run, number, rank, BUFFER_PART)
        return seal_pooled(Kind.VECTOR, address, host.bytes_of(total))

    yield from _relay(pieces, rank - 1 if rank else None, [rank + 1] if rank < last else [], add)
    # Asynchronous workers are in different rounds, so this message has a fixed number.
    address = replace(ctx.address(rank, WATCH_PART), round=0)
    first_problem = yield from decide(
        problem, lambda infos: next(filter(None, infos), {}), address, ctx.N
    )
    if "problem" in first_problem:
        raise FrameError(f"the mean of the models failed on all ranks: {first_problem['problem']}")
    if "tensor" in first_problem:
        raise NonFiniteError([(ALL_RANKS, first_problem["tensor"])], ctx.round)
    return (yield from broadcast(vector, ctx.run, BUFFER_PART, rank, ctx.N, root=last))


def _neighbours(rank: int, N: int, root: int, fan: int) -> tuple[int | None, list[int]]:
    """Returns this rank's source (None for the root), and its targets, at most `fan` of them."""
    position = (rank - root) % N
    children = range(fan * position + 1, min(fan * (position + 1) + 1, N))
    return ((position - 1) // fan + root) % N if position else None, [
        (p + root) % N for p in children
    ]


def _pieces(vector: Tensor) -> list[Tensor]:
    """Splits a vector into one or more pieces, and returns them as views."""
    entries = PIECE // vector.element_size()
    return [vector[low : low + entries] for low in range(0, max(len(vector), 1), entries)]


def _relay(
    pieces: list[Tensor],
    source: int | None,
    targets: list[int],
    process_piece: Callable[[int, Bytes | None], Bytes],
    forwarded: bool = False,
) -> CommCoroutine[None]:
    """Receives one frame for each piece, and sends on the frame that `process_piece` returns.

    Args:
        pieces: the pieces of this rank's vector.
        source: the previous rank. None on the first rank, where `process_piece` gets no frames.
        targets: the next ranks.
        process_piece: called with a piece's number and its frame; returns the frame to send.
        forwarded: whether `process_piece` returns the frames that it is given.
    """
    bounds = [HEADER + piece.nbytes for piece in pieces]
    recvs = () if source is None else tuple(Recv(source, bound) for bound in bounds)
    sends: tuple[Send, ...] = ()
    for number, bound in enumerate(bounds):
        # Flush, or the transport would keep all sent frames, which amount to a second vector.
        current, upcoming = recvs[number : number + 1], recvs[number + 1 : number + AHEAD]
        frames = (yield CommStep(sends, current, upcoming, flush=True)) if sends or current else []
        assert isinstance(frames, list)
        frame = process_piece(number, frames[0] if frames else None)
        sends = tuple(Send(target, frame, bound, forwarded) for target in targets)
    if sends:
        yield CommStep(sends)


def _values(frame: Bytes, address: Address, like: Tensor) -> Tensor:
    """Returns the piece in a frame, on the host, with the length and dtype of `like`."""
    _, body = unseal(frame, address, Kind.VECTOR)
    reader = Reader(body, f"frame from rank {address.rank}, piece {address.round} of a vector")
    if like.dtype == torch.uint8:
        values = as_tensor(reader.take(len(like), "vector"))
    else:
        values = reader.floats(len(like), "vector")
    reader.end()
    return values
