"""Decides from the tensors' shapes how each of them is sent.

At every width, a thin tensor is *precise*: if it is rounded, it gets at least 8 bits. At a low-rank
width,

    a vector, or one of the smallest tensors    is rounded element by element
    a matrix, or a convolution's weight         is cut into tiles, each sent as two factors
    a large embedding table                     sends the rows that have changed most

A *width* is a number of bits per element, and a *body* is an encoded bucket. A low-rank *tile* is a
matrix, or some of its rows. A body stores its numbers in *blocks* of `BLOCK`, each with one scale.

All machines derive the same layout, so a body carries no description of itself. In a bucket the
rounded tensors come first, and equal tiles follow each other. So in a copy of the bucket's
matrices, a *stack* of tiles is one view, and one batched product serves all its layers.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate
from typing import NamedTuple

from torch import Tensor, nn

from thinwire.base.private_apis.torch import has_gradient_hooks
from thinwire.kernels.gradient_format import BLOCK, SCALE_BYTES, blocks_of, precise_span
from thinwire.sync.gradients.widths import DENSE_WIDTHS, FACTOR_BITS, LOW_RANK_WIDTHS

NUMBER_BITS = FACTOR_BITS + 8 * SCALE_BYTES / BLOCK
"""The bits that each number of a body takes on the link, with its share of the scales."""
DENSE_SHARE = 0.25
"""The smallest tensors, such as a new classifier, are rounded for up to this share of the bits."""
MAX_EXCESS = 1.5
"""A model reaches a width if its bodies exceed that width's budget by at most this factor."""
MIN_SIDE = 4
"""A thinner matrix is rounded, since even one pair of factors would take over a bit per element."""
MIN_SCALED_ROW = BLOCK // 4
"""Shorter rows share a weight in a body, as the elements of a vector do."""
PRECISE_SHARE = 0.25
"""Thin tensors are precise, from the smallest size up, for up to this share of all elements. In
most models they hold less than 1%. In a LoRA, they hold half, and twice the bits would count."""
MAX_ALIGNED_ROWS = 1 << 23
"""A matrix is rounded unless its row and block boundaries coincide within this many elements."""
TILE_ROWS = 1024
TILE_ENTRIES = 3072 * 768
"""A tile has at most `TILE_ROWS` rows, or more rows if it stays within `TILE_ENTRIES` elements.
That bounds its rank, and thereby the arithmetic per element. The parts of a matrix each repeat its
right factors, and so lose more than the whole."""
RANKS_PER_PRECISE_RANK = 8
"""This share of a tile's factors, the leading ones, is precise. They hold most of a gradient, so in
4 bits their rounding error would take the next step's rank, and add to Adam's second moment."""
MIN_TABLE_ROWS = 2100
"""A smaller embedding is treated as a matrix: it may embed positions, and a step uses them all."""


