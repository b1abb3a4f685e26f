"""AllReduce: plain dense averaging by the engine's own all-reduce, for vanilla training."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import ClassVar

import torch
from torch import Tensor

from thinwire import kernels
from thinwire.algorithm.compress import Compressor, Identity
from thinwire.algorithm.exchange.all_gather import all_gather
from thinwire.algorithm.exchange.base import Exchange, ExchangeState, RoundCoroutine
from thinwire.algorithm.exchange.context import RoundContext, tensor_name
from thinwire.algorithm.exchange.failure import (
    ALL_RANKS,
    NONFINITE_BODY,
    ModelChanged,
    first_nonfinite,
)
from thinwire.algorithm.exchange.outcome import Exactly, Outcome, Result
from thinwire.algorithm.exchange.traffic import Traffic, TrafficContext
from thinwire.algorithm.outer import Average, Outer
from thinwire.algorithm.serialization.frame import HEADER, Kind, unseal
from thinwire.base import flat
from thinwire.base.flat import Spans, Vector
from thinwire.base.host import Bytes
from thinwire.errors import ConfigError, NonFiniteError
from thinwire.transport.ranks.base import AllReduceOp, CommCoroutine

FINE, CHANGED = (1 << 32) - 1, (1 << 32) - 2
"""Sent in place of a tensor index: FINE if the rank's values are all finite, and CHANGED if its
program has changed the model."""


@dataclass(frozen=True, repr=False)
class AllReduce(Exchange):
    """Computes the uncompressed mean with the engine's all-reduce.

    direction = (sum over ranks of delta) / N. The engine chooses the order of summation, so
    replicas agree with each other, but results are not bit-identical across engines. No frames are
    built, so the traffic is reported separately, as the dense bytes passed to the engine. With
    `Average()` and float32 parameters, the parameters themselves are averaged, which is equivalent
    up to rounding.

    Cost: the cost of the engine's all-reduce; a ring sends 2 (N - 1)/N 4d bytes per rank.
    """

    in_place: ClassVar[bool] = True
    sits_out: ClassVar[bool] = True

    def check(self, compressor: Compressor, spans: Spans) -> None:
        if compressor != Identity():
            raise ConfigError(
                f"AllReduce sums dense float32 vectors and cannot send {compressor!r}; use "
                "the default exchange, Auto(), or compressor=Identity()"
            )

    def init(self, ctx: RoundContext) -> ExchangeState:
        return {}

    def traffic(self, at: TrafficContext) -> Traffic:
        yield AllReduceOp(torch.empty(at.sizes.d, device="meta"))

    def round(
        self, anchor: Tensor, delta: Vector, state: ExchangeState, ctx: RoundContext
    ) -> RoundCoroutine:
        delta = delta[:]
        nonfinite_tensor = first_nonfinite(None, delta, ctx.spans.starts)
        mean = Exactly((yield from self.mean(delta, ctx, lambda: nonfinite_tensor)))
        return replace(Outcome.of(Result(0, ctx.spans.d, start=mean), ctx), state=state)

    def mean_of_params(
        self, anchor: Tensor, params: Sequence[Tensor], outer: Outer, ctx: RoundContext
    ) -> CommCoroutine[Tensor] | None:
        # The new anchor is anchor - mean(anchor - params). Skipping both subtractions changes the
        # rounding, which depends on the engine anyway.
        if outer != Average() or any(p.dtype != torch.float32 for p in params):
            return None

        def read() -> Tensor:
            return flat.read(params, device=ctx.device)

        return self.mean(read(), ctx, lambda: first_nonfinite(None, read(), ctx.spans.starts))

    def mean(
        self, vector: Tensor, ctx: RoundContext, own: Callable[[], int]
    ) -> CommCoroutine[Tensor]:
        """Returns (sum over ranks of vector) / N, computed in place.

        Args:
            vector: (d,) float32.
            ctx: the round's context.
            own: called if the sum is not finite. Returns the index of this worker's first
                non-finite tensor, or -1.

        Raises:
            NonFiniteError: the sum is not finite. Raised on every rank.
        """
        if ctx.changed:
            # The all-reduce carries no frames. A NaN makes it fail, and the ranks then share why.
            vector = torch.full_like(vector, torch.nan)
        total = yield AllReduceOp(vector)
        assert isinstance(total, Tensor)
        starts = ctx.spans.starts
        if (overflow := kernels.active(ctx.device).divide(total, ctx.N, starts)) >= 0:
            # All ranks see the non-finite sum, so each gets here and reports whether it is the
            # cause.
            broken = CHANGED if ctx.changed else own()
            body = (broken if broken >= 0 else FINE).to_bytes(NONFINITE_BODY, "little")
            alarm, max_bytes = ctx.seal(Kind.ALARM, body), HEADER + NONFINITE_BODY
            frames = yield from all_gather(alarm, ctx.rank, ctx.N, max_bytes)
            found = self._read_alarms(frames, ctx) or [(ALL_RANKS, tensor_name(ctx, overflow))]
            raise NonFiniteError(found, ctx.round)
        return total

    def _read_alarms(self, frames: list[Bytes], ctx: RoundContext) -> list[tuple[int, str]]:
        found = []
        for rank, frame in enumerate(frames):
            _, body = unseal(frame, ctx.address(rank), Kind.ALARM)
            reader = ctx.reader(body, rank)
            tensor = int.from_bytes(reader.take(NONFINITE_BODY, "tensor number"), "little")
            reader.end()
            if tensor == CHANGED:
                raise ModelChanged(ctx.round)
            if tensor != FINE:
                found.append((rank, tensor_name(ctx, tensor)))
        return found
