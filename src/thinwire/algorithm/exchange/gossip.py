"""Gossip: each worker sends its model's change to its neighbours, and averages with their models.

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

    With a correction c, u = delta + p + s and s' = s + c p. Over the rounds, s learns how far a
    worker's own data pull it away from its neighbours, and cancels that drift. sum_i s_i = 0, so
    the mean moves as before, and no extra bytes are sent. With non-IID data, the correction
    recovers much of what a sparse graph loses.

    Cost: 1 step; sends and receives degree * |C| bytes. Memory: one d-vector for p, whatever the
    degree; one more for s with a correction; and one more for a single round after a lost message.

    Args:
        topology: which workers are neighbours, and the weights W, which must be symmetric and the
            same in all rounds.
        mixing: whether to mix "before" or "after" the local steps. "after" is more robust with
            non-IID data.
        correction: c, from 0 to 0.99. EXTRA uses 0.5. 0 disables the correction, as in the paper
            (from memory, not checked against its text).

    Source: QPRSGD (arXiv 2004.09125), gossip; the differences as in DCD-PSGD (arXiv 1803.06443);
        the correction with c = 1/2 and mixing before is EXTRA (arXiv 1404.6264, equation 2.13).
    Differs: a worker keeps one vector p instead of a replica of each neighbour. This is equivalent
        if W is fixed, all workers start from the same model, and no message is lost. The `mixing`
        option is also an addition.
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
        n, shortfall = repair.rounds, None
        if sums.others is not None:
            replica = repair.replica
            row = self.topology.row(ctx.rank, ctx.N, ctx.round, ctx.key.seed)
            mixed = sums.others + replica * row[ctx.rank] - sums.mixed
            # Since the message was lost, p has lacked `shortfall`, which also affected s. So this
            # worker has sent too little in each round. It sends the total in the next round, which
            # restores the correct mean.
            shortfall = replica - sums.sent - mixed - p_after
            after["owed"] = shortfall * (n + self.correction * n * (n - 1) / 2)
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
        if shortfall is not None:
            s_after = s_after + self.correction * n * shortfall
        return direction, {"p": p_after, "s": s_after, **after}
