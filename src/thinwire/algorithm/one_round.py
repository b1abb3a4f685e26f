"""ONE ROUND. Read this first.

    params --H local steps--> params'
                 |  delta = anchor - params'                 the pseudo-gradient
                 v
             u = delta + residual                        what it has not sent yet, in the exchange
                 |  compress: sparsify >> quantize
                 v
             payload --pack--> frame === exchange === frames --unpack--> payloads
                 | decode                by a transport              | mean, in rank order
                 v                                                   v
       residual = u - sent                                       direction
                                                                     |  outer step
                                                         params = anchor <-

A round is a generator. It yields "send these frames, give me those", and its caller does so over a
process group, or in a loop that runs every rank in one process. So a simulation and a real run
execute the same code object, and any difference in their bits is a bug.

`one_round` is the definition. Most rounds run as `thinwire.algorithm.in_place`, with the same bits.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from torch import Tensor

from thinwire.base import flat, host
from thinwire.base.flat import Spans
from thinwire.exchange import Exchange, ExchangeState, RoundContext
from thinwire.outer import Outer, OuterState, shapes_directions
from thinwire.transport.base import CommCoroutine


@dataclass(frozen=True, eq=False)
class RoundState:
    """What a worker keeps from one round to the next; a checkpoint must hold all of it.

    Args:
        anchor: (d,) float32, the parameters that all workers hold since the last round.
        exchange_state: what the exchange keeps: the residual, and on a master its own tensors.
        outer: what the outer step keeps, such as a momentum.
        round: rounds done.
    """

    anchor: Tensor
    exchange_state: ExchangeState
    outer: OuterState
    round: int


def one_round(
    state: RoundState,
    params: Sequence[Tensor],
    exchange: Exchange,
    outer: Outer,
    ctx: RoundContext,
) -> CommCoroutine[RoundState]:
    """Runs one round of one worker and returns its new state.

    Args:
        state: what the last round returned.
        params: the worker's parameters after its local steps, d entries in all; only read.
        exchange: how workers send updates to each other.
        outer: how the anchor moves.
        ctx: rank, N, round, key and compressor.

    Raises:
        NonFiniteError, FrameError: the round failed; `state` is unchanged and can be used again.

    Source: Qsparse-local-SGD (arXiv 1906.02367), Algorithm 1.
    """
    if (mean := exchange.mean_of_params(state.anchor, params, outer, ctx)) is not None:
        return replace(state, anchor=(yield from mean), round=state.round + 1)
    delta = flat.Difference(state.anchor, params)
    direction, exchange_state = yield from exchange.round(
        state.anchor, delta, state.exchange_state, ctx
    )
    anchor, outer_state = outer_step(outer, state.anchor, direction, state.outer, ctx.spans)
    return RoundState(anchor, exchange_state, outer_state, state.round + 1)


def outer_step(
    outer: Outer, anchor: Tensor, direction: Tensor, state: OuterState, spans: Spans
) -> tuple[Tensor, OuterState]:
    """Returns the new anchor and the outer step's state."""
    if shapes_directions(outer):
        # The direction may be a received payload that others still read.
        direction = host.like(direction).copy_(direction)
        outer.shape_direction(direction, spans)
    return outer.step(anchor, direction, state)
