"""Hub: asynchronous training over the internet, in which workers never wait for each other.

This file defines the hub's policies, then a worker's round, then the frames that both sides use.
"""

from __future__ import annotations

import struct
from abc import ABC, abstractmethod
from dataclasses import dataclass, field, replace
from enum import IntEnum
from math import isfinite, isnan, nan
from typing import ClassVar, Literal

import torch
from torch import Tensor

from thinwire import kernels
from thinwire.algorithm.compress import FOR_HUBS, ByTensor, Compressor
from thinwire.algorithm.exchange.base import (
    Exchange,
    ExchangeState,
    Feedback,
    NoFeedback,
    RoundCoroutine,
    SyncMode,
    check_feedback,
    max_update_bytes,
    unseal_update,
    zero_residual,
)
from thinwire.algorithm.exchange.context import RoundContext
from thinwire.algorithm.exchange.outcome import Exactly, Outcome, Result
from thinwire.algorithm.exchange.server import MASTER_PART
from thinwire.algorithm.exchange.updates import Codec
from thinwire.algorithm.outer import Average, Outer, check_on_master
from thinwire.algorithm.serialization.body import (
    Reader,
    as_bytes,
    pack_sparse,
    unpack,
    unpack_entries,
)
from thinwire.algorithm.serialization.frame import (
    HEADER,
    Address,
    Kind,
    address_of,
    peek_kind,
    unseal,
)
from thinwire.algorithm.serialization.update import Update
from thinwire.base import host
from thinwire.base.arguments import in_range, of_kind, one_of, whole
from thinwire.base.flat import Spans, Vector
from thinwire.base.host import Bytes
from thinwire.base.rng import SHARED, Key
from thinwire.base.value import Value
from thinwire.errors import ConfigError, NonFiniteError
from thinwire.transport.ranks.base import Recv, Send, sendrecv

HUB = 0
"""The hub's rank; workers are numbered from 1."""
ENTRY = struct.Struct("<dI")
"""The prefix of each message in an UPDATES body: the message's divisor and length."""
PIECE = struct.Struct("<I")
"""The prefix of each frame in a STREAM body: the frame's length."""

_HEAD = struct.Struct("<QQBB")
HEAD = _HEAD.size


class Counting(Value, ABC):
    """The rule that chooses an update's divisor: x = outer(x, sent / divisor)."""

    @abstractmethod
    def divisor(self, weight: float, live: int, live_weight: float) -> float:
        """Returns the divisor of one update.

        Args:
            weight: the weight of the worker that sent the update.
            live: the number of live workers, including the sender.
            live_weight: the sum of the live workers' weights.
        """


@dataclass(frozen=True, repr=False)
class FixedN(Counting):
    """Divides every update by N, however many workers are live: Algorithm 2 as written.

    Args:
        N: the total number of workers.
    """

    N: int = 1

    def __post_init__(self) -> None:
        whole(self, "N", self.N, 1, 65535)

    def divisor(self, weight: float, live: int, live_weight: float) -> float:
        return float(self.N)


@dataclass(frozen=True, repr=False)
class LiveCount(Counting):
    """Divides by the number of workers that are live when the update arrives."""

    def divisor(self, weight: float, live: int, live_weight: float) -> float:
        return float(max(1, live))


@dataclass(frozen=True, repr=False)
class ByWeight(Counting):
    """Weights an update by its sender's share of all live workers' weights, e.g. image counts."""

    def divisor(self, weight: float, live: int, live_weight: float) -> float:
        return live_weight / weight


@dataclass(frozen=True, repr=False)
class Staleness(Value):
    """The hub's policy for an update that was computed from an old model.

    An update's staleness is the number of other updates that the hub has applied since the model
    from which the update was computed.

    Args:
        most: the largest staleness at which an update has full weight; None for no limit.
        policy: "accept" applies every update in full, and requires `most=None`. The other two
            policies require `most`, and apply to staler updates. "scale" multiplies such an update
            by (1 + most) / (1 + staleness). With "refuse", the worker keeps the whole update in its
            residual and sends it later.
    """

    most: int | None = None
    policy: Literal["accept", "scale", "refuse"] = "accept"

    def __post_init__(self) -> None:
        one_of(self, "policy", self.policy, ("accept", "scale", "refuse"))
        if self.most is not None:
            whole(self, "most", self.most, 0, 1 << 40)
        if (self.most is None) != (self.policy == "accept"):
            raise ConfigError(
                f"{self!r}: a staleness bound and a policy for staler updates need each other; "
                "give both or neither"
            )

    def factor(self, staleness: int) -> float:
        """Returns the factor on an update with this staleness; 0 if the update is refused."""
        if self.most is None or staleness <= self.most:
            return 1.0
        return (1 + self.most) / (1 + staleness) if self.policy == "scale" else 0.0


