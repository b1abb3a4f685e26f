"""One round of communication. Read this module first: every group runs it.

    params --H local steps--> params'
                 |  delta = anchor - params'                 the pseudo-gradient
                 v
             u = delta + residual                            what it has not sent yet
                 |  compress: sparsify >> quantize
                 v
             payload --pack--> frame === exchange === frames --unpack--> payloads
                 | decode                by a transport              | mean, in rank order
                 v                                                   v
       residual = u - sent                                       direction
                                                                     |  outer step
                                                         params = anchor <-

A round has two halves. `exchange_updates` sends, receives and checks all frames, and writes
nothing, so a round that fails can be dropped or repeated. `Exchanged.apply` then overwrites
residual, anchor and parameters, tile by tile, so that it needs no vector of the model's size.

The first half is a generator. It yields requests to send and receive frames, and its caller carries
them out over a process group, or in a loop that runs every rank in one process. A simulation and a
real run therefore execute the same code, and any difference in their results is a bug.

Source: Qsparse-local-SGD (arXiv 1906.02367), Algorithm 1.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from thinwire.algorithm import in_place
from thinwire.algorithm.compress.pending import RESIDUAL_PART, rounded
from thinwire.algorithm.exchange import Exchange, ExchangeState, RoundContext
from thinwire.algorithm.exchange.outcome import Outcome, with_residual
from thinwire.algorithm.outer import Adopt, Outer, OuterState
from thinwire.base import flat, host
from thinwire.base.flat import Difference
from thinwire.transport.ranks.base import CommCoroutine


@dataclass(frozen=True, eq=False)
class RoundState:
    """The state that a worker keeps between rounds; a checkpoint must hold all of it.

    Args:
        anchor: (d,) float32, the parameters that all workers hold since the last round.
        exchange_state: the exchange's state: the residual, and on a master also the master's
            tensors.
        outer: the outer step's state, such as a momentum.
        round: the number of completed rounds.
    """

    anchor: Tensor
    exchange_state: ExchangeState
    outer: OuterState
    round: int

    def to(self, device: torch.device) -> RoundState:
        """Returns the state with its float vectors on `device`; other tensors stay on the host."""
        exchange_state, outer = (
            {n: t.to(device) if t.dim() == 1 and t.is_floating_point() else t for n, t in e.items()}
            for e in (self.exchange_state, self.outer)
        )
        return RoundState(self.anchor.to(device), exchange_state, outer, self.round)


def exchange_updates(
    state: RoundState, delta: Difference, exchange: Exchange, outer: Outer, ctx: RoundContext
) -> CommCoroutine[Exchanged]:
    """Runs the communication of one worker's round, and writes nothing.

    Args:
        state: the worker's state after the last round.
        delta: the state's anchor minus the worker's parameters after its local steps.
        exchange: how workers send updates to each other.
        outer: how the anchor moves.
        ctx: rank, N, round, key and compressor.

    Raises:
        NonFiniteError, FrameError: the round failed; `state` is unchanged and can be used again.
    """
    anchor, exchange_state = state.anchor, state.exchange_state
    if delta.is_plain and (mean := exchange.mean_of_params(anchor, delta.tensors, outer, ctx)):
        return Exchanged(state, delta, ((yield from mean), exchange_state), Adopt(), ctx)
    if exchange.in_place:
        outcome = yield from exchange.round(anchor, delta, exchange_state, ctx)
        return Exchanged(state, delta, outcome, outer, ctx)
    # Other exchanges compute with whole float32 vectors, and may keep references to their inputs.
    if "residual" in exchange_state:
        exchange_state = with_residual(exchange_state, exchange_state["residual"].float())
    direction, exchange_state = yield from exchange.round(anchor, delta, exchange_state, ctx)
    return Exchanged(state, delta, (direction, exchange_state), outer, ctx)


@dataclass(frozen=True, eq=False)
class Exchanged:
    """A round whose frames have all arrived and are valid, and which has written nothing yet.

    Args:
        state: the worker's state before the round.
        delta: the worker's pseudo-gradient, which references the worker's parameters.
        result: an `Outcome`. For gossip or a custom exchange, the direction and the exchange's new
            state.
        outer: how the anchor moves.
        ctx: the round's context.
    """

    state: RoundState
    delta: Difference
    result: Outcome | tuple[Tensor, ExchangeState]
    outer: Outer
    ctx: RoundContext

    @property
    def in_place(self) -> bool:
        """Whether `apply` overwrites the state's vectors, instead of allocating new vectors."""
        return isinstance(self.result, Outcome) and self.outer.by_pieces

    def apply(self, share: float = 1.0, to_params: bool = True) -> RoundState:
        """Applies the round, and returns the new state; the old one may be overwritten.

        Args:
            share: a factor on the direction that the outer step gets.
            to_params: whether to set the parameters to the new anchor.
        """
        state, params = self.state, self.delta if to_params else None
        if self.in_place:
            assert isinstance(self.result, Outcome)
            in_place.apply(self.result, state.anchor, self.outer, state.outer, params, share)
            return RoundState(state.anchor, self.result.state, state.outer, state.round + 1)
        after = self.as_new_vectors(share)
        if to_params:
            flat.write(after.anchor, self.delta.tensors)
        return after

    def as_new_vectors(self, share: float = 1.0) -> RoundState:
        """Returns the same state as `apply` in new vectors, and overwrites nothing."""
        state, (direction, exchange_state) = self.state, self.result
        if self.outer.shapes:
            # Copy, since the direction may be a received payload that other workers still read.
            direction = host.like(direction).copy_(direction)
            self.outer.shape_direction(direction, self.ctx.spans)
        if share != 1:
            direction = direction * host.float_(share)
        anchor, outer_state = self.outer.step(state.anchor, direction, state.outer)
        return RoundState(anchor, self.as_kept(exchange_state), outer_state, state.round + 1)

    def as_kept(self, new_state: ExchangeState) -> ExchangeState:
        """Returns the exchange's new state, with its residual rounded if it is kept in bfloat16."""
        old_residual = self.state.exchange_state.get("residual")
        if old_residual is None or old_residual.dtype == new_state["residual"].dtype:
            return new_state
        return with_residual(
            new_state, rounded(new_state["residual"], self.ctx.key.of_part(RESIDUAL_PART))
        )


def one_round(
    state: RoundState,
    params: Sequence[Tensor],
    exchange: Exchange,
    outer: Outer,
    ctx: RoundContext,
) -> CommCoroutine[RoundState]:
    """Runs both halves of a round as a pure function: state and parameters stay as they are."""
    delta = Difference(state.anchor, params)
    return (yield from exchange_updates(state, delta, exchange, outer, ctx)).as_new_vectors()
