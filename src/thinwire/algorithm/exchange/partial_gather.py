"""Gather over the updates on a list, for rounds that go through a bucket."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Protocol, TypeVar

from thinwire.algorithm.compress.pending import Pending
from thinwire.algorithm.compress.slices import slice_bytes, slices_of
from thinwire.algorithm.exchange.auto import Auto
from thinwire.algorithm.exchange.base import Exchange, max_update_bytes, unseal_update
from thinwire.algorithm.exchange.bound import Bound, kept_share, norm_of, noted, shares_of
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

R = TypeVar("R")
ALL_OTHERS = -1
"""The rank to send a frame to that all others read."""
Norms = list[tuple[int, int, float]]
"""For some parts of the listed updates: the worker, the part, and its norm."""


def over_a_bucket(exchange: Exchange) -> Exchange:
    """Returns the exchange that runs over a bucket: `Auto` always gathers there."""
    return Gather(exchange.feedback) if isinstance(exchange, Auto) else exchange


class OwnRanks(Protocol):
    """The ranks of this worker, each of which exchanges its own part of the model."""

    sharding: Sharding

    def context(self, ctx: RoundContext) -> RoundContext:
        """Returns the context in which this rank compresses its part."""
        ...

    def together(self, act: Callable[[], R]) -> CommCoroutine[R]:
        """Calls `act` on each rank; if it fails on one, all raise its error."""
        ...

    def collect(self, own: Any) -> CommCoroutine[list[Any]]:
        """Returns what each rank has given, as JSON."""
        ...


@dataclass(frozen=True, repr=False)
class GatherListed(Gather):
    """A round of `Gather` that averages only the updates on a list.

    u = delta + m; send C(u) once; direction = (sum of listed, in rank order) / their number;
    m = u - C(u) if this worker's own frame is listed, else u: the whole update is sent later.

    A rank sends its own part as an UPDATE. It gets that very frame back if the worker's update
    counts, and of every other listed update at least the parts that it needs.

    Cost: each worker sends |C| bytes and receives those of the others on the list.

    Args:
        N: workers that may be on the list.
        posts: whether this worker sends an update; False if the list was already made without it.
        weights: once the list is known, returns a factor for each update on it, or none.
        ranks: those of this worker; a round needs them.
        held: how many updates are expected, which sets the size of slices; 0 for N.
    """

    N: int = 1
    posts: bool = True
    weights: Callable[[], Sequence[float]] = tuple
    ranks: OwnRanks | None = None
    held: int = 0

    def receive(self, u: Pending, ctx: RoundContext) -> CommCoroutine[Outcome]:
        assert self.ranks is not None
        ranks, ctx = self.ranks, self.ranks.context(ctx)
        most, listed = max_update_bytes(ctx), _Listed(ctx, ranks.sharding, self.held or self.N)
        frame, own = yield from ranks.together(partial(self._encode, u, ctx))
        if self.posts:
            yield from sendrecv((Send(ALL_OTHERS, frame, most),))
        # An empty frame is that of a worker that is not on the list.
        frames = yield from sendrecv(recvs=tuple(Recv(rank, most) for rank in range(self.N)))
        there = {rank: each for rank, each in enumerate(frames) if each}
        # After a restart the listed frame may be one that this worker sent before it.
        own = own if bytes(frames[ctx.rank]) == bytes(frame) else None
        shares: tuple[float, ...] = ()
        if self.bound is not None:
            norms = yield from ranks.together(lambda: listed.read(there, own).norms())
            shares = _shares(there, (yield from ranks.collect(norms)), self.bound)
        weights = shares or self.weights()
        result = yield from ranks.together(lambda: listed.read(there, own).mean(weights))
        by_rank = dict(zip(there, shares, strict=False))
        if shares:
            yield from noted([by_rank.get(rank, 1.0) for rank in range(self.N)])
        share = kept_share(by_rank.get(ctx.rank, 1.0)) if own else 1.0
        return Outcome(u, [replace(result, sent=own, share=share)], ctx)

    def _encode(self, u: Pending, ctx: RoundContext) -> tuple[Bytes, Update | None]:
        # A worker with a NaN raises the error alone, and the others continue without it.
        if not self.posts:
            if (place := u.first_nonfinite(ctx.spans)) >= 0:
                raise NonFiniteError([(ctx.rank, tensor_name(ctx, place))], ctx.round)
            return b"", None
        frame, own = Codec(ctx, self.held or self.N).message(u)
        if (broken := unseal_update(frame, ctx.rank, ctx)[1]) is not None:
            raise NonFiniteError([(ctx.rank, broken)], ctx.round)
        return frame, own


def outcome_of_listed(
    frames: Mapping[int, Bytes],
    ctx: RoundContext,
    bound: Bound | None,
    weights: Sequence[float] = (),
) -> Outcome:
    """Returns the outcome of a round for a reader of the whole model that took no part in it.

    Args:
        frames: the listed ones, by rank.
        ctx: the round's context.
        bound: as in `Gather`.
        weights: a factor for each update, or none; a bound overrules them.

    Raises:
        FrameError: a frame is broken.
        NonFiniteError: finite updates sum to an infinity.
    """
    listed = _Listed(ctx, Sharding.undivided(ctx.spans), len(frames)).read(frames)
    shares = () if bound is None else _shares(sorted(frames), [listed.norms()], bound)
    return Outcome.of(listed.mean(shares or weights), ctx)


class _Listed:
    """The listed updates, as far as they concern one rank's entries.

    Args:
        ctx: the round's context; its key names the rank.
        sharding: how this worker divides the model.
        N: how many updates it may hold.
    """

    def __init__(self, ctx: RoundContext, sharding: Sharding, N: int) -> None:
        self._ctx, self._sharding, self._N = ctx, sharding, N
        self._updates: dict[int, Update | Resharded] = {}
        self._parts: dict[tuple[int, int], Update] = {}
        self._unchecked: list[Reader] = []

    def read(self, frames: Mapping[int, Bytes], own: Update | None = None) -> _Listed:
        """Reads those frames that it has not read yet; `own` is the content of this rank's."""
        ctx, sharding, shard = self._ctx, self._sharding, self._ctx.key.shard
        if own is not None:
            self._updates[ctx.rank] = self._parts[ctx.rank, shard] = own
        for rank in sorted(frames.keys() - self._updates.keys()):
            sent = UpdateParts.read(frames[rank], ctx.address(rank), sharding.whole)
            theirs, bodies = sent.sharding, sent.needed_by(sharding, shard).bodies
            parts = {n: self._part(body, rank, n, theirs) for n, body in bodies.items()}
            self._parts |= {(rank, n): part for n, part in parts.items()}
            if [theirs.boxes[n] for n in parts] == [sharding.boxes[shard]]:
                (self._updates[rank],) = parts.values()
            else:
                self._updates[rank] = Resharded(parts, theirs, sharding, shard, ctx.device)
        return self

    def _part(self, body: Bytes, rank: int, number: int, theirs: Sharding) -> Update:
        ctx, spans = self._ctx, theirs.spans(number)
        # This rank's own entries set the memory that it has, also if the part is larger.
        held = self._N * max(1, spans.d // max(1, ctx.spans.d))
        slices = slices_of(ctx.compressor, spans, slice_bytes(ctx.spans.d, ctx.device), self._N)
        reader, key = ctx.reader(body, rank), replace(ctx.key_of(rank), shard=number)
        update = read_update(reader, ctx.compressor, spans, key, ctx.device, slices, held)
        reader.end(self._unchecked)
        return update

    def norms(self) -> Norms:
        """Returns the norm of each part that it has read."""
        # The norms decode the values, so a device must have found the bodies valid.
        settle(self._unchecked)
        self._unchecked, C = [], self._ctx.compressor
        return [(*at, norm_of(part.payload, C)) for at, part in self._parts.items()]

    def mean(self, weights: Sequence[float]) -> Result:
        """Returns the mean of the updates, once they are known to be valid."""
        updates = [update for _, update in sorted(self._updates.items())]
        return checked_mean(updates, weights, self._ctx, self._unchecked)


def _shares(listed: Iterable[int], found: Iterable[Norms], bound: Bound) -> tuple[float, ...]:
    """Returns what each listed update counts, given the norms that each rank has found."""
    norms = {(rank, part): norm for each in found for rank, part, norm in each}
    # An exact sum, since workers with other ranks have the parts in another order.
    squares = (math.fsum(n * n for (r, _), n in norms.items() if r == rank) for rank in listed)
    return shares_of(list(map(math.sqrt, squares)), bound)
