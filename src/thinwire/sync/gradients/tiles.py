"""Compresses a stack of tiles: matrices become two factors, and tables their changed rows.

A *tile* is a matrix or some of its rows, and a `Stack` is several tiles of one shape. A *table* is
an embedding. u is the gradient plus the residual, a *body* is an encoded bucket, and a *block* is
`BLOCK` consecutive elements. `LowRankCodec` is the caller, and rounds the numbers for the link.

Both classes write the numbers that a tile sends, and turn such numbers into matrices again. Only
`write` must give the same bits on every processor. Nothing here waits for a device.
"""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor
from torch.linalg import cholesky_ex, solve_triangular, vector_norm

from thinwire.base import host
from thinwire.base.private_apis.torch import cpu_has_bfloat16
from thinwire.base.text import first_sentence
from thinwire.base.warning import warn_once
from thinwire.kernels.gradient_format import BLOCK, blocks_of
from thinwire.kernels.polar import round_for_exact_products
from thinwire.sync.gradients.layout import Stack

POWER_ITERATIONS = 2
MAX_CHEAP_RANK = 16
"""Up to this rank, a tile gets an extra iteration: it is cheap, and low ranks miss the most."""
WEIGHT_FLOOR = 1 / 8
"""This share of the mean weight is added to each weight, so that no row's noise is magnified."""
RIDGE = 1e-4
"""The diagonal of a Gram matrix grows by this share, since its vectors may be dependent."""
TINY = 1e-30
MAX_FACTOR = 2.0**50
"""No valid factor is larger. The factors of a damaged body are clamped, and so stay finite."""
MIN_ROW_SHARE = 1 / 16
"""A table's row is sent only if its root mean square is at least this multiple of a typical block's
largest element in the step's gradient. Smaller rows hold only what rounding has left over."""


DecodedTiles = tuple[Tensor, ...]
"""What one body holds of a stack: two factors, or the indices of some rows and those rows."""


