"""The interface of every exchange, error feedback, and helpers for custom exchanges."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, ClassVar, Literal

import torch
from torch import Tensor

from thinwire.algorithm.compress import Compressor, Payload
from thinwire.algorithm.compress.pending import Pending
from thinwire.algorithm.exchange.context import RoundContext, tensor_name
from thinwire.algorithm.exchange.failure import NONFINITE_BODY, ModelChanged
from thinwire.algorithm.exchange.outcome import ExchangeState as ExchangeState  # noqa: PLC0414
from thinwire.algorithm.exchange.outcome import Outcome
from thinwire.algorithm.exchange.traffic import Traffic, TrafficContext
from thinwire.algorithm.exchange.updates import Codec
from thinwire.algorithm.outer import Outer
from thinwire.algorithm.serialization.body import Reader, unpack
from thinwire.algorithm.serialization.frame import HEADER, Kind, unseal
from thinwire.base import host
from thinwire.base.arguments import in_range, one_of
from thinwire.base.flat import Spans, Vector
from thinwire.base.host import Bytes
from thinwire.base.value import Value
from thinwire.errors import ConfigError, NonFiniteError
from thinwire.transport.ranks.base import CommCoroutine

type RoundCoroutine = CommCoroutine[Outcome | tuple[Tensor, ExchangeState]]
"""A round as a coroutine that yields communication steps; see `Exchange.round` for its result."""

SyncMode = Literal["synchronous", "scheduled", "asynchronous"]


@dataclass(frozen=True)
class StateField:
    """How checkpoints, snapshots and the ledger treat one entry of an exchange's state.

    Args:
        on_resize: what happens if a run resumes with a different number of workers. "share_out"
            distributes the entry among the workers and preserves its mean, "keep" takes one
            worker's value, and "reset" restores the initial value.
        pending: the kind of residual: "own" for the residual of this worker's updates, "mean" for
            the residual of the mean that a master sends, or None if the entry is not a residual.
        late: whether the entry first appears during a run, and not in `init`.
    """

    on_resize: Literal["share_out", "keep", "reset"] = "reset"
    pending: Literal["own", "mean"] | None = None
    late: bool = False


class Exchange(Value, ABC):
    """Turns all workers' pseudo-gradients into one direction, by sending and receiving frames.

    Attributes:
        replicates: whether all workers hold a bit-identical anchor after every round.
        on_device: whether the exchange's vectors may be on a CUDA device, instead of on the host.
        sync_mode: when ranks send. "synchronous" means that all send in the same step, "scheduled"
            that each has its own schedule which the others can compute, and "asynchronous" that
            each may send at any time.
        hands_anchor: whether a round returns the new anchor instead of a direction, because a
            master or hub takes the outer step.
        in_place: whether `round` returns an `Outcome` that may overwrite anchor and residual.
        sits_out: whether a round can run without some workers; see `ExcludingRanks`.
        state_fields: how to treat the entries of the exchange's state, by name or by prefix up to
            "/". An entry that is not listed has the defaults of `StateField`.
    """

    replicates: ClassVar[bool] = True
    on_device: ClassVar[bool] = True
    sync_mode: ClassVar[SyncMode] = "synchronous"
    hands_anchor: ClassVar[bool] = False
    in_place: ClassVar[bool] = False
    sits_out: ClassVar[bool] = False
    state_fields: ClassVar[dict[str, StateField]] = {
        "residual": StateField("share_out", pending="own")
    }

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        # An overridden `round` may keep references to the anchor or the residual, so the subclass
        # must declare `in_place` again.
        if "round" in vars(cls) and "in_place" not in vars(cls):
            cls.in_place = False

    @classmethod
    def state_field(cls, name: str) -> StateField:
        """Returns how to treat the state entry with this name."""
        first, slash, _ = name.partition("/")
        return cls.state_fields.get(first + slash, StateField())

    def _is_dense(self, round: int) -> bool:
        """Returns whether the given round sends the exact mean, instead of the usual frames."""
        return False

    @abstractmethod
    def init(self, ctx: RoundContext) -> ExchangeState:
        """Returns the state before the first round."""

    @abstractmethod
    def round(
        self, anchor: Tensor, delta: Vector, state: ExchangeState, ctx: RoundContext
    ) -> RoundCoroutine:
        """Sends this worker's update and receives the others, without modifying any argument.

        Args:
            anchor: (d,) float32, this worker's parameters after the last round.
            delta: (d,) float32, anchor - params, computed when it is sliced; the round may write
                to a slice.
            state: what `init` or the last round returned.
            ctx: this worker's rank and key, and the shared settings.

        Returns:
            The direction, (d,) float32, and the new state. Alternatively an `Outcome`, which is
            applied in place, and can be unpacked into the same pair.

        Raises:
            NonFiniteError: some rank's message would hold a NaN or an infinity.
            FrameError: a frame was truncated, corrupted, misaddressed or stale.
        """

    def mean_of_params(
        self, anchor: Tensor, params: Sequence[Tensor], outer: Outer, ctx: RoundContext
    ) -> CommCoroutine[Tensor] | None:
        """Returns a coroutine that averages the parameters directly and returns the new anchor.

        Returns None if the exchange needs the difference from the anchor, as every compressing
        exchange does.
        """
        return None

    def traffic(self, at: TrafficContext) -> Traffic:
        """Sends empty frames with the sizes of `round`'s frames, for the planner and simulator.

        Every worker is assumed to send an update in every round, since a trigger that skips an
        update depends on the values. Frames that repair a lost message are not included.

        Raises:
            ConfigError: what this exchange sends depends on more than sizes.
            FrameError: a frame did not arrive, and this exchange cannot continue without it.
        """
        raise ConfigError(
            f"what {self!r} sends depends on the values that are trained, so it cannot be "
            "computed from sizes alone; run it with real frames"
        )

    def serve_step(
        self, anchor: Tensor, state: ExchangeState, ctx: RoundContext
    ) -> CommCoroutine[ExchangeState]:
        """Serves other ranks' rounds after a local step in which this rank has no round.

        Only exchanges whose ranks send at different times need this method.
        """
        yield from ()
        return state

    def agreed(self, anchor: Tensor, state: ExchangeState) -> Tensor:
        """Returns this rank's global model: the master's model on a master, else the anchor."""
        return anchor

    def alike(self, anchor: Tensor, state: ExchangeState, ctx: RoundContext) -> ExchangeState:
        """Returns the tensors that must be equal on other ranks after a round, by name."""
        return {"anchor": anchor} if self.replicates else {}

    def payload_spans(
        self, compressor: Compressor, spans: Spans, N: int, part: int
    ) -> Spans | None:
        """Returns the tensors that a frame of `part` covers; None if the frame has no payload."""
        return spans

    def notes(self, compressor: Compressor) -> list[str]:
        """Returns messages for the user about the choices that this exchange made automatically."""
        return []

    def notes_for(self, compressor: Compressor, N: int) -> list[str]:
        """Returns the `notes` for a group of N workers, for choices that depend on N."""
        return self.notes(compressor)

    @abstractmethod
    def check(self, compressor: Compressor, spans: Spans) -> None:
        """Raises a ConfigError unless this exchange supports the compressor on these tensors."""


@dataclass(frozen=True, repr=False)
class ExcludingRanks(Exchange):
    """Wraps an exchange for a round in which some workers have nothing to send.

    Excluded workers use u = 0, so that C(u) = 0, and keep their residual. direction = s v, where v
    is the wrapped exchange's direction and s = N / (N - excluded), so the mean covers only the
    remaining workers. A master's residual `down` is in units of the mean, so it is divided by s
    before the round, and multiplied by s afterwards.

    Cost: the same as the wrapped exchange.

    Args:
        exchange: the wrapped exchange, whose `sits_out` must be True.
        left_out: the excluded ranks.
    """

    sits_out: ClassVar[bool] = True
    exchange: Exchange
    left_out: tuple[int, ...]

    def init(self, ctx: RoundContext) -> ExchangeState:
        return self.exchange.init(ctx)

    def check(self, compressor: Compressor, spans: Spans) -> None:
        self.exchange.check(compressor, spans)

    def round(
        self, anchor: Tensor, delta: Vector, state: ExchangeState, ctx: RoundContext
    ) -> RoundCoroutine:
        delta = delta[:]
        s = ctx.N / (ctx.N - len(self.left_out))
        is_excluded = ctx.rank in self.left_out
        pending = {k: self.exchange.state_field(k).pending for k in state}
        round_state = {k: v / s if pending[k] == "mean" else v for k, v in state.items()}
        own_residuals = [k for k in state if is_excluded and pending[k] == "own"]
        if is_excluded:
            delta = torch.zeros_like(delta)
            round_state |= {k: torch.zeros_like(state[k]) for k in own_residuals}
        v, after = yield from self.exchange.round(anchor, delta, round_state, ctx)
        after = {k: x * s if pending.get(k) == "mean" else x for k, x in after.items()}
        # In a ring, a segment's owner also keeps the error from compressing the segment's sum.
        return v * s, after | {k: state[k] + after[k] for k in own_residuals}


@dataclass(frozen=True, repr=False)
class Feedback(Value):
    """Error feedback: what was not sent is remembered and sent later.

    u = delta + decay m; m' = u - C(u). Error feedback needs a compressor that is a contraction.
    Without feedback, the compressor must be unbiased, since nothing compensates for its error.

    Args:
        decay: the fraction of the residual that is kept from one round to the next; the rest is
            dropped.
        permit: "any" also accepts a compressor that is not a contraction, which may diverge.

    Source: Qsparse-local-SGD (arXiv 1906.02367), Algorithm 1, lines 8 to 10.
    Differs: `decay` is from SparseLoCo (arXiv 2508.15706); in Qsparse-local-SGD it is 1.
    """

    decay: float = 1.0
    permit: Literal["contraction", "any"] = "contraction"

    def __post_init__(self) -> None:
        in_range(self, "decay", self.decay, 0.0, 1.0)
        one_of(self, "permit", self.permit, ("contraction", "any"))

    def unsent(self, delta: Vector, state: ExchangeState) -> Pending:
        """Returns u = delta + decay * residual, without computing it."""
        return Pending(delta, state["residual"], self.decay)

    def pending(self, delta: Vector, state: ExchangeState) -> Tensor:
        """Returns u as a new tensor."""
        # Compute in float32, even if the worker stores its residual in bfloat16.
        return Pending(delta, state["residual"].float(), self.decay).vector()


@dataclass(frozen=True, repr=False)
class NoFeedback(Value):
    """No error feedback: what was not sent is lost, so the compressor must be unbiased.

    Args:
        permit: "biased" also accepts a biased compressor, for experiments on error feedback.
    """

    permit: Literal["unbiased", "biased"] = "unbiased"

    def __post_init__(self) -> None:
        one_of(self, "permit", self.permit, ("unbiased", "biased"))

    def unsent(self, delta: Vector, state: ExchangeState) -> Pending:
        """Returns u = delta, without computing it."""
        return Pending(delta)

    def pending(self, delta: Vector, state: ExchangeState) -> Tensor:
        """Returns u as a tensor."""
        return delta[:]


class Streaming(Exchange):
    """An exchange whose only state is the residual; `receive` defines its communication."""

    in_place: ClassVar[bool] = True
    feedback: Feedback | NoFeedback

    @abstractmethod
    def receive(self, u: Pending, ctx: RoundContext) -> CommCoroutine[Outcome]:
        """Sends C(u), and returns what the workers have sent, without modifying any state.

        Raises:
            NonFiniteError, FrameError: as `Exchange.round`.
        """

    def round(
        self, anchor: Tensor, delta: Vector, state: ExchangeState, ctx: RoundContext
    ) -> RoundCoroutine:
        outcome = yield from self.receive(self.feedback.unsent(delta, state), ctx)
        return replace(outcome, state=state)


@dataclass(frozen=True)
class Message:
    """One worker's message of one round, sent but not yet answered.

    Args:
        frame: the serialized message: an UPDATE, an ALARM if u is not finite, or CHANGED if the
            program changed the model.
        payload: the content of an UPDATE; None for the other kinds.
        u: (d,) float32, the update before compression; None without feedback.
    """

    frame: Bytes
    payload: Payload | None = None
    u: Tensor | None = None

    def subtract_sent(self, ctx: RoundContext) -> Tensor | None:
        """Subtracts C(u) from u in place and returns it, the new residual; None without feedback.

        Call this once, after the frame was sent, so that the work overlaps with communication.
        """
        if self.u is not None and self.payload is not None:
            ctx.compressor.remove(self.u, self.payload)
        return self.u


def encode_update(
    delta: Vector, state: ExchangeState, ctx: RoundContext, feedback: Feedback | NoFeedback
) -> Message:
    """Returns this worker's message, C(delta + residual), for exchanges that use whole vectors.

    Call `Message.subtract_sent` afterwards to compute the new residual.

    Args:
        delta: (d,) float32, the pseudo-gradient.
        state: the exchange's state, which holds "residual" if feedback is on.
        ctx: this worker's rank and key, and the shared compressor.
        feedback: whether and how the residual is kept.
    """
    u = feedback.pending(delta, state)
    frame, update = Codec(ctx, 1).message(Pending(u))
    if update is None:
        return Message(frame)
    reader = ctx.reader(memoryview(frame)[HEADER:], ctx.rank)
    payload = unpack(reader, ctx.compressor, ctx.spans, ctx.key, ctx.device)
    return Message(frame, payload, u if isinstance(feedback, Feedback) else None)


def max_update_bytes(ctx: RoundContext) -> int:
    """Returns the maximum size in bytes of a worker's frame."""
    return HEADER + max(NONFINITE_BODY, ctx.compressor.nbytes(ctx.spans))


