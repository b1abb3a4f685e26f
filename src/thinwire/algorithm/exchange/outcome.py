"""The outcome of a round: the updates that a worker holds at its end, applied tile by tile.

    receive     all frames are checked, and kept as compact updates; nothing is written
    apply       for each tile in turn: decode, sum, update the residual, take the outer step

So a failed round leaves the state unchanged, and no round needs a model-sized temporary vector.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor

from thinwire import kernels
from thinwire.algorithm.compress import ByTensor, Compressor, Payload
from thinwire.algorithm.compress.pending import RESIDUAL_PART, Pending, rounded
from thinwire.algorithm.exchange.context import RoundContext
from thinwire.algorithm.exchange.failure import ALL_RANKS, largest
from thinwire.algorithm.serialization.reader import Floats, Reader, settle
from thinwire.algorithm.serialization.reshard import Resharded
from thinwire.algorithm.serialization.update import Update
from thinwire.base import host
from thinwire.base.flat import Spans
from thinwire.errors import NonFiniteError
from thinwire.kernels import Entries

ExchangeState = dict[str, Tensor]
"""The tensors that an exchange keeps between rounds, by name."""

LEAST_TILE = 1 << 18
"""The lower bound of the tile size limit, in elements. On a device, where memory is scarcer, the
bound is an eighth of this. It is four times this if the device must compute each tile of the update
as a vector (`takes_memory`), since that takes many kernel launches per tile."""
TILES = 64
"""The approximate number of tiles in a large model. A device uses a quarter as many."""


@dataclass(frozen=True, eq=False)
class Exactly:
    """Values that a master or a hub has sent without compression.

    Args:
        values: float32, one value for every element, or for each position in `index`.
        index: (n,) int64 ascending, on any device; None for every element.
        others: (d,) float32 with the elements that `index` leaves out; None for zeros.
    """

    values: Tensor | Floats
    index: Tensor | None = None
    others: Tensor | None = None

    def write(self, out: Tensor, low: int, high: int) -> None:
        """Overwrites `out` with the elements low:high."""
        if self.index is None:
            out.copy_(host.to_device(self.values[low:high], out.device))
            return
        out.zero_() if self.others is None else out.copy_(self.others[low:high])
        ends = host.to_device(host.ints([low, high]), self.index.device)
        a, b = torch.searchsorted(self.index, ends).tolist()
        places = host.to_device(self.index[a:b] - low, out.device)
        out[places] = host.to_device(self.values[a:b], out.device)


@dataclass(frozen=True, eq=False)
class Result:
    """The result of a round for the elements low:high.

        mean = (start + sum of weight * update / divisor, in order) / count
        residual = share * ((sum of addends, in order) - times * sent)

    Args:
        low: the position of the first element.
        high: one past the position of the last element.
        updates: the compressed updates of these elements.
        count: the divisor of the updates' sum.
        sent: this worker's sent update of these elements; None if it sent nothing, or has no
            feedback.
        addends: the terms of the sum that this worker compressed. None stands for the worker's own
            u. The other terms are other workers' updates, which the owner of a segment adds to u.
        times: the factor on `sent`.
        weights: a factor for each update; empty if all factors are 1.
        share: the fraction of the residual that is kept.
        start: the initial values of the sum; None for zeros.
        divisors: the positive divisor that a hub applied to each update; empty for no division.
    """

    low: int
    high: int
    updates: Sequence[Update | Resharded] = ()
    count: int = 1
    sent: Update | None = None
    addends: Sequence[Update | None] = (None,)
    times: int = 1
    weights: Sequence[float] = ()
    share: float = 1.0
    start: Exactly | None = None
    divisors: Sequence[float] = ()

    @property
    def is_plain(self) -> bool:
        """Whether the mean is the plain mean of the updates, and the residual is u - sent."""
        is_unweighted = not (self.weights or self.divisors or self.start)
        return is_unweighted and len(self.addends) == self.times == self.share == 1

    @cached_property
    def all(self) -> list[Update | Resharded]:
        """The distinct updates in `updates`, `sent` and `addends`."""
        referenced = (*self.updates, self.sent, *self.addends)
        return list(dict.fromkeys(update for update in referenced if update is not None))


@dataclass(frozen=True, eq=False)
class Tile:
    """A few whole tensors of a result, or some rows of one tensor, with their updates decoded.

    Args:
        low: the position of the tile's first element in the model's vector.
        high: one past the position of the tile's last element.
        result: the result that covers these elements.
        entries: the decoded values of each of the result's updates, within this tile.
        ctx: the round's context.
    """

    low: int
    high: int
    result: Result
    entries: dict[Update | Resharded, Entries]
    ctx: RoundContext

    @property
    def spans(self) -> Spans:
        """The names and shapes of the tile's tensors."""
        return self.ctx.spans.piece(self.low, self.high)

    @property
    def updates(self) -> list[Entries]:
        """The decoded updates that are summed for the tile's mean."""
        return [self.entries[update] for update in self.result.updates]

    @property
    def sent(self) -> Entries:
        """The elements that this worker has sent within the tile."""
        if self.result.sent is not None:
            return self.entries[self.result.sent]
        no_index = host.ints([]).to(self.ctx.device)
        return Entries(host.empty(0, device=self.ctx.device), no_index)

    def total(self, out: Tensor | None = None) -> Tensor:
        """Returns the sum of the tile's updates, float32, in `out` or in a new vector."""
        out = host.empty(self.high - self.low, device=self.ctx.device) if out is None else out
        add, result = kernels.active(out.device).add_entries, self.result
        if result.start is None:
            out.zero_()
        else:
            # Copy instead of adding to zeros, which would turn a hub's -0.0 into +0.0.
            result.start.write(out, self.low, self.high)
        for n, update in enumerate(self.updates):
            values = update.values / result.divisors[n] if result.divisors else update.values
            add(out, replace(update, values=values), result.weights[n] if result.weights else 1.0)
        return out

    def mean(self, out: Tensor | None = None) -> Tensor:
        """Returns the tile's part of the direction, float32, in `out` or in a new vector."""
        total, count = self.total(out), self.result.count
        # Adding 0 removes the negative zeros, which a master's sparse reply could not carry.
        return total if count == 1 else total.div_(divisor(count, total)).add_(0.0)

    def update_residual(self, u: Pending) -> None:
        """Overwrites the tile's part of the residual, if any; `u` covers the whole model."""
        result, piece = self.result, u.piece(self.low, self.high)
        if piece.residual is None:
            return
        if len(result.addends) == result.times == 1:
            piece.keep_unsent(self.sent)
        else:
            add, pending_entries = (
                kernels.active(self.ctx.device).add_entries,
                Entries(piece.vector()),
            )
            piece.residual.zero_()
            for addend in result.addends:
                add(
                    piece.residual, pending_entries if addend is None else self.entries[addend], 1.0
                )
            add(piece.residual, self.sent, -float(result.times))
        if result.share != 1:
            piece.residual.mul_(host.float_(result.share))
        if u.residual is not None and u.is_halved:
            key = self.ctx.key.of_part(RESIDUAL_PART)
            u.residual[self.low : self.high] = rounded(piece.residual, key, self.low)


