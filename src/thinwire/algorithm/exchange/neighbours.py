"""Shared code of the exchanges over a graph, in which a worker mixes its neighbours' messages.

    mix(sent) = sum of W_ij sent_j over the neighbours j and the worker itself, in rank order

A worker keeps p = x^_i - sum_j W_ij x^_j instead of the replicas x^_j, so after a lost message it
cannot compute what is missing from p. Its neighbours repair p within three rounds:

    t        a message is lost: from now on, p lacks W_ij sent_j
    t + 1    this worker's own message is a REPAIR_REQUEST
    t + 2    each neighbour that received the request sends one frame with its replica from before
             this round, followed by its message

In every round, exactly one frame is sent in each direction of each edge, regardless of losses. So a
worker never waits for a frame that its neighbour does not know it should send. If the request or a
replica is lost, the worker repeats the request.
"""

from __future__ import annotations

import math
from abc import ABC
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import ClassVar, Literal

from torch import Tensor

from thinwire import kernels
from thinwire.algorithm.compress import Compressor, Payload
from thinwire.algorithm.exchange.base import Exchange, ExchangeState, StateField
from thinwire.algorithm.exchange.consensus import agreed_mean, mean_traffic
from thinwire.algorithm.exchange.context import RoundContext, tensor_name
from thinwire.algorithm.exchange.failure import (
    ABORT_BODY,
    decode_abort,
    encode_abort,
    nonfinite_once_encoded,
)
from thinwire.algorithm.exchange.traffic import Sized, Traffic, TrafficContext
from thinwire.algorithm.serialization.body import in_pieces, unpack
from thinwire.algorithm.serialization.frame import (
    HEADER,
    REPAIR_PART,
    Kind,
    part_of,
    peek_kind,
    seal,
    unseal,
)
from thinwire.algorithm.serialization.reader import Reader, settle
from thinwire.algorithm.topology import RingGraph, Topology
from thinwire.base import host
from thinwire.base.arguments import in_range, of_kind, one_of
from thinwire.base.flat import Spans
from thinwire.base.host import Bytes
from thinwire.errors import ConfigError, FrameError, NonFiniteError
from thinwire.transport.ranks.base import (
    CommCoroutine,
    CommStep,
    Recv,
    Send,
    sendrecv,
)

ABORT_ROUNDS = 64
"""The maximum number of rounds for which a worker reports a failure to its neighbours."""

WITH_PAYLOAD = (Kind.UPDATE, Kind.REPAIR_REQUEST)

SAFETY = 0.7
"""The consensus step size is this factor times the measured contraction. That is close to the
largest stable step size for many compressors and graphs."""


@dataclass(frozen=True, repr=False)
class OverGraph(Exchange, ABC):
    """An exchange in which a worker receives only from its neighbours, so anchors differ.

    Args:
        topology: which workers are neighbours, and the weights W.
    """

    replicates: ClassVar[bool] = False
    state_fields: ClassVar[dict[str, StateField]] = {
        "asked": StateField(late=True),
        "theirs/": StateField(late=True),
    }
    topology: Topology = field(default_factory=RingGraph)

    def __post_init__(self) -> None:
        of_kind(self, "topology", self.topology, Topology)

    def traffic(self, at: TrafficContext) -> Traffic:
        round = 0 if self.topology.fixed else at.round
        yield _traffic_step(self, replace(at, round=round))


@dataclass(frozen=True, repr=False)
class Mixing(OverGraph, ABC):
    """An exchange over a graph that takes the weighted mean of the neighbours' models.

    Args:
        topology: which workers are neighbours, and the weights W.
        mixing: "after" the local steps or "before" them.
    """

    mixing: Literal["after", "before"] = "after"

    def __post_init__(self) -> None:
        super().__post_init__()
        one_of(self, "mixing", self.mixing, ("after", "before"))


@dataclass(frozen=True, repr=False)
class Stepping(OverGraph, ABC):
    """An exchange over a graph that takes a consensus step towards the neighbours' models.

    Args:
        topology: which workers are neighbours, and the weights W.
        gamma: the consensus step size; None measures it in the first round.
    """

    state_fields: ClassVar[dict[str, StateField]] = {
        **OverGraph.state_fields,
        "gamma": StateField("keep", late=True),
    }
    gamma: float | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.gamma is not None:
            in_range(self, "gamma", self.gamma, 1e-9, 1.0)

    def traffic(self, at: TrafficContext) -> Traffic:
        yield from super().traffic(at)
        if at.round == 0 and self.gamma is None:
            yield from mean_traffic(at)

    def alike(self, anchor: Tensor, state: ExchangeState, ctx: RoundContext) -> ExchangeState:
        return {"consensus step": state["gamma"].view(1)} if "gamma" in state else {}


