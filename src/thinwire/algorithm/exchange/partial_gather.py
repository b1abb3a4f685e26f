"""Gather over a listed subset of the updates, for rounds that go through an object store."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Protocol

from thinwire.algorithm.compress.pending import Pending
from thinwire.algorithm.compress.slices import plan_slices, slice_bytes
from thinwire.algorithm.exchange.auto import Auto
from thinwire.algorithm.exchange.base import Exchange, max_update_bytes, unseal_update
from thinwire.algorithm.exchange.bound import Bound, bounded_shares, kept_share, noted, payload_norm
from thinwire.algorithm.exchange.context import RoundContext, tensor_name
from thinwire.algorithm.exchange.gather import Gather
from thinwire.algorithm.exchange.outcome import Outcome, Result, checked_mean
from thinwire.algorithm.exchange.updates import Codec
from thinwire.algorithm.serialization.parts import Sharding, UpdateParts
from thinwire.algorithm.serialization.reader import Reader, settle
from thinwire.algorithm.serialization.reshard import Resharded
from thinwire.algorithm.serialization.update import Update, read_update
from thinwire.base.host import Bytes
from thinwire.errors import NonFiniteError
from thinwire.transport.ranks.base import CommCoroutine, Recv, Send, sendrecv

ALL_OTHERS = -1
"""The destination rank of a frame that all other workers read."""
Norms = list[tuple[int, int, float]]
"""A (worker, part, norm) triple for some parts of the listed updates."""


def over_a_bucket(exchange: Exchange) -> Exchange:
    """Returns the exchange to run over an object store, where `Auto` always becomes `Gather`."""
    return Gather(exchange.feedback) if isinstance(exchange, Auto) else exchange


class OwnRanks(Protocol):
    """The ranks of this worker, each of which exchanges its own part of the model."""

    sharding: Sharding

    def context(self, ctx: RoundContext) -> RoundContext:
        """Returns the context in which this rank compresses its part."""
        ...

    def together[R](self, act: Callable[[], R]) -> CommCoroutine[R]:
        """Calls `act` on each rank. If it fails on any rank, all ranks raise that error."""
        ...

    def collect(self, own: Any) -> CommCoroutine[list[Any]]:
        """All-gathers a JSON value from each rank."""
        ...


@dataclass(frozen=True, repr=False)
class GatherListed(Gather):
    """A round of `Gather` that averages only the updates on a list.

    u = delta + m; send C(u) once; direction = (sum of listed, in rank order) / their number;
    m = u - C(u) if this worker's own frame is listed, else u: the whole update is sent later.

    A rank sends its own part as an UPDATE. If the worker's update is listed, the rank receives that
    same frame back. Of every other listed update, it receives at least the parts that it needs.

    Cost: each worker sends |C| bytes, and receives the updates of the other listed workers.

    Args:
        N: the number of workers that may be on the list.
        posts: whether this worker sends an update; False if the list was already made without it.
        weights: called once the list is known. Returns a factor for each listed update, or an empty
            sequence.
        ranks: this worker's ranks; required to run a round.
        held: the expected number of updates, which sets the slice size; 0 means N.
    """

    N: int = 1
    posts: bool = True
    weights: Callable[[], Sequence[float]] = tuple
    ranks: OwnRanks | None = None
    held: int = 0

    def receive(self, u: Pending, ctx: RoundContext) -> CommCoroutine[Outcome]:
        assert self.ranks is not None
        ranks, ctx = self.ranks, self.ranks.context(ctx)
        max_bytes, listed = max_update_bytes(ctx), _Listed(ctx, ranks.sharding, self.held or self.N)
        frame, sent_update = yield from ranks.together(partial(self._encode, u, ctx))
        if self.posts:
            yield from sendrecv((Send(ALL_OTHERS, frame, max_bytes),))
        # An empty frame means that the worker is not on the list.
        frames = yield from sendrecv(recvs=tuple(Recv(rank, max_bytes) for rank in range(self.N)))
        listed_frames = {rank: received for rank, received in enumerate(frames) if received}
        # After a restart, the listed frame may be an older frame from before the restart.
        sent_update = sent_update if bytes(frames[ctx.rank]) == bytes(frame) else None
        shares: tuple[float, ...] = ()
        if self.bound is not None:
            norms = yield from ranks.together(
                lambda: listed.read(listed_frames, sent_update).norms()
            )
            shares = _shares(listed_frames, (yield from ranks.collect(norms)), self.bound)
        weights = shares or self.weights()
        result = yield from ranks.together(
            lambda: listed.read(listed_frames, sent_update).mean(weights)
        )
        by_rank = dict(zip(listed_frames, shares, strict=False))
        if shares:
            yield from noted([by_rank.get(rank, 1.0) for rank in range(self.N)])
        share = kept_share(by_rank.get(ctx.rank, 1.0)) if sent_update else 1.0
        return Outcome(u, [replace(result, sent=sent_update, share=share)], ctx)

    def _encode(self, u: Pending, ctx: RoundContext) -> tuple[Bytes, Update | None]:
        # A worker with a NaN raises the error alone, and the others continue without it.
        if not self.posts:
            if (tensor := u.first_nonfinite(ctx.spans)) >= 0:
                raise NonFiniteError([(ctx.rank, tensor_name(ctx, tensor))], ctx.round)
            return b"", None
        frame, sent_update = Codec(ctx, self.held or self.N).message(u)
        if (broken := unseal_update(frame, ctx.rank, ctx)[1]) is not None:
            raise NonFiniteError([(ctx.rank, broken)], ctx.round)
        return frame, sent_update


def outcome_of_listed(
    frames: Mapping[int, Bytes],
    ctx: RoundContext,
    bound: Bound | None,
    weights: Sequence[float] = (),
) -> Outcome:
    """Returns a round's outcome for a reader that holds the whole model and did not take part.

    Args:
        frames: the listed frames, by rank.
        ctx: the round's context.
        bound: as in `Gather`.
        weights: a factor for each update, or empty. A bound overrides the weights.

    Raises:
        FrameError: a frame is broken.
        NonFiniteError: finite updates sum to an infinity.
    """
    listed = _Listed(ctx, Sharding.undivided(ctx.spans), len(frames)).read(frames)
    shares = () if bound is None else _shares(sorted(frames), [listed.norms()], bound)
    return Outcome.of(listed.mean(shares or weights), ctx)


class _Listed:
    """The listed updates, restricted to the elements of one rank.

    Args:
        ctx: the round's context, whose key identifies the rank's shard.
        sharding: how this worker divides the model.
        N: the maximum number of updates to hold.
    """

    def __init__(self, ctx: RoundContext, sharding: Sharding, N: int) -> None:
        self._ctx, self._sharding, self._N = ctx, sharding, N
        self._updates: dict[int, Update | Resharded] = {}
        self._parts: dict[tuple[int, int], Update] = {}
        self._unchecked: list[Reader] = []

    def read(self, frames: Mapping[int, Bytes], sent_update: Update | None = None) -> _Listed:
        """Reads the frames not yet read; `sent_update` is this rank's, already decoded."""
        ctx, sharding, shard = self._ctx, self._sharding, self._ctx.key.shard
        if sent_update is not None:
            self._updates[ctx.rank] = self._parts[ctx.rank, shard] = sent_update
        for rank in sorted(frames.keys() - self._updates.keys()):
            sent = UpdateParts.read(frames[rank], ctx.address(rank), sharding.whole)
            sender_sharding, bodies = sent.sharding, sent.needed_by(sharding, shard).bodies
            parts = {n: self._part(body, rank, n, sender_sharding) for n, body in bodies.items()}
            self._parts |= {(rank, n): part for n, part in parts.items()}
            if [sender_sharding.boxes[n] for n in parts] == [sharding.boxes[shard]]:
                (self._updates[rank],) = parts.values()
            else:
                self._updates[rank] = Resharded(parts, sender_sharding, sharding, shard, ctx.device)
        return self

    def _part(self, body: Bytes, rank: int, number: int, sender_sharding: Sharding) -> Update:
        ctx, spans = self._ctx, sender_sharding.spans(number)
        # The memory budget follows the size of this rank's shard, even if the part is larger.
        held = self._N * max(1, spans.d // max(1, ctx.spans.d))
        slices = plan_slices(ctx.compressor, spans, slice_bytes(ctx.spans.d, ctx.device), self._N)
        reader, key = ctx.reader(body, rank), replace(ctx.compression_key(rank), shard=number)
        update = read_update(reader, ctx.compressor, spans, key, ctx.device, slices, held)
        reader.end(self._unchecked)
        return update

    def norms(self) -> Norms:
        """Returns the norm of each part that has been read."""
        # Computing norms decodes the values, so first wait for the device to validate the bodies.
        settle(self._unchecked)
        self._unchecked, C = [], self._ctx.compressor
        return [
            (*rank_and_part, payload_norm(part.payload, C))
            for rank_and_part, part in self._parts.items()
        ]

    def mean(self, weights: Sequence[float]) -> Result:
        """Returns the mean of the updates, once they are known to be valid."""
        updates = [update for _, update in sorted(self._updates.items())]
        return checked_mean(updates, weights, self._ctx, self._unchecked)


def _shares(
    listed: Iterable[int], norms_by_rank: Iterable[Norms], bound: Bound
) -> tuple[float, ...]:
    """Returns each listed update's weight, given the norms that each rank has computed."""
    norms = {(rank, part): norm for rank_norms in norms_by_rank for rank, part, norm in rank_norms}
    # Sum exactly, since workers that are sharded differently see the parts in a different order.
    squares = (math.fsum(n * n for (r, _), n in norms.items() if r == rank) for rank in listed)
    return bounded_shares(list(map(math.sqrt, squares)), bound)
