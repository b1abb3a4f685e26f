"""Hub: asynchronous training over the internet, where a worker waits for no other.

The file has the hub's rules first, then a worker's round, then the frames that both sides use.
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
    kind_of,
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
"""Before each message of an UPDATES body: its divisor and its length."""
PIECE = struct.Struct("<I")
"""Before each frame of a STREAM body: its length."""

_HEAD = struct.Struct("<QQBB")
HEAD = _HEAD.size


class Counting(Value, ABC):
    """What an update is divided by: x = outer(x, sent / divisor)."""

    @abstractmethod
    def divisor(self, weight: float, live: int, live_weight: float) -> float:
        """Returns the divisor of one update.

        Args:
            weight: the weight of the worker that sent it.
            live: workers that are live, it among them.
            live_weight: the sum of their weights.
        """


@dataclass(frozen=True, repr=False)
class FixedN(Counting):
    """Divides every update by N, however many workers are live: Algorithm 2 as written.

    Args:
        N: workers in all.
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
    """Counts a worker by its share of the live workers' weights, such as numbers of images."""

    def divisor(self, weight: float, live: int, live_weight: float) -> float:
        return live_weight / weight


@dataclass(frozen=True, repr=False)
class Staleness(Value):
    """What the hub does with an update that was computed from an old model.

    An update's staleness is how many others were applied since the model it began from.

    Args:
        most: up to this staleness an update counts in full; None for any.
        policy: beyond it: "accept" in full; "scale" it by (1 + most) / (1 + staleness); "refuse",
            and then the worker keeps all of it in its residual and sends it later.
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
        """Returns the factor on an update of that staleness; 0 if it is refused."""
        if self.most is None or staleness <= self.most:
            return 1.0
        return (1 + self.most) / (1 + staleness) if self.policy == "scale" else 0.0


@dataclass(frozen=True, repr=False)
class Exact(Value):
    """After each reply a worker holds the hub's model, equal to the last bit.

    A reply is the smallest of: the messages that were applied since the last one, as they came
    (with the plain outer step); the new values of the entries that changed; the whole model. If N
    workers send in turn, a reply is N messages long.

    Args:
        memory: bytes of past messages that the hub keeps to send them again.
    """

    memory: int = 1 << 26

    def __post_init__(self) -> None:
        whole(self, "memory", self.memory, 0, 1 << 44)

    @property
    def repeats(self) -> int:
        """Bytes of past messages that a hub keeps."""
        return self.memory


@dataclass(frozen=True, repr=False)
class Stream(Value):
    """One compressed stream that all workers share, with the hub's own residual.

    All workers at one version of the stream hold the same bits. One frame leaves the hub for
    every `every` updates, so a worker that sends as often as the others receives one a round,
    however many they are.

    Args:
        compressor: compresses the stream's frames, with error feedback.
        every: updates from one frame to the next; None for as many as there are live workers.
            With `Staleness(most, "refuse")` a frame leaves after most + 1 of them at the latest.
        memory: bytes of past frames that the hub keeps to send them again; a worker that missed
            more receives the whole model.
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
        """Bytes of past messages that a hub keeps."""
        return self.memory


@dataclass(frozen=True, repr=False)
class PerWorker(Value):
    """One compressed message a reply, with a residual for each worker.

    The hub keeps a copy y of each worker's model; a reply sends C(x - y), x the hub's model, and y
    moves by it. So a worker receives one message however long it was away, while with a `Stream` it
    receives every frame that it missed. The price: d floats a worker, and a pass over d entries a
    reply.

    Args:
        compressor: compresses the replies, with error feedback.
        memory: bytes for these copies. A worker for which no room is left receives the whole model
            each time, until another leaves. A restarted hub begins without copies.
    """

    compressor: Compressor = field(default_factory=lambda: FOR_HUBS)
    memory: int = 1 << 30

    def __post_init__(self) -> None:
        of_kind(self, "compressor", self.compressor, Compressor)
        whole(self, "memory", self.memory, 0, 1 << 44)

    @property
    def repeats(self) -> int:
        """Bytes of past messages that a hub keeps."""
        return 0


Downlink = Exact | Stream | PerWorker
"""How a hub sends its model to the workers."""


def check_weight(owner: object, weight: float) -> None:
    """Raises a ConfigError unless a worker may have that weight."""
    in_range(owner, "weight", weight, 1e-6, 1e12)