@dataclass(frozen=True, eq=False)
class NeighbourSum:
    """The result of one round among neighbours.

    Args:
        sent: (d,) float32, this worker's own message as its neighbours decode it.
        mixed: (d,) float32, mix(sent), without lost messages.
        missed: whether a neighbour's message was lost.
        absent: the sum of the weights of lost messages.
        pleas: the neighbours that missed a message before and ask for this worker's replica.
        others: (d,) float32, the sum of W_ij x^_j over the neighbours j, with the replicas from
            before this round. None unless this worker requested the replicas and all arrived.
    """

    sent: Tensor
    mixed: Tensor
    missed: bool
    absent: float
    pleas: tuple[int, ...]
    others: Tensor | None = None

    @property
    def whole(self) -> Tensor:
        """mix(sent), with this worker's message replacing lost messages, so weights sum to 1."""
        return self.mixed + self.sent * self.absent if self.missed else self.mixed


def mix(
    v: Tensor,
    ctx: RoundContext,
    topology: Topology,
    silent: bool = False,
    repair: ReplicaRepair | None = None,
    beside: Tensor | None = None,
) -> CommCoroutine[NeighbourSum]:
    """Sends C(v) to the neighbours; returns what was sent, and the mix of what was received.

    Cost: 1 step; sends and receives degree * |C| bytes. A worker without an update sends 26 bytes
    to each neighbour. A neighbour that has missed a message also receives a replica of 4d bytes.

    Args:
        v: (d,) float32.
        ctx: the round's context.
        topology: which workers are neighbours, and the weights W.
        silent: whether this worker sends no update in this round, which counts as zero.
        repair: the state of the repair protocol for lost messages; None if lost messages are not
            repaired.
        beside: (d,) float32, a vector that this worker uses but does not send. It must also be
            finite.

    Raises:
        NonFiniteError: this worker's message, or one that a neighbour reports, is not finite.
        FrameError: a neighbour's frame is broken. `abort_on_error` reports both to the others.
    """
    rank, row = ctx.rank, topology.row(ctx.rank, ctx.N, ctx.round, ctx.key.seed)
    requests_repair = repair is not None and repair.pleads
    payload, frame, error = _encode_message(
        v, ctx, silent, requests_repair, v if beside is None else beside
    )
    max_bytes, receivers = max_message_bytes(ctx, repair is not None), receiver_ranks(ctx, topology)
    frames_to: dict[int, Bytes] = dict.fromkeys(receivers, frame)
    if repair is not None and error is None:
        frames_to |= repair.with_replica(frame, ctx)
    sends = tuple(
        Send(receiver, frames_to[receiver], max_bytes)
        for receiver in rightwards(frames_to, rank, ctx.N)
    )
    senders = leftwards((j for j in row if j != rank), rank, ctx.N)
    frames = yield from sendrecv(sends, tuple(Recv(j, max_bytes) for j in senders))
    if error is not None:
        raise error
    return _mix_received(payload, dict(zip(senders, frames, strict=True)), row, ctx, repair)


