"""Ring: a serverless all-reduce in which each rank owns a segment, and sums are compressed again.

ring        z = incoming + u[g]; v = C(z); e[g] = z - v; pass v on; the owner's last v is N times
            the direction, and its codes are forwarded unchanged
two-phase   each segment goes straight to its owner, which sends the mean to all: see two_phase.py
gather      whole messages are forwarded around the ring; every rank sums them in rank order
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import ClassVar, Literal

from thinwire.algorithm.compress import Compressor
from thinwire.algorithm.compress.pending import Pending
from thinwire.algorithm.exchange.all_gather import ring_all_gather
from thinwire.algorithm.exchange.base import (
    ExchangeState,
    Feedback,
    NoFeedback,
    Streaming,
    check_feedback,
    zero_residual,
)
from thinwire.algorithm.exchange.context import RoundContext
from thinwire.algorithm.exchange.gather import gather_updates, ring_traffic
from thinwire.algorithm.exchange.outcome import Outcome, Result
from thinwire.algorithm.exchange.pieces import Piece, PieceCoder, RecvQueue, cut, place, places
from thinwire.algorithm.exchange.traffic import Sized, Traffic, TrafficContext, receive
from thinwire.algorithm.exchange.two_phase import two_phase, two_phase_traffic
from thinwire.algorithm.serialization.update import Update
from thinwire.base.arguments import of_kind, one_of
from thinwire.base.arguments import whole as whole_number
from thinwire.base.flat import Spans
from thinwire.errors import ConfigError
from thinwire.transport.ranks.base import CommCoroutine, CommStep, Recv, Send, sendrecv

Form = Literal["ring", "two-phase", "gather", "auto"]


@dataclass(frozen=True, repr=False)
class Ring(Streaming):
    """A quantized all-reduce over segments, in which all ranks have the same traffic and memory.

    Cost, per rank and per round, where |C_g| is the size of one segment's frame:
      ring: 2 (N - 1) steps, sends 2 (N - 1) |C_g|, to its right neighbour alone;
      two-phase: 2 steps, or 2 (N - 1) for large segments, sends 2 (N - 1) |C_g|;
      gather: N - 1 steps, sends (N - 1) |C|, to its right neighbour alone.
    Memory: with feedback, one d-vector for the residual, since each rank quantizes each segment
    once. During a round also the compressed mean, which is applied only when all of it has arrived.

    Args:
        form: "ring", "two-phase", "gather" (for sparse messages), or "auto", which lets `choose`
            decide.
        feedback: `NoFeedback()`, as in the paper (from memory, not checked against its text), or
            `Feedback()`, with which the compression errors telescope.
        links: "switched" if every rank reaches every other rank as fast as its neighbours. Use
            "neighbours" if only neighbours are well connected, or if many simultaneous senders
            overload a receiver.
        pipeline: the approximate number of elements per piece. Segments are sent in pieces, so that
            one piece is encoded while another is in transit.

    Source: QPRSGD (arXiv 2004.09125), quantized ring all-reduce.
    Differs: two-phase, feedback and the sparse form are not in the paper. As in every exact
        implementation, the owner also uses the decoded value, or replicas would differ.
    """

    sits_out: ClassVar[bool] = True
    form: Form = "auto"
    feedback: Feedback | NoFeedback = field(default_factory=NoFeedback)
    links: Literal["switched", "neighbours"] = "switched"
    pipeline: int = 1 << 20

    def __post_init__(self) -> None:
        of_kind(self, "feedback", self.feedback, Feedback, NoFeedback)
        one_of(self, "form", self.form, ("ring", "two-phase", "gather", "auto"))
        one_of(self, "links", self.links, ("switched", "neighbours"))
        whole_number(self, "pipeline", self.pipeline, 1, 1 << 30)

    def choose(self, compressor: Compressor) -> tuple[str, str]:
        """Returns the form that this exchange uses with the compressor, and the reason.

        Example:
            >>> from thinwire import QSGD, Sign, TopK
            >>> from thinwire.base import host
            >>> Ring().choose(QSGD(bits=8, scale="none"))[0]
            'two-phase'
            >>> Ring().choose(TopK(density=0.01) >> Sign())[0]
            'gather'
        """
        if self.form != "auto":
            return self.form, "the settings ask for it"
        if compressor.rescales:
            return "gather", (
                "this sparsifier rescales the entries that it keeps, and would do so again at "
                "every hop"
            )
        if compressor.sends_index:
            return "gather", (
                "sparse messages cannot be added up: selecting and encoding entries again at every "
                "hop loses more than passing the messages on whole"
            )
        if self.links == "neighbours":
            return "ring", (
                'links="neighbours" is set, for networks where only neighbours are well '
                "connected, or where one receiver cannot take many senders at once"
            )
        return "two-phase", (
            "every rank can reach every other, and quantizing the sum once is never less exact, "
            "at equal bytes, than quantizing it at every hop"
        )

    def check(self, compressor: Compressor, spans: Spans) -> None:
        check_feedback(self.feedback, compressor, spans, "Ring")
        form, _ = self.choose(compressor)
        if form != "gather" and compressor.rescales:
            raise ConfigError(
                f"Ring({form!r}): {compressor!r} keeps the same random entries on all ranks and "
                "rescales them; if that is repeated at every hop, the result is no longer "
                "unbiased. Use form='gather', or a compressor that keeps every entry, such as "
                "QSGD(bits=8, scale='none')"
            )

    def init(self, ctx: RoundContext) -> ExchangeState:
        return zero_residual(self.feedback, ctx)

    def payload_spans(
        self, compressor: Compressor, spans: Spans, N: int, part: int
    ) -> Spans | None:
        if self.choose(compressor)[0] == "gather":
            return spans
        return spans.piece(*place(spans.d, N, part, self.pipeline))

    def notes(self, compressor: Compressor) -> list[str]:
        form, reason = self.choose(compressor)
        return [f"Ring uses form={form!r}: {reason}"]

    def traffic(self, at: TrafficContext) -> Traffic:
        form, _ = self.choose(at.sizes.compressor)
        if form == "ring":
            yield from hop_traffic(at, self.pipeline, at.sizes.piece)
        elif form == "two-phase":
            yield from two_phase_traffic(at, self.pipeline)
        else:
            yield from ring_traffic(at)

    def receive(self, u: Pending, ctx: RoundContext) -> CommCoroutine[Outcome]:
        form, _ = self.choose(ctx.compressor)
        if form == "gather":
            return gather_updates(ring_all_gather, u, ctx)
        return (two_laps if form == "ring" else two_phase)(u, ctx, self.pipeline)


def two_laps(u: Pending, ctx: RoundContext, pipeline: int) -> CommCoroutine[Outcome]:
    """Sums each segment in one lap of the ring, and distributes the sums in a second lap.

    Args:
        u: this worker's pending update.
        ctx: the round's context.
        pipeline: the maximum number of elements per piece.
    """
    N, r, has_residual = ctx.N, ctx.rank, u.residual is not None
    right, left = (r + 1) % N, (r - 1) % N
    pieces, recvs = ring_schedule(ctx, pipeline)
    coder = PieceCoder(ctx, u)
    sums: dict[int, list[Update]] = {}
    sent: dict[int, tuple[Update | None, list[Update | None]]] = {}
    for hop in range(N):
        for piece in pieces[(r - hop) % N]:
            addends: list[Update | None] = [None]
            if hop:
                (frame,) = yield from recvs.sendrecv(1)
                addends[:0] = coder.decode(frame, piece, left)
            if hop == N - 1:
                frame, v = coder.encode_mean(piece.sum(addends, u), piece)
                sums[piece.ctx.part] = [] if v is None else [v]
            else:
                z = Pending(piece.sum(addends, u)) if hop else piece.of(u)
                frame, v = coder.encode(z, piece)
            if has_residual:
                sent[piece.ctx.part] = v, addends
            if N > 1:
                yield from recvs.sendrecv(0, (Send(right, frame, piece.max_bytes),))
    for hop in range(N - 1):
        segment = (r - hop) % N
        for piece in pieces[segment]:
            (frame,) = yield from recvs.sendrecv(1)
            if hop < N - 2:
                yield from recvs.sendrecv(0, (Send(right, frame, piece.max_bytes),))
            # A segment's owner is the last rank to add to it, one to the left of the first rank.
            sums[piece.ctx.part] = coder.decode(frame, piece, (segment - 1) % N)
    coder.end()
    results = [
        Result(piece.low, piece.high, sums[piece.ctx.part], N, *sent.get(piece.ctx.part, ()))
        for segment in pieces
        for piece in segment
    ]
    return Outcome(u, results, ctx)


def ring_schedule(ctx: RoundContext, pipeline: int) -> tuple[list[list[Piece]], RecvQueue]:
    """Returns the pieces of each segment, and the receives from the left for two laps of a ring.

    In the first lap, each rank adds to the segments that pass it, beginning with its own segment.
    In the second lap, each rank receives the finished sums.
    """
    pieces = cut(ctx, pipeline)
    left, hops = (ctx.rank - 1) % ctx.N, [*range(1, ctx.N), *range(ctx.N - 1)]
    segments = [pieces[(ctx.rank - hop) % ctx.N] for hop in hops]
    return pieces, RecvQueue(
        (Recv(left, piece.max_bytes) for segment in segments for piece in segment), ctx.far
    )


def hop_traffic(at: TrafficContext, pipeline: int, size: Callable[[int, int], int]) -> Traffic:
    """Returns the traffic of a ring that adds up its segments on their way.

    Args:
        at: this rank's traffic context.
        pipeline: the maximum number of elements per piece.
        size: returns the size in bytes of a frame with the elements low:high.
    """
    N, r = at.N, at.rank
    right, left = (r + 1) % N, (r - 1) % N
    for hop in range(2 * N - 1):
        # In the second lap a rank forwards each segment that it receives, except the last.
        segment = (r - hop) % N if hop < N else (r - (hop - N)) % N
        for _, low, high in places(at.sizes.d, N, segment, pipeline):
            n = size(low, high)
            if hop:
                yield from receive(CommStep(recvs=(Recv(left, n),)), at)
            if N > 1 and hop < 2 * N - 2:
                yield from sendrecv((Send(right, Sized(n), n),))