@dataclass(frozen=True, repr=False)
class Exact(Value):
    """A lossless downlink: after each reply, a worker's model is bit-identical to the hub's.

    A reply uses the smallest of three forms: the original messages that were applied since the
    worker's last reply (only with the plain outer step), the new values of the changed elements, or
    the whole model. If N workers send in turn, a reply is as large as N messages.

    Args:
        memory: the number of bytes of past messages that the hub keeps for resending.
    """

    memory: int = 1 << 26

    def __post_init__(self) -> None:
        whole(self, "memory", self.memory, 0, 1 << 44)

    @property
    def repeats(self) -> int:
        """The number of bytes of past messages that the hub keeps."""
        return self.memory


@dataclass(frozen=True, repr=False)
class Stream(Value):
    """A downlink with one compressed stream for all workers, and a residual on the hub.

    All workers at the same version of the stream hold bit-identical models. The hub emits one frame
    per `every` updates. A worker that sends as often as the others therefore receives one frame per
    round, regardless of the number of workers.

    Args:
        compressor: compresses the stream's frames, with error feedback.
        every: the number of updates per frame; None for the number of live workers. With
            `Staleness(most, "refuse")`, the hub emits a frame after at most most + 1 updates.
        memory: the number of bytes of past frames that the hub keeps for resending. A worker that
            has missed more receives the whole model.
    """

    compressor: Compressor = field(default_factory=lambda: FOR_HUBS)
    every: int | None = None
    memory: int = 1 << 26

    def __post_init__(self) -> None:
        of_kind(self, "compressor", self.compressor, Compressor)
        whole(self, "memory", self.memory, 0, 1 << 44)
        if self.every is not None:
            whole(self, "every", self.every, 1, 1 << 20)

    @property
    def repeats(self) -> int:
        """The number of bytes of past messages that the hub keeps."""
        return self.memory


@dataclass(frozen=True, repr=False)
class PerWorker(Value):
    """A downlink with one compressed message per reply, and a residual for each worker.

    The hub keeps a copy y of each worker's model. A reply sends C(x - y), where x is the hub's
    model, and that message is added to y. So a worker receives one message however long it was
    away, whereas with a `Stream` it receives every frame that it missed. This costs the hub d
    floats per worker, and one loop over d elements per reply.

    Args:
        compressor: compresses the replies, with error feedback.
        memory: the number of bytes available for the copies. A worker whose copy does not fit
            receives the whole model in every reply, until another worker leaves. A restarted hub
            begins without copies.
    """

    compressor: Compressor = field(default_factory=lambda: FOR_HUBS)
    memory: int = 1 << 30

    def __post_init__(self) -> None:
        of_kind(self, "compressor", self.compressor, Compressor)
        whole(self, "memory", self.memory, 0, 1 << 44)

    @property
    def repeats(self) -> int:
        """The number of bytes of past messages that the hub keeps."""
        return 0


Downlink = Exact | Stream | PerWorker
"""How a hub sends its model to the workers."""


def check_weight(owner: object, weight: float) -> None:
    """Raises a ConfigError unless `weight` is a valid weight for a worker."""
    in_range(owner, "weight", weight, 1e-6, 1e12)