def _mix_received(
    local_payload: Payload | None,
    received: dict[int, Bytes],
    row: dict[int, float],
    ctx: RoundContext,
    repair: ReplicaRepair | None,
) -> NeighbourSum:
    """Decodes the neighbours' frames, and returns their weighted sum with the local message.

    Args:
        local_payload: this worker's compressed message; None if it has sent no update.
        received: each neighbour's frame, by rank. An empty frame stands for a lost message.
        row: the weights W_ij of this worker and its neighbours, by rank j.
        ctx: the round's context.
        repair: the state of the repair protocol; None if lost messages are not repaired.

    Raises:
        NonFiniteError: a neighbour reports a message that is not finite.
        FrameError: a neighbour's frame is broken.
    """
    C = ctx.compressor
    mixed, missed, requesters, replicas = ctx.zeros(), [], [], {}
    unchecked: list[Reader] = []
    for j, weight in row.items():
        payload = local_payload
        if j != ctx.rank:
            if not received[j]:
                missed.append(weight)
                continue
            address = ctx.address(j)
            if repair is not None and repair.has_replica(received[j]):
                address = replace(address, part=REPAIR_PART)
            kind, body = unseal(received[j], address, *WITH_PAYLOAD, Kind.SILENCE, Kind.REFUSAL)
            reader = ctx.reader(body, j)
            if kind is Kind.REFUSAL:
                raise decode_abort(reader, ctx.round)
            if address.part == REPAIR_PART:
                replicas[j] = host.to_device(reader.floats(ctx.spans.d, "replica"), ctx.device)
            payload = None
            if kind in WITH_PAYLOAD:
                payload = unpack(reader, C, ctx.spans, ctx.compression_key(j), ctx.device)
            reader.end(unchecked)
            if kind is Kind.REPAIR_REQUEST:
                requesters.append(j)
        if payload is not None:
            C.accumulate(mixed, payload, weight)
    settle(unchecked)
    sent = ctx.zeros() if local_payload is None else C.decompress(local_payload)
    replica_sum = None
    if repair is not None and repair.awaits and len(replicas) == len(received):
        replica_sum = ctx.zeros()
        for j, replica in replicas.items():
            replica_sum += replica * row[j]
    return NeighbourSum(sent, mixed, bool(missed), sum(missed), tuple(requesters), replica_sum)


def max_message_bytes(ctx: RoundContext, replica: bool = False) -> int:
    """Returns the maximum size in bytes of a message, or of a frame that is sent in its place.

    Args:
        ctx: the round's context.
        replica: whether a message may include a replica. Sender and receiver must use the same
            bound, and a worker cannot know whether its repair request arrived, so this flag is the
            same in every round.
    """
    before = 4 * ctx.spans.d if replica else 0
    return HEADER + max(ABORT_BODY, before + ctx.compressor.nbytes(ctx.spans))


def rightwards(ranks: Iterable[int], rank: int, N: int) -> list[int]:
    """Returns the ranks in sending order, starting with the nearest rank on the right.

    On a ring, or any graph that looks the same from every rank, each rank then receives one frame
    at a time. In plain rank order, all workers would send to the lowest rank first, and delay each
    other.

    Example:
        >>> rightwards([0, 2], rank=1, N=4), leftwards([0, 2], rank=1, N=4)
        ([2, 0], [0, 2])
    """
    return sorted(ranks, key=lambda j: (j - rank) % N)


def leftwards(ranks: Iterable[int], rank: int, N: int) -> list[int]:
    """Returns the ranks in the order in which their frames arrive, nearest on the left first."""
    return sorted(ranks, key=lambda j: (rank - j) % N)


def receiver_ranks(ctx: RoundContext, topology: Topology) -> tuple[int, ...]:
    """Returns the ranks that this worker sends to in this round."""
    return topology.listeners(ctx.rank, ctx.N, ctx.round, ctx.key.seed)


def _encode_message(
    v: Tensor, ctx: RoundContext, silent: bool, requests_repair: bool, beside: Tensor
) -> tuple[Payload | None, Bytes, NonFiniteError | None]:
    find_nonfinite, starts = kernels.active(ctx.device).first_nonfinite, ctx.spans.starts
    broken, payload = max(find_nonfinite(vector, starts) for vector in (v, beside)), None
    if broken < 0 and silent and not requests_repair:
        return None, ctx.seal(Kind.SILENCE, b""), None
    if broken < 0:
        payload = ctx.compressor.compress(v, ctx.key, ctx.spans)
        broken = nonfinite_once_encoded(payload, v, ctx.compressor, ctx.spans.starts)
    if payload is None or broken >= 0:
        error = NonFiniteError([(ctx.rank, tensor_name(ctx, broken))], ctx.round)
        return None, ctx.seal(Kind.REFUSAL, encode_abort(error)), error
    kind = Kind.REPAIR_REQUEST if requests_repair else Kind.UPDATE
    return payload, ctx.seal(kind, *in_pieces(payload, ctx.compressor, ctx.rate)), None


def check_graph(topology: Topology, N: int, exchange_name: str, differences: bool) -> None:
    """Raises a ConfigError unless an exchange can run over the given graph.

    Args:
        topology: the graph.
        N: the number of workers.
        exchange_name: the name of the exchange.
        differences: whether the exchange sends differences to replicas that all neighbours keep.
    """
    if differences and not topology.fixed:
        raise ConfigError(
            f"{exchange_name} sends differences, so every neighbour must receive each of them, "
            f"but the neighbours in {topology!r} change from round to round. Use EdgeGossip "
            "(replicas per edge), DPSGD (whole models), or a graph that stays the same: RingGraph, "
            "Torus, Hypercube, Exponential, Complete"
        )
    _check(topology, N, differences)


