"""Server: the papers' master. All workers send to one rank, which replies with the mean."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from enum import IntEnum
from typing import ClassVar

import torch
from torch import Tensor

from thinwire.algorithm.compress import Compressor
from thinwire.algorithm.compress.pending import Pending
from thinwire.algorithm.exchange.base import (
    Exchange,
    ExchangeState,
    Feedback,
    NoFeedback,
    RoundCoroutine,
    StateField,
    check_feedback,
    max_update_bytes,
    unseal_updates,
    zero_residual,
)
from thinwire.algorithm.exchange.bound import (
    Bound,
    check_bound,
    check_workers,
    kept_share,
    noted,
)
from thinwire.algorithm.exchange.context import RoundContext, tensor_name
from thinwire.algorithm.exchange.failure import ABORT_BODY, ALL_RANKS, decode_abort, encode_abort
from thinwire.algorithm.exchange.gather import Inbox
from thinwire.algorithm.exchange.outcome import Exactly, Outcome, Result
from thinwire.algorithm.exchange.traffic import Sized, Traffic, TrafficContext, receive
from thinwire.algorithm.exchange.updates import Codec
from thinwire.algorithm.serialization.body import (
    Reader,
    as_bytes,
    once,
    pack_sparse,
    unpack_entries,
)
from thinwire.algorithm.serialization.frame import HEADER, Kind, unseal
from thinwire.base import host
from thinwire.base.arguments import of_kind, whole
from thinwire.base.flat import Spans, Vector
from thinwire.base.host import Bytes
from thinwire.base.rng import SHARED
from thinwire.errors import ConfigError, FrameError, NonFiniteError, ThinwireError
from thinwire.transport.ranks.base import CommStep, Recv, Send, sendrecv

MASTER_PART = 1
"""The key part that separates the master's random numbers from those of the worker on its rank."""

SHARE = 4
"""The size in bytes of an update's share in a reply."""
_Answer = tuple[Result, ExchangeState, tuple[float, ...]]
"""The mean, the master's state, and each update's share, if there is a bound."""


class Form(IntEnum):
    """How a reply sends the mean: the first byte of its body."""

    DENSE = 0
    """The whole mean, as d float32 values."""
    UNION = 1
    """The nonzero elements: count, index section, float32."""
    BUNDLE = 2
    """The workers' original bodies, in rank order; each worker computes the mean itself."""
    COMPRESSED = 3
    """A body of the downlink compressor."""