class TensorShape(NamedTuple):
    """A tensor, viewed as a matrix.

    Args:
        rows, columns: the dimensions of that matrix.
        is_table: whether the tensor is an embedding of which a step uses few rows.
        may_be_masked: whether a hook changes the gradient. It may set elements to 0, which
            low-rank factors would fill in.
        is_precise: whether the tensor gets at least `PRECISE_BITS` if it is rounded.
    """

    rows: int
    columns: int
    is_table: bool = False
    may_be_masked: bool = False
    is_precise: bool = False

    @staticmethod
    def of(shape: Sequence[int], is_table: bool = False) -> TensorShape:
        """Returns the squarest matrix that a tensor's axes can be merged into.

        Example:
            >>> TensorShape.of((256, 64, 3, 3))[:2], TensorShape.of((8, 512, 2048))[:2]
            ((256, 576), (4096, 2048))
        """
        splits = [
            (math.prod(shape[:axis]), math.prod(shape[axis:])) for axis in range(len(shape) + 1)
        ]
        rows, columns = max(splits, key=min)
        return TensorShape(rows, columns, is_table and rows >= MIN_TABLE_ROWS)

    @property
    def entries(self) -> int:
        """The number of elements in the tensor."""
        return self.rows * self.columns

    @property
    def is_thin(self) -> bool:
        """Whether a body has no scales for the tensor's rows and columns.

        Small elements then share their levels with large ones. They are rounded to 0 for many
        steps, and then sent at once, after which Adam hardly moves them.
        """
        return self.rows < MIN_SIDE or self.columns < MIN_SCALED_ROW

    @property
    def is_matrix(self) -> bool:
        """Whether the tensor can be sent in fewer bits than by rounding each element."""
        is_wide_enough = min(self.rows, self.columns) >= MIN_SIDE
        is_aligned = math.lcm(self.columns, BLOCK) <= MAX_ALIGNED_ROWS
        return is_wide_enough and is_aligned and not self.may_be_masked

    @property
    def alignment(self) -> int:
        """The tensor can be split between buckets at each multiple of this number of elements."""
        return math.lcm(self.columns, BLOCK) if self.is_matrix else BLOCK

    def span(self, bits: int) -> int:
        """Returns how many blocks of a body each block of the rounded tensor takes."""
        return precise_span(bits) if self.is_precise else 1


def shapes_of(params: Iterable[Tensor], modules: Iterable[nn.Module] = ()) -> list[TensorShape]:
    """Returns the shapes of `params`. `modules` is used to find the embedding tables."""
    layers = {layer for module in modules for layer in module.modules()}
    tables: set[int] = set()
    non_tables: set[int] = set()
    for layer in layers:
        is_embedding = isinstance(layer, nn.Embedding | nn.EmbeddingBag)
        (tables if is_embedding else non_tables).update(map(id, layer.parameters(recurse=False)))
    # A table that is tied to an output layer has a gradient in every row.
    untied = tables - non_tables
    shapes = [
        TensorShape.of(p.shape, id(p) in untied)._replace(may_be_masked=has_gradient_hooks(p))
        for p in params
    ]
    total = sum(shape.entries for shape in shapes)
    thin = [(shape.entries, shape.entries) for shape in shapes if shape.is_thin]
    max_precise = _largest_size_within(PRECISE_SHARE * total, thin)
    return [
        shape._replace(is_precise=shape.is_thin and shape.entries <= max_precise)
        for shape in shapes
    ]


def _largest_size_within(limit: float, tensors: Iterable[tuple[int, int]]) -> int:
    """Returns the largest size up to which all tensors together cost at most `limit`, or 0.

    Each tensor is given by its size and its cost.

    Example:
        >>> _largest_size_within(10, [(1, 4), (2, 4), (3, 1), (3, 2)])
        2
    """
    costs = Counter[int]()
    for size, cost in tensors:
        costs[size] += cost
    sizes = sorted(costs)
    totals = accumulate(costs[size] for size in sizes)
    return max((size for size, sum_ in zip(sizes, totals, strict=True) if sum_ <= limit), default=0)


def body_order(shapes: Sequence[TensorShape], tensors: Iterable[int]) -> list[int]:
    """Returns the indices of a bucket's tensors in the order of its body, for all widths."""
    return sorted(tensors, key=lambda n: (shapes[n].is_matrix, shapes[n].entries, shapes[n]))