@lru_cache(maxsize=64)
def _check(topology: Topology, N: int, symmetric: bool) -> None:
    # Cached, since all N workers of a simulation run the same check, which costs O(edges).
    topology.check(N, symmetric)


def check_accurate(compressor: Compressor, spans: Spans, exchange_name: str) -> None:
    """Raises a ConfigError if the compressor is biased or too noisy for use without feedback."""
    example = "QSGD(bits=8, norm='max', scale='none', bucket=1024)"
    if compressor.biased:
        raise ConfigError(
            f"{exchange_name}: {compressor!r} is biased, and without feedback training converges "
            f"to a wrong point without any warning. Use an unbiased compressor ({example}), or "
            "Choco, which takes any contraction"
        )
    if compressor.contraction(spans) <= 0:
        raise ConfigError(
            f"{exchange_name}: on these tensors {compressor!r} may add more noise than the "
            "values themselves have, so the errors of the neighbours' replicas would grow without "
            f"bound. Use {example}, or Choco"
        )


@dataclass(frozen=True, eq=False)
class ReplicaRepair:
    """A worker's state in the protocol that repairs lost messages, for one round.

    Args:
        rounds: the number of rounds since this worker missed a message; 0 if it missed none.
        asked: the neighbours that requested a repair in the last round.
        anchor: (d,) float32, this worker's anchor.
        ahead: (d,) float32, this worker's replica x^_i minus its anchor; None if they are equal.
    """

    rounds: int
    asked: tuple[int, ...]
    anchor: Tensor
    ahead: Tensor | None

    @staticmethod
    def of(state: ExchangeState, anchor: Tensor, ahead: Tensor | None) -> ReplicaRepair:
        """Reads the repair state from an exchange's state."""
        asked = state["asked"].tolist() if "asked" in state else ()
        return ReplicaRepair(int(state["missed"]), tuple(asked), anchor, ahead)

    @property
    def replica(self) -> Tensor:
        """This worker's replica x^_i before this round, (d,) float32."""
        return self.anchor if self.ahead is None else self.anchor + self.ahead

    @property
    def pleads(self) -> bool:
        """Whether this worker's message in this round is a repair request."""
        return self.rounds % 2 == 1

    @property
    def awaits(self) -> bool:
        """Whether this worker expects replicas in this round, provided that its request arrived."""
        return self.rounds > 0 and not self.pleads

    def with_replica(self, frame: Bytes, ctx: RoundContext) -> dict[int, Bytes]:
        """Returns a frame for each neighbour that asked: this worker's replica and its message."""
        if not self.asked:
            return {}
        at = ctx.address(ctx.rank, REPAIR_PART)
        with_replica = seal(Kind(peek_kind(frame)), at, host.bytes_of(self.replica), frame[HEADER:])
        return dict.fromkeys(self.asked, with_replica)

    def has_replica(self, frame: Bytes) -> bool:
        """Returns whether a neighbour's frame also contains that neighbour's replica."""
        return self.awaits and part_of(frame) == REPAIR_PART

    def after(self, missed: bool, repaired: bool, pleas: tuple[int, ...]) -> ExchangeState:
        """Returns the entries of the exchange's state that describe the next round's repair.

        Args:
            missed: whether a message of this round was lost.
            repaired: whether the requested replicas arrived.
            pleas: the neighbours that requested a repair in this round.
        """
        is_unrepaired = missed or (self.rounds > 0 and not repaired)
        rounds = self.rounds + 1 if is_unrepaired else 0
        asked = {"asked": host.ints(list(pleas))} if pleas else {}
        return {"missed": host.ints([rounds]), **asked}


def known_step(gamma: float | None, state: ExchangeState) -> ExchangeState | None:
    """Returns the consensus step size as a state entry, or None if it was not measured yet."""
    if gamma is not None:
        return {"gamma": host.float_(gamma)}
    return {"gamma": state["gamma"]} if "gamma" in state else None


