"""Divides a gradient into buckets, as DDP does, and each bucket into shards for the link."""

from __future__ import annotations

from collections.abc import Sequence

from thinwire.kernels.gradient_format import BLOCK, blocks_of

MAX_BUCKETS = 8
"""A gradient has about this many buckets, unless they would exceed `MAX_BUCKET`."""
MIN_BUCKET = 1 << 16
"""The minimum number of elements in a bucket. A smaller one costs more in calls than it saves."""
MAX_BUCKET = 15_000_000
"""The maximum number of elements in a bucket. At 4 bits or more, its body then just fits a block
of pinned memory, whose size is a power of two."""


def split_into_buckets(
    sizes: Sequence[int], least: int = MIN_BUCKET, most: int = MAX_BUCKET
) -> list[range]:
    """Returns the indices of each bucket's tensors, given the number of elements of each tensor.

    A tensor with more than `most` elements gets a bucket of its own, which `pieces_of` divides.

    Example:
        >>> split_into_buckets([900, 10, 50, 50, 100, 30], least=100)
        [range(0, 1), range(1, 6)]
        >>> split_into_buckets([10, 900, 50, 50, 100, 30], least=100, most=150)
        [range(0, 1), range(1, 2), range(2, 4), range(4, 6)]
    """
    remaining = sum(sizes)
    target_size = max(least, remaining / MAX_BUCKETS)
    buckets = []
    first = bucket_size = 0
    for index, size in enumerate(sizes):
        is_full = bucket_size >= target_size and remaining >= target_size / 2
        if bucket_size and size and (is_full or bucket_size + size > most):
            buckets.append(range(first, index))
            first = index
            bucket_size = 0
        bucket_size += size
        remaining -= size
    return [*buckets, range(first, len(sizes))]


def pieces_of(span: slice, most: int = MAX_BUCKET, unit: int = BLOCK) -> list[slice]:
    """Divides a span into equal pieces of at most about `most` elements, at multiples of `unit`.

    Example:
        >>> pieces_of(slice(128, 768), most=300)
        [slice(128, 256, None), slice(256, 512, None), slice(512, 768, None)]
    """
    units = -((span.start - span.stop) // unit)
    count = max(1, min(units, -(-unit * units // most)))
    ends = [span.start + unit * (units * piece // count) for piece in range(1, count)]
    return list(map(slice, [span.start, *ends], [*ends, span.stop]))


def owner_shards(entries: int, owners: Sequence[int]) -> dict[int, range]:
    """Returns the blocks of a bucket that each owner sums; a tiny bucket has fewer owners.

    Example:
        >>> owner_shards(5 * 128, [0, 3])
        {0: range(0, 2), 3: range(2, 5)}
    """
    ends = [blocks_of(entries) * (index + 1) // len(owners) for index in range(len(owners))]
    shards = zip(owners, map(range, [0, *ends], ends), strict=True)
    return {owner: blocks for owner, blocks in shards if blocks}
