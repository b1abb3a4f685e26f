"""Published gossip methods, as baselines for `Gossip`.

DPSGD         sends whole models; it keeps no state, so any graph works
DeepSqueeze   sends compressed models, with error feedback; any graph works
Choco         sends compressed differences, and takes a consensus step; the graph must not change
EdgeGossip    sends differences, with a pair of replicas for each edge; the graph may change
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import ClassVar, cast

import torch
from torch import Tensor

from thinwire import kernels
from thinwire.algorithm.compress import Compressor
from thinwire.algorithm.exchange.base import (
    ExchangeState,
    Feedback,
    RoundCoroutine,
    StateField,
    check_feedback,
)
from thinwire.algorithm.exchange.context import RoundContext, tensor_name
from thinwire.algorithm.exchange.failure import decode_abort, encode_abort
from thinwire.algorithm.exchange.neighbours import (
    Mixing,
    ReplicaRepair,
    Stepping,
    abort_on_error,
    agreed_step,
    check_accurate,
    check_graph,
    known_step,
    leftwards,
    max_message_bytes,
    mix,
    rightwards,
)
from thinwire.algorithm.exchange.traffic import Traffic, TrafficContext, receive
from thinwire.algorithm.serialization.body import in_pieces, unpack
from thinwire.algorithm.serialization.frame import Kind, unseal
from thinwire.algorithm.topology import RandomMatching, Topology
from thinwire.base import host
from thinwire.base.arguments import in_range
from thinwire.base.flat import Spans, Vector
from thinwire.errors import ConfigError, NonFiniteError
from thinwire.transport.ranks.base import (
    CommCoroutine,
    CommStep,
    Recv,
    Send,
    sendrecv,
)

Trigger = float | tuple[tuple[int, float], ...]


@dataclass(frozen=True, repr=False)
class DPSGD(Mixing):
    """Each worker sends its model to its neighbours, and takes the weighted mean of their models.

    Mixing before the local steps: x_i <- sum_j W_ij x_j - delta_i; after: sum_j W_ij (x_j -
    delta_j). A quantizer is applied to the models themselves, not to differences from replicas, so
    the error has a floor.

    Cost: 1 step; sends and receives degree |C|. Memory: none.

    Args:
        topology: which workers are neighbours, and the weights W: doubly stochastic; it may change
            by round.
        mixing: "after" the local steps or "before" them.

    Source: D-PSGD (arXiv 1705.09056), which mixes before.
    """

    def check(self, compressor: Compressor, spans: Spans) -> None:
        check_accurate(compressor, spans, "DPSGD")

    def init(self, ctx: RoundContext) -> ExchangeState:
        check_graph(self.topology, ctx.N, "DPSGD", differences=False)
        return {}

    def round(
        self, anchor: Tensor, delta: Vector, state: ExchangeState, ctx: RoundContext
    ) -> RoundCoroutine:
        delta = delta[:]
        if self.mixing == "before":
            coroutine = mix(anchor, ctx, self.topology, beside=delta)
            sums = yield from abort_on_error(coroutine, ctx, self.topology)
            return anchor - sums.whole + delta, state
        coroutine = mix(anchor - delta, ctx, self.topology)
        sums = yield from abort_on_error(coroutine, ctx, self.topology)
        return anchor - sums.whole, state


@dataclass(frozen=True, repr=False)
class DeepSqueeze(Stepping):
    """Each worker sends its compressed model to its neighbours, and steps towards their models.

    v = x - delta + m; send C(v); m' = v - sent; x <- x - delta + gamma (mix(sent) - sent). There
    are no replicas: the model itself is compressed, so the consensus error has a floor. It matches
    `Choco` only near 8 bits.

    Cost: 1 step; sends and receives degree |C|. Memory: m, one d-vector.

    Args:
        topology: which workers are neighbours, and the weights W: doubly stochastic; it may change
            by round.
        gamma: the consensus step; None measures it at the first round, as `Choco` does.

    Source: DeepSqueeze (arXiv 1907.07346).
    """

    def check(self, compressor: Compressor, spans: Spans) -> None:
        check_feedback(Feedback(), compressor, spans, "DeepSqueeze")

    def init(self, ctx: RoundContext) -> ExchangeState:
        check_graph(self.topology, ctx.N, "DeepSqueeze", differences=False)
        return {"residual": ctx.zeros()}

    def round(
        self, anchor: Tensor, delta: Vector, state: ExchangeState, ctx: RoundContext
    ) -> RoundCoroutine:
        delta = delta[:]
        v = anchor - delta + state["residual"]
        step = known_step(self.gamma, state)
        coroutine = mix(v, ctx, self.topology)
        sums = yield from abort_on_error(coroutine, ctx, self.topology, measuring=step is None)
        if step is None:
            step = yield from agreed_step(v, sums.sent, ctx)
        gamma = step.get("gamma", host.float_(0.0))
        direction = delta - gamma * (sums.whole - sums.sent)
        return direction, {"residual": v - sums.sent, **step}


@dataclass(frozen=True, repr=False)
class Choco(Stepping):
    """Each worker sends its model's difference from its replica, and steps towards its neighbours.

    u = delta + r; send C(u); p' = p - sent + mix(sent); direction = delta + gamma p';
    r' = u - sent + gamma p', where p = x^_i - sum_j W_ij x^_j and r = x^_i - x_i of the textbook.
    The mean of the anchors moves by exactly -mean(delta).

    Cost: 1 step; sends and receives degree |C|, or 26 bytes if the trigger sends no update.
    Memory: p and r, two d-vectors, whatever the degree.

    Args:
        topology: which workers are neighbours, and the weights W: symmetric, and the same in all
            rounds.
        gamma: the consensus step; None measures it at the first round: min(1, 0.7 c), c the
            contraction of the first differences, averaged over workers.
        trigger: sends nothing in a round where ||u||^2 <= trigger, the papers' c_t eta_t^2: in
            parameter units, squared, so it falls as the step size squared does. A number, or a
            schedule ((first round, threshold), ...) such as ((0, 1e-2), (500, 1e-4)); 0 sends in
            every round.

    Source: CHOCO-SGD (arXiv 1902.00340, 1907.09356); the trigger is SPARQ-SGD's (arXiv
        1910.14280) and SQuARM-SGD's (arXiv 2005.07041).
    Differs: two vectors in place of a replica of each neighbour.
    """

    trigger: Trigger = 0.0

    def __post_init__(self) -> None:
        super().__post_init__()
        if isinstance(self.trigger, tuple):
            object.__setattr__(self, "trigger", self._schedule(self.trigger))
        else:
            in_range(self, "trigger", self.trigger, 0.0, 1e30)

    def threshold(self, round: int) -> float:
        """Returns the trigger threshold for the given round.

        Example:
            >>> [Choco(trigger=((0, 1e-2), (500, 1e-4))).threshold(round) for round in (0, 500)]
            [0.01, 0.0001]
        """
        if not isinstance(self.trigger, tuple):
            return self.trigger
        return [threshold for first, threshold in self.trigger if first <= round][-1]

    def _schedule(self, schedule: tuple[tuple[int, float], ...]) -> tuple[tuple[int, float], ...]:
        try:
            pairs = tuple((first, threshold) for first, threshold in schedule)
            first_rounds = [first for first, _ in pairs]
            is_valid = first_rounds[0] == 0 and sorted(set(first_rounds)) == first_rounds
            is_valid = is_valid and all(type(first) is int for first in first_rounds)
        except (TypeError, ValueError, IndexError):
            is_valid = False
        if not is_valid:
            raise ConfigError(
                f"Choco: trigger is {schedule!r}; give a number, or a schedule from round 0 "
                "upwards such as ((0, 1e-2), (500, 1e-4))"
            )
        for _, threshold in pairs:
            in_range(self, "trigger", threshold, 0.0, 1e30)
        return pairs

    def check(self, compressor: Compressor, spans: Spans) -> None:
        check_feedback(Feedback(), compressor, spans, "Choco")

    def init(self, ctx: RoundContext) -> ExchangeState:
        check_graph(self.topology, ctx.N, "Choco", differences=True)
        return {
            "p": ctx.zeros(),
            "r": ctx.zeros(),
            "missed": host.ints([0]),
        }

    def round(
        self, anchor: Tensor, delta: Vector, state: ExchangeState, ctx: RoundContext
    ) -> RoundCoroutine:
        delta = delta[:]
        p, r = state["p"], state["r"]
        u, repair = delta + r, ReplicaRepair.of(state, anchor, r)
        threshold = self.threshold(ctx.turn)
        silent = threshold > 0 and float(u.double().square().sum()) <= threshold
        step = known_step(self.gamma, state)
        coroutine = mix(u, ctx, self.topology, silent, repair)
        measuring = step is None
        sums = yield from abort_on_error(coroutine, ctx, self.topology, measuring, replica=True)
        if step is None:
            sent = (u[:0], u[:0]) if silent else (u, sums.sent)
            step = yield from agreed_step(*sent, ctx)
        p = p - sums.sent + sums.mixed
        after = repair.after(sums.missed, sums.others is not None, sums.pleas)
        stepped = p
        if sums.others is not None:
            replica = repair.replica
            row = self.topology.row(ctx.rank, ctx.N, ctx.round, ctx.key.seed)
            mixed = sums.others + replica * row[ctx.rank] - sums.mixed
            shortfall = replica - sums.sent - mixed - p
            # Since the message was lost, each step has lacked `shortfall`, so add them all now.
            p, stepped = p + shortfall, p + shortfall * (1 + repair.rounds)
        pull = step.get("gamma", host.float_(0.0)) * stepped
        return delta + pull, {"p": p, "r": u - sums.sent + pull, **after, **step}


@dataclass(frozen=True, eq=False)
class EdgeRound:
    """The result of one round with all neighbours.

    Args:
        pull: (d,) float32, sum_j W_ij (x^_ji - x^_ij).
        replicas: the updated replicas, by name.
        first: the difference for the first neighbour, before and after compression.
    """

    pull: Tensor
    replicas: ExchangeState
    first: tuple[Tensor, Tensor]


@dataclass(frozen=True, repr=False)
class EdgeGossip(Stepping):
    """Each pair of neighbours keeps a replica of both models, and sends the replicas' changes.

    For each neighbour j of the round: u_j = x^_ij - (x - delta); send C(u_j) to j alone;
    x^_ij <- x^_ij - sent_j; direction = delta - gamma sum_j W_ij (x^_ji - x^_ij), where x^_ij is
    j's replica of this worker, and x^_ji is this worker's replica of j. The mean of the anchors
    moves by exactly -mean(delta).

    Cost: 1 step; sends and receives degree |C|, with a different message for each neighbour.
    Memory: the common initial model, and two d-vectors for every worker that was ever a neighbour.

    Args:
        topology: which workers are neighbours, and the weights W: symmetric in every round; it may
            change by round.
        gamma: the consensus step; None measures it at the first round, as `Choco` does.

    Source: CHOCO-SGD (arXiv 1902.00340) on each edge by itself.
    Differs: there are replicas for each edge, which a changing graph requires.
    """

    state_fields: ClassVar[dict[str, StateField]] = {
        **Stepping.state_fields,
        "start": StateField(late=True),
        "mine/": StateField(late=True),
    }
    topology: Topology = field(default_factory=RandomMatching)

    def check(self, compressor: Compressor, spans: Spans) -> None:
        check_feedback(Feedback(), compressor, spans, "EdgeGossip")

    def init(self, ctx: RoundContext) -> ExchangeState:
        if self.topology.directed:
            raise ConfigError(
                "EdgeGossip needs edges on which both workers send to each other, but "
                f"{self.topology!r} is directed. Use RandomMatching, or DPSGD, which sends whole "
                "models"
            )
        self.topology.check(ctx.N, symmetric=True)
        return {}

    def alike(self, anchor: Tensor, state: ExchangeState, ctx: RoundContext) -> ExchangeState:
        pairs = super().alike(anchor, state, ctx)
        for name, replica in state.items():
            prefix, _, j = name.partition("/")
            if prefix in ("mine", "theirs"):
                source, holder = (ctx.rank, j) if prefix == "mine" else (j, ctx.rank)
                pairs[f"replica of rank {source} at rank {holder}"] = replica
        return pairs

    def traffic(self, at: TrafficContext) -> Traffic:
        steps = super().traffic(at)
        # Every frame must arrive: unlike other gossip, this exchange cannot continue without one.
        yield from receive(cast(CommStep, next(steps)), at)
        yield from steps

    def round(
        self, anchor: Tensor, delta: Vector, state: ExchangeState, ctx: RoundContext
    ) -> RoundCoroutine:
        delta = delta[:]
        state = {"start": anchor, **state}
        step = known_step(self.gamma, state)
        coroutine = self._exchange_on_edges(anchor - delta, state, ctx)
        result = yield from abort_on_error(coroutine, ctx, self.topology, measuring=step is None)
        if step is None:
            step = yield from agreed_step(*result.first, ctx)
        gamma = step.get("gamma", host.float_(0.0))
        return delta - gamma * result.pull, {**state, **result.replicas, **step}

    def _exchange_on_edges(
        self, x: Tensor, state: ExchangeState, ctx: RoundContext
    ) -> CommCoroutine[EdgeRound]:
        """Swaps compressed differences with each neighbour; returns the new replicas and pull.

        Args:
            x: (d,) float32, this worker's model after its local steps.
            state: the replicas from before this round, which are not modified.
            ctx: the round's context.

        Raises:
            NonFiniteError: `x` is not finite, or a neighbour reports such a model.
            FrameError: a neighbour's frame is broken.
        """
        C, max_bytes = ctx.compressor, max_message_bytes(ctx)
        row = self.topology.row(ctx.rank, ctx.N, ctx.round, ctx.key.seed)
        neighbours = [j for j in row if j != ctx.rank]
        senders = leftwards(neighbours, ctx.rank, ctx.N)
        recvs = tuple(Recv(j, max_bytes) for j in senders)
        result = EdgeRound(torch.zeros_like(x), {}, (x[:0], x[:0]))
        broken = kernels.active(ctx.device).first_nonfinite(x, ctx.spans.starts)
        if broken >= 0:
            error = NonFiniteError([(ctx.rank, tensor_name(ctx, broken))], ctx.round)
            frame = ctx.seal(Kind.REFUSAL, encode_abort(error))
            yield from sendrecv(
                tuple(Send(receiver, frame, max_bytes) for receiver in neighbours), recvs
            )
            raise error
        sends = {}
        for j in neighbours:
            my_replica = state.get(f"mine/{j}", state["start"])
            payload = C.compress(my_replica - x, ctx.key.of_part(j), ctx.spans)
            sent = C.decompress(payload)
            result = (
                result if len(result.first[0]) else replace(result, first=(my_replica - x, sent))
            )
            result.replicas[f"mine/{j}"] = my_replica - sent
            sends[j] = Send(j, ctx.seal(Kind.UPDATE, *in_pieces(payload, C, ctx.rate)), max_bytes)
        ordered_sends = tuple(sends[j] for j in rightwards(neighbours, ctx.rank, ctx.N))
        received = dict(zip(senders, (yield from sendrecv(ordered_sends, recvs)), strict=True))
        for j in neighbours:
            kind, body = unseal(received[j], ctx.address(j), Kind.UPDATE, Kind.REFUSAL)
            reader = ctx.reader(body, j)
            if kind is Kind.REFUSAL:
                raise decode_abort(reader, ctx.round)
            key = ctx.compression_key(j).of_part(ctx.rank)
            sent = C.decompress(unpack(reader, C, ctx.spans, key, ctx.device))
            reader.end()
            their_replica = state.get(f"theirs/{j}", state["start"]) - sent
            result.replicas[f"theirs/{j}"] = their_replica
            result.pull.add_(their_replica - result.replicas[f"mine/{j}"], alpha=row[j])
        return result
