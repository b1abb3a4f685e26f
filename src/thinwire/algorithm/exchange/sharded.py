"""Sharded: each rank averages one part of the model, so that no link's load grows with N."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import ClassVar

from thinwire.algorithm.compress import ByTensor, Chain, Compressor
from thinwire.algorithm.compress.pending import Pending
from thinwire.algorithm.exchange.base import (
    ExchangeState,
    Feedback,
    NoFeedback,
    Streaming,
    check_feedback,
    zero_residual,
)
from thinwire.algorithm.exchange.context import RoundContext
from thinwire.algorithm.exchange.outcome import Outcome
from thinwire.algorithm.exchange.pieces import place
from thinwire.algorithm.exchange.traffic import Sizes, Traffic, TrafficContext
from thinwire.algorithm.exchange.two_phase import two_phase, two_phase_traffic
from thinwire.base.arguments import in_range, of_kind
from thinwire.base.flat import Spans
from thinwire.errors import ConfigError
from thinwire.transport.ranks.base import CommCoroutine

LEAST_PIECE = 1 << 20
"""A frame may always cover so many entries."""
PIECES = 64
"""A larger model goes in about so many frames: each costs a millisecond beside its entries."""
ALL_FROM = 0.5
"""Above this density the way back sends every entry: with two bits each, that takes fewer bytes."""


@dataclass(frozen=True, repr=False)
class Sharded(Streaming):
    """Each rank owns 1/N of the model: it averages that part, compresses it again, and sends it.

    For the part of another owner: send C(u); m = u - sent. The owner: t = its own u + the sum of
    sent; send w = C'(t / N) to all; m = t - N w. direction = w. C' is C with `back` times the
    density, since the workers have sent different entries. What C' leaves out stays in the owner's
    residual, so ranks keep no other state, and may change their number between two rounds.

    Cost: 2 steps; on a short line N steps if a part's frames exceed 512 KiB. Each rank sends and
    receives (N - 1)/N (|C| + |C'|) bytes in 2 (N - 1) frames or more, |C| a whole update. Memory:
    the residual, one d-vector; in a round also these frames.

    A tensor that is cut by the border of a part or of a frame keeps its largest entries on each
    side. Every rank is trusted with its part, and there is no `bound`.

    Args:
        feedback: `Feedback()` or `NoFeedback()`.
        back: how many times denser the way back is. With 1 language models learn less than with
            `Gather`, with 4 as much. Above half of the entries it sends all of them.

    Example:
        >>> from thinwire import Sign, TopK
        >>> Sharded().way_back(TopK(density=0.05) >> Sign())
        TopK(density=0.2) >> Sign()
    """

    sits_out: ClassVar[bool] = True
    feedback: Feedback | NoFeedback = field(default_factory=Feedback)
    back: float = 4.0

    def __post_init__(self) -> None:
        of_kind(self, "feedback", self.feedback, Feedback, NoFeedback)
        in_range(self, "back", self.back, 1.0, 1e6)

    def way_back(self, compressor: Compressor) -> Compressor:
        """Returns the compressor of the means, given that of one round's updates."""
        return _denser(compressor, self.back)

    def check(self, compressor: Compressor, spans: Spans) -> None:
        if (why := why_not_sharded(compressor)) is not None:
            raise ConfigError(f"Sharded: {why}. Use Auto(), or TopK(density=...) by tensor")
        check_feedback(self.feedback, compressor, spans, "Sharded")
        for round in (compressor.changes[0], compressor.changes[-1]):
            back = self.way_back(compressor.in_round(round))
            check_feedback(self.feedback, back, spans, "Sharded, the way back")

    def init(self, ctx: RoundContext) -> ExchangeState:
        return zero_residual(self.feedback, ctx)

    def payload_spans(self, compressor: Compressor, spans: Spans, N: int, part: int) -> Spans:
        return spans.piece(*place(spans.d, N, part, _pipeline(spans.d)))

    def traffic(self, at: TrafficContext) -> Traffic:
        back = Sizes(self.way_back(at.sizes.compressor), at.sizes.model)
        return two_phase_traffic(at, _pipeline(at.sizes.d), back)

    def receive(self, u: Pending, ctx: RoundContext) -> CommCoroutine[Outcome]:
        return two_phase(u, ctx, _pipeline(ctx.spans.d), self.way_back(ctx.compressor))


def _pipeline(d: int) -> int:
    """Returns the most entries of a frame."""
    return max(LEAST_PIECE, d // PIECES)


def compressors_in(C: Compressor) -> list[Compressor]:
    """Returns the compressor itself, or those of a compressor by tensor."""
    return [*dict(C.rules).values()] if isinstance(C, ByTensor) else [C]


def why_not_sharded(compressor: Compressor) -> str | None:
    """Returns why a compressor would mean something else on parts of tensors, or None."""
    for C in compressors_in(compressor):
        first = C.sparsifier
        if C.rescales:
            return (
                f"{C!r} rescales the entries that it keeps, and would do so again on the way back"
            )
        if first.drops and first.density is None:
            return f"{C!r} keeps a number of entries, which would count for each part of a tensor"
        if first.scope == "global" or (C.quantizer.scales and C.quantizer.scope == "global"):
            return f"{C!r} looks at the whole model at once, which no owner of a part sees"
    return None


@lru_cache(maxsize=1024)
def _denser(C: Compressor, times: float) -> Compressor:
    if isinstance(C, ByTensor):
        return ByTensor(tuple((name, _denser(own, times)) for name, own in dict(C.rules).items()))
    if (density := C.sparsifier.density) is None:
        return C
    denser = times * density if times * density <= ALL_FROM or times == 1 else 1.0
    first = replace(C.sparsifier, density=denser)  # type: ignore[call-arg]
    return first >> C.quantizer if isinstance(C, Chain) else first