@dataclass(frozen=True, repr=False)
class Server(Exchange):
    """One rank is also the master, which receives all updates and replies with their mean.

    Worker: u = delta + m; send C(u); m = u - sent; direction = the reply.
    Master: v = (sum of sent in rank order) / N + down; w = C'(v); down = v - w; reply w.
    Without a downlink compressor, the reply is the exact mean, in the smallest of three lossless
    encodings: dense, sparse union, or a bundle of the messages. `down` is then 0 and is not stored.

    Cost: 2 steps; a worker sends |C| and receives |reply| bytes; the master receives (N - 1)|C|
    and sends (N - 1)|reply|. Memory: the residual, one d-vector. The master needs one more with a
    downlink compressor, and also holds the mean during a round.

    Args:
        feedback: the workers' error feedback, `Feedback()` or `NoFeedback()`.
        downlink: a compressor for the reply, with the master's own residual; None for an exact
            reply.
        root: the rank that is also the master.
        bound: as in `Gather`; the reply then also holds each update's share, 4 bytes per worker.

    Source: Qsparse-local-SGD (arXiv 1906.02367), Algorithm 1.
    Differs: the paper counts only the uplink, and sends the mean as it is. Here both directions are
        encoded as frames.
    """

    in_place: ClassVar[bool] = True
    sits_out: ClassVar[bool] = True
    state_fields: ClassVar[dict[str, StateField]] = {
        **Exchange.state_fields,
        "down": StateField("keep", pending="mean"),
    }
    feedback: Feedback | NoFeedback = field(default_factory=Feedback)
    downlink: Compressor | None = None
    root: int = 0
    bound: Bound | None = None

    def __post_init__(self) -> None:
        of_kind(self, "feedback", self.feedback, Feedback, NoFeedback)
        check_bound(self, self.bound)
        of_kind(self, "downlink", self.downlink, Compressor, type(None))
        whole(self, "root", self.root, 0, 65535)

    def check(self, compressor: Compressor, spans: Spans) -> None:
        check_feedback(self.feedback, compressor, spans, "Server, uplink")
        if self.downlink is not None:
            check_feedback(Feedback(), self.downlink, spans, "Server, downlink")

    def init(self, ctx: RoundContext) -> ExchangeState:
        if self.root >= ctx.N:
            raise ConfigError(f"Server(root={self.root}): the group has ranks 0 to {ctx.N - 1}")
        check_workers(self, self.bound, ctx.N)
        state = zero_residual(self.feedback, ctx)
        if self.downlink is not None and ctx.rank == self.root:
            state["down"] = ctx.zeros()
        return state

    def traffic(self, at: TrafficContext) -> Traffic:
        root, N = self.root, at.N
        downlink = self._downlink_in(at.turn)
        share_bytes = 0 if self.bound is None else SHARE * N
        sent, reply = Sized(at.sizes.whole), Sized(at.sizes.reply(downlink, N) + share_bytes)
        send = Send(root, sent, len(sent))
        if at.rank != root:
            yield from sendrecv((send,))
            yield from receive(CommStep(recvs=(Recv(root, len(reply)),)), at)
            return
        yield from receive(CommStep((send,), tuple(Recv(rank, len(sent)) for rank in range(N))), at)
        yield from sendrecv(
            tuple(Send(rank, reply, len(reply)) for rank in range(N) if rank != root)
        )

    def round(
        self, anchor: Tensor, delta: Vector, state: ExchangeState, ctx: RoundContext
    ) -> RoundCoroutine:
        u, inbox = self.feedback.unsent(delta, state), Inbox(Codec(ctx, ctx.N))
        frame, sent_update = inbox.codec.message(u)
        downlink = self._downlink_in(ctx.turn)
        max_up, max_down = max_update_bytes(ctx), max_reply_bytes(downlink, ctx)
        if self.bound is not None:
            max_down += SHARE * ctx.N
        send = Send(self.root, frame, max_up)
        if ctx.rank == self.root:
            frames = yield from sendrecv(
                (send,), tuple(Recv(rank, max_up) for rank in range(ctx.N))
            )
            reply, answer = self._answer(frames, inbox, state)
            workers = (rank for rank in range(ctx.N) if rank != self.root)
            yield from sendrecv(tuple(Send(rank, reply, max_down) for rank in workers))
            if isinstance(answer, ThinwireError):
                raise answer
            mean, state, shares = answer
        else:
            yield from sendrecv((send,))
            frames = yield from sendrecv(recvs=(Recv(self.root, max_down),))
            kind, body = unseal(frames[0], ctx.address(self.root), Kind.REPLY, Kind.REFUSAL)
            reader = ctx.reader(body, self.root)
            if kind is Kind.REFUSAL:
                raise decode_abort(reader, ctx.round)
            shares = self._read_shares(reader, ctx)
            mean = read_reply(reader, downlink, inbox, shares)
        if shares:
            yield from noted(shares)
            mean = replace(mean, share=kept_share(shares[ctx.rank]))
        return Outcome(u, [replace(mean, sent=sent_update)], ctx, state)

    def _read_shares(self, reader: Reader, ctx: RoundContext) -> tuple[float, ...]:
        """Reads each update's share from the start of a reply; empty without a bound."""
        if self.bound is None:
            return ()
        shares = tuple(reader.floats(ctx.N, "shares").tolist())
        if not all(0 <= share <= 1 for share in shares):
            reader.fail("a share is not between 0 and 1")
        if not any(shares):
            reader.fail("all shares are 0")
        return shares

    def _downlink_in(self, turn: int) -> Compressor | None:
        return None if self.downlink is None else self.downlink.in_round(turn)

    def _answer(
        self, frames: list[Bytes], inbox: Inbox, state: ExchangeState
    ) -> tuple[Bytes, _Answer | NonFiniteError | FrameError]:
        """Returns the master's reply frame and its content, or a refusal frame and its error."""
        ctx = inbox.codec.ctx
        try:
            bodies = unseal_updates(frames, ctx)
            inbox.read(dict(enumerate(bodies)))
            shares = inbox.shares(self.bound)
            direction, _ = Outcome.of(inbox.mean(shares), ctx).vectors()
            if (downlink := self._downlink_in(ctx.turn)) is None:
                body = encode_exact(direction, bodies)
                mean = Result(0, ctx.spans.d, start=Exactly(direction))
            else:
                body, mean, down = encode_compressed(direction, state["down"], downlink, ctx)
                state = {**state, "down": down}
        except (NonFiniteError, FrameError) as error:
            body = encode_abort(error)
            # The master raises the same error that its workers will decode.
            return ctx.seal(Kind.REFUSAL, body), decode_abort(
                ctx.reader(body, self.root), ctx.round
            )
        share_bytes = as_bytes(host.floats(shares))
        return ctx.seal(Kind.REPLY, share_bytes, body), (mean, state, shares)