@dataclass(frozen=True, repr=False)
class Hub(Exchange):
    """Each worker sends its update to a hub and receives the hub's model, at its own pace.

    Worker: u = delta + m, where delta is relative to the last received model; send C(u);
    m = u - sent; the model after the reply is the new anchor. A refused update stays entirely in m.
    The sparsity warm-up follows each worker's own round count, so a worker that joins late begins
    by sending all elements.
    Hub: x = outer(x, factor * sent / divisor), then send the reply.

    Cost: 2 steps; a worker sends |C| and receives at most the whole model. Memory: the residual,
    one d-vector. The hub stores its model, plus its own residual with `Stream`, the version of each
    element's last change with `Exact`, or a copy of each worker's model with `PerWorker`.

    Args:
        feedback: the workers' error feedback, `Feedback()` or `NoFeedback()`.
        outer: how the hub's model moves at every update.
        counting: what an update is divided by.
        staleness: how the hub treats stale updates.
        downlink: how the hub sends its model.

    Source: Qsparse-local-SGD (arXiv 1906.02367), Algorithm 2.
    Differs: workers may join and leave, stale updates have a policy, and the downlink is
        compressed.
    """

    replicates: ClassVar[bool] = False
    on_device: ClassVar[bool] = False
    sync_mode: ClassVar[SyncMode] = "asynchronous"
    hands_anchor: ClassVar[bool] = True
    in_place: ClassVar[bool] = True
    feedback: Feedback | NoFeedback = field(default_factory=Feedback)
    outer: Outer = field(default_factory=Average)
    counting: Counting = field(default_factory=LiveCount)
    staleness: Staleness = field(default_factory=Staleness)
    downlink: Downlink = field(default_factory=Stream)

    def __post_init__(self) -> None:
        of_kind(self, "feedback", self.feedback, Feedback, NoFeedback)
        check_on_master(self, self.outer)
        of_kind(self, "counting", self.counting, Counting)
        of_kind(self, "staleness", self.staleness, Staleness)
        of_kind(self, "downlink", self.downlink, Exact, Stream, PerWorker)

    def check(self, compressor: Compressor, spans: Spans) -> None:
        if isinstance(compressor, ByTensor) or isinstance(
            getattr(self.downlink, "compressor", None), ByTensor
        ):
            raise ConfigError(
                "a hub takes one compressor for all tensors, because it adds up many updates at "
                "once. Give one compressor; different ones for each tensor work with all other "
                "exchanges"
            )
        check_feedback(self.feedback, compressor, spans, "Hub, uplink")
        if isinstance(self.downlink, Stream | PerWorker):
            check_feedback(Feedback(), self.downlink.compressor, spans, "Hub, downlink")
        if isinstance(self.feedback, NoFeedback) and self.staleness.policy == "refuse":
            raise ConfigError(
                f"{self!r}: an update that is refused as too stale is kept in the residual, and "
                "without feedback there is no residual; use Feedback(), or another policy"
            )
        if isinstance(self.downlink, PerWorker) and self.downlink.memory < 4 * spans.d:
            raise ConfigError(
                f"{self.downlink!r} has no room for the residual of even one worker, which takes "
                f"4 bytes for each of {spans.d} entries; give it memory={4 * spans.d} for every "
                "worker"
            )

    def init(self, ctx: RoundContext) -> ExchangeState:
        if ctx.N:
            raise ConfigError(
                f"{self!r} works only for workers that joined a hub. Join one with "
                "group=tw.HubGroup(address) or thinwire.join(address, model, optimizer), or use "
                "Asynchronous() in a process group"
            )
        return {**zero_residual(self.feedback, ctx), "version": host.ints([0])}

    def round(
        self, anchor: Tensor, delta: Vector, state: ExchangeState, ctx: RoundContext
    ) -> RoundCoroutine:
        u = self.feedback.unsent(delta, state)
        frame, sent_update = Codec(ctx, 1).message(u)
        send = Send(HUB, frame, max_update_bytes(ctx))
        if peek_kind(frame) == Kind.ALARM:
            # The hub logs the alarm, and continues without this worker.
            yield from sendrecv((send,))
            raise NonFiniteError(
                [(ctx.rank, unseal_update(frame, ctx.rank, ctx)[1] or "")], ctx.round
            )
        max_bytes = max_anchor_bytes(ctx.spans.d)
        frames = yield from sendrecv((send,), (Recv(HUB, max_bytes),))
        _, body = unseal(frames[0], ctx.address(HUB), Kind.ANCHOR)
        reader = ctx.reader(body, HUB)
        head = Head.read(reader)
        if head.form is not Form.WHOLE and head.since != int(state["version"]):
            reader.fail(
                f"the reply is a change to model version {head.since}, but this worker holds "
                f"version {int(state['version'])}"
            )
        # A refused update stays entirely in the residual.
        model = replace(
            self.model(anchor, head, reader, ctx), sent=sent_update if head.taken else None
        )
        return Outcome(u, [model], ctx, {**state, "version": host.ints([head.version])})

    def model(self, anchor: Tensor, head: Head, reader: Reader, ctx: RoundContext) -> Result:
        """Returns a `Result` whose mean is this worker's model after the reply.

        Args:
            anchor: (d,) float32, the worker's model before the reply.
            head: the head of the reply.
            reader: reads the rest of the reply.
            ctx: the round's context.

        Raises:
            FrameError: the reply is broken, or does not fit this hub's settings.
        """
        model = Result(0, len(anchor), start=Exactly(anchor))
        versions = range(head.since, head.version)
        if head.form in (Form.WHOLE, Form.VALUES):
            model = replace(model, start=read_values(reader, head.form, anchor))
        elif head.form is Form.RESIDUAL:
            model = replace(model, updates=[self._read_difference(reader, ctx)])
        elif head.version - head.since > len(reader):
            reader.fail(f"{len(reader)} bytes cannot hold versions {head.since} to {head.version}")
        elif head.form is Form.STREAM:
            frames = [self._read_stream_frame(v, len(versions), reader, ctx) for v in versions]
            model = replace(model, updates=frames)
        else:
            messages = [self._read_resent_update(len(versions), reader, ctx) for _ in versions]
            updates, divisors = (
                [update for update, _ in messages],
                [divisor for _, divisor in messages],
            )
            model = replace(
                model, updates=updates, weights=[-1.0] * len(messages), divisors=divisors
            )
        reader.end()
        try:
            Outcome.of(model, ctx).check()
        except NonFiniteError:
            reader.fail("the model after this reply would not be finite")
        return model

    def _read_difference(self, reader: Reader, ctx: RoundContext) -> Update:
        if not isinstance(self.downlink, PerWorker):
            reader.fail(
                f"the reply is a residual of one worker, which downlink={self.downlink!r} does "
                "not send"
            )
        key = reply_key(ctx.key.seed, ctx.round, ctx.rank)
        return Codec(ctx.coded_by(self.downlink.compressor, key), 1).read(reader, key.rank)

    def _read_stream_frame(
        self, version: int, count: int, reader: Reader, ctx: RoundContext
    ) -> Update:
        """Reads the stream frame that follows `version`; the reply contains `count` frames."""
        if not isinstance(self.downlink, Stream):
            reader.fail(
                f"the reply is a stream for all workers, which downlink={self.downlink!r} "
                "does not send"
            )
        length = PIECE.unpack(reader.take(PIECE.size, "length"))[0]
        piece = Reader(reader.take(length, "frame of the stream"), reader.where)
        stream_ctx = ctx.coded_by(self.downlink.compressor, stream_key(ctx.key.seed, version))
        update = Codec(stream_ctx, count).read(piece, SHARED)
        piece.end()
        return update

    def _read_resent_update(
        self, count: int, reader: Reader, ctx: RoundContext
    ) -> tuple[Update, float]:
        """Reads another worker's update and its divisor; the reply contains `count` updates."""
        if not isinstance(self.downlink, Exact) or self.outer != Average():
            reader.fail(f"the reply repeats other workers' messages, which {self!r} does not do")
        divisor, length = ENTRY.unpack(reader.take(ENTRY.size, "divisor and length"))
        if not host.float_(divisor) > 0:
            reader.fail(f"an update that is divided by {divisor} is not finite")
        frame = reader.take(length, "message")
        address = address_of(frame)
        message, sender_ctx = _open_message(
            frame, Address(ctx.run, address.round, address.rank), ctx
        )
        update = Codec(sender_ctx, count).read(message, address.rank)
        message.end()
        return update, divisor


