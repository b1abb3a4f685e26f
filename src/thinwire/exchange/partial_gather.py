"""Gather over the updates on a list, for rounds that go through a bucket."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace

from thinwire.base.host import Bytes
from thinwire.compress.pending import Pending
from thinwire.errors import NonFiniteError
from thinwire.exchange.auto import Auto
from thinwire.exchange.base import Exchange, max_update_bytes, unseal_update
from thinwire.exchange.bound import Bound, noted
from thinwire.exchange.context import RoundContext, tensor_name
from thinwire.exchange.gather import Gather, Inbox
from thinwire.exchange.outcome import Outcome
from thinwire.exchange.updates import Codec
from thinwire.transport.base import CommCoroutine, Recv, Send, sendrecv

ALL_OTHERS = -1
"""The rank to send a frame to that all others read."""


def over_a_bucket(exchange: Exchange) -> Exchange:
    """Returns the exchange that runs over a bucket: `Auto` always gathers there."""
    return Gather(exchange.feedback) if isinstance(exchange, Auto) else exchange


@dataclass(frozen=True, repr=False)
class GatherListed(Gather):
    """A round of `Gather` that averages only the updates on a list.

    u = delta + m; send C(u) once; direction = (sum of listed, in rank order) / their number;
    m = u - C(u) if this worker's own frame is listed, else u: the whole update is sent later.

    Cost: each worker sends |C| bytes and receives those of the others on the list.

    Args:
        N: workers that may be on the list.
        posts: whether this worker sends an update; False if the list was already made without it.
        weights: once the list is known, returns a factor for each update on it, or none.
    """

    N: int = 1
    posts: bool = True
    weights: Callable[[], Sequence[float]] = tuple

    def receive(self, u: Pending, ctx: RoundContext) -> CommCoroutine[Outcome]:
        most, inbox, frame, own = max_update_bytes(ctx), Inbox(Codec(ctx, self.N)), None, None
        # A worker with a NaN raises the error alone, and the others continue without it.
        if self.posts:
            frame, own = inbox.codec.message(u)
            if (broken := unseal_update(frame, ctx.rank, ctx)[1]) is not None:
                raise NonFiniteError([(ctx.rank, broken)], ctx.round)
            yield from sendrecv((Send(ALL_OTHERS, frame, most),))
        elif (place := u.first_nonfinite(ctx.spans)) >= 0:
            raise NonFiniteError([(ctx.rank, tensor_name(ctx, place))], ctx.round)
        # An empty frame is that of a worker that is not on the list.
        frames = yield from sendrecv(recvs=tuple(Recv(rank, most) for rank in range(self.N)))
        there = {rank: frame for rank, frame in enumerate(frames) if frame}
        # After a restart the listed frame may be one that this worker sent before it.
        if own is not None and bytes(frames[ctx.rank]) == bytes(frame or b""):
            inbox.updates[ctx.rank] = own
        else:
            own = None
        outcome = _read(inbox, there).outcome(u, own, self.bound)
        if shares := dict(zip(there, outcome.results[0].weights, strict=False)):
            yield from noted([shares.get(rank, 1.0) for rank in range(self.N)])
        elif weights := self.weights():
            return Outcome(u, [replace(inbox.mean(weights), sent=own)], ctx)
        return outcome


def outcome_of_listed(
    frames: Mapping[int, Bytes],
    ctx: RoundContext,
    bound: Bound | None,
    weights: Sequence[float] = (),
) -> Outcome:
    """Returns the outcome of a round for a reader that took no part in it.

    Args:
        frames: the listed ones, by rank.
        ctx: the round's context.
        bound: as in `Gather`.
        weights: a factor for each update, or none; a bound overrules them.

    Raises:
        FrameError: a frame is broken.
        NonFiniteError: finite updates sum to an infinity.
    """
    inbox = _read(Inbox(Codec(ctx, len(frames))), frames)
    return Outcome.of(inbox.mean(inbox.shares(bound) or weights), ctx)


def _read(inbox: Inbox, frames: Mapping[int, Bytes]) -> Inbox:
    ctx = inbox.codec.ctx
    inbox.read({rank: unseal_update(frames[rank], rank, ctx)[0] for rank in sorted(frames)})
    return inbox
