"""Gather over the updates on a list, for rounds that go through a bucket."""

from __future__ import annotations

from collections.abc import Mapping

from torch import Tensor

from thinwire.base import host
from thinwire.base.flat import Vector
from thinwire.base.host import Bytes
from thinwire.compress.pending import Pending
from thinwire.errors import NonFiniteError
from thinwire.exchange.auto import Auto
from thinwire.exchange.base import (
    Exchange,
    ExchangeState,
    Feedback,
    RoundContext,
    RoundCoroutine,
    max_update_bytes,
    tensor_name,
    unseal_update,
    with_residual,
)
from thinwire.exchange.bound import Bound, noted
from thinwire.exchange.gather import Gather, Inbox
from thinwire.exchange.outcome import Outcome
from thinwire.exchange.updates import Codec
from thinwire.transport.base import Recv, Send, sendrecv
from thinwire.wire.update import Update

ALL_OTHERS = -1
"""The rank to send a frame to that all others read."""


def over_a_bucket(exchange: Exchange) -> Exchange:
    """Returns the exchange that runs over a bucket: `Auto` always gathers there."""
    return Gather(exchange.feedback) if isinstance(exchange, Auto) else exchange


class ListedGather:
    """A round of `Gather` that averages only the updates on a list.

    u = delta + m; send C(u) once; direction = (sum of listed, in rank order) / their number;
    m = u - C(u) if this worker's own frame is listed, else u: the whole update is sent later.

    Price: each worker sends |C| bytes and receives those of the others on the list.

    Args:
        exchange: the agreed exchange, with feedback.
        N: workers that may be on the list.
        posts: whether this worker sends an update; False if the list was already made without it.
    """

    def __init__(self, exchange: Gather, N: int, posts: bool) -> None:
        assert isinstance(exchange.feedback, Feedback)
        self.feedback, self._N, self._posts = exchange.feedback, N, posts
        self._bound = exchange.bound
        self.state_field = exchange.state_field
        self.counted = False

    mean_of_params = Exchange.mean_of_params

    def round(
        self, anchor: Tensor, delta: Vector, state: ExchangeState, ctx: RoundContext
    ) -> RoundCoroutine:
        """Runs the round, and sets `counted` to whether this worker's update is on the list.

        Raises:
            NonFiniteError: this worker's update holds a NaN or an infinity, and nothing was sent.
        """
        most, u = max_update_bytes(ctx), self.feedback.unsent(delta, state)
        inbox, frame, own = Inbox(Codec(ctx, self._N)), None, None
        if self._posts:
            made, own = inbox.codec.message(u)
            _, broken = unseal_update(frame := bytes(made), ctx.rank, ctx)
            if broken is not None:
                raise NonFiniteError([(ctx.rank, broken)], ctx.round)
            yield from sendrecv((Send(ALL_OTHERS, frame, most),))
        elif (place := u.first_nonfinite(ctx.spans)) >= 0:
            raise NonFiniteError([(ctx.rank, tensor_name(ctx, place))], ctx.round)
        # An empty frame is that of a worker that is not on the list.
        frames = yield from sendrecv(recvs=tuple(Recv(rank, most) for rank in range(self._N)))
        there = {rank: frame for rank, frame in enumerate(frames) if frame}
        # After a restart the listed frame may be one that this worker sent before it.
        counted = own is not None and frames[ctx.rank] == frame
        if own is not None and counted:
            inbox.updates[ctx.rank] = own
        outcome = _outcome(inbox, there, u, own if counted else None, self._bound)
        if shares := dict(zip(there, outcome.results[0].weights, strict=False)):
            yield from noted([shares.get(rank, 1.0) for rank in range(self._N)])
        self.counted = counted
        direction, residual = outcome.vectors()
        return direction, with_residual(state, residual)


def mean_of_listed(frames: Mapping[int, Bytes], ctx: RoundContext, bound: Bound | None) -> Tensor:
    """Returns (sum of these ranks' updates, in rank order) / their number, (d,) float32.

    Args:
        frames: the listed ones, by rank.
        ctx: of the round.
        bound: as in `Gather`.

    Raises:
        FrameError: a frame is broken.
        NonFiniteError: finite updates sum to an infinity.
    """
    inbox, nothing = Inbox(Codec(ctx, len(frames))), Pending(host.empty(0))
    return _outcome(inbox, frames, nothing, None, bound).vectors()[0]


def _outcome(
    inbox: Inbox, frames: Mapping[int, Bytes], u: Pending, own: Update | None, bound: Bound | None
) -> Outcome:
    ctx = inbox.codec.ctx
    inbox.read({rank: unseal_update(frames[rank], rank, ctx)[0] for rank in sorted(frames)})
    return inbox.outcome(u, own, bound)
