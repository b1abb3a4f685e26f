"""Asynchronous: each worker sends on its own schedule, and the master replies to that worker."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import ClassVar

import torch
from torch import Tensor

from thinwire.algorithm.compress import Compressor
from thinwire.algorithm.exchange.base import (
    Exchange,
    ExchangeState,
    Feedback,
    NoFeedback,
    RoundCoroutine,
    StateField,
    SyncMode,
    check_feedback,
    max_update_bytes,
    unseal_update,
    zero_residual,
)
from thinwire.algorithm.exchange.context import RoundContext
from thinwire.algorithm.exchange.failure import ABORT_BODY, decode_abort, encode_abort
from thinwire.algorithm.exchange.hub import (
    Form,
    Head,
    changed,
    encode_values,
    max_anchor_bytes,
    read_values,
)
from thinwire.algorithm.exchange.outcome import Outcome, Result
from thinwire.algorithm.exchange.updates import Codec
from thinwire.algorithm.outer import Average, Outer, OuterState, check_on_master
from thinwire.algorithm.serialization.frame import HEADER, Kind, seal, unseal
from thinwire.base import host
from thinwire.base.arguments import of_kind, whole
from thinwire.base.flat import Spans, Vector
from thinwire.base.host import Bytes
from thinwire.base.schedules import H_at
from thinwire.errors import ConfigError, FrameError, NonFiniteError
from thinwire.transport.ranks.base import CommCoroutine, Recv, Send, sendrecv


@dataclass(frozen=True, repr=False)
class Asynchronous(Exchange):
    """At each tick of a shared clock, the workers whose round is due send to the master.

    Worker, when its round is due: u = delta + m, where delta is relative to the last received
    model; send C(u); m = u - sent; the reply is the new anchor.
    Master: x = outer(x, (sum of what these workers sent, in rank order) / N); reply x to them.

    A tick is one local step, which all ranks take together, as in `LockStep` and in a process
    group. The seed determines which workers send (`RandomGaps`), so a tick without senders costs
    nothing. If an update contains a NaN, the workers of that tick receive the error, and the master
    stops. The other workers notice this when they next send.

    Cost: 2 steps; a worker sends |C| and receives at most the new values of the elements that
    changed since its last reply, or the whole model if that is smaller. Memory: the residual, one
    d-vector. The master needs two more, for its model and the version of each element's last
    change.

    Args:
        feedback: the workers' error feedback, `Feedback()` or `NoFeedback()`.
        outer: the outer step that the master applies to the received updates.
        root: the rank that is also the master.

    Source: Qsparse-local-SGD (arXiv 1906.02367), Algorithm 2.
    Differs: the reply is exact, uses the smallest encoding, and is counted in the traffic.
    """

    replicates: ClassVar[bool] = False
    on_device: ClassVar[bool] = False
    sync_mode: ClassVar[SyncMode] = "scheduled"
    hands_anchor: ClassVar[bool] = True
    in_place: ClassVar[bool] = True
    state_fields: ClassVar[dict[str, StateField]] = {
        **Exchange.state_fields,
        "master/": StateField(late=True),
    }
    feedback: Feedback | NoFeedback = field(default_factory=Feedback)
    outer: Outer = field(default_factory=Average)
    root: int = 0

    def __post_init__(self) -> None:
        of_kind(self, "feedback", self.feedback, Feedback, NoFeedback)
        check_on_master(self, self.outer)
        whole(self, "root", self.root, 0, 65535)

    def check(self, compressor: Compressor, spans: Spans) -> None:
        check_feedback(self.feedback, compressor, spans, "Asynchronous")

    def init(self, ctx: RoundContext) -> ExchangeState:
        if self.root >= ctx.N:
            raise ConfigError(
                f"Asynchronous(root={self.root}): root must be a rank of the group, 0 to "
                f"{ctx.N - 1}"
            )
        return zero_residual(self.feedback, ctx)

    def agreed(self, anchor: Tensor, state: ExchangeState) -> Tensor:
        return state.get("master/x", anchor)

    def round(
        self, anchor: Tensor, delta: Vector, state: ExchangeState, ctx: RoundContext
    ) -> RoundCoroutine:
        u = self.feedback.unsent(delta, state)
        frame, sent_update = Codec(ctx, 1).message(u)
        yield from sendrecv((Send(self.root, frame, max_update_bytes(ctx)),))
        if ctx.rank == self.root:
            state = yield from self.serve_step(anchor, state, ctx)
        frames = yield from sendrecv(recvs=(Recv(self.root, max_reply_bytes(ctx)),))
        address = ctx.address(self.root)
        kind, body = unseal(frames[0], address, Kind.ANCHOR, Kind.REFUSAL)
        reader = ctx.reader(body, self.root)
        if kind is Kind.REFUSAL:
            raise decode_abort(reader, ctx.round)
        model = read_values(reader, Head.read(reader).form, anchor)
        reader.end()
        return Outcome(u, [Result(0, ctx.spans.d, sent=sent_update, start=model)], ctx, state)

    def serve_step(
        self, anchor: Tensor, state: ExchangeState, ctx: RoundContext
    ) -> CommCoroutine[ExchangeState]:
        if ctx.rank != self.root:
            return state
        master = Desk.of(state, anchor, ctx, self.outer).tick(ctx.called)
        contexts = {rank: master.place(rank, ctx) for rank in master.speakers}
        recvs = tuple(Recv(rank, max_update_bytes(rank_ctx)) for rank, rank_ctx in contexts.items())
        frames = yield from sendrecv(recvs=recvs)
        received = dict(zip(contexts, frames, strict=True))
        try:
            updated = master.apply(received, contexts, self.outer, ctx)
            replies = updated.replies(contexts, self.root)
        except (NonFiniteError, FrameError) as error:
            reason = encode_abort(error)
            replies = {
                r: seal(Kind.REFUSAL, p.address(self.root), reason) for r, p in contexts.items()
            }
            yield from sendrecv(posts(replies, ctx))
            if ctx.rank in contexts:
                return state  # The worker on this rank raises the error from its reply.
            raise decode_abort(ctx.reader(reason, self.root), ctx.round) from None
        yield from sendrecv(posts(replies, ctx))
        return {**state, **updated.after(ctx).memory()}


def max_reply_bytes(ctx: RoundContext) -> int:
    """Returns the maximum size in bytes of a master's reply."""
    return max(max_anchor_bytes(ctx.spans.d), HEADER + ABORT_BODY)