@dataclass(frozen=True, repr=False)
class Hub(Exchange):
    """A worker sends what it learned to a hub, and receives the hub's model, at its own pace.

    Worker: u = delta + m, delta against the copy that it last received; send C(u); m = u - sent;
    its new anchor is its model after the reply. A refused update stays in m whole. If later rounds
    keep fewer entries, each worker counts its own: one that joins late begins with all entries.
    Hub: x = outer(x, factor sent / divisor), then the reply.

    Cost: 2 steps; a worker sends |C| and receives at most the whole model. Memory: the residual,
    one d-vector; the hub its model, and with a `Stream` its own residual, with `Exact` when each
    entry last changed, with `PerWorker` what each worker holds.

    Args:
        feedback: the workers' error feedback, `Feedback()` or `NoFeedback()`.
        outer: how the hub's model moves at every update.
        counting: what an update is divided by.
        staleness: what becomes of late updates.
        downlink: how the hub sends its model.

    Source: Qsparse-local-SGD (arXiv 1906.02367), Algorithm 2.
    Differs: workers come and go, late updates have a policy, the downlink is compressed.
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
        frame, own = Codec(ctx, 1).message(u)
        post = Send(HUB, frame, max_update_bytes(ctx))
        if kind_of(frame) == Kind.ALARM:
            # The hub logs it, and goes on without this worker.
            yield from sendrecv((post,))
            raise NonFiniteError(
                [(ctx.rank, unseal_update(frame, ctx.rank, ctx)[1] or "")], ctx.round
            )
        max_bytes = max_anchor_bytes(ctx.spans.d)
        frames = yield from sendrecv((post,), (Recv(HUB, max_bytes),))
        _, body = unseal(frames[0], ctx.address(HUB), Kind.ANCHOR)
        reader = ctx.reader(body, HUB)
        head = Head.read(reader)
        if head.form is not Form.WHOLE and head.since != int(state["version"]):
            reader.fail(
                f"the reply is a change to model version {head.since}, but this worker holds "
                f"version {state['version']}"
            )
        # A refused update stays in m whole.
        model = replace(self.model(anchor, head, reader, ctx), sent=own if head.taken else None)
        return Outcome(u, [model], ctx, {**state, "version": host.ints([head.version])})

    def model(self, anchor: Tensor, head: Head, reader: Reader, ctx: RoundContext) -> Result:
        """Returns this worker's model after a reply, as a result whose mean it is.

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
            model = replace(model, updates=[self._what_it_lacks(reader, ctx)])
        elif head.version - head.since > len(reader):
            reader.fail(f"{len(reader)} bytes cannot hold versions {head.since} to {head.version}")
        elif head.form is Form.STREAM:
            frames = [self._stream_frame(v, len(versions), reader, ctx) for v in versions]
            model = replace(model, updates=frames)
        else:
            each = [self._repeated(len(versions), reader, ctx) for _ in versions]
            updates, divisors = [update for update, _ in each], [by for _, by in each]
            model = replace(model, updates=updates, weights=[-1.0] * len(each), divisors=divisors)
        reader.end()
        try:
            Outcome.of(model, ctx).check()
        except NonFiniteError:
            reader.fail("the model after this reply would not be finite")
        return model

    def _what_it_lacks(self, reader: Reader, ctx: RoundContext) -> Update:
        if not isinstance(self.downlink, PerWorker):
            reader.fail(
                f"the reply is a residual of one worker, which downlink={self.downlink!r} does "
                "not send"
            )
        key = reply_key(ctx.key.seed, ctx.round, ctx.rank)
        return Codec(ctx.coded_by(self.downlink.compressor, key), 1).read(reader, key.rank)

    def _stream_frame(self, version: int, held: int, reader: Reader, ctx: RoundContext) -> Update:
        """Reads the stream's frame after `version`, one of `held` in this reply."""
        if not isinstance(self.downlink, Stream):
            reader.fail(
                f"the reply is a stream for all workers, which downlink={self.downlink!r} "
                "does not send"
            )
        length = PIECE.unpack(reader.take(PIECE.size, "length"))[0]
        piece = Reader(reader.take(length, "frame of the stream"), reader.where)
        at = ctx.coded_by(self.downlink.compressor, stream_key(ctx.key.seed, version))
        update = Codec(at, held).read(piece, SHARED)
        piece.end()
        return update

    def _repeated(self, held: int, reader: Reader, ctx: RoundContext) -> tuple[Update, float]:
        """Reads another worker's update, one of `held` in this reply, and its divisor."""
        if not isinstance(self.downlink, Exact) or self.outer != Average():
            reader.fail(f"the reply repeats other workers' messages, which {self!r} does not do")
        divisor, length = ENTRY.unpack(reader.take(ENTRY.size, "divisor and length"))
        if not host.float_(divisor) > 0:
            reader.fail(f"an update that is divided by {divisor} is not finite")
        frame = reader.take(length, "message")
        at = address_of(frame)
        message, theirs = _opened(frame, Address(ctx.run, at.round, at.rank), ctx)
        update = Codec(theirs, held).read(message, at.rank)
        message.end()
        return update, divisor