def _open_message(frame: Bytes, address: Address, ctx: RoundContext) -> tuple[Reader, RoundContext]:
    """Returns a reader of a worker's message, and the context in which that worker made it."""
    _, body = unseal(frame, address, Kind.UPDATE)
    reader = Reader(body, f"frame from worker {address.rank}, update {address.round}")
    # Each worker counts its own updates as rounds: a new worker begins with all elements.
    key = Key(ctx.key.seed, address.round, address.rank)
    return reader, replace(ctx, round=address.round, key=key)


def decoded(
    frame: Bytes, address: Address, divisor: float, ctx: RoundContext
) -> tuple[Tensor | None, Tensor]:
    """Returns (index, sent / divisor) of a worker's message: the step of the hub's model.

    Args:
        frame: a frame of kind UPDATE.
        address: the address that it must have.
        divisor: what the message is divided by.
        ctx: the agreed compressor, tensors and seed.

    Raises:
        FrameError: the frame is not of that kind or address, or a value is not finite.
    """
    reader, sender_ctx = _open_message(frame, address, ctx)
    payload = unpack(reader, sender_ctx.compressor, ctx.spans, sender_ctx.key)
    reader.end()
    step = sender_ctx.compressor.values(payload) / divisor
    if not isfinite(largest(step)):
        reader.fail("an entry of the update is not finite")
    return payload.index, step


