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
"""The lower bound of the limit on elements per frame."""
PIECES = 64
"""The approximate number of frames for a large model. Each frame has a millisecond of overhead."""
ALL_FROM = 0.5
"""Above this density, a mean is sent densely, which takes fewer bytes at two bits per element."""


@dataclass(frozen=True, repr=False)
class Sharded(Streaming):
    """Each rank owns 1/N of the model: it averages that part, compresses it again, and sends it.

    For another rank's part: send C(u); m = u - sent. On the owner: t = its own u + the sum of sent;
    send w = C'(t / N) to all; m = t - N w. direction = w. C' is C with `back` times the density,
    since the workers have sent different elements. The error of C' stays in the owner's residual,
    so ranks keep no other state, and the number of ranks may change between rounds.

    Cost: 2 steps; on a low-latency link, N steps if a part's frames exceed 512 KiB. Each rank sends
    and receives (N - 1)/N (|C| + |C'|) bytes in at least 2 (N - 1) frames, where |C| is the size of
    a whole update. Memory: the residual, one d-vector; during a round also these frames.

    If the boundary of a part or frame splits a tensor, the largest elements are selected separately
    on each side. Every rank is trusted with its part, and there is no `bound`.

    Args:
        feedback: `Feedback()` or `NoFeedback()`.
        back: the density of the means, as a multiple of the updates' density. With 1, language
            models learn less than with `Gather`; with 4, they learn as much. If the resulting
            density exceeds 0.5, all elements are sent.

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
        """Returns the compressor for the means, given the compressor for one round's updates."""
        return _denser(compressor, self.back)

    def check(self, compressor: Compressor, spans: Spans) -> None:
        if (reason := why_not_sharded(compressor)) is not None:
            raise ConfigError(f"Sharded: {reason}. Use Auto(), or TopK(density=...) by tensor")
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
    """Returns the maximum number of elements per frame."""
    return max(LEAST_PIECE, d // PIECES)


def compressors_in(C: Compressor) -> list[Compressor]:
    """Returns the compressors inside a `ByTensor`, or else a list with `C` alone."""
    return [*dict(C.rules).values()] if isinstance(C, ByTensor) else [C]


def why_not_sharded(compressor: Compressor) -> str | None:
    """Returns why a compressor would behave differently on parts of tensors, or None."""
    for C in compressors_in(compressor):
        sparsifier = C.sparsifier
        if C.rescales:
            return f"{C!r} rescales the entries that it keeps, and would rescale their mean again"
        if sparsifier.drops and sparsifier.density is None:
            return f"{C!r} keeps a number of entries, k, which would apply to each part of a tensor"
        if sparsifier.scope == "global" or (C.quantizer.scales and C.quantizer.scope == "global"):
            return f"{C!r} needs the whole model at once, but each rank averages only a part"
    return None


@lru_cache(maxsize=1024)
def _denser(C: Compressor, times: float) -> Compressor:
    if isinstance(C, ByTensor):
        return ByTensor(tuple((name, _denser(rule, times)) for name, rule in dict(C.rules).items()))
    if (density := C.sparsifier.density) is None:
        return C
    denser = times * density if times * density <= ALL_FROM or times == 1 else 1.0
    sparsifier = replace(C.sparsifier, density=denser)  # type: ignore[call-arg]
    return sparsifier >> C.quantizer if isinstance(C, Chain) else sparsifier