def zero_residual(feedback: Feedback | NoFeedback, ctx: RoundContext) -> ExchangeState:
    """Returns the initial state: a residual of zeros, or no entries without feedback."""
    if isinstance(feedback, NoFeedback):
        return {}
    return {"residual": host.untouched_zeros(ctx.spans.d, ctx.device)}


def check_feedback(
    feedback: Feedback | NoFeedback, compressor: Compressor, spans: Spans, exchange_name: str
) -> None:
    """Raises a ConfigError if training with this feedback and compressor would drift or diverge."""
    if isinstance(feedback, NoFeedback):
        if compressor.biased and feedback.permit == "unbiased":
            raise ConfigError(
                f"{exchange_name}: {compressor!r} is biased and feedback is off, so what it "
                "leaves out is lost permanently. Turn feedback on (Feedback(), or "
                "exchange=Auto()), choose an unbiased compressor (scale='none', "
                "RandK(rescale=True)), or allow the loss: NoFeedback(permit='biased')"
            )
    elif compressor.contraction(spans) <= 0 and feedback.permit == "contraction":
        raise ConfigError(
            f"{exchange_name}: {compressor!r} is not a contraction on these tensors, so its "
            "residual may grow without bound. Use scale='fit' or 'beta', more levels or a smaller "
            "bucket, turn feedback off (NoFeedback()), or allow it: Feedback(permit='any')"
        )