class MatrixCopy(NamedTuple):
    """A float32 copy of a bucket's matrices, or of some of their blocks.

    Args:
        numbers: the elements, in the order of `Stack.start`.
        by_block: a number for each block. In a copy of u, it is the largest magnitude of this
            step's gradient. In a decoded body, it is an int32: 0 if the block is not written.
        start: the offset of the first element among all matrices.
    """

    numbers: Tensor
    by_block: Tensor
    start: int = 0

    def view(self, stack: Stack) -> Tensor:
        """Returns a stack's tiles as (tiles, rows, columns)."""
        rows, columns = stack.shape.rows, stack.shape.columns
        offset = int(self.numbers.storage_offset()) + stack.start - self.start
        strides = stack.stride, columns, 1
        return self.numbers.as_strided((stack.tiles, rows, columns), strides, offset)

    def copy_stack(self, source: MatrixCopy, stack: Stack) -> None:
        """Copies a stack from another decoded body, and writes all its blocks."""
        self.view(stack).copy_(source.view(stack))
        if stack.shape.is_table:
            # The blocks that `source` has not written hold garbage, and stand for zeros.
            marks = source.blocks_of_tables(stack)
            offset = int(self.numbers.storage_offset()) + stack.start - self.start
            blocks = self.numbers.as_strided(
                (*marks.shape, BLOCK), (stack.stride, BLOCK, 1), offset
            )
            blocks.masked_fill_(marks.eq(0)[:, :, None], 0.0)
            self.blocks_of_tables(stack).fill_(1)

    def blocks_of_tables(self, stack: Stack) -> Tensor:
        """Returns a (tiles, blocks) view of `by_block`. Each table begins a new block."""
        offset = int(self.by_block.storage_offset()) + (stack.start - self.start) // BLOCK
        shape = stack.tiles, blocks_of(stack.shape.entries)
        return self.by_block.as_strided(shape, (stack.stride // BLOCK, 1), offset)


class FactoredTiles:
    """Sends each matrix of a stack as the two factors of a low-rank approximation.

        x = u / sqrt(row weights * column weights)
        P = an orthonormal basis near x's leading left singular vectors, by power iterations
        Q = P^T x
        u ~ (P * sqrt(row weights))^T (Q * sqrt(column weights))

    Adam divides each element by its recent magnitude, so errors count relative to the weights,
    which follow the magnitudes in u. A tile's numbers are a matrix of shape (rank, rows + columns),
    and are rounded as one. So each pair of vectors has its own scales. If it shared them with the
    leading pair, the weaker pairs would be rounded toward zero, and arrive late.

    On a GPU, most operations here take less time than their launch. So x is never formed: the
    iterations hold P and Q divided by the roots of their weights, which saves operations.

    Source: PowerSGD (arXiv 1905.13727).
    Differs: each machine factors its own matrix, the factors are quantized, rows and columns are
    scaled, and the iterations start from new random numbers in each step.
    """

    def __init__(self, stack: Stack) -> None:
        self.stack = stack
        self._sides = [stack.shape.rows, stack.shape.columns]

    def encode(self, u: MatrixCopy, numbers: Tensor, random: torch.Generator) -> None:
        """Writes the factors of the tiles in `u` into (tiles, tile_numbers)."""
        matrices = _for_products(u.view(self.stack))
        row_weights, column_weights = _weights(matrices)

        def times(vectors: Tensor, other: Tensor) -> Tensor:
            return torch.bmm(vectors.to(other.dtype), other).float()

        def basis_from(Q: Tensor) -> Tensor:
            return _orthonormal(times(Q, matrices.mT), row_weights)

        shape = self.stack.kept, self.stack.shape.columns
        noise = torch.randn(shape, generator=random, dtype=torch.float32, device=matrices.device)
        P = basis_from(noise * column_weights.rsqrt())
        extra_iterations = 1 if self.stack.kept <= MAX_CHEAP_RANK else 0
        for _ in range(POWER_ITERATIONS + extra_iterations - 1):
            P = basis_from(times(P, matrices).div_(column_weights))
        right = times(P, matrices)
        left = P.mul_(row_weights)
        # Both factors get the same magnitude, since a block of the body may span them.
        balance = _largest(right).div_(_largest(left)).sqrt_()
        left_numbers, right_numbers = torch.split(self._as_factors(numbers), self._sides, -1)
        torch.mul(left, balance, out=left_numbers)
        torch.div(right, balance, out=right_numbers)

    def decode(self, numbers: Tensor) -> list[DecodedTiles]:
        """Returns each body's two factors, rounded so that their product is exact.

        Args:
            numbers: (bodies, tiles, tile_numbers), which is overwritten.
        """
        factors = self._as_factors(numbers).clamp_(-MAX_FACTOR, MAX_FACTOR)
        round_for_exact_products(factors, along=-2)
        return list(zip(*torch.split(factors, self._sides, -1), strict=True))

    def add(self, decoded: DecodedTiles, u: MatrixCopy, sign: int) -> None:
        """Adds one body's matrices to the tiles in `u`, or subtracts them."""
        P, Q = decoded
        u.view(self.stack).baddbmm_(P.mT, Q, alpha=sign)

    def write(self, decoded: DecodedTiles, u: MatrixCopy) -> None:
        """Overwrites the tiles in `u` with those matrices."""
        P, Q = decoded
        torch.bmm(P.mT, Q, out=u.view(self.stack))

    def _as_factors(self, numbers: Tensor) -> Tensor:
        return torch.unflatten(numbers, -1, (self.stack.kept, -1))


class TableRows:
    """Sends the largest rows of each embedding table. See `FactoredTiles` for the methods.

    A table's numbers are a mark for each row, followed by the marked rows in order. A marked row
    that is not worth sending consists of zeros, which the link leaves out.
    """

    def __init__(self, stack: Stack) -> None:
        self.stack = stack

    def encode(self, u: MatrixCopy, numbers: Tensor, random: torch.Generator) -> None:
        tables = u.view(self.stack)
        marks, rows = self._marks_and_rows(numbers)
        norms = vector_norm(tables, dim=2)
        # A NaN counts as the largest norm, so an overflow is always sent.
        indices = norms.topk(self.stack.kept, sorted=False).indices.sort().values
        marks.scatter_(1, indices, 1.0)
        torch.gather(tables, 1, indices[:, :, None].expand_as(rows), out=rows)
        # A row's norm is its root mean square times sqrt(columns).
        least = self._typical_peak(u).mul_(MIN_ROW_SHARE * self.stack.shape.columns**0.5)
        rows.masked_fill_((norms.gather(1, indices) < least)[:, :, None], 0.0)

    def decode(self, numbers: Tensor) -> list[DecodedTiles]:
        """Returns the indices of each body's sent rows, and those rows."""
        marks, rows = self._marks_and_rows(numbers)
        # A stable sort puts the marked rows first, in order. Unlike `nonzero`, it needs no sync.
        indices = marks.eq(0).byte().argsort(stable=True)[..., : self.stack.kept]
        return list(zip(indices, rows, strict=True))

    def add(self, decoded: DecodedTiles, u: MatrixCopy, sign: int) -> None:
        indices, rows = decoded
        tables = u.view(self.stack)
        places = indices[:, :, None].expand_as(rows)
        tables.scatter_(1, places, tables.gather(1, places).add_(rows, alpha=sign))

    def write(self, decoded: DecodedTiles, u: MatrixCopy) -> None:
        """Writes only the blocks that hold a sent row, and marks all others as zeros."""
        stack = self.stack
        indices, rows = decoded
        marks = u.blocks_of_tables(stack).zero_()
        # The blocks that each sent row may touch: one more than it fills, as it may be unaligned.
        steps = torch.arange(blocks_of(stack.shape.columns) + 1, device=indices.device)
        firsts = indices[:, :, None] * stack.shape.columns // BLOCK
        blocks = (firsts + steps).flatten(1).clamp_(max=marks.shape[1] - 1)
        marks.scatter_(1, blocks, 1)
        tiles = torch.arange(stack.tiles, device=indices.device)[:, None]
        blocks += (stack.start - u.start + tiles * stack.stride) // BLOCK
        u.numbers.view(-1, BLOCK).index_fill_(0, blocks.ravel(), 0.0)
        u.view(stack)[tiles, indices] = rows

    def _typical_peak(self, u: MatrixCopy) -> Tensor:
        """Returns (tiles, 1): the geometric mean over the blocks that have a gradient, or NaN."""
        peaks = u.blocks_of_tables(self.stack)
        is_used = peaks > 0
        logarithms = peaks.where(is_used, 1).log_().sum(1, keepdim=True)
        return logarithms.div_(is_used.sum(1, keepdim=True)).exp_()

    def _marks_and_rows(self, numbers: Tensor) -> tuple[Tensor, Tensor]:
        stack = self.stack
        rows = numbers[..., -stack.kept * stack.shape.columns :]
        return numbers[..., : stack.shape.rows], torch.unflatten(rows, -1, (stack.kept, -1))


def _for_products(matrices: Tensor) -> Tensor:
    """Returns the matrices in bfloat16 on a CPU that multiplies those several times as fast."""
    if not (matrices.is_cpu and cpu_has_bfloat16()):
        return matrices
    return _empty_like(matrices, torch.bfloat16).copy_(matrices)


def _empty_like(matrices: Tensor, dtype: torch.dtype) -> Tensor:
    return host.scratch(matrices.numel(), dtype, matrices.device).view(matrices.shape)


def _weights(matrices: Tensor) -> tuple[Tensor, Tensor]:
    """Returns the weights of the rows and of the columns, each as (tiles, 1, n).

    Both are sums of magnitudes, so x has a norm near 1 for any u, and no product overflows. One
    step only estimates what Adam will divide by, so x follows the weights halfway: by their roots.
    """

    def mean_of(sums: Tensor) -> Tensor:
        return sums.mean(2, keepdim=True).clamp_(min=TINY)

    magnitudes = torch.abs(matrices, out=_empty_like(matrices, matrices.dtype))
    rows = magnitudes.sum(2)[:, None].float()
    mean_row = mean_of(rows)
    rows.add_(mean_row, alpha=WEIGHT_FLOOR)
    columns = torch.bmm((mean_row / rows).to(matrices.dtype), magnitudes).float()
    return rows, columns.add_(mean_of(columns), alpha=WEIGHT_FLOOR)


def _largest(vectors: Tensor) -> Tensor:
    """Returns the largest magnitude in each row. Unlike a norm, it cannot overflow or underflow."""
    return vectors.abs().amax(2, keepdim=True).clamp_(min=TINY)


def _orthonormal(vectors: Tensor, weights: Tensor) -> Tensor:
    """Returns B / sqrt(weights), for an orthonormal basis B of each tile's vectors / sqrt(weights).

    This is a Cholesky QR, since torch's own QR loops over a batch.
    """
    weighted = vectors / weights
    gram = torch.bmm(weighted, vectors.mT)
    gram.diagonal(dim1=1, dim2=2).mul_(1 + RIDGE).add_(TINY)
    try:
        basis: Tensor = solve_triangular(cholesky_ex(gram).L, weighted, upper=False)
    except RuntimeError as error:
        # cuSOLVER starts in each new thread, with memory that torch's cache may have taken by then.
        if gram.is_cpu:
            raise
        warn_once(
            "slow-kernels",
            f"a Cholesky factorization fails on {gram.device}, so the host computes it, which is "
            f"slower: {first_sentence(error)}",
        )
        lower = cholesky_ex(host.to_cpu(gram)).L
        near = solve_triangular(lower, host.to_cpu(weighted), upper=False)
        basis = host.to_device(near, vectors.device)
    return basis
