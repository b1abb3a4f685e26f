"""Two phases: each rank sends every piece to its owner; the owners send the means to all.

    rank r, for a piece of another owner    sends C(u); residual = u - sent
    the owner                               t = its own u + what the others sent, in rank order
                                            sends w = C'(t / N) to all; residual = t - N w
    all ranks                               direction = w

A rank sends all its updates before its first mean, so both ends of a connection agree on the order
of its frames. Updates go piece by piece: the first piece of every segment, then the second. So an
owner holds the updates of one piece at a time, and not of its whole segment.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import zip_longest

from thinwire.algorithm.compress import Compressor
from thinwire.algorithm.compress.pending import Pending
from thinwire.algorithm.exchange.all_gather import use_ring
from thinwire.algorithm.exchange.context import RoundContext
from thinwire.algorithm.exchange.outcome import Outcome, Result, divisor
from thinwire.algorithm.exchange.pieces import PieceCoder, RecvQueue, cut, is_heavy, places
from thinwire.algorithm.exchange.traffic import Sized, Sizes, Traffic, TrafficContext, receive
from thinwire.algorithm.serialization.update import Update
from thinwire.transport.ranks.base import CommCoroutine, CommStep, Recv, Send, sendrecv

MOST_AHEAD = 1 << 21
"""The number of bytes of compressed pieces that a rank sends before its first receive. At least two
pieces are sent, whatever their size."""

Bounds = Sequence[Sequence[int]]
"""The maximum size in bytes of each piece's frame, by segment."""


