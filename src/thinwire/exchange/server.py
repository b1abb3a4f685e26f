"""Server: the papers' master. Workers send to one rank, which answers all with the mean."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from typing import ClassVar

import torch
from torch import Tensor

from thinwire.base import host
from thinwire.base.arguments import of_kind, whole
from thinwire.base.flat import Spans, Vector
from thinwire.base.host import Bytes
from thinwire.base.rng import Key
from thinwire.compress import Compressor
from thinwire.errors import ConfigError, FrameError, NonFiniteError, ThinwireError
from thinwire.exchange.base import (
    Exchange,
    ExchangeState,
    Feedback,
    NoFeedback,
    RoundContext,
    RoundCoroutine,
    StateField,
    check_feedback,
    check_finite,
    encode_update,
    max_update_bytes,
    mean,
    mean_of,
    unseal_updates,
    with_residual,
    zero_residual,
)
from thinwire.exchange.bound import (
    Bound,
    bounded_mean,
    check_bound,
    check_workers,
    noted,
    without_cut,
)
from thinwire.exchange.failure import ABORT_BODY, decode_abort, encode_abort
from thinwire.exchange.traffic import Sized, Traffic, TrafficContext, receive
from thinwire.transport.base import CommStep, Recv, Send, sendrecv
from thinwire.wire.body import Reader, as_bytes, once, pack, pack_sparse, unpack, unpack_sparse
from thinwire.wire.frame import HEADER, Kind, unseal

MASTER_PART = 1
"""The part of a round's key that separates the master's random draws from its worker's."""

SHARE = 4
"""Bytes of an update's share in a reply."""
_Answer = tuple[Tensor, ExchangeState, tuple[float, ...]]
"""The direction, the master's state, and each update's share, if there is a bound."""


class Form(IntEnum):
    """How a reply sends the mean: the first byte of its body."""

    DENSE = 0
    """d float32."""
    UNION = 1
    """The nonzero entries: count, index section, float32."""
    BUNDLE = 2
    """The workers' bodies as they came, in rank order; each worker computes the mean itself."""
    COMPRESSED = 3
    """A body of the downlink operator."""


@dataclass(frozen=True, repr=False)
class Server(Exchange):
    """One rank is also the master: it receives all, and answers with the mean.

    Worker: u = delta + m; send C(u); m = u - sent; direction = the reply.
    Master: v = (sum of sent in rank order) / N + down; w = C'(v); down = v - w; reply w.
    Without a downlink operator the reply is the exact mean, coded losslessly as the smallest of
    dense, sparse union, or bundle of the messages; `down` is then always 0 and not kept.

    Price: 2 steps; a worker sends |C| and receives |reply| bytes; the master receives (N - 1)|C|
    and sends (N - 1)|reply|. Memory: the residual, one d-vector; the master one more with a
    downlink operator.

    Args:
        feedback: of the workers, `Feedback()` or `NoFeedback()`.
        downlink: an operator for the reply, with the master's own residual; None for exact.
        root: the rank that is also the master.
        bound: as in `Gather`; the reply then also holds each update's share, 4 bytes a worker.

    Source: Qsparse-local-SGD (arXiv 1906.02367), Algorithm 1.
    Differs: the paper counts the uplink only and sends the mean as it is; we frame both.
    """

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
        counts = 0 if self.bound is None else SHARE * N
        sent, reply = Sized(at.sizes.whole), Sized(at.sizes.reply(downlink, N) + counts)
        post = Send(root, sent, len(sent))
        if at.rank != root:
            yield from sendrecv((post,))
            yield from receive(CommStep(recvs=(Recv(root, len(reply)),)), at)
            return
        yield from receive(CommStep((post,), tuple(Recv(rank, len(sent)) for rank in range(N))), at)
        yield from sendrecv(
            tuple(Send(rank, reply, len(reply)) for rank in range(N) if rank != root)
        )

    def round(
        self, anchor: Tensor, delta: Vector, state: ExchangeState, ctx: RoundContext
    ) -> RoundCoroutine:
        message = encode_update(delta, state, ctx, self.feedback)
        downlink = self._downlink_in(ctx.turn)
        up, down = max_update_bytes(ctx), max_reply_bytes(downlink, ctx)
        if self.bound is not None:
            down += SHARE * ctx.N
        post = Send(self.root, message.frame, up)
        if ctx.rank == self.root:
            frames = yield from sendrecv((post,), from_all(ctx.N, up))
            reply, answer = self._answer(frames, state, ctx)
            others = tuple(p for p in to_all(reply, ctx.N, down) if p.to != self.root)
            yield from sendrecv(others)
            residual = message.subtract_sent(ctx)
            if isinstance(answer, ThinwireError):
                raise answer
            direction, state, shares = answer
        else:
            yield from sendrecv((post,))
            residual = message.subtract_sent(ctx)
            frames = yield from sendrecv(recvs=(Recv(self.root, down),))
            kind, body = unseal(frames[0], ctx.address(self.root), Kind.REPLY, Kind.REFUSAL)
            reader = ctx.reader(body, self.root)
            shares = self._read_shares(kind, reader, ctx)
            direction = decode_reply(kind, reader, downlink, ctx, shares)
        if shares:
            yield from noted(shares)
            residual = without_cut(residual, shares[ctx.rank])
        return direction, with_residual(state, residual)

    def _read_shares(self, kind: Kind, reader: Reader, ctx: RoundContext) -> tuple[float, ...]:
        """Returns each update's share, with which a reply begins if there is a bound."""
        if self.bound is None or kind is Kind.REFUSAL:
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
        self, frames: list[Bytes], state: ExchangeState, ctx: RoundContext
    ) -> tuple[Bytes, _Answer | NonFiniteError | FrameError]:
        shares: tuple[float, ...] = ()
        try:
            bodies = unseal_updates(frames, ctx)
            if self.bound is None:
                direction = mean_of(bodies, ctx)
            else:
                direction, shares = bounded_mean(bodies, ctx, self.bound)
            if (downlink := self._downlink_in(ctx.turn)) is None:
                body = encode_exact(direction, bodies)
            else:
                body, direction, down = encode_compressed(direction, state["down"], downlink, ctx)
                state = {**state, "down": down}
        except (NonFiniteError, FrameError) as error:
            body = encode_abort(error)
            # The master raises what its workers will read.
            return ctx.seal(Kind.REFUSAL, body), decode_abort(
                ctx.reader(body, self.root), ctx.round
            )
        counts = as_bytes(host.floats(shares))
        return ctx.seal(Kind.REPLY, counts, body), (direction, state, shares)


