"""Gossip: each worker sends the change of its model to its neighbours, and averages with theirs.

Other published gossip methods are in `thinwire.algorithm.baselines.gossip`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from thinwire.algorithm.compress import Compressor
from thinwire.algorithm.exchange.base import ExchangeState, RoundCoroutine, StateField
from thinwire.algorithm.exchange.context import RoundContext
from thinwire.algorithm.exchange.neighbours import (
    Mixing,
    ReplicaRepair,
    abort_on_error,
    check_accurate,
    check_graph,
    mix,
    propagate_abort,
)
from thinwire.base import host
from thinwire.base.arguments import in_range
from thinwire.base.flat import Spans, Vector
from thinwire.errors import FrameError


@dataclass(frozen=True, repr=False)
class Gossip(Mixing):
    """Each worker sends the quantized change of its model, and mixes what its neighbours send.

    u = delta + p; send C(u); p' = p - sent + mix(sent), where p = x^_i - sum_j W_ij x^_j and x^ are
    the replicas that all neighbours hold. Mixing before the local steps: direction = sent, so
    x_i <- Q(sum_j W_ij x_j - delta_i). Mixing after: direction = mix(sent), so
    x_i <- sum_j W_ij x^_j with x^_j the quantized model after j's local steps. sum_i p_i = 0.

    With a correction c, u = delta + p + s and s' = s + c p: s learns, round after round, how far a
    worker's own data pull it from its neighbours, and corrects that. sum_i s_i = 0, so the mean
    moves as before, and no byte more is sent. Where data differ, this recovers much of what a
    sparse graph loses.

    Cost: 1 step; sends and receives degree |C|. Memory: p, one d-vector, whatever the degree; with
    a correction s, one more; after a message that was lost, for one round, one more.

    Args:
        topology: which workers are neighbours, and the weights W: symmetric, and the same in all
            rounds.
        mixing: "after" the local steps, more robust where data differ, or "before" them.
        correction: c, from 0 (none, as we recall the paper) to below 1; 0.5 is EXTRA's.

    Source: QPRSGD (arXiv 2004.09125), gossip; the differences as in DCD-PSGD (arXiv 1803.06443);
        the correction with c = 1/2 and mixing before is EXTRA (arXiv 1404.6264, equation 2.13).
    Differs: one vector p in place of a replica of each neighbour, which is the same while W is
        fixed, starts are equal and no message is lost; and the choice of mixing.
    """

    state_fields: ClassVar[dict[str, StateField]] = {
        **Mixing.state_fields,
        "owed": StateField(late=True),
    }
    correction: float = 0.0

    def __post_init__(self) -> None:
        super().__post_init__()
        in_range(self, "correction", self.correction, 0.0, 0.99)

    def check(self, compressor: Compressor, spans: Spans) -> None:
        check_accurate(compressor, spans, "Gossip")

    def init(self, ctx: RoundContext) -> ExchangeState:
        check_graph(self.topology, ctx.N, "Gossip", differences=True)
        state = {"p": ctx.zeros(), "missed": host.ints([0])}
        return {**state, "s": ctx.zeros()} if self.correction else state

    def round(
        self, anchor: Tensor, delta: Vector, state: ExchangeState, ctx: RoundContext
    ) -> RoundCoroutine:
        p, s = state["p"], state["s"] if self.correction else None
        repair = ReplicaRepair.of(state, anchor, None if self.mixing == "before" else p)
        u = torch.add(delta[:], p, out=host.like(p))
        u = u if s is None else u.add_(s)
        u = u.add_(state["owed"]) if "owed" in state else u
        coroutine = mix(u, ctx, self.topology, repair=repair)
        sums = yield from abort_on_error(coroutine, ctx, self.topology, replica=True)
        direction = sums.sent if self.mixing == "before" else sums.mixed
        after = repair.after(sums.missed, sums.others is not None, sums.pleas)
        p_after = torch.sub(p, sums.sent, out=host.like(p)).add_(sums.mixed)
        n, short = repair.rounds, None
        if sums.others is not None:
            replica = repair.replica
            row = self.topology.row(ctx.rank, ctx.N, ctx.round, ctx.key.seed)
            mixed = sums.others + replica * row[ctx.rank] - sums.mixed
            # Since the loss p has lacked `short`, and s with it, so this worker has sent that much
            # less in each round. It sends the sum in the next one, so that the mean is right again.
            short = replica - sums.sent - mixed - p_after
            after["owed"] = short * (n + self.correction * n * (n - 1) / 2)
            p_after = replica - sums.sent - mixed
            direction = sums.sent if self.mixing == "before" else anchor - mixed
        if s is None:
            return direction, {"p": p_after, **after}
        if n and sums.missed:
            lost = FrameError(
                f"rank {ctx.rank}, round {ctx.round}: a second message was lost before the first "
                "one could be repaired, so the corrections of all workers no longer sum to zero. "
                "Resume from a checkpoint, or use correction=0"
            )
            yield from propagate_abort(lost, ctx, self.topology, replica=True)
            raise lost
        s_after = s + self.correction * p
        if short is not None:
            s_after = s_after + self.correction * n * short
        return direction, {"p": p_after, "s": s_after, **after}