def agreed_step(u: Tensor, sent: Tensor, ctx: RoundContext) -> CommCoroutine[ExchangeState]:
    """Returns the step size min(1, 0.7 c), with c the workers' mean of 1 - ||u - sent||^2/||u||^2.

    All workers must use the same step size, or the mean of their models would shift. So each worker
    sends its own c to rank 0 once, and receives the mean. If no worker has anything to send yet, c
    is measured in the next round.

    Args:
        u: (d,) float32, this worker's update before compression.
        sent: (d,) float32, this worker's update after compression.
        ctx: the round's context.
    """
    if ctx.thinned is not None and len(u):
        # All later rounds use this step size, so it must be small enough for the sparsest round.
        last = ctx.thinned[0].settled
        sent = last.decompress(last.compress(u, ctx.key, ctx.spans))
    square = float(u.double().square().sum())
    error_square = float((u.double() - sent.double()).square().sum())
    contraction = 1 - error_square / square if square > 0 else float("nan")
    mean = yield from agreed_mean(contraction, ctx)
    return {} if math.isnan(mean) else {"gamma": host.float_(min(1.0, max(1e-6, SAFETY * mean)))}


def abort_on_error[R](
    coroutine: CommCoroutine[R],
    ctx: RoundContext,
    topology: Topology,
    measuring: bool = False,
    replica: bool = False,
) -> CommCoroutine[R]:
    """Runs a coroutine among neighbours, and reports any failure to the other workers.

    In a round that measures the step size, all ranks learn of a failure at once. In any other
    round, a rank that learns of the failure tells its neighbours in the next round, and they tell
    their neighbours in the round after. So all ranks stop within as many rounds as the graph's
    diameter, and no rank waits for a rank that has stopped.

    Args:
        coroutine: the communication that may fail.
        ctx: the round's context.
        topology: which workers are neighbours.
        measuring: whether an `agreed_step` follows, in which the other workers would wait for this
            worker.
        replica: whether messages may hold a replica, too: see `max_message_bytes`.
    """
    try:
        return (yield from coroutine)
    except (NonFiniteError, FrameError) as reason:
        if measuring:
            yield from agreed_mean(reason, ctx)
        else:
            yield from propagate_abort(reason, ctx, topology, replica)
        raise


def propagate_abort(
    reason: NonFiniteError | FrameError,
    ctx: RoundContext,
    topology: Topology,
    replica: bool = False,
) -> CommCoroutine[None]:
    """Sends the reason for a failure to the neighbours that expect this worker in later rounds.

    The failure report spreads along the graph, so each worker can compute which workers know of it
    by which round. A worker sends nothing to a neighbour that has stopped by then.

    Cost: at most one frame of up to 4122 bytes per neighbour and round, and only after a failure.

    Args:
        reason: the error to report.
        ctx: the round's context.
        topology: which workers are neighbours.
        replica: whether messages may hold a replica, too: see `max_message_bytes`.
    """
    # Only this worker knows of a broken frame, since its message in this round was an ordinary one.
    informed, first = {ctx.rank}, ctx.round + 1
    if isinstance(reason, NonFiniteError):
        informed, first = {rank for rank, _ in reason.found}, reason.round
    sends: list[Send] = []
    max_bytes, stopped = max_message_bytes(ctx, replica), set[int]()
    for round in range(first, ctx.round + 1 + ABORT_ROUNDS):
        round_ctx = replace(ctx, round=round)
        if round == ctx.round:
            stopped = informed - {ctx.rank}
        if round > ctx.round:
            frame = round_ctx.seal(Kind.REFUSAL, encode_abort(reason))
            sends += (
                Send(receiver, frame, max_bytes)
                for receiver in receiver_ranks(round_ctx, topology)
                if receiver not in informed
            )
        informed = informed.union(
            *(receiver_ranks(replace(round_ctx, rank=i), topology) for i in informed)
        )
        if round >= ctx.round and len(informed) == ctx.N:
            break
    yield CommStep(tuple(sends), departed=tuple(stopped))


@lru_cache(maxsize=1 << 14)
def _traffic_step(exchange: OverGraph, at: TrafficContext) -> CommStep:
    graph, sent = exchange.topology, Sized(at.sizes.whole)
    where = at.rank, at.N, at.round, at.seed
    receivers = rightwards(graph.listeners(*where), at.rank, at.N)
    sends = tuple(Send(receiver, sent, len(sent)) for receiver in receivers)
    senders = leftwards(graph.neighbours(*where), at.rank, at.N)
    return CommStep(sends, tuple(Recv(j, len(sent)) for j in senders))
