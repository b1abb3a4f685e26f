"""Identifies hidden matrices, whose updates are orthogonalized.

A hidden matrix is a weight matrix that is neither an embedding nor narrow.
"""

from __future__ import annotations

from fnmatch import fnmatchcase
from functools import lru_cache
from math import prod

from torch import Tensor

from thinwire.base.flat import Spans, unwrapped_name

MIN_SIDE = 32
MAX_ASPECT_RATIO = 16
"""A matrix beyond either limit is narrow, as most adapters and heads are."""
TILE = 1024
"""Matrices are orthogonalized in tiles of at most this many rows, and 4 times as many columns."""


@lru_cache(maxsize=16)
def hidden_in(
    spans: Spans, plain: tuple[str, ...] = (), convolutions: frozenset[int] = frozenset()
) -> tuple[bool, ...]:
    """Returns for each tensor whether it is a hidden matrix, or a stack of them.

    Args:
        spans: the tensors' names and shapes.
        plain: name patterns of tensors that are not hidden matrices, such as embeddings.
        convolutions: the indices of convolution kernels.
    """

    def is_hidden(t: int) -> bool:
        if not spans.sizes[t] or is_plain(spans, t, plain):
            return False
        return is_stack(spans.shapes[t], t in convolutions) or not is_narrow(spans, t)

    return tuple(map(is_hidden, range(len(spans.names))))


def is_stack(shape: tuple[int, ...], convolution: bool) -> bool:
    """Returns whether a tensor holds several hidden matrices, one for each of its leading indices.

    Example:
        >>> is_stack((8, 256, 64), convolution=False), is_stack((1, 197, 768), convolution=False)
        (True, False)
    """
    return not convolution and prod(shape[:-2]) > 1 and not _are_narrow(*shape[-2:])


def split_into_tiles(matrices: Tensor, tile: int = TILE) -> list[Tensor]:
    """Splits (..., r, c) into views of at most `tile` by 4 `tile` elements, short side first."""
    wide = matrices if matrices.shape[-2] <= matrices.shape[-1] else matrices.mT
    row_tiles, column_tiles = -(-wide.shape[-2] // tile), -(-wide.shape[-1] // (4 * tile))
    return [
        view
        for rows in wide.tensor_split(row_tiles, -2)
        for view in rows.tensor_split(column_tiles, -1)
    ]


def is_plain(spans: Spans, t: int, plain: tuple[str, ...]) -> bool:
    """Returns whether a tensor is a vector, or has a name that matches one of these patterns."""
    name = unwrapped_name(spans.names[t])
    return len(spans.shapes[t]) < 2 or any(fnmatchcase(name, pattern) for pattern in plain)


def is_narrow(spans: Spans, t: int) -> bool:
    """Returns whether a matrix is too narrow to be orthogonalized."""
    # For a shard, count the rows of the whole tensor.
    columns = spans.sizes[t] // spans.shapes[t][0]
    rows = (spans.shares[t][2] if spans.shares else spans.sizes[t]) // columns
    return _are_narrow(rows, columns)


def _are_narrow(rows: int, columns: int) -> bool:
    return min(rows, columns) < MIN_SIDE or max(rows, columns) > MAX_ASPECT_RATIO * min(
        rows, columns
    )
