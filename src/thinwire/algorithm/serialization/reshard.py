"""Decodes another worker's update for this rank, if the two divide the model differently.

    their parts    | 0     | 1     | 2     |          of one tensor
    this rank          | own entries |                from parts 0 and 1

Only the rows that this rank holds are decoded, a tile at a time. The result has a value for every
entry, most of them zero; adding it gives the same bits as adding the sent entries alone.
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
    """Stands for an `Update` of this rank's entries.

    Args:
        parts: the parts of the other worker's update that this rank needs, by their number.
        theirs: how that worker divides the model.
        own: how this one does.
        rank: this rank's number in it.
        device: where the parts are.
    """

    slices: ClassVar[tuple[Slice, ...]] = ()
    parts: Mapping[int, Update]
    theirs: Sharding
    own: Sharding
    rank: int
    device: torch.device

    @property
    def kept(self) -> int:
        """How many values `entries` yields in all."""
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
    """Some entries of these rows."""

    rows: _Rows
    box: Box

    def of(self, vector: Tensor, first: int) -> Tensor:
        """Returns them in a piece of the rank's vector that begins at `first`."""
        rows = self.rows
        held = vector[rows.low - first : rows.high - first].view(shape_of(rows.box))
        pairs = zip(self.box, rows.box, strict=True)
        return held[tuple(slice(a - start, b - start) for (a, b), (start, _) in pairs)]


@dataclass
class _Read:
    """The entries low:high of one part, and from where in them to where in a tile they go."""

    part: int
    low: int
    high: int
    copies: list[tuple[_View, _View]]


class _Tile(NamedTuple):
    """This rank's entries low:high, which are whole rows, and the reads that fill them."""

    low: int
    high: int
    reads: list[_Read]


@lru_cache(maxsize=32)
def _tiles(theirs: Sharding, own: Sharding, rank: int, cuts: tuple[int, ...]) -> list[_Tile]:
    tiles = []
    for low, high in pairwise(cuts):
        held = list(_rows_between(own, rank, low, high))
        reads = [
            read for part in theirs.needed_by(own, rank) for read in _reads(theirs, part, held)
        ]
        tiles.append(_Tile(held[0][1].low, held[-1][1].high, reads))
    return tiles


def _rows_between(own: Sharding, rank: int, low: int, high: int) -> Iterator[tuple[int, _Rows]]:
    """Yields each tensor that has some of a rank's entries low:high, and the rows with these."""
    starts = own.spans(rank).offsets
    for t in range(bisect_right(starts, low) - 1, bisect_left(starts, high)):
        if starts[t] < starts[t + 1]:
            box, axis = own.boxes[rank][t], flat.row_axis(own.whole.shapes[t])
            begin, row = box[axis][0], prod(shape_of(box[axis + 1 :]))
            a, b = max(low, starts[t]) - starts[t], min(high, starts[t + 1]) - starts[t]
            yield t, _Rows(starts[t], box).between(axis, begin + a // row, begin - (-b // row))


def _reads(theirs: Sharding, part: int, held: Sequence[tuple[int, _Rows]]) -> list[_Read]:
    """Returns what to decode of a part for these rows; neighbouring entries are one read."""
    reads: list[_Read] = []
    for t, rows in held:
        box, axis = theirs.boxes[part][t], flat.row_axis(theirs.whole.shapes[t])
        if (both := overlap(box, rows.box)) is None:
            continue
        source = _Rows(theirs.spans(part).offsets[t], box).between(axis, *both[axis])
        if not reads or reads[-1].high != source.low:
            reads.append(_Read(part, source.low, source.low, []))
        reads[-1].high = source.high
        reads[-1].copies.append((_View(source, both), _View(rows, both)))
    return reads