class Budget(NamedTuple):
    """How a model spends the bits of a width.

    Args:
        max_dense: matrices with at most this many elements are rounded element by element.
        bits: the bits for each element of the other matrices.
    """

    max_dense: int
    bits: float

    @staticmethod
    def of(shapes: Sequence[TensorShape], bits: float) -> Budget:
        """Returns the budget of a model with these tensors, for a low-rank width."""
        total = sum(shape.entries for shape in shapes)

        def numbers(shape: TensorShape) -> int:
            return shape.entries * shape.span(FACTOR_BITS)

        matrices = [shape for shape in shapes if shape.is_matrix]
        dense = sum(numbers(shape) for shape in shapes if not shape.is_matrix)
        # Round matrices, too, from the smallest size up, while `DENSE_SHARE` of the bits suffices.
        room = DENSE_SHARE * bits * total / NUMBER_BITS - dense
        max_dense = _largest_size_within(room, [(each.entries, numbers(each)) for each in matrices])
        dense += sum(numbers(shape) for shape in matrices if shape.entries <= max_dense)
        factored = sum(shape.entries for shape in matrices if shape.entries > max_dense)
        # A model with many vectors exceeds the width rather than starve its matrices of bits.
        for_matrices = max(bits * total - NUMBER_BITS * dense, (1 - DENSE_SHARE) * bits * total)
        return Budget(max_dense, min(1.0, for_matrices / max(1, factored)))

    def is_dense(self, shape: TensorShape) -> bool:
        """Returns whether a tensor is rounded element by element."""
        return not shape.is_matrix or shape.entries <= self.max_dense

    def kept(self, tile: TensorShape) -> int:
        """Returns the rank of a tile's factors, or the number of rows that a table sends."""
        # How many numbers the tile may send. Each rank of its factors takes rows + columns of them.
        numbers = self.bits * tile.entries / NUMBER_BITS
        if tile.is_table:
            # Each row also costs one number as its mark, so very short rows exceed the width.
            return max(1, round(max(numbers - tile.rows, numbers / 2) / tile.columns))
        affordable = int(numbers / (tile.rows + tile.columns))
        lower = max(1, affordable - (affordable + 1) // (RANKS_PER_PRECISE_RANK + 1))
        # The factors fill whole blocks, which matters for a small tile.
        stacks = (Stack(0, 1, 0, tile, rank) for rank in (lower + 1, lower))
        return min(stacks, key=lambda stack: abs(BLOCK * stack.tile_blocks - numbers)).kept


class Stack(NamedTuple):
    """Equal tiles at equal distances in a copy of a bucket's matrices.

    Args:
        start: the offset of the first tile.
        tiles: the number of tiles.
        stride: the distance from one tile to the next.
        shape: the shape of each tile.
        kept: see `Budget.kept`.
    """

    start: int
    tiles: int
    stride: int
    shape: TensorShape
    kept: int

    @property
    def tile_numbers(self) -> int:
        """How many numbers each tile sends."""
        rows, columns = self.shape.rows, self.shape.columns
        if self.shape.is_table:
            # A mark for each row says whether it is sent. The marks have blocks of their own, or a
            # large row would round them to 0.
            return BLOCK * blocks_of(rows) + self.kept * columns
        return self.kept * (rows + columns)

    @property
    def precise_blocks(self) -> int:
        """How many blocks at the start of each tile's numbers are precise."""
        ranks = 0 if self.shape.is_table else self.kept // RANKS_PER_PRECISE_RANK
        return ranks * (self.shape.rows + self.shape.columns) // BLOCK

    @property
    def tile_blocks(self) -> int:
        """The number of blocks that each tile takes in a body."""
        return blocks_of(self.tile_numbers) + self.precise_blocks * (precise_span(FACTOR_BITS) - 1)

    @property
    def blocks(self) -> int:
        """The number of blocks that all tiles take in a body."""
        return self.tiles * self.tile_blocks

    @property
    def stop(self) -> int:
        """The offset at which the last tile ends."""
        return self.start + (self.tiles - 1) * self.stride + self.shape.entries


class BucketLayout(NamedTuple):
    """The layout of a bucket's body: the blocks of the rounded tensors, followed by the stacks.

    Args:
        dense: the blocks that are rounded element by element.
        stacks: the tiles of all other tensors.
    """

    dense: range
    stacks: tuple[Stack, ...]

    @staticmethod
    def of(shapes: Sequence[TensorShape], budget: Budget) -> BucketLayout:
        """Returns the layout of some tensors that are in `body_order`."""
        rounded = filter(budget.is_dense, shapes)
        dense_blocks = sum(blocks_of(shape.entries) * shape.span(FACTOR_BITS) for shape in rounded)
        stacks: list[Stack] = []
        start = 0
        for shape in (shape for shape in shapes if not budget.is_dense(shape)):
            _add_matrix(stacks, start, shape, budget)
            start += BLOCK * blocks_of(shape.entries)
        return BucketLayout(range(dense_blocks), tuple(stacks))

    @property
    def blocks(self) -> int:
        """The number of blocks in a body."""
        return len(self.dense) + sum(stack.blocks for stack in self.stacks)

    def tile_ends(self) -> Iterator[int]:
        """Yields the block of a body at which each tile ends."""
        for first, stack in self._with_first_blocks():
            yield from range(first + stack.tile_blocks, first + stack.blocks + 1, stack.tile_blocks)

    def shard(self, blocks: range) -> BucketLayout:
        """Returns the layout of some blocks of a body. `blocks` must not divide a tile."""
        stacks = []
        for first, stack in self._with_first_blocks():
            begin = max(0, blocks.start - first) // stack.tile_blocks
            end = min(stack.blocks, blocks.stop - first) // stack.tile_blocks
            if begin < end:
                start = stack.start + begin * stack.stride
                stacks.append(stack._replace(start=start, tiles=end - begin))
        return BucketLayout(self.dense[blocks.start : blocks.stop], tuple(stacks))

    def _with_first_blocks(self) -> Iterator[tuple[int, Stack]]:
        firsts = accumulate((stack.blocks for stack in self.stacks), initial=len(self.dense))
        return zip(firsts, self.stacks, strict=False)


def _add_matrix(stacks: list[Stack], start: int, shape: TensorShape, budget: Budget) -> None:
    """Appends a matrix's tiles to the last stack if they fit it, or else to new stacks."""
    # A table is not cut further than into buckets, since its rows are not used evenly.
    max_rows = shape.rows if shape.is_table else max(TILE_ROWS, TILE_ENTRIES // shape.columns)
    tile_rows = _rows_of_tile(shape.rows, max_rows)
    for row in range(0, shape.rows, tile_rows):
        tile = shape._replace(rows=min(tile_rows, shape.rows - row))
        offset = start + row * shape.columns
        last = stacks[-1] if stacks and stacks[-1].shape == tile else None
        if last is not None and last.tiles == 1:  # The second tile sets the stack's stride.
            stacks[-1] = last._replace(tiles=2, stride=offset - last.start)
        elif last is not None and offset == last.start + last.tiles * last.stride:
            stacks[-1] = last._replace(tiles=last.tiles + 1)
        else:
            stacks.append(Stack(offset, 1, tile.entries, tile, budget.kept(tile)))


def _rows_of_tile(rows: int, max_rows: int) -> int:
    """Returns the rows per tile: a divisor of `rows` near `max_rows`, if any, for equal tiles."""
    fewest = -(-rows // max_rows)
    tiles = next((count for count in range(fewest, 2 * fewest) if rows % count == 0), fewest)
    return -(-rows // tiles)


def fewest_bits(shapes: Sequence[TensorShape]) -> float:
    """Returns the narrowest width that a model reaches. Vectors and thin matrices limit that.

    Example:
        >>> fewest_bits([TensorShape(512, 512)]), fewest_bits([TensorShape(1, 512)])
        (0.25, 2)
    """
    reached = (bits for bits in LOW_RANK_WIDTHS if planned_bits(shapes, bits) <= MAX_EXCESS * bits)
    return min(reached, default=min(DENSE_WIDTHS))


def planned_bits(shapes: Sequence[TensorShape], bits: float) -> float:
    """Returns an upper bound on the bits per element that a model takes at a low-rank width."""
    ordered = [shapes[index] for index in body_order(shapes, range(len(shapes)))]
    blocks = BucketLayout.of(ordered, Budget.of(shapes, bits)).blocks
    return NUMBER_BITS * blocks / max(1, sum(blocks_of(shape.entries) for shape in shapes))