def posts(replies: dict[int, Bytes], ctx: RoundContext) -> tuple[Send, ...]:
    """Returns one send for each rank's reply."""
    return tuple(Send(rank, frame, max_reply_bytes(ctx)) for rank, frame in replies.items())


CHECKPOINT_KEYS = ("x", "version", "touched", "clock", "due", "spoken", "heard")
"""The checkpoint keys of the first fields of a `Desk`, in order."""
OUTER = "master/outer/"


@dataclass(frozen=True, eq=False)
class Desk:
    """A master's state: its model, and when each worker last sent and sends next.

    Args:
        x: (d,) float32, the master's model.
        version: (1,) int64, the number of times that the model has changed.
        touched: (d,) int64, the version at which an element last changed.
        clock: (1,) int64, the number of ticks so far.
        due: (N,) int64, the tick at which each rank sends next.
        rounds: (N,) int64, the number of updates that each rank has sent, which is also its current
            round number.
        versions: (N,) int64, the version each rank last received.
        outer: the outer step's state.
        called: whether `sync()` made all ranks send at this tick.
    """

    x: Tensor
    version: Tensor
    touched: Tensor
    clock: Tensor
    due: Tensor
    rounds: Tensor
    versions: Tensor
    outer: OuterState
    called: bool = False

    @staticmethod
    def of(state: ExchangeState, anchor: Tensor, ctx: RoundContext, outer: Outer) -> Desk:
        """Reads the master's state from `state`, or initializes it from the initial anchor."""
        if "master/x" not in state:
            first_ticks = [H_at(ctx.H, 0, replace(ctx.key, rank=r, round=0)) for r in range(ctx.N)]
            zero_per_rank = host.ints([0] * ctx.N)
            zeros = torch.zeros(len(anchor), dtype=torch.int64, device=host.CPU)
            zero = host.ints([0])
            # Copy, since this rank's own rounds overwrite its anchor.
            x = anchor.clone()
            return Desk(
                x,
                zero,
                zeros,
                zero,
                host.ints(first_ticks),
                zero_per_rank,
                zero_per_rank,
                outer.init(x),
            )
        outer_state = {k[len(OUTER) :]: v for k, v in state.items() if k.startswith(OUTER)}
        x, version, touched, clock, due, rounds, versions = (
            state[f"master/{name}"] for name in CHECKPOINT_KEYS
        )
        return Desk(x, version, touched, clock, due, rounds, versions, outer_state)

    def memory(self) -> ExchangeState:
        """Returns the master's state as named tensors, in the form that `of` reads."""
        outer = {f"{OUTER}{k}": v for k, v in self.outer.items()}
        fields = (
            self.x,
            self.version,
            self.touched,
            self.clock,
            self.due,
            self.rounds,
            self.versions,
        )
        return {
            f"master/{name}": t for name, t in zip(CHECKPOINT_KEYS, fields, strict=True)
        } | outer

    def tick(self, called: bool) -> Desk:
        """Returns the state one local step later. A `sync()` call does not advance the clock."""
        return replace(self, clock=self.clock if called else self.clock + 1, called=called)

    @property
    def speakers(self) -> list[int]:
        """The ranks that send at this tick, ascending."""
        N = len(self.due)
        return (
            list(range(N)) if self.called else (self.due == self.clock).nonzero().view(-1).tolist()
        )

    def place(self, rank: int, ctx: RoundContext) -> RoundContext:
        """Returns the round context of the given rank, which has its own round counter."""
        round = int(self.rounds[rank])
        return replace(ctx, rank=rank, round=round, key=replace(ctx.key, rank=rank, round=round))

    def apply(
        self,
        frames: dict[int, Bytes],
        contexts: dict[int, RoundContext],
        outer: Outer,
        ctx: RoundContext,
    ) -> Desk:
        """Returns the master's state after x = outer(x, (sum of sent) / N).

        Raises:
            NonFiniteError, FrameError: an update is invalid. No update of this tick is applied.
        """
        bodies, alarms = {}, []
        for rank, frame in frames.items():
            bodies[rank], broken = unseal_update(frame, rank, contexts[rank])
            if broken is not None:
                alarms.append((rank, broken))
        if alarms:
            raise NonFiniteError(alarms, ctx.round)
        if not bodies:
            return self
        updates = []
        for rank, body in bodies.items():
            # Ranks that are in different rounds may use different densities.
            reader = contexts[rank].reader(body, rank)
            updates.append(Codec(contexts[rank], len(bodies)).read(reader, rank))
            reader.end()
        mean = Outcome.of(Result(0, ctx.spans.d, updates, ctx.N), ctx)
        mean.check()
        x, outer_state = outer.step(self.x, mean.vectors()[0], self.outer)
        version = self.version + 1
        touched = torch.where(changed(self.x, x), version, self.touched)
        return replace(self, x=x, version=version, touched=touched, outer=outer_state)

    def replies(self, contexts: dict[int, RoundContext], root: int) -> dict[int, Bytes]:
        """Returns the reply for each of these ranks, which carries the master's model."""
        frames: dict[int, Bytes] = {}
        for rank, rank_ctx in contexts.items():
            since = int(self.versions[rank])
            changed_index = (self.touched > since).nonzero().view(-1)
            head = Head(since, int(self.version), True, Form.WHOLE)
            body = encode_values(self.x, changed_index, head)
            frames[rank] = seal(Kind.ANCHOR, rank_ctx.address(root), body)
        return frames

    def after(self, ctx: RoundContext) -> Desk:
        """Returns the state after the replies, with the next round scheduled for each sender."""
        rounds, versions, due = self.rounds.clone(), self.versions.clone(), self.due.clone()
        for rank in self.speakers:
            rounds[rank] += 1
            versions[rank] = self.version
            round = int(rounds[rank])
            due[rank] = self.clock + H_at(ctx.H, round, replace(ctx.key, rank=rank, round=round))
        return replace(self, rounds=rounds, versions=versions, due=due)