def max_reply_bytes(downlink: Compressor | None, ctx: RoundContext) -> int:
    """Returns the maximum size in bytes of a reply."""
    body = 4 * ctx.spans.d if downlink is None else downlink.nbytes(ctx.spans)
    return HEADER + max(1 + body, ABORT_BODY)


def encode_exact(direction: Tensor, bodies: Sequence[memoryview]) -> bytes:
    """Returns the body that sends the mean exactly in the fewest bytes.

    Args:
        direction: (d,) float32, the mean.
        bodies: the bodies of the updates that were averaged, in rank order.
    """
    d, bundle = len(direction), sum(len(body) for body in bodies)
    fewest = min(4 * d, bundle)
    # Count first, since the int64 indices of a dense mean would take twice the mean's memory.
    if 4 * int(torch.count_nonzero(direction)) < fewest:
        index = direction.nonzero().squeeze(1)
        union = pack_sparse(index, direction[index], d)
        if len(union) < fewest:
            return bytes([Form.UNION]) + union
    if bundle < 4 * d:
        return b"".join((bytes([Form.BUNDLE]), *bodies))
    return bytes([Form.DENSE]) + as_bytes(direction)


def encode_compressed(
    direction: Tensor, down: Tensor, downlink: Compressor, ctx: RoundContext
) -> tuple[bytes, Result, Tensor]:
    """Returns (body, w, down'): v = direction + down, w = C'(v), down' = v - w.

    `direction` is overwritten.

    Raises:
        NonFiniteError: v or w holds a NaN or an infinity.
    """
    v = direction.add_(down)
    encoded = _downlink_codec(downlink, ctx).encode(Pending(v))
    if isinstance(encoded, int):
        raise NonFiniteError([(ALL_RANKS, tensor_name(ctx, encoded))], ctx.round)
    body = b"".join((bytes([Form.COMPRESSED]), *encoded[0]))
    w = Result(0, ctx.spans.d, [encoded[1]])
    # Use a new vector, since unquantized values in w may be views of v.
    new_down, _ = Outcome.of(replace(w, start=Exactly(v), weights=[-1.0]), ctx).vectors()
    return body, w, new_down


def read_reply(
    reader: Reader, downlink: Compressor | None, inbox: Inbox, shares: tuple[float, ...]
) -> Result:
    """Returns the mean that a reply sends, bit-identical to the master's.

    Args:
        reader: reads the reply, starting at the form byte.
        downlink: the compressor that encoded the reply, or None.
        inbox: an empty inbox, which receives the workers' updates if the reply is a bundle.
        shares: each update's weight, if there is a bound.

    Raises:
        FrameError: the reply is broken.
        NonFiniteError: the reply bundles updates that sum to an infinity.
    """
    ctx, form = inbox.codec.ctx, reader.take(1, "form")[0]
    if (form == Form.COMPRESSED) != (downlink is not None) or form not in tuple(Form):
        reader.fail(f"reply form {form} does not fit downlink={downlink!r}")
    mean = Result(0, ctx.spans.d)
    if downlink is not None:
        mean = replace(mean, updates=[_downlink_codec(downlink, ctx).read(reader, SHARED)])
    elif form == Form.DENSE:
        mean = replace(mean, start=Exactly(reader.many_floats(ctx.spans.d, "mean")))
    elif form == Form.UNION:
        index, values = once(reader, ctx.spans.d, lambda: unpack_entries(reader, ctx.spans.d))
        mean = replace(mean, start=Exactly(values, index))
    else:
        inbox.updates = {rank: inbox.codec.read(reader, rank) for rank in range(ctx.N)}
    reader.end()
    if form == Form.BUNDLE:
        return inbox.mean(shares)
    Outcome.of(mean, ctx).check()
    return mean


def _downlink_codec(downlink: Compressor, ctx: RoundContext) -> Codec:
    """Returns the codec of a master's replies, which has its own random key."""
    return Codec(ctx.coded_by(downlink, ctx.key.shared().of_part(MASTER_PART)), 1)
