"""All-gather: each rank sends a frame to all other ranks, directly or around a ring."""

from __future__ import annotations

from collections.abc import Callable

from thinwire.base.host import Bytes
from thinwire.transport.ranks.base import CommCoroutine, Recv, Send, sendrecv

# 42 ms at 100 Mbit/s. For fewer bytes, the latency of each hop would cost what the ring gains.
RING_ABOVE = 1 << 19
"""Frames whose maximum size exceeds this many bytes are sent around the ring."""


def use_ring(max_bytes: int, far: bool = False) -> bool:
    """Returns whether frames of up to `max_bytes` bytes are sent around a ring.

    In a ring, a rank sends to one neighbour and receives from the other, which saturates every
    link. Two large frames sent to one rank at once would slow each other down. For small frames,
    and on a high-latency (`far`) link, latency matters more, so frames are sent directly.
    """
    return max_bytes > RING_ABOVE and not far


Overlap = Callable[[dict[int, Bytes]], None]
"""Called with the frames received so far, by rank, to do work while other frames are in transit."""


def idle(frames: dict[int, Bytes]) -> None:
    """The default `Overlap`, which does nothing."""


def all_gather(
    frame: Bytes, rank: int, N: int, max_bytes: int, overlap: Overlap = idle, far: bool = False
) -> CommCoroutine[list[Bytes]]:
    """Sends a frame to all ranks, and returns every rank's frame, in rank order.

    Frames are sent directly, starting with the right neighbour, or around the ring; see `use_ring`.
    """
    if use_ring(max_bytes, far):
        return (yield from ring_all_gather(frame, rank, N, max_bytes, overlap))
    recvs = tuple(Recv((rank - hop) % N, max_bytes) for hop in range(N))
    sends = tuple(Send((rank + hop) % N, frame, max_bytes) for hop in range(N))
    yield from sendrecv(sends, upcoming=recvs)
    overlap({rank: frame})
    received = yield from sendrecv(recvs=recvs)
    return [received[(rank - source) % N] for source in range(N)]


def ring_all_gather(
    frame: Bytes, rank: int, N: int, max_bytes: int, overlap: Overlap = idle
) -> CommCoroutine[list[Bytes]]:
    """Forwards frames around the ring to rank + 1, and returns all frames in rank order."""
    frames, right = {rank: frame}, (rank + 1) % N
    recvs = [Recv((rank - 1) % N, max_bytes, right if hop < N - 1 else None) for hop in range(1, N)]
    for hop in range(1, N):
        send = Send(right, frames[(rank - hop + 1) % N], max_bytes, forwarded=hop > 1)
        yield from sendrecv((send,), upcoming=tuple(recvs[hop - 1 :]))
        overlap(frames)
        (frames[(rank - hop) % N],) = yield from sendrecv((), (recvs[hop - 1],), tuple(recvs[hop:]))
    return [frames[source] for source in range(N)]
