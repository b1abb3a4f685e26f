"""Small frames that are sent with an exchange's first frames, and so cost no extra round trip."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from dataclasses import replace

from thinwire.algorithm.exchange.context import RoundContext
from thinwire.algorithm.serialization.frame import WATCH_PART, Kind, seal, unseal
from thinwire.base.host import Bytes
from thinwire.errors import FrameError, NonFiniteError, TransportError
from thinwire.transport.ranks.base import CommCoroutine, CommResult, CommStep, Recv, Send, sendrecv

NOTE = 256
"""The maximum size in bytes of a frame that carries a note."""


def note_beside[R](
    exchange: CommCoroutine[R], local_note: Sequence[int], ctx: RoundContext
) -> CommCoroutine[tuple[R, list[int]]]:
    """Runs an exchange, and returns its result and the element-wise maximum of all ranks' notes.

    Cost: no extra step; a rank sends each other rank 26 bytes, plus 8 bytes per number.

    Args:
        exchange: the coroutine that all ranks run.
        local_note: this rank's note: a few integers. Notes have the same length on all ranks.
        ctx: the round's context.

    Raises:
        FrameError: a rank's note is broken.
    """
    peers = [(ctx.rank + hop) % ctx.N for hop in range(1, ctx.N)]
    # A fixed width makes a resumed run count the same bytes as an uninterrupted run.
    body = struct.pack(f"<{len(local_note)}q", *local_note)
    frame = seal(Kind.HELLO, ctx.address(ctx.rank, WATCH_PART), body)
    sends = tuple(Send(peer, frame, NOTE) for peer in peers)
    recvs = tuple(Recv(peer, NOTE) for peer in peers)
    result, frames = yield from frames_beside(exchange, sends, recvs)
    notes = [
        _read_note(peer_frame, rank, len(local_note), ctx)
        for rank, peer_frame in zip(peers, frames, strict=True)
    ]
    return result, elementwise_max([local_note, *notes])


def elementwise_max(notes: Sequence[Sequence[int]]) -> list[int]:
    """Returns the element-wise maximum of the notes.

    Example:
        >>> elementwise_max([[0, -5], [1, -7]])
        [1, -5]
    """
    return [max(numbers) for numbers in zip(*notes, strict=True)]


def _read_note(frame: Bytes, rank: int, length: int, ctx: RoundContext) -> list[int]:
    _, body = unseal(frame, ctx.address(rank, WATCH_PART), Kind.HELLO)
    if len(body) != 8 * length:
        raise FrameError(
            f"frame from rank {rank}, round {ctx.round}: expected metadata of {length} numbers. "
            "Use Snapshots in the same way on all ranks, and the same version of thinwire"
        )
    return list(struct.unpack(f"<{length}q", body))


def frames_beside[R](
    exchange: CommCoroutine[R], sends: tuple[Send, ...], recvs: tuple[Recv, ...]
) -> CommCoroutine[tuple[R, list[Bytes]]]:
    """Runs an exchange with extra frames, and returns its result and the extra frames received.

    `sends` are posted before the exchange starts. `recvs` are received in the first step in which
    the exchange waits. A rank's frames arrive in the order in which they were sent, so the extra
    frames precede the exchange's frames.
    """
    frames: list[Bytes] = []
    answer: CommResult
    try:
        yield from sendrecv(sends, upcoming=recvs)
        request = next(exchange)
        while True:
            try:
                if recvs and isinstance(request, CommStep) and not request.flush:
                    if request.recvs:
                        awaited, recvs = recvs, ()
                        answer = yield replace(request, recvs=awaited + request.recvs)
                        assert isinstance(answer, list)
                        frames, answer = answer[: len(awaited)], answer[len(awaited) :]
                    else:
                        answer = yield replace(request, upcoming=recvs + request.upcoming)
                else:
                    if awaited := recvs:
                        recvs = ()
                        frames = yield from sendrecv(recvs=awaited)
                    answer = yield request
            except (TransportError, FrameError) as error:
                recvs = ()
                request = exchange.throw(error)
            else:
                request = exchange.send(answer)
    except StopIteration as stop:
        result: R = stop.value
    except (NonFiniteError, FrameError):
        # Training may continue, and the next round must not find these frames.
        if recvs:
            yield from sendrecv(recvs=recvs)
        raise
    finally:
        exchange.close()
    if recvs:
        frames = yield from sendrecv(recvs=recvs)
    return result, frames
