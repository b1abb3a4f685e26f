"""Auto: the default exchange. `Gather` for few workers, `Sharded` for many."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import ClassVar

from thinwire.algorithm.compress import Compressor, Identity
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
from thinwire.algorithm.exchange.gather import Gather
from thinwire.algorithm.exchange.outcome import Outcome
from thinwire.algorithm.exchange.sharded import Sharded, compressors_in, why_not_sharded
from thinwire.algorithm.exchange.traffic import Traffic, TrafficContext
from thinwire.base.arguments import of_kind, whole
from thinwire.base.flat import Spans
from thinwire.transport.ranks.base import CommCoroutine


@dataclass(frozen=True, repr=False)
class Auto(Streaming):
    """Chooses `Gather` for up to four workers and `Sharded` for more, and logs the choice.

    Both exchanges keep only the residual, so the choice may change between rounds: in an elastic
    group, or when a run resumes with a different number of workers. `Gather` is always used over an
    object store, and with a compressor that does not work on parts of tensors.

    `LocalSGD` uses `Auto` if you give no `exchange=`. It enables error feedback if the compressor
    is biased or the group uses an object store, and sets `gather_up_to=2` if there is no
    compressor.

    Args:
        feedback: `Feedback()` or `NoFeedback()`.
        gather_up_to: the largest number of workers that use `Gather`. At the default density, a
            mean takes three times the bytes of an update, so `Sharded` sends less with five or more
            workers. Without compression, a mean is no larger than an update, so `Sharded` sends
            less with three or more.

    Example:
        >>> from thinwire import TopK
        >>> [Auto().choose(TopK(density=0.05), N)[0] for N in (4, 5)]
        [Gather(feedback=Feedback()), Sharded(feedback=Feedback())]
    """

    sits_out: ClassVar[bool] = True
    feedback: Feedback | NoFeedback = field(default_factory=Feedback)
    gather_up_to: int = 4

    def __post_init__(self) -> None:
        of_kind(self, "feedback", self.feedback, Feedback, NoFeedback)
        whole(self, "gather_up_to", self.gather_up_to, 1, 1 << 16)

    def choose(self, compressor: Compressor, N: int) -> tuple[Gather | Sharded, str]:
        """Returns the exchange for N workers with this compressor, and the reason."""
        if (limit := self.gather_up_to) >= N:
            return Gather(self.feedback), f"up to {limit} workers send least if each sends to all"
        reason = why_not_sharded(compressor) or _why_not_denser(compressor)
        if reason is not None:
            return Gather(self.feedback), f"{reason}; so the traffic grows with the {N} workers"
        return Sharded(self.feedback), (
            f"each of the {N} workers averages a part of the model, so that the traffic on a link "
            "does not grow with their number"
        )

    def notes_for(self, compressor: Compressor, N: int) -> list[str]:
        exchange, reason = self.choose(compressor, N)
        return [f"the exchange is {type(exchange).__name__}: {reason}"]

    def check(self, compressor: Compressor, spans: Spans) -> None:
        check_feedback(self.feedback, compressor, spans, "the exchange")

    def init(self, ctx: RoundContext) -> ExchangeState:
        return zero_residual(self.feedback, ctx)

    def payload_spans(
        self, compressor: Compressor, spans: Spans, N: int, part: int
    ) -> Spans | None:
        return self.choose(compressor, N)[0].payload_spans(compressor, spans, N, part)

    def traffic(self, at: TrafficContext) -> Traffic:
        return self.choose(at.sizes.compressor, at.N)[0].traffic(at)

    def receive(self, u: Pending, ctx: RoundContext) -> CommCoroutine[Outcome]:
        return self.choose(ctx.compressor, ctx.N)[0].receive(u, ctx)


UNCOMPRESSED = Auto(NoFeedback(), gather_up_to=2)


def default_exchange(compressor: object) -> Auto:
    """Returns the exchange to use if the user has chosen this compressor, but no exchange."""
    if compressor == Identity():
        return UNCOMPRESSED
    # An unbiased compressor needs no error feedback, and may diverge with it.
    unbiased = isinstance(compressor, Compressor) and not compressor.biased
    return Auto(NoFeedback()) if unbiased else Auto()


def _why_not_denser(compressor: Compressor) -> str | None:
    """Returns why error feedback might diverge if means were denser than updates, or None."""
    for C in compressors_in(compressor):
        if C.sparsifier.drops and C.quantizer.scales and not C.quantizer.rounds_biased:
            return f"{C!r} uses unbiased rounding, whose error grows with the density"
    return None