def unseal_updates(frames: list[Bytes], ctx: RoundContext) -> list[memoryview]:
    """Returns the bodies of all ranks' messages, in rank order.

    Args:
        frames: one frame from each rank, in rank order.
        ctx: the round's context.

    Raises:
        NonFiniteError: some ranks sent an alarm; the error names them all.
    """
    unsealed = [unseal_update(frame, rank, ctx) for rank, frame in enumerate(frames)]
    alarms = [(rank, name) for rank, (_, name) in enumerate(unsealed) if name is not None]
    if alarms:
        raise NonFiniteError(alarms, ctx.round)
    return [body for body, _ in unsealed]


def unseal_update(frame: Bytes, rank: int, ctx: RoundContext) -> tuple[memoryview, str | None]:
    """Returns the body of a rank's frame and, for an alarm, the name of the non-finite tensor.

    Raises:
        ModelChanged: the sender's program has changed its model.
        FrameError: the frame is neither an update nor an alarm from this rank in this round.
    """
    kind, body = unseal(frame, ctx.address(rank), Kind.UPDATE, Kind.ALARM, Kind.CHANGED)
    if kind is Kind.UPDATE:
        return body, None
    if kind is Kind.CHANGED:
        raise ModelChanged(ctx.round)
    reader = ctx.reader(body, rank)
    tensor = int.from_bytes(reader.take(NONFINITE_BODY, "tensor number"), "little")
    reader.end()
    return body, tensor_name(ctx, tensor)


def add(total: Tensor, reader: Reader, rank: int, ctx: RoundContext, share: float = 1.0) -> None:
    """Reads a rank's update, and adds `share` times that update to `total` in place."""
    payload = unpack(reader, ctx.compressor, ctx.spans, ctx.compression_key(rank), ctx.device)
    ctx.compressor.accumulate(total, payload, share)
