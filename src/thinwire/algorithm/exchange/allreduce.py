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
"""What a rank sends in place of a tensor's number: all is finite; its program changed the model."""


@dataclass(frozen=True, repr=False)
class AllReduce(Exchange):
    """Delegates the uncompressed mean to the engine's all-reduce, whose order is its own.

    direction = (sum over ranks of delta) / N. Replicas agree with each other, but not to the last
    bit with another engine: the order of summation is the engine's. No frame is made, so its
    bytes are reported apart, as the dense bytes handed over. With `Average()`, and float32
    parameters, the parameters themselves are averaged, which is the same but for rounding.

    Cost: what the engine's all-reduce costs; a ring sends 2 (N - 1)/N 4d bytes a rank.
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
        own = first_nonfinite(None, delta, ctx.spans.starts)
        mean = Exactly((yield from self.mean(delta, ctx, lambda: own)))
        return replace(Outcome.of(Result(0, ctx.spans.d, start=mean), ctx), state=state)

    def mean_of_params(
        self, anchor: Tensor, params: Sequence[Tensor], outer: Outer, ctx: RoundContext
    ) -> CommCoroutine[Tensor] | None:
        # The new anchor is anchor - mean(anchor - params). Both subtractions are left out: this
        # changes the last bits, but those depend on the engine anyway.
        if outer != Average() or any(p.dtype != torch.float32 for p in params):
            return None

        def read() -> Tensor:
            return flat.read(params, device=ctx.device)

        return self.mean(read(), ctx, lambda: first_nonfinite(None, read(), ctx.spans.starts))

    def mean(
        self, vector: Tensor, ctx: RoundContext, own: Callable[[], int]
    ) -> CommCoroutine[Tensor]:
        """As a coroutine, returns (sum over ranks of vector) / N, in the vector's place.

        Args:
            vector: (d,) float32.
            ctx: the round's context.
            own: where the sum is not finite, returns this worker's first tensor that is not, or -1.

        Raises:
            NonFiniteError: the sum is not finite; on every rank.
        """
        if ctx.changed:
            # The engine's sum carries no frames, so a NaN makes it fail, and all ranks ask why.
            vector = torch.full_like(vector, torch.nan)
        total = yield AllReduceOp(vector)
        assert isinstance(total, Tensor)
        starts = ctx.spans.starts
        if (overflow := kernels.active(ctx.device).divide(total, ctx.N, starts)) >= 0:
            # All ranks see it in the sum, so all come here and report whether it is theirs.
            broken = CHANGED if ctx.changed else own()
            body = (broken if broken >= 0 else FINE).to_bytes(NONFINITE_BODY, "little")
            alarm, max_bytes = ctx.seal(Kind.ALARM, body), HEADER + NONFINITE_BODY
            frames = yield from all_gather(alarm, ctx.rank, ctx.N, max_bytes)
            found = self._found(frames, ctx) or [(ALL_RANKS, tensor_name(ctx, overflow))]
            raise NonFiniteError(found, ctx.round)
        return total

    def _found(self, frames: list[Bytes], ctx: RoundContext) -> list[tuple[int, str]]:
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
