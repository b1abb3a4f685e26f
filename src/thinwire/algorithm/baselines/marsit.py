"""Marsit, a one-bit ring: each rank forwards either the bit that it received or its own bit."""

from __future__ import annotations

from dataclasses import dataclass, replace

import torch
from torch import Tensor

from thinwire import kernels
from thinwire.algorithm.compress import Compressor, Identity, Sign
from thinwire.algorithm.compress.pending import Pending
from thinwire.algorithm.exchange.base import Exchange, ExchangeState, NoFeedback, RoundCoroutine
from thinwire.algorithm.exchange.consensus import agreed_mean, mean_traffic
from thinwire.algorithm.exchange.context import RoundContext
from thinwire.algorithm.exchange.pieces import PieceCoder
from thinwire.algorithm.exchange.ring import Ring, hop_traffic, ring_schedule
from thinwire.algorithm.exchange.traffic import Sizes, Traffic, TrafficContext
from thinwire.algorithm.exchange.two_phase import two_phase_traffic
from thinwire.algorithm.serialization.frame import HEADER
from thinwire.base import host
from thinwire.base.arguments import whole
from thinwire.base.flat import Spans, Vector
from thinwire.errors import ConfigError
from thinwire.transport.ranks.base import CommCoroutine, Send

COIN = 3
"""The identifier of the random stream that decides which of the two bits is forwarded."""
PIECE = 1 << 23
"""The maximum number of elements in a piece of a segment."""


@dataclass(frozen=True, repr=False)
class Marsit(Exchange):
    """Sends one bit per element at every hop: an unbiased sample of the mean sign.

    u = delta + c. At hop m, the incoming bit v is merged with this worker's bit b of u:
    v <- (v and b) or ((v xor b) and r), r true with probability 1/m where b is 1, (m - 1)/m where
    it is 0. So b replaces v with probability 1/m. The last v of each segment is forwarded
    unchanged; direction = scale (2v - 1), scale = the mean over workers of ||u||_1 / d;
    c = u - direction. Every K rounds, the exact mean is taken instead and c is reset. Without
    that, c grows without bound on non-IID data.

    Cost: 2 (N - 1) steps of one bit per element of a segment, and 2 steps of 34 bytes for the
    scale. A full-precision round is one two-phase ring of float32. Memory: c, one d-vector.

    Args:
        K: every K-th round is in full precision, starting with the first round.

    Source: Marsit (arXiv 2204.06787): its one-bit merge and its full-precision rounds.
    Differs: the workers agree on the scale in each round; the paper fixes a step size.
    """

    K: int = 50

    def __post_init__(self) -> None:
        whole(self, "K", self.K, 1, 1 << 30)

    def _is_dense(self, round: int) -> bool:
        return round % self.K == 0

    def check(self, compressor: Compressor, spans: Spans) -> None:
        if compressor != Sign():
            raise ConfigError(
                f"Marsit sends only signs: use compressor=Sign() in place of {compressor!r}"
            )

    def payload_spans(
        self, compressor: Compressor, spans: Spans, N: int, part: int
    ) -> Spans | None:
        return None

    def init(self, ctx: RoundContext) -> ExchangeState:
        return {"residual": ctx.zeros()}

    def traffic(self, at: TrafficContext) -> Traffic:
        if self._is_dense(at.turn):
            dense = replace(at, sizes=Sizes(Identity(), at.sizes.model))
            yield from two_phase_traffic(dense, Ring().pipeline)
            return
        yield from mean_traffic(at)
        yield from hop_traffic(at, PIECE, lambda low, high: HEADER + (high - low + 7) // 8)

    def round(
        self, anchor: Tensor, delta: Vector, state: ExchangeState, ctx: RoundContext
    ) -> RoundCoroutine:
        u = delta[:] + state["residual"]
        if self._is_dense(ctx.turn):
            exact = Ring("two-phase", NoFeedback())
            dense = replace(ctx, compressor=Identity())
            direction, _ = yield from exact.round(anchor, u, {}, dense)
            return direction, {"residual": ctx.zeros()}
        coder = PieceCoder(ctx, Pending(u))
        coder.look()
        local_scale = float(u.double().abs().sum()) / max(1, ctx.spans.d)
        scale = yield from agreed_mean(local_scale, ctx)
        bits = yield from self._sample(u, ctx, coder)
        coder.end()
        direction = (bits * 2 - 1).float() * scale
        return direction, {"residual": u - direction}

    def _sample(self, u: Tensor, ctx: RoundContext, coder: PieceCoder) -> CommCoroutine[Tensor]:
        """Returns the sign bit of a random worker's `u` for each element, as (d,) int32.

        Each segment travels around the ring twice. The first lap merges the workers' bits, and the
        second lap distributes the result, so all workers return the same bits.
        """
        N, r, table = ctx.N, ctx.rank, kernels.active(u.device)
        right, left = (r + 1) % N, (r - 1) % N
        bits = torch.zeros(len(u), dtype=torch.int32, device=u.device)
        pieces, recvs = ring_schedule(ctx, PIECE)
        for hop in range(N):
            for piece in pieces[(r - hop) % N]:
                values = u[piece.low : piece.high]
                packed, _ = table.signs(values, host.ints([0, len(values)]))
                b = table.unpack(packed, len(values), 1)
                if hop:
                    (frame,) = yield from recvs.sendrecv(1)
                    v = coder.decode_bits(frame, piece, left)
                    coins = table.words(len(b), piece.ctx.key.draw(COIN).words)
                    b = torch.where(coins * (hop + 1) < 1 << 32, b, v)
                bits[piece.low : piece.high] = b
                if N > 1:
                    frame = coder.encode_bits(b, piece)
                    yield from recvs.sendrecv(0, (Send(right, frame, piece.max_bytes),))
        for hop in range(N - 1):
            segment = (r - hop) % N
            for piece in pieces[segment]:
                (frame,) = yield from recvs.sendrecv(1)
                owner = (segment - 1) % N
                bits[piece.low : piece.high] = coder.decode_bits(frame, piece, owner)
                if hop < N - 2:
                    yield from recvs.sendrecv(0, (Send(right, frame, piece.max_bytes),))
        return bits