def max_reply_bytes(downlink: Compressor | None, ctx: RoundContext) -> int:
    """Returns the most bytes a reply can have."""
    body = 4 * ctx.spans.d if downlink is None else downlink.nbytes(ctx.spans)
    return HEADER + max(1 + body, ABORT_BODY)


def encode_exact(direction: Tensor, bodies: Sequence[memoryview]) -> bytes:
    """Returns the body that sends the mean exactly in the fewest bytes.

    Args:
        direction: (d,) float32, the mean.
        bodies: the workers' bodies it is the mean of, in rank order.
    """
    d, bundle = len(direction), sum(len(body) for body in bodies)
    fewest = min(4 * d, bundle)
    # Counted first: the places of a dense mean would take twice its memory.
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
) -> tuple[bytes, Tensor, Tensor]:
    """Returns (body, w, down'): v = direction + down, w = C'(v), down' = v - w.

    Raises:
        NonFiniteError: v or w holds a NaN or an infinity.
    """
    v = direction + down
    check_finite(v, ctx)
    payload = downlink.compress(v, master_key(ctx), ctx.spans)
    w = downlink.decompress(payload)
    check_finite(w, ctx)
    downlink.remove(v, payload)
    return bytes([Form.COMPRESSED]) + pack(payload, downlink), w, v


def decode_reply(
    kind: Kind, reader: Reader, downlink: Compressor | None, ctx: RoundContext,
    shares: tuple[float, ...] = (),
) -> Tensor:  # fmt: skip
    """Returns the direction a reply sends, (d,) float32, the master's own bits.

    Args:
        kind: of the reply.
        reader: of the reply, from its form on.
        downlink: the operator that made it, or None.
        ctx: of this round.
        shares: each update's, if there is a bound.

    Raises:
        NonFiniteError, FrameError: the master ended the round; every rank raises the same.
    """
    if kind is Kind.REFUSAL:
        raise decode_abort(reader, ctx.round)
    # Decoding a reply depends on the workers' keys, too, for which one key stands here.
    asked = (downlink, ctx.compressor, ctx.spans, ctx.key.shared(), ctx.N, ctx.device, shares)
    direction = once(reader, asked, lambda: _direction(reader, downlink, ctx, shares), torch.clone)
    reader.end()
    return direction


def _direction(
    reader: Reader, downlink: Compressor | None, ctx: RoundContext, shares: tuple[float, ...]
) -> Tensor:
    form = reader.take(1, "form")[0]
    if (form == Form.COMPRESSED) != (downlink is not None) or form not in tuple(Form):
        reader.fail(f"reply form {form} does not fit downlink={downlink!r}")
    if downlink is not None:
        payload = unpack(reader, downlink, ctx.spans, master_key(ctx), ctx.device)
        direction = downlink.decompress(payload)
        check_finite(direction, ctx)
        return direction
    if form == Form.DENSE:
        return host.to_device(reader.floats(ctx.spans.d, "mean"), ctx.device)
    if form == Form.UNION:
        return unpack_sparse(reader, ctx.spans.d, ctx.device)
    return mean([reader] * ctx.N, ctx, shares)


def master_key(ctx: RoundContext) -> Key:
    """Returns the key of the master's own draws in this round."""
    return ctx.key.shared().of_part(MASTER_PART)


def to_all(frame: Bytes, N: int, max_bytes: int) -> tuple[Send, ...]:
    """Returns sends of one frame to every rank, the sender included."""
    return tuple(Send(rank, frame, max_bytes) for rank in range(N))


def from_all(N: int, max_bytes: int) -> tuple[Recv, ...]:
    """Returns receives from every rank, in rank order."""
    return tuple(Recv(rank, max_bytes) for rank in range(N))
