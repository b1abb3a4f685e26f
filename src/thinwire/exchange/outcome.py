"""The outcome of a round: the updates that a worker holds at its end, applied tile by tile.

    receive     all frames are checked, and kept as compact updates; nothing is written
    apply       for each tile in turn: decode, sum, update the residual, take the outer step

So a round that fails leaves the state as it was, and yet needs no vector of the model's size.
"""

from __future__ import annotations

from abc import abstractmethod
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import pairwise

from torch import Tensor

from thinwire import kernels
from thinwire.base import host
from thinwire.base.flat import Spans, Vector
from thinwire.compress.pending import RESIDUAL_PART, Pending, rounded
from thinwire.exchange.base import (
    Exchange,
    ExchangeState,
    Feedback,
    NoFeedback,
    RoundContext,
    RoundCoroutine,
    divide_finite,
    with_residual,
)
from thinwire.kernels import Entries
from thinwire.transport.base import CommCoroutine
from thinwire.wire.update import Update

LEAST_TILE = 1 << 18
"""A tile may always have so many entries; on a device, where memory is scarcer, an eighth."""
TILES = 64
"""A larger model is applied in about so many tiles; on a device in a quarter as many."""


@dataclass(frozen=True, eq=False)
class Result:
    """What a round has found for the entries low:high.

        mean = (sum of weight * update, in order) / count
        residual = share * ((sum of addends, in order) - times * sent)

    Args:
        low: the first entry.
        high: one past the last.
        updates: of these entries.
        count: the divisor of their sum.
        sent: what this worker has sent of these entries; None if nothing, or without feedback.
        addends: what it has compressed: None stands for its own u, updates for those of others.
        times: the factor of `sent`.
        weights: of the updates; empty if all count in full.
        share: the part of the residual that is kept.
    """

    low: int
    high: int
    updates: Sequence[Update]
    count: int
    sent: Update | None = None
    addends: Sequence[Update | None] = (None,)
    times: int = 1
    weights: Sequence[float] = ()
    share: float = 1.0

    @property
    def is_plain(self) -> bool:
        """Whether all updates count in full, and the residual is u - sent."""
        return len(self.addends) == self.times == self.share == 1 and not self.weights

    @cached_property
    def all(self) -> list[Update]:
        """Each of its updates once, whatever it is needed for."""
        named = (*self.updates, self.sent, *self.addends)
        return list(dict.fromkeys(update for update in named if update is not None))


@dataclass(frozen=True, eq=False)
class Tile:
    """A few whole tensors of a result, or some rows of one, with their updates decoded.

    Args:
        low: the first entry in the model's vector.
        high: one past the last.
        result: what it is a tile of.
        entries: what each update has for these entries.
        ctx: of the round.
    """

    low: int
    high: int
    result: Result
    entries: dict[Update, Entries]
    ctx: RoundContext

    @property
    def spans(self) -> Spans:
        """Its tensors, with their shapes."""
        return self.ctx.spans.piece(self.low, self.high)

    @property
    def updates(self) -> list[Entries]:
        """The summands of its mean."""
        return [self.entries[update] for update in self.result.updates]

    @property
    def sent(self) -> Entries:
        """What this worker has sent of it."""
        if self.result.sent is not None:
            return self.entries[self.result.sent]
        none = host.ints([]).to(self.ctx.device)
        return Entries(host.empty(0, device=self.ctx.device), none)

    def total(self, out: Tensor | None = None) -> Tensor:
        """Returns the sum of its updates, float32, in `out` or in a new vector."""
        out = host.empty(self.high - self.low, device=self.ctx.device) if out is None else out
        add, weights = kernels.active(out.device).add_entries, self.result.weights
        out.zero_()
        for n, update in enumerate(self.updates):
            add(out, update, weights[n] if weights else 1.0)
        return out

    def mean(self, out: Tensor | None = None) -> Tensor:
        """Returns its part of the direction, float32, in `out` or in a new vector."""
        total, count = self.total(out), self.result.count
        # A sum that began at +0 holds no negative zero.
        return total if count == 1 else divide_finite(total, count)

    def update_residual(self, u: Pending) -> None:
        """Overwrites its part of the residual, if there is one; u is that of the whole model."""
        result, own = self.result, u.piece(self.low, self.high)
        if own.residual is None:
            return
        if len(result.addends) == result.times == 1:
            own.keep_unsent(self.sent)
        else:
            add, mine = kernels.active(self.ctx.device).add_entries, Entries(own.vector())
            own.residual.zero_()
            for addend in result.addends:
                add(own.residual, mine if addend is None else self.entries[addend], 1.0)
            add(own.residual, self.sent, -float(result.times))
        if result.share != 1:
            own.residual.mul_(host.float_(result.share))
        if u.residual is not None and u.is_halved:
            key = self.ctx.key.of_part(RESIDUAL_PART)
            u.residual[self.low : self.high] = rounded(own.residual, key, self.low)


