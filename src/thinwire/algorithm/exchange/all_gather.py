"""All-gather: each rank sends a frame to all others, directly or round a ring."""

from __future__ import annotations

from collections.abc import Callable

from thinwire.base.host import Bytes
from thinwire.transport.ranks.base import CommCoroutine, Recv, Send, sendrecv

# 42 ms at 100 Mbit/s. For fewer bytes, the latency of each hop would cost what the ring gains.
RING_ABOVE = 1 << 19
"""Bytes: frames that may be longer go round the ring."""


def use_ring(max_bytes: int, far: bool = False) -> bool:
    """Returns whether frames of up to so many bytes go round a ring.

    Long frames go to one neighbour and come from the other, which fills every link: two at once to
    one rank slow each other down. For short ones, and on a `far` line, latency counts, so they are
    sent directly.
    """
    return max_bytes > RING_ABOVE and not far


Overlap = Callable[[dict[int, Bytes]], None]
"""Called with the frames received so far, by rank, to do work while others are on the wire."""


def idle(frames: dict[int, Bytes]) -> None:
    """Does no work while frames are on the wire."""


def all_gather(
    frame: Bytes, rank: int, N: int, max_bytes: int, overlap: Overlap = idle, far: bool = False
) -> CommCoroutine[list[Bytes]]:
    """As a coroutine: sends a frame to all, and returns the frames that all sent, in rank order.

    They are sent to each rank, the right neighbour first, or go round the ring; see `use_ring`.
    """
    if use_ring(max_bytes, far):
        return (yield from ring_all_gather(frame, rank, N, max_bytes, overlap))
    recvs = tuple(Recv((rank - hop) % N, max_bytes) for hop in range(N))
    sends = tuple(Send((rank + hop) % N, frame, max_bytes) for hop in range(N))
    yield from sendrecv(sends, upcoming=recvs)
    overlap({rank: frame})
    received = yield from sendrecv(recvs=recvs)
    return [received[(rank - other) % N] for other in range(N)]


def ring_all_gather(
    frame: Bytes, rank: int, N: int, max_bytes: int, overlap: Overlap = idle
) -> CommCoroutine[list[Bytes]]:
    """Ring all-gather: every rank forwards frames to rank + 1; returns them in rank order."""
    frames, right = {rank: frame}, (rank + 1) % N
    recvs = [Recv((rank - 1) % N, max_bytes, right if hop < N - 1 else None) for hop in range(1, N)]
    for hop in range(1, N):
        post = Send(right, frames[(rank - hop + 1) % N], max_bytes, forwarded=hop > 1)
        yield from sendrecv((post,), upcoming=tuple(recvs[hop - 1 :]))
        overlap(frames)
        (frames[(rank - hop) % N],) = yield from sendrecv((), (recvs[hop - 1],), tuple(recvs[hop:]))
    return [frames[other] for other in range(N)]