def _opened(frame: Bytes, address: Address, ctx: RoundContext) -> tuple[Reader, RoundContext]:
    """Returns a reader of a worker's message, and the context in which that worker made it."""
    _, body = unseal(frame, address, Kind.UPDATE)
    reader = Reader(body, f"frame from worker {address.rank}, update {address.round}")
    # Each worker counts its own updates as rounds: a new worker begins with all entries.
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
        ctx: the agreed operator, tensors and seed.

    Raises:
        FrameError: the frame is not of that kind or address, or a value is not finite.
    """
    reader, theirs = _opened(frame, address, ctx)
    payload = unpack(reader, theirs.compressor, ctx.spans, theirs.key)
    reader.end()
    step = theirs.compressor.values(payload) / divisor
    if not isfinite(largest(step)):
        reader.fail("an entry of the update is not finite")
    return payload.index, step


def largest(values: Tensor) -> float:
    """Returns the largest magnitude; NaN or infinity if one is among the values."""
    if not len(values):
        return 0.0
    low, high = values.aminmax()
    return nan if isnan(low) else max(-float(low), float(high))


def subtract(x: Tensor, index: Tensor | None, step: Tensor) -> None:
    """Subtracts `step` from x in place, at `index` or everywhere."""
    kernels.active().add_entries(x, kernels.Entries(step, index), -1.0)


def stream_key(seed: int, version: int) -> Key:
    """Returns the key of the hub's draws for the frame after `version`."""
    return Key(seed, version, SHARED, MASTER_PART)


def reply_key(seed: int, sequence: int, number: int) -> Key:
    """Returns the key of the hub's draws for its answer to that update of a worker."""
    return Key(seed, sequence, number, MASTER_PART)


def is_plain(outer: Outer) -> bool:
    """Whether the outer step is x - sent / divisor, which touches nothing but what was sent."""
    return outer == Average()


class Form(IntEnum):
    """How the model is sent."""

    WHOLE = 0
    """d float32."""
    VALUES = 1
    """The new values of the entries that changed: count, index section, float32."""
    UPDATES = 2
    """The messages applied since, in their order, as they came."""
    STREAM = 3
    """The frames of the hub's one shared stream since, in their order."""
    RESIDUAL = 4
    """One compressed message of what this worker's copy of the model lacks."""


@dataclass(frozen=True)
class Head:
    """The head of every ANCHOR body.

    Args:
        since: the version the worker must hold.
        version: the version it holds afterwards.
        taken: whether the hub applied the worker's message; if not, the worker keeps all of it.
        form: how the rest of the body sends the model.
    """

    since: int
    version: int
    taken: bool
    form: Form

    def pack(self) -> bytes:
        """Returns the 18 bytes."""
        return _HEAD.pack(self.since, self.version, self.taken, self.form)

    @staticmethod
    def read(reader: Reader) -> Head:
        """Reads and returns a head.

        Raises:
            FrameError: the bytes are no valid head.
        """
        since, version, taken, form = _HEAD.unpack(reader.take(HEAD, "versions and form"))
        if form not in tuple(Form) or taken > 1 or since > version:
            reader.fail(
                f"form {form}, taken {taken}, versions {since} to {version}: not a valid reply"
            )
        return Head(since, version, bool(taken), Form(form))


def max_anchor_bytes(d: int) -> int:
    """Returns the most bytes an ANCHOR frame can have: no form is larger than the whole model."""
    return HEADER + HEAD + 4 * d


def encode_values(x: Tensor, touched: Tensor, head: Head) -> bytes:
    """Returns the body that sends x exactly: the touched entries, or all where that is smaller.

    Args:
        x: (d,) float32, the model.
        touched: (n,) int64 ascending, at least the entries that changed since.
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
        FrameError: the bytes are no such body.
    """
    if form is Form.WHOLE:
        return Exactly(reader.many_floats(len(anchor), "model"))
    index, values = unpack_entries(reader, len(anchor))
    return Exactly(values, index, anchor)


def changed(before: Tensor, after: Tensor) -> Tensor:
    """Returns which entries differ in their bits, (d,) bool."""
    return before.view(torch.int32) != after.view(torch.int32)