def largest(values: Tensor) -> float:
    """Returns the largest magnitude, which is NaN or infinite if any value is."""
    if not len(values):
        return 0.0
    low, high = values.aminmax()
    return nan if isnan(low) else max(-float(low), float(high))


def subtract(x: Tensor, index: Tensor | None, step: Tensor) -> None:
    """Subtracts `step` from x in place, at `index` or everywhere."""
    kernels.active().add_entries(x, kernels.Entries(step, index), -1.0)


def stream_key(seed: int, version: int) -> Key:
    """Returns the hub's random key for the stream frame that follows `version`."""
    return Key(seed, version, SHARED, MASTER_PART)


def reply_key(seed: int, sequence: int, number: int) -> Key:
    """Returns the hub's random key for its reply to update `sequence` of worker `number`."""
    return Key(seed, sequence, number, MASTER_PART)


def is_plain(outer: Outer) -> bool:
    """Returns whether the outer step is x - sent / divisor, which changes only sent elements."""
    return outer == Average()


class Form(IntEnum):
    """How the model is sent."""

    WHOLE = 0
    """The whole model, as d float32 values."""
    VALUES = 1
    """The new values of the elements that changed: count, index section, float32."""
    UPDATES = 2
    """The original messages that were applied since the worker's version, in order."""
    STREAM = 3
    """The frames of the hub's shared stream since the worker's version, in order."""
    RESIDUAL = 4
    """One compressed message with the difference between the hub's model and the worker's copy."""


@dataclass(frozen=True)
class Head:
    """The head of every ANCHOR body.

    Args:
        since: the model version that the worker must hold before the reply.
        version: the model version that the worker holds after the reply.
        taken: whether the hub applied the worker's update. If not, the worker keeps the whole
            update.
        form: how the rest of the body sends the model.
    """

    since: int
    version: int
    taken: bool
    form: Form

    def pack(self) -> bytes:
        """Returns the head serialized as 18 bytes."""
        return _HEAD.pack(self.since, self.version, self.taken, self.form)

    @staticmethod
    def read(reader: Reader) -> Head:
        """Reads and returns a head.

        Raises:
            FrameError: the bytes are not a valid head.
        """
        since, version, taken, form = _HEAD.unpack(reader.take(HEAD, "versions and form"))
        if form not in tuple(Form) or taken > 1 or since > version:
            reader.fail(
                f"form {form}, taken {taken}, versions {since} to {version}: not a valid reply"
            )
        return Head(since, version, bool(taken), Form(form))


def max_anchor_bytes(d: int) -> int:
    """Returns the maximum size in bytes of an ANCHOR frame: no form exceeds the whole model."""
    return HEADER + HEAD + 4 * d


def encode_values(x: Tensor, touched: Tensor, head: Head) -> bytes:
    """Returns a body that encodes x exactly: the changed elements, or all of x if that is smaller.

    Args:
        x: (d,) float32, the model.
        touched: (n,) int64 ascending; includes all positions that changed since `head.since`.
        head: the reply's head; its form is decided here.
    """
    whole = 4 * len(x)
    if 4 * len(touched) < whole:
        sparse = pack_sparse(touched, x[touched], len(x))
        if len(sparse) < whole:
            return Head(head.since, head.version, head.taken, Form.VALUES).pack() + sparse
    return Head(head.since, head.version, head.taken, Form.WHOLE).pack() + as_bytes(x)


def read_values(reader: Reader, form: Form, anchor: Tensor) -> Exactly:
    """Returns the model that a WHOLE or VALUES body sends.

    Args:
        reader: reads the reply, after its head.
        form: WHOLE or VALUES.
        anchor: (d,) float32, the model that the worker holds.

    Raises:
        FrameError: the bytes are not a valid body of this form.
    """
    if form is Form.WHOLE:
        return Exactly(reader.many_floats(len(anchor), "model"))
    index, values = unpack_entries(reader, len(anchor))
    return Exactly(values, index, anchor)


def changed(before: Tensor, after: Tensor) -> Tensor:
    """Returns which elements differ in their bits, (d,) bool."""
    return before.view(torch.int32) != after.view(torch.int32)