@dataclass(frozen=True, eq=False)
class Outcome:
    """All that a worker has received in a round, checked, and not applied yet.

    Args:
        u: the worker's pending update.
        results: in order; together they cover the model.
        ctx: of the round.
    """

    u: Pending
    results: Sequence[Result]
    ctx: RoundContext

    def tiles(self, summed: bool = True) -> Iterator[Tile]:
        """Yields the tiles of the model in order, each decoded only now.

        Args:
            summed: whether the caller makes a vector of each tile. If not, only decoded values
                take memory, and tiles of sparse updates are longer.
        """
        ctx = self.ctx
        most = max(LEAST_TILE, ctx.spans.d // TILES)
        if ctx.device != host.CPU:
            most = max(LEAST_TILE // 8, ctx.spans.d // TILES * 4)
        for result in self.results:
            cuts = _cuts(result, ctx.spans, most, summed or not result.is_plain)
            decoding = [update.entries(cuts) for update in result.all]
            for low, high in pairwise(cuts):
                entries = dict(zip(result.all, map(next, decoding), strict=True))
                yield Tile(result.low + low, result.low + high, result, entries, ctx)
                entries.clear()  # Before those of the next tile take memory.

    def vectors(self) -> tuple[Tensor, Tensor | None]:
        """Returns the direction and the new residual as new vectors, (d,) float32 each."""
        u, direction = self.u, host.empty(self.ctx.spans.d, device=self.ctx.device)
        if u.residual is not None:
            u = replace(u, residual=host.like(u.residual).copy_(u.residual))
        for tile in self.tiles():
            tile.mean(direction[tile.low : tile.high])
            tile.update_residual(u)
        return direction, u.residual


def _cuts(result: Result, spans: Spans, most: int, summed: bool) -> list[int]:
    """Returns where the tiles of a result begin, counted from its first entry, and its length."""
    slices = [part for update in result.all for part in update.slices]
    borders = sorted({0, result.high - result.low, *(part.low for part in slices)})
    if not summed:
        kept = sum(update.payload.layout.kept for update in result.all)
        most = most * max(1, 2 * borders[-1] // max(kept, 1))
    else:
        most = most * 2 // max(2, min(8, len(result.all)))
    cuts = [result.low]
    for border in borders[1:]:
        while (end := result.low + border) - cuts[-1] > most:
            cuts.append(_cut_before(cuts[-1], cuts[-1] + most, spans))
        cuts.append(end)
    return [cut - result.low for cut in cuts]


def _cut_before(low: int, limit: int, spans: Spans) -> int:
    """Returns where a tile from `low` on ends: between two tensors if it can, else two rows."""
    starts = spans.offsets
    t = bisect_right(starts, limit) - 1
    if starts[t] > low:
        return starts[t]
    row = spans.sizes[t] // spans.shapes[t][0]
    between_rows = limit - (limit - starts[t]) % row
    return between_rows if between_rows > low else limit


class Streaming(Exchange):
    """An exchange whose rounds can be applied piece by piece."""

    feedback: Feedback | NoFeedback

    @abstractmethod
    def receive(self, u: Pending, ctx: RoundContext) -> CommCoroutine[Outcome]:
        """Sends C(u), and returns what the workers have sent; writes to nothing.

        Raises:
            NonFiniteError, FrameError: as `Exchange.round`.
        """

    def round(
        self, anchor: Tensor, delta: Vector, state: ExchangeState, ctx: RoundContext
    ) -> RoundCoroutine:
        outcome = yield from self.receive(self.feedback.unsent(delta, state), ctx)
        direction, residual = outcome.vectors()
        return direction, with_residual(state, residual)
