"""Divides a gradient into buckets, as DDP does, and each bucket into shards for the link.

A *body* is an encoded bucket, measured in *blocks* of 128 elements. A *shard* is a range of its
blocks, which one machine, the shard's *owner*, sums for all.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from itertools import chain, pairwise
from typing import NamedTuple

from torch import Tensor, nn

from thinwire.sync.gradients.layout import TensorShape, body_order

MAX_BUCKETS = 8
"""A gradient has about this many buckets, unless they would exceed `MAX_BUCKET`."""
NEARLY_FULL = 0.9
"""A bucket that is so near its target size takes no further layer, which could double it."""
MIN_BUCKET = 1 << 16
"""The minimum number of elements in a bucket. A smaller one costs more in calls than it saves."""
MAX_BUCKET = 15_000_000
"""The maximum number of elements in a bucket. At 4 bits or more, its body then just fits a block
of pinned memory, whose size is a power of two."""


class Piece(NamedTuple):
    """A tensor in a bucket, or a part of a tensor that is larger than a bucket.

    Args:
        tensor: the tensor's index.
        span: the piece's elements in the flattened tensor.
        shape: those elements as a matrix.
    """

    tensor: int
    span: slice
    shape: TensorShape


def partition(
    shapes: Sequence[TensorShape], least: int = MIN_BUCKET, most: int = MAX_BUCKET
) -> list[tuple[range, list[Piece]]]:
    """Returns the indices of each bucket's tensors, and its pieces in the order of its body.

    `least` and `most` bound a bucket's elements. A larger tensor gets one bucket for each piece.
    An empty tensor has no piece, and tensors that are all empty have no bucket.
    """
    buckets = []
    for tensors in split_into_buckets(shapes, least, most):
        filled = [index for index in body_order(shapes, tensors) if shapes[index].entries]
        if len(filled) == 1:
            buckets += [
                (tensors, [piece]) for piece in pieces_of(filled[0], shapes[filled[0]], most)
            ]
        elif filled:
            pieces = [
                Piece(index, slice(0, shapes[index].entries), shapes[index]) for index in filled
            ]
            buckets.append((tensors, pieces))
    return buckets


def partition_in_order(
    shapes: Sequence[TensorShape], order: Sequence[int], least: int, most: int
) -> list[tuple[list[int], list[Piece]]]:
    """Like `partition`, with buckets of tensors that follow each other in `order`."""
    return [
        ([order[n] for n in tensors], [each._replace(tensor=order[each.tensor]) for each in pieces])
        for tensors, pieces in partition([shapes[index] for index in order], least, most)
    ]


def model_order(params: Sequence[Tensor], modules: Iterable[nn.Module]) -> list[int]:
    """Returns the indices of `params` in the order in which their modules list them.

    Gradients arrive in about the reverse of that order. An optimizer may list all biases last, as
    a `Trainer`'s does, and their bucket would then wait for the end of the backward pass.
    """
    indices = {id(p): index for index, p in enumerate(params)}
    by_module = [[indices[id(p)] for p in m.parameters() if id(p) in indices] for m in modules]
    # Machines may have found their modules in different orders. A larger one may contain another.
    by_module.sort(key=lambda own: (min(own, default=0), -len(own), own))
    return [*dict.fromkeys(chain(*by_module, range(len(params))))]


def split_into_buckets(
    shapes: Sequence[TensorShape], least: int = MIN_BUCKET, most: int = MAX_BUCKET
) -> list[range]:
    """Returns the indices of each bucket's tensors.

    A tensor with more than `most` elements gets a bucket of its own, which `pieces_of` divides.

    Example:
        >>> weight, bias = TensorShape(10, 10), TensorShape(1, 10)
        >>> split_into_buckets([weight, bias, weight, bias, bias], least=100)
        [range(0, 2), range(2, 5)]
        >>> split_into_buckets([bias, TensorShape(30, 30), weight, bias], least=100, most=150)
        [range(0, 1), range(1, 2), range(2, 4)]
    """
    remaining = sum(shape.entries for shape in shapes)
    target_size = max(least, NEARLY_FULL * remaining / MAX_BUCKETS)
    buckets = []
    first = bucket_size = 0
    for index, shape in enumerate(shapes):
        size = shape.entries
        # A bias gets its gradient together with the weight before it. In the next bucket, it
        # would hold that bucket back for the backward pass of a whole layer.
        is_bias = min(shape.rows, shape.columns) == 1 and size < least
        # A small remainder joins the last bucket, instead of getting its own.
        is_full = bucket_size >= target_size and remaining >= target_size / 2
        if bucket_size and size and ((is_full and not is_bias) or bucket_size + size > most):
            buckets.append(range(first, index))
            first = index
            bucket_size = 0
        bucket_size += size
        remaining -= size
    return [*buckets, range(first, len(shapes))]


def pieces_of(tensor: int, shape: TensorShape, most: int = MAX_BUCKET) -> list[Piece]:
    """Divides a tensor into equal pieces of at most about `most` elements; a matrix between rows.

    Example:
        >>> [piece.shape.rows for piece in pieces_of(0, TensorShape(10, 64), most=300)]
        [2, 4, 4]
    """
    # Pieces consist of whole units. `-(-a // b)` divides and rounds up.
    unit = shape.alignment
    units = -(-shape.entries // unit)
    count = min(units, -(-unit * units // most))
    if shape.entries <= most or count == 1:
        return [Piece(tensor, slice(0, shape.entries), shape)]
    starts = [unit * (units * piece // count) for piece in range(count)]

    def shape_of(entries: int) -> TensorShape:
        if shape.is_matrix:
            return shape._replace(rows=entries // shape.columns)
        return TensorShape(1, entries, is_precise=shape.is_precise)

    spans = pairwise([*starts, shape.entries])
    return [Piece(tensor, slice(start, stop), shape_of(stop - start)) for start, stop in spans]


def assign_shards(cuts: Sequence[int], loads: dict[int, int]) -> dict[int, range]:
    """Returns the blocks of a body that each owner sums; a small body has fewer owners.

    Args:
        cuts: the blocks at which the body can be divided, in order and with both its ends.
        loads: the number of blocks that each owner has in earlier buckets. It is updated in place.

    Example:
        >>> assign_shards([0, 32, 64, 80], {0: 0, 3: 0})
        {0: range(0, 32), 3: range(32, 80)}
    """
    shards = {}
    owners = sorted(loads, key=lambda owner: (loads[owner], owner))
    start = 0
    for index, owner in enumerate(owners):
        if start == cuts[-1]:
            break
        waiting = owners[index:]
        even_load = (sum(map(loads.__getitem__, waiting)) + cuts[-1] - start) / len(waiting)
        target = start + even_load - loads[owner]
        # Stop at the cut nearest to `target`, but no earlier than at the first cut after `start`.
        first = bisect_right(cuts, start)
        above = bisect_left(cuts, target, first, len(cuts) - 1)
        below = max(first, above - 1)
        stop = cuts[below] if target - cuts[below] <= cuts[above] - target else cuts[above]
        shards[owner] = range(start, stop)
        loads[owner] += stop - start
        start = stop
    return shards
