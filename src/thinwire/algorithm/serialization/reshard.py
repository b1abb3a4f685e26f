"""Decodes another worker's update for this rank, if the two divide the model differently.

    their parts    | 0     | 1     | 2     |          of one tensor
    this rank          | own entries |                from parts 0 and 1

Only the rows that this rank holds are decoded, a tile at a time. The result is dense, and mostly
zero; adding it gives the same bits as adding only the sent elements.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import pairwise
from math import prod
from typing import ClassVar, NamedTuple

import torch
from torch import Tensor

from thinwire.algorithm.compress.slices import Slice
from thinwire.algorithm.serialization.parts import Box, Sharding, overlap, shape_of
from thinwire.algorithm.serialization.update import Update
from thinwire.base import flat, host
from thinwire.base.private_apis.torch import copy_each
from thinwire.kernels import Entries


@dataclass(frozen=True, eq=False)
class Resharded:
    """Another worker's update, restricted to this rank's elements; behaves like an `Update`.

    Args:
        parts: the parts of the other worker's update that this rank needs, by their number.
        theirs: the other worker's sharding.
        own: this worker's sharding.
        rank: this rank's number in `own`.
        device: the device of the parts.
    """

    slices: ClassVar[tuple[Slice, ...]] = ()
    parts: Mapping[int, Update]
    theirs: Sharding
    own: Sharding
    rank: int
    device: torch.device

    @property
    def kept(self) -> int:
        """The total number of values that `entries` yields."""
        return self.own.spans(self.rank).d

    def entries(self, cuts: Sequence[int]) -> Iterator[Entries]:
        """Like `Update.entries`."""
        tiles = _tiles(self.theirs, self.own, self.rank, tuple(cuts))
        reads = [read for tile in tiles for read in tile.reads]
        decoding = {
            number: part.vectors([(r.low, r.high) for r in reads if r.part == number])
            for number, part in self.parts.items()
        }
        for (low, high), tile in zip(pairwise(cuts), tiles, strict=True):
            values = host.empty(tile.high - tile.low, device=self.device)
            for read in tile.reads:
                decoded = next(decoding[read.part])
                copy_each(
                    [target.of(values, tile.low) for _, target in read.copies],
                    [source.of(decoded, read.low) for source, _ in read.copies],
                )
            yield Entries(values[low - tile.low : high - tile.low])


class _Rows(NamedTuple):
    """Whole rows of a rank's box of a tensor, which begin at `low` in that rank's vector."""

    low: int
    box: Box

    @property
    def high(self) -> int:
        return self.low + prod(shape_of(self.box))

    def between(self, axis: int, first: int, end: int) -> _Rows:
        """Returns the rows first:end, counted in the whole tensor."""
        begin, row = self.box[axis][0], prod(shape_of(self.box[axis + 1 :]))
        box = (*self.box[:axis], (first, end), *self.box[axis + 1 :])
        return _Rows(self.low + (first - begin) * row, box)


class _View(NamedTuple):
    """A box of elements within `rows`."""

    rows: _Rows
    box: Box

    def of(self, vector: Tensor, first: int) -> Tensor:
        """Returns the box as a view of `vector`, the part of a rank's vector from `first` on."""
        rows = self.rows
        row_values = vector[rows.low - first : rows.high - first].view(shape_of(rows.box))
        pairs = zip(self.box, rows.box, strict=True)
        return row_values[tuple(slice(a - start, b - start) for (a, b), (start, _) in pairs)]


@dataclass
class _Read:
    """The elements low:high of one part, and the (source, target) copies into a tile."""

    part: int
    low: int
    high: int
    copies: list[tuple[_View, _View]]


class _Tile(NamedTuple):
    """This rank's elements low:high, which are whole rows, and the reads that fill them."""

    low: int
    high: int
    reads: list[_Read]


@lru_cache(maxsize=32)
def _tiles(sender: Sharding, receiver: Sharding, rank: int, cuts: tuple[int, ...]) -> list[_Tile]:
    tiles = []
    for low, high in pairwise(cuts):
        tile_rows = list(_rows_between(receiver, rank, low, high))
        reads = [
            read
            for part in sender.needed_by(receiver, rank)
            for read in _reads(sender, part, tile_rows)
        ]
        tiles.append(_Tile(tile_rows[0][1].low, tile_rows[-1][1].high, reads))
    return tiles


def _rows_between(
    sharding: Sharding, rank: int, low: int, high: int
) -> Iterator[tuple[int, _Rows]]:
    """Yields (tensor index, rows) for the rows that contain a rank's elements low:high."""
    starts = sharding.spans(rank).offsets
    for t in range(bisect_right(starts, low) - 1, bisect_left(starts, high)):
        if starts[t] < starts[t + 1]:
            box, axis = sharding.boxes[rank][t], flat.row_axis(sharding.whole.shapes[t])
            begin, row = box[axis][0], prod(shape_of(box[axis + 1 :]))
            a, b = max(low, starts[t]) - starts[t], min(high, starts[t + 1]) - starts[t]
            yield t, _Rows(starts[t], box).between(axis, begin + a // row, begin - (-b // row))


def _reads(sender: Sharding, part: int, tile_rows: Sequence[tuple[int, _Rows]]) -> list[_Read]:
    """Returns the ranges of a part to decode for these rows; adjacent ranges are merged."""
    reads: list[_Read] = []
    for t, rows in tile_rows:
        box, axis = sender.boxes[part][t], flat.row_axis(sender.whole.shapes[t])
        if (intersection := overlap(box, rows.box)) is None:
            continue
        source = _Rows(sender.spans(part).offsets[t], box).between(axis, *intersection[axis])
        if not reads or reads[-1].high != source.low:
            reads.append(_Read(part, source.low, source.low, []))
        reads[-1].high = source.high
        reads[-1].copies.append((_View(source, intersection), _View(rows, intersection)))
    return reads
