"""Gather: every worker receives all updates and computes a bit-identical mean, without a server."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import ClassVar

from thinwire.algorithm.compress import Compressor
from thinwire.algorithm.compress.pending import Pending
from thinwire.algorithm.exchange.all_gather import all_gather, use_ring
from thinwire.algorithm.exchange.base import (
    ExchangeState,
    Feedback,
    NoFeedback,
    Streaming,
    check_feedback,
    max_update_bytes,
    unseal_update,
    unseal_updates,
    zero_residual,
)
from thinwire.algorithm.exchange.bound import (
    Bound,
    bounded_shares,
    check_bound,
    check_workers,
    kept_share,
    noted,
    payload_norm,
)
from thinwire.algorithm.exchange.context import RoundContext
from thinwire.algorithm.exchange.failure import ModelChanged
from thinwire.algorithm.exchange.outcome import Outcome, Result, checked_mean
from thinwire.algorithm.exchange.traffic import Sized, Traffic, TrafficContext, receive
from thinwire.algorithm.exchange.updates import Codec
from thinwire.algorithm.serialization.reader import Reader, settle
from thinwire.algorithm.serialization.update import Update
from thinwire.base.arguments import of_kind
from thinwire.base.flat import Spans
from thinwire.base.host import Bytes
from thinwire.errors import FrameError
from thinwire.transport.ranks.base import CommCoroutine, CommStep, Recv, Send, sendrecv


@dataclass(frozen=True, repr=False)
class Gather(Streaming):
    """All-gathers the compressed messages; each worker computes the mean itself.

    u = delta + m; send C(u) to all; m = u - sent; direction = (sum of sent in rank order) / N.

    Cost: one step; on a low-latency link, N - 1 steps for frames over 512 KiB. Each rank sends and
    receives (N - 1) |C| bytes, where |C| is the size of one frame. Memory: the residual, one
    d-vector; during a round also the N frames.

    Args:
        feedback: `Feedback()` or `NoFeedback()`.
        bound: limits each update's norm to `bound` times the median norm, so that one broken or
            hostile worker cannot move the model further than an ordinary worker (see
            `thinwire.algorithm.exchange.bound`). Larger updates are scaled down; `DropAbove(2.0)`
            excludes them instead. 1.0 is a good value, and None gives the plain mean. Memory: the
            kept values of one update as float32. If a replica is sharded over several ranks, or is
            exchanged in fragments, each part has its own median.

    Source: the mean of Qsparse-local-SGD (arXiv 1906.02367), Algorithm 1, without its master.
    """

    sits_out: ClassVar[bool] = True
    feedback: Feedback | NoFeedback = field(default_factory=Feedback)
    bound: Bound | None = None

    def __post_init__(self) -> None:
        of_kind(self, "feedback", self.feedback, Feedback, NoFeedback)
        check_bound(self, self.bound)

    def check(self, compressor: Compressor, spans: Spans) -> None:
        check_feedback(self.feedback, compressor, spans, "Gather")

    def init(self, ctx: RoundContext) -> ExchangeState:
        check_workers(self, self.bound, ctx.N)
        return zero_residual(self.feedback, ctx)

    def traffic(self, at: TrafficContext) -> Traffic:
        sent, r, N = Sized(at.sizes.whole), at.rank, at.N
        n = len(sent)
        if use_ring(at.sizes.max_bytes(0, at.sizes.d), at.far):
            yield from ring_traffic(at)
            return
        yield from sendrecv(tuple(Send((r + hop) % N, sent, n) for hop in range(N)))
        yield from receive(CommStep(recvs=tuple(Recv((r - hop) % N, n) for hop in range(N))), at)

    def receive(self, u: Pending, ctx: RoundContext) -> CommCoroutine[Outcome]:
        return gather_updates(partial(all_gather, far=ctx.far), u, ctx, self.bound)


def gather_updates(
    collective: Callable[..., CommCoroutine[list[Bytes]]],
    u: Pending,
    ctx: RoundContext,
    bound: Bound | None = None,
) -> CommCoroutine[Outcome]:
    """Sends C(u) to all ranks, and reads each received update while the next is in transit.

    Args:
        collective: `all_gather`, or `ring_all_gather`.
        u: this worker's pending update.
        ctx: the round's context.
        bound: as in `Gather`.
    """
    inbox = Inbox(Codec(ctx, ctx.N))
    frame, sent_update = inbox.codec.message(u)
    if sent_update is not None:
        # The other ranks decode this worker's message to the same bits.
        inbox.updates[ctx.rank] = sent_update
    frames = yield from collective(frame, ctx.rank, ctx.N, max_update_bytes(ctx), inbox.read_early)
    inbox.read(dict(enumerate(unseal_updates(frames, ctx))))
    outcome = inbox.outcome(u, sent_update, bound)
    if bound is not None:
        yield from noted(outcome.results[0].weights)
    return outcome


class Inbox:
    """The whole-model updates that a worker has read in a round.

    Args:
        codec: decodes the bodies.

    Attributes:
        updates: the updates read so far, by rank.
    """

    def __init__(self, codec: Codec) -> None:
        self.codec = codec
        self.updates: dict[int, Update] = {}
        self._unchecked: list[Reader] = []

    def read_early(self, frames: Mapping[int, Bytes]) -> None:
        """Reads the frames that have arrived so far; leaves alarms and broken frames for later."""
        for rank in frames.keys() - self.updates.keys():
            try:
                body, alarm = unseal_update(frames[rank], rank, self.codec.ctx)
                if alarm is None:
                    self.read({rank: body})
            except (FrameError, ModelChanged):
                pass

    def read(self, bodies: Mapping[int, memoryview]) -> None:
        """Reads the bodies, given by rank, and skips any that were read before.

        Raises:
            FrameError: a body is broken.
        """
        for rank in sorted(bodies.keys() - self.updates.keys()):
            reader = self.codec.ctx.reader(bodies[rank], rank)
            update = self.codec.read(reader, rank)
            reader.end(self._unchecked)
            self.updates[rank] = update

    def shares(self, bound: Bound | None) -> tuple[float, ...]:
        """Returns each update's weight under `bound`, in rank order; empty without a bound."""
        if bound is None:
            return ()
        # Computing norms decodes the values, so first wait for the device to validate the bodies.
        settle(self._unchecked)
        self._unchecked, C = [], self.codec.ctx.compressor
        norms = [payload_norm(update.payload, C) for _, update in sorted(self.updates.items())]
        return bounded_shares(norms, bound)

    def outcome(self, u: Pending, sent_update: Update | None, bound: Bound | None) -> Outcome:
        """Returns the round's outcome for a worker, once all updates are known to be valid.

        Args:
            u: this worker's pending update.
            sent_update: this worker's sent update, if it is among the updates.
            bound: as in `Gather`.

        Raises:
            FrameError: validation on the device found a broken body.
            NonFiniteError: finite updates sum to an infinity.
        """
        result = self.mean(self.shares(bound))
        share = (
            result.weights[result.updates.index(sent_update)]
            if sent_update and result.weights
            else 1.0
        )
        return Outcome(
            u, [replace(result, sent=sent_update, share=kept_share(share))], self.codec.ctx
        )

    def mean(self, shares: Sequence[float] = ()) -> Result:
        """Returns the mean of all updates in rank order; see `checked_mean`."""
        updates = [update for _, update in sorted(self.updates.items())]
        return checked_mean(updates, shares, self.codec.ctx, self._unchecked)


def ring_traffic(at: TrafficContext) -> Traffic:
    """Returns the traffic of `ring_all_gather`."""
    sent = Sized(at.sizes.whole)
    for _ in range(1, at.N):
        yield from sendrecv((Send((at.rank + 1) % at.N, sent, len(sent)),))
        yield from receive(CommStep(recvs=(Recv((at.rank - 1) % at.N, len(sent)),)), at)