@dataclass(frozen=True)
class Schedule:
    """The order of one rank's frames, each identified by (other rank, piece number).

    Args:
        outgoing: the updates that this rank sends, with their owners.
        incoming: the updates that this rank receives, with their senders.
        ahead: the number of updates that this rank sends before its first receive. After that, it
            sends one update for each that it receives.
        means: the means that this rank receives, with their owners.
        told: the ranks to which this rank sends its own means.
        long: whether means are sent around the ring, with each rank forwarding them to the right.
    """

    outgoing: list[tuple[int, int]]
    incoming: list[tuple[int, int]]
    ahead: int
    means: list[tuple[int, int]]
    told: list[int]
    long: bool

    @staticmethod
    def of(rank: int, d: int, up: Bounds, down: Bounds, far: bool = False) -> Schedule:
        """Returns a rank's schedule for d elements, given the sizes of updates and of means."""
        N, pieces = len(up), range(len(up[0]))
        # At each hop, send to the right and receive from the same distance on the left.
        right, left = ([(rank + side * hop) % N for hop in range(1, N)] for side in (1, -1))
        outgoing = [(owner, j) for j in pieces for owner in right]
        long_up, long_down = (use_ring(max(map(sum, bounds)), far) for bounds in (up, down))
        return Schedule(
            outgoing=outgoing,
            incoming=[(sender, j) for j in pieces for sender in left],
            ahead=sends_ahead(up[rank], d // N) if long_up else len(outgoing),
            means=[(owner, j) for owner in left for j in pieces],
            told=right[:1] if long_down else right,
            long=long_down,
        )

    def source(self, owner: int) -> int:
        """Returns the rank from which an owner's mean arrives."""
        return self.means[0][0] if self.long else owner

    def forward_to(self, owner: int) -> int | None:
        """Returns the rank to which an owner's mean is passed on, if any."""
        return self.told[0] if self.long and owner != self.told[0] else None


def sends_ahead(segment: Sequence[int], entries: int) -> int:
    """Returns how many pieces of large segments a rank sends before its first receive.

    After that, the rank sends one piece for each piece that it receives. Only two large compressed
    pieces are sent ahead. Otherwise ranks would send to a rank that is already ahead while a slower
    rank waits, and the slower rank would fall further behind at every hop. Uncompressed float32 is
    used on fast links, where waiting costs more than this imbalance, so a whole segment's worth of
    pieces is sent ahead.

    Args:
        segment: the maximum size in bytes of each piece of the segment.
        entries: the number of elements in the segment.
    """
    coded = sum(segment) < 4 * entries
    return max(2, min(len(segment), MOST_AHEAD // max(segment)) if coded else len(segment))


def two_phase(
    u: Pending, ctx: RoundContext, pipeline: int, back: Compressor | None = None
) -> CommCoroutine[Outcome]:
    """Runs a round in two phases, and returns its outcome.

    Args:
        u: this worker's pending update.
        ctx: the round's context.
        pipeline: the maximum number of elements per piece.
        back: the compressor C' for the means; None to use the updates' compressor and frame kind.
    """
    N, r, has_residual = ctx.N, ctx.rank, u.residual is not None
    coder, up = PieceCoder(ctx, u), cut(ctx, pipeline)
    down = up if back is None else [[piece.as_mean(back) for piece in segment] for segment in up]
    max_up, max_down = (
        [[p.max_bytes for p in segment] for segment in segments] for segments in (up, down)
    )
    order = Schedule.of(r, ctx.spans.d, max_up, max_down, ctx.far)
    throttled = order.ahead < len(up[r])
    recvs = RecvQueue(
        (
            *(Recv(rank, up[r][j].max_bytes, throttled=throttled) for rank, j in order.incoming),
            *(
                Recv(order.source(g), down[g][j].max_bytes, order.forward_to(g), throttled)
                for g, j in order.means
            ),
        ),
        ctx.far,
    )
    sent: dict[tuple[int, int], Update | None] = {}
    results: dict[tuple[int, int], Result] = {}
    received: dict[int, list[Update]] = {}

    def to_owner(owner: int, j: int) -> Send:
        piece = up[owner][j]
        frame, update = coder.encode(piece.of(u), piece)
        sent[owner, j] = update if has_residual else None
        return Send(owner, frame, piece.max_bytes)

    def mean(j: int) -> tuple[Send, ...]:
        piece = down[r][j]
        addends = [a for rank in range(N) for a in ([None] if rank == r else received.pop(rank))]
        t = piece.sum(addends, u)
        frame, w = coder.encode_mean(t.div_(divisor(N, t)), piece)
        if w is not None:
            residual_terms = (w, addends, N) if has_residual else ()
            results[r, j] = Result(piece.low, piece.high, [w], 1, *residual_terms)
        return tuple(Send(target, frame, piece.max_bytes) for target in order.told)

    yield from recvs.sendrecv(0)
    for owner, j in order.outgoing[: order.ahead]:
        yield from recvs.sendrecv(0, (to_owner(owner, j),))
    means: list[tuple[Send, ...]] = []
    last = len(up[r]) - 1
    for (rank, j), after in zip_longest(order.incoming, order.outgoing[order.ahead :]):
        (frame,) = yield from recvs.sendrecv(1)
        if after is not None:
            yield from recvs.sendrecv(0, (to_owner(*after),))
        received[rank] = coder.decode(frame, up[r][j], rank)
        if len(received) == N - 1 and j < last:
            means.append(mean(j))
    # The last mean is computed while the earlier means are in transit. If N is 1, no mean has been
    # computed yet.
    flush = not ctx.far and is_heavy(sum(piece.max_bytes for piece in up[r]), ctx.spans.d // N)
    for j in range(last + 1):
        sends = means[j] if j < len(means) else mean(j)
        if sends:
            yield from recvs.sendrecv(0, sends, flush=flush and not j)
    for owner, j in order.means:
        piece, (frame,) = down[owner][j], (yield from recvs.sendrecv(1))
        if (target := order.forward_to(owner)) is not None:
            yield from recvs.sendrecv(0, (Send(target, frame, piece.max_bytes, forwarded=True),))
        w = coder.decode(frame, piece, owner)
        results[owner, j] = Result(piece.low, piece.high, w, 1, sent[owner, j])
    coder.end()
    return Outcome(u, [results[key] for key in sorted(results)], ctx)


def two_phase_traffic(at: TrafficContext, pipeline: int, back: Sizes | None = None) -> Traffic:
    """Returns the traffic of `two_phase`; `back` has the sizes of the means, if they differ."""
    N, r, phase_sizes = at.N, at.rank, (at.sizes, back or at.sizes)
    up, down = (_piece_sizes(sizes, N, pipeline) for sizes in phase_sizes)
    max_up, max_down = (_piece_sizes(sizes, N, pipeline, maximum=True) for sizes in phase_sizes)
    order = Schedule.of(r, at.sizes.d, max_up, max_down, at.far)

    def sized_send(target: int, n: int) -> Send:
        return Send(target, Sized(n), n)

    yield from sendrecv()
    for owner, j in order.outgoing[: order.ahead]:
        yield from sendrecv((sized_send(owner, up[owner][j]),))
    for (rank, j), after in zip_longest(order.incoming, order.outgoing[order.ahead :]):
        yield from receive(CommStep(recvs=(Recv(rank, up[r][j]),)), at)
        if after is not None:
            yield from sendrecv((sized_send(after[0], up[after[0]][after[1]]),))
    for n in down[r] if order.told else ():
        yield from sendrecv(tuple(sized_send(target, n) for target in order.told))
    for owner, j in order.means:
        yield from receive(CommStep(recvs=(Recv(order.source(owner), down[owner][j]),)), at)
        if (target := order.forward_to(owner)) is not None:
            yield from sendrecv((sized_send(target, down[owner][j]),))


@lru_cache(maxsize=256)
def _piece_sizes(sizes: Sizes, N: int, pipeline: int, maximum: bool = False) -> Bounds:
    """Returns the size in bytes of each segment's pieces; with `maximum`, their maximum size."""
    size = sizes.max_bytes if maximum else sizes.piece
    return tuple(tuple(size(a, b) for _, a, b in places(sizes.d, N, g, pipeline)) for g in range(N))