@dataclass(frozen=True, eq=False)
class Outcome:
    """Everything that a worker has received in a round, validated but not yet applied.

    Code that needs whole vectors can unpack an outcome: `direction, state = outcome`.

    Args:
        u: the worker's pending update.
        results: the results for consecutive parts; together they cover the model.
        ctx: the round's context.
        state: the exchange's state after the round. Its residual is still the old one, which
            applying the outcome overwrites.
    """

    u: Pending
    results: Sequence[Result]
    ctx: RoundContext
    state: ExchangeState = field(default_factory=dict)

    @staticmethod
    def of(result: Result, ctx: RoundContext) -> Outcome:
        """Wraps a single result in an outcome without a residual, for example for a master."""
        return Outcome(Pending(host.empty(0)), [result], ctx)

    def __iter__(self) -> Iterator[Any]:
        direction, residual = self.vectors()
        return iter((direction, with_residual(self.state, residual)))

    def __getitem__(self, n: int) -> Any:
        return tuple(self)[n]

    def tiles(self, summed: bool = True) -> Iterator[Tile]:
        """Yields the tiles of the model in order, and decodes each tile on demand.

        Args:
            summed: whether the caller builds a dense vector for each tile. If not, only the decoded
                values take memory, so tiles of sparse updates can be longer.
        """
        ctx = self.ctx
        max_elements = max(LEAST_TILE, ctx.spans.d // TILES)
        if ctx.device != host.CPU:
            # Without a fused kernel, each tile takes many launches; larger tiles save them for a
            # few megabytes.
            min_elements = 4 * LEAST_TILE if self.u.takes_memory else LEAST_TILE // 8
            max_elements = max(min_elements, ctx.spans.d // TILES * 4)
        for result in self.results:
            cuts = _cuts(result, ctx.spans, max_elements, summed or not result.is_plain)
            decoding = [update.entries(cuts) for update in result.all]
            for low, high in pairwise(cuts):
                entries = dict(zip(result.all, map(next, decoding), strict=True))
                yield Tile(result.low + low, result.low + high, result, entries, ctx)
                entries.clear()  # Free these values before the next tile is decoded.

    def vectors(self) -> tuple[Tensor, Tensor | None]:
        """Returns the direction and the new residual as new vectors, (d,) float32 each."""
        u, direction = self.u, host.empty(self.ctx.spans.d, device=self.ctx.device)
        if u.residual is not None:
            u = replace(u, residual=host.like(u.residual).copy_(u.residual))
        for tile in self.tiles():
            tile.mean(direction[tile.low : tile.high])
            tile.update_residual(u)
        return direction, u.residual

    def check(self, unchecked: Sequence[Reader] = ()) -> None:
        """Raises an error unless the frames are valid and the direction is finite.

        Args:
            unchecked: readers whose bodies are still being validated on the device.

        Raises:
            FrameError: validation on the device found a broken body.
            NonFiniteError: finite updates sum to an infinity.
        """
        limits = [limit for result in self.results for limit in _magnitude_bounds(result)]
        measured = settle(unchecked, *(n for n in limits if isinstance(n, Tensor)))
        upper_bound = sum(n for n in limits if isinstance(n, float)) + sum(map(float, measured))
        # Use half of the float32 maximum, since rounding may increase the sum at each addition.
        if upper_bound < host.LARGEST / 2:
            return
        for tile in self.tiles():
            spans, table = tile.spans, kernels.active(self.ctx.device)
            if (broken := table.first_nonfinite(tile.total(), spans.starts)) >= 0:
                raise NonFiniteError([(ALL_RANKS, spans.names[broken])], self.ctx.round)


def with_residual(state: ExchangeState, residual: Tensor | None) -> ExchangeState:
    """Returns the state with this residual, or the unchanged state if `residual` is None."""
    return state if residual is None else {**state, "residual": residual}


def checked_mean(
    updates: Sequence[Update | Resharded],
    shares: Sequence[float],
    ctx: RoundContext,
    unchecked: Sequence[Reader],
) -> Result:
    """Returns the mean of these updates, once they are known to be valid; see `Outcome.check`.

    Args:
        updates: updates that cover all elements, in rank order.
        shares: each update's weight; empty if all weights are 1.
        ctx: the round's context.
        unchecked: readers whose bodies are still being validated on the device.
    """
    result = Result(0, ctx.spans.d, updates, len(updates) - shares.count(0), weights=shares)
    Outcome.of(result, ctx).check(unchecked)
    return result


def divisor(N: int, v: Tensor) -> Tensor:
    """Returns N as a tensor, so that v / N is rounded once on every device."""
    # Given a Python scalar, CUDA would multiply by 1 / N, and so round twice.
    return v.new_full((), N)


def _magnitude_bounds(result: Result) -> Iterator[float | Tensor]:
    """Yields numbers whose sum is at least the largest magnitude of a result's sum.

    Most of these bounds follow from the scales. The others are measured, and are yielded as tensors
    on the updates' device.
    """
    if result.start is not None and result.updates:
        yield from _measured(result.start.values[:])
    for n, update in enumerate(result.updates):
        for compressor, part in _payloads(update):
            scale_bound = largest(part, compressor)
            update_divisor = result.divisors[n] if result.divisors else 1.0
            for limit in (
                [scale_bound] if scale_bound < host.LARGEST else _measured(compressor.values(part))
            ):
                yield limit / update_divisor


def _payloads(update: Update | Resharded) -> Iterator[tuple[Compressor, Payload]]:
    """Yields (compressor, payload) for each part of an update that has a single compressor."""
    for part_update in update.parts.values() if isinstance(update, Resharded) else [update]:
        if isinstance(C := part_update.compressor, ByTensor):
            yield from ((run.compressor, part) for run, part in C.parts(part_update.payload))
        else:
            yield C, part_update.payload


def _measured(values: Tensor) -> list[Tensor]:
    """Returns a list with the largest magnitude as a 1-element tensor; empty without values."""
    return [torch.stack(torch.aminmax(values)).abs().max().view(1)] if len(values) else []


def _cuts(result: Result, spans: Spans, max_elements: int, summed: bool) -> list[int]:
    """Returns the start offsets of a result's tiles, followed by its length, relative to `low`."""
    slices = [part for update in result.all for part in update.slices]
    borders = sorted({0, result.high - result.low, *(part.low for part in slices)})
    if not summed:
        kept = sum(update.kept for update in result.all)
        max_elements = max_elements * max(1, 2 * borders[-1] // max(kept, 1))
    else:
        max_elements = max_elements * 2 // max(2, min(8, len(result.all)))
    cuts = [result.low]
    for border in borders[1:]:
        while (end := result.low + border) - cuts[-1] > max_elements:
            cuts.append(_cut_before(cuts[-1], cuts[-1] + max_elements, spans))
        cuts.append(end)
    return [cut - result.low for cut in cuts]


def _cut_before(low: int, limit: int, spans: Spans) -> int:
    """Returns the end of the tile at `low`, preferably between tensors, else between rows."""
    starts = spans.offsets
    t = bisect_right(starts, limit) - 1
    if starts[t] > low:
        return starts[t]
    row = spans.sizes[t] // spans.shapes[t][0]
    between_rows = limit - (limit - starts[t]) % row
    return between_rows if between_rows > low else limit
