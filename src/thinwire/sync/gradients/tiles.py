"""Compresses stacks of tiles: matrices become two factors, and tables their changed rows.

A *tile* is a matrix or some of its rows, and a `Stack` is several tiles of one shape. A *table* is
an embedding. u is the gradient plus the residual, a *body* is an encoded bucket, and a *block* is
`BLOCK` consecutive elements. `LowRankCodec` is the caller, and rounds the numbers for the link.

`FactoredTiles` and `TableRows` write the numbers that tiles send. They decode such numbers into
`Factors` and `Rows`, which become matrices again. Only that must give the same bits on every
processor. Nothing here waits for a device.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate, pairwise, repeat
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
MAX_SCRATCH_SHARE = 1.6
"""A batch's padded vectors take at most this multiple of the matrices' float32 copy. Together with
that copy and the body's numbers, they then stay within `SCRATCH_BYTES` of common/memory.py."""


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


class Factors(NamedTuple):
    """What one body holds of a stack of matrices: two factors, each (tiles, rank, n)."""

    stack: Stack
    left: Tensor
    right: Tensor

    def add(self, u: MatrixCopy, sign: int) -> None:
        """Adds the matrices to their tiles in `u`, or subtracts them."""
        u.view(self.stack).baddbmm_(self.left.mT, self.right, alpha=sign)

    def write(self, u: MatrixCopy) -> None:
        """Overwrites the tiles in `u` with the matrices."""
        torch.bmm(self.left.mT, self.right, out=u.view(self.stack))


class Rows(NamedTuple):
    """What one body holds of a stack of tables: the indices of some rows, and those rows."""

    stack: Stack
    indices: Tensor
    rows: Tensor

    def add(self, u: MatrixCopy, sign: int) -> None:
        """Adds the rows to their tables in `u`, or subtracts them."""
        tables = u.view(self.stack)
        places = self.indices[:, :, None].expand_as(self.rows)
        tables.scatter_(1, places, tables.gather(1, places).add_(self.rows, alpha=sign))

    def write(self, u: MatrixCopy) -> None:
        """Writes only the blocks that hold a sent row, and marks all others as zeros."""
        stack, indices, rows = self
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


DecodedTiles = Factors | Rows


class FactoredTiles:
    """Sends each matrix of a *batch* of stacks as the two factors of a low-rank approximation.

        x = u / sqrt(row weights * column weights)
        P = an orthonormal basis near x's leading left singular vectors, by power iterations
        Q = P^T x
        u ~ (P * sqrt(row weights))^T (Q * sqrt(column weights))

    Adam divides each element by its recent magnitude, so errors count relative to the weights,
    which follow the magnitudes in u. A tile's numbers are a matrix of shape (rank, rows + columns),
    and are rounded as one. So each pair of vectors has its own scales. If it shared them with the
    leading pair, the weaker pairs would be rounded toward zero, and arrive late.

    On a GPU, most operations here take less time than their launch. So x is never formed: the
    iterations hold P and Q divided by the roots of their weights, which saves operations. And the
    vectors of all stacks are padded with zeros to one shape, so that they share all operations
    but those on the matrices. Zeros stay zeros, and change no tile's factors.

    Source: PowerSGD (arXiv 1905.13727).
    Differs: each machine factors its own matrix, the factors are quantized, rows and columns are
    scaled, and the iterations start from new random numbers in each step.

    Args:
        stacks: follow each other in a body, and take the same number of iterations.

    Attributes:
        blocks: the number of blocks that they take in a body.
        noise_entries: the number of random numbers from which their iterations start.
        scratch_entries: about the most float32 elements that their padded vectors take at once.
    """

    def __init__(self, stacks: Sequence[Stack]) -> None:
        self.stacks = stacks
        self.blocks = sum(stack.blocks for stack in stacks)
        starts = [*accumulate((stack.tiles for stack in stacks), initial=0)]
        self._spans = [slice(*span) for span in pairwise(starts)]
        self._tiles = starts[-1]
        self._rank = max(stack.kept for stack in stacks)
        self._rows = [stack.shape.rows for stack in stacks]
        self._columns = [stack.shape.columns for stack in stacks]
        self.noise_entries = self._rank * max(self._columns)
        # The iterations hold three copies of the left vectors, or two of the right ones.
        lengths = 3 * max(self._rows) + 2 * max(self._columns)
        self.scratch_entries = self._tiles * self._rank * lengths

    def encode(self, u: MatrixCopy, numbers: Tensor, noise: Tensor) -> None:
        """Writes the factors of the tiles in `u` into (BLOCK * blocks,) zeros.

        `noise` has `noise_entries` normal random numbers.
        """
        matrices = [_for_products(u.view(stack)) for stack in self.stacks]
        left, right = self._factorize(matrices, noise)
        # Both factors get the same magnitude, since a block of the body may span them.
        balances = _largest(right).div_(_largest(left)).sqrt_()
        for stack, factors, P, Q, balance in zip(
            self.stacks,
            self._factors(numbers),
            self._unpadded(left, self._rows),
            self._unpadded(right, self._columns),
            self._unpadded(balances),
            strict=True,
        ):
            left_numbers, right_numbers = _sides(factors, stack)
            torch.mul(P, balance, out=left_numbers)
            torch.div(Q, balance, out=right_numbers)

    def decode(self, numbers: Tensor) -> list[list[DecodedTiles]]:
        """Returns, for each stack, each body's factors, rounded so that their product is exact.

        Args:
            numbers: (bodies, BLOCK * blocks), which is overwritten.
        """
        factors = self._factors(numbers.clamp_(-MAX_FACTOR, MAX_FACTOR))
        round_for_exact_products(factors)
        return [
            [Factors(stack, *_sides(each, stack)) for each in by_body.unbind()]
            for stack, by_body in zip(self.stacks, factors, strict=True)
        ]

    def _factorize(self, matrices: Sequence[Tensor], noise: Tensor) -> tuple[Tensor, Tensor]:
        """Returns the left and the right factors of all tiles, each as padded (tiles, rank, n)."""
        device = matrices[0].device
        transposed = [each.mT for each in matrices]
        row_weights, column_weights = self._weights(matrices)
        left = self._new_vectors(self._rank, self._rows, device)
        right = self._new_vectors(self._rank, self._columns, device)

        def update_left(Q: Tensor) -> None:
            _multiply(
                self._unpadded(Q, self._columns), transposed, self._unpadded(left, self._rows)
            )

        def update_right(P: Tensor) -> None:
            _multiply(self._unpadded(P, self._rows), matrices, self._unpadded(right, self._columns))

        update_left(noise.view(right.shape[1:]) * column_weights.rsqrt())
        for _ in range(_iterations(self.stacks[0]) - 1):
            update_right(_orthonormal(left, row_weights))
            update_left(right.div_(column_weights))
        basis = _orthonormal(left, row_weights)
        update_right(basis)
        return basis.mul_(row_weights), right

    def _weights(self, matrices: Sequence[Tensor]) -> tuple[Tensor, Tensor]:
        """Returns the weights of the rows and of the columns, each as padded (tiles, 1, n).

        Both are sums of magnitudes, so x has a norm near 1 for any u, and no product overflows. One
        step only estimates what Adam will divide by, so x follows the weights halfway: by their
        roots.
        """
        device = matrices[0].device
        magnitudes = [torch.abs(each, out=_empty_like(each, each.dtype)) for each in matrices]
        rows = self._new_vectors(1, self._rows, device)
        columns = self._new_vectors(1, self._columns, device)
        row_sums = self._unpadded(rows, self._rows)
        column_sums = self._unpadded(columns, self._columns)
        for each, sums in zip(magnitudes, row_sums, strict=True):
            _compute(torch.sum, each, 2, out=sums.squeeze(1))
        mean_row = self._means(row_sums)
        rows.add_(mean_row, alpha=WEIGHT_FLOOR)
        _multiply(self._unpadded(mean_row / rows, self._rows), magnitudes, column_sums)
        return rows, columns.add_(self._means(column_sums), alpha=WEIGHT_FLOOR)

    def _means(self, sums: Sequence[Tensor]) -> Tensor:
        """Returns (tiles, 1, 1): the mean of each tile's sums, which are given by stack."""
        means = sums[0].new_empty(self._tiles, 1, 1)
        for each, mean in zip(sums, self._unpadded(means), strict=True):
            torch.mean(each, 2, keepdim=True, out=mean)
        return means.clamp_(min=TINY)

    def _new_vectors(self, count: int, lengths: Sequence[int], device: torch.device) -> Tensor:
        """Returns room for `count` vectors of each tile, in which the padding is zeros."""
        new = torch.zeros if len(self.stacks) > 1 else torch.empty
        return new(self._tiles, count, max(lengths), dtype=torch.float32, device=device)

    def _unpadded(self, vectors: Tensor, lengths: Sequence[int] = ()) -> list[Tensor]:
        """Returns each stack's view of (tiles, count, n). Without `lengths`, n has no padding."""
        if len(self.stacks) == 1:  # For small tiles, a view takes as long as an operation.
            return [vectors]
        views = zip(self.stacks, self._spans, lengths or repeat(None), strict=False)
        return [vectors[span, : stack.kept, :length] for stack, span, length in views]

    def _factors(self, numbers: Tensor) -> list[Tensor]:
        """Returns a (..., tiles, rank, rows + columns) view of each stack's part of the numbers."""
        views = []
        offset = int(numbers.storage_offset())
        for stack in self.stacks:
            length = stack.shape.rows + stack.shape.columns
            shape = *numbers.shape[:-1], stack.tiles, stack.kept, length
            strides = *numbers.stride()[:-1], BLOCK * stack.tile_blocks, length, 1
            views.append(numbers.as_strided(shape, strides, offset))
            offset += BLOCK * stack.blocks
        return views


class TableRows:
    """Sends the largest rows of each embedding table. See `FactoredTiles` for the methods.

    A table's numbers are a mark for each row, followed by the marked rows in order. A marked row
    that is not worth sending consists of zeros, which the link leaves out.
    """

    noise_entries = 0

    def __init__(self, stack: Stack) -> None:
        self.stack = stack
        self.blocks = stack.blocks

    def encode(self, u: MatrixCopy, numbers: Tensor, noise: Tensor) -> None:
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

    def decode(self, numbers: Tensor) -> list[list[DecodedTiles]]:
        marks, rows = self._marks_and_rows(numbers)
        # A stable sort puts the marked rows first, in order. Unlike `nonzero`, it needs no sync.
        indices = marks.eq(0).byte().argsort(stable=True)[..., : self.stack.kept]
        return [[Rows(self.stack, *pair) for pair in zip(indices, rows, strict=True)]]

    def _typical_peak(self, u: MatrixCopy) -> Tensor:
        """Returns (tiles, 1): the geometric mean over the blocks that have a gradient, or NaN."""
        peaks = u.blocks_of_tables(self.stack)
        is_used = peaks > 0
        logarithms = peaks.where(is_used, 1).log_().sum(1, keepdim=True)
        return logarithms.div_(is_used.sum(1, keepdim=True)).exp_()

    def _marks_and_rows(self, numbers: Tensor) -> tuple[Tensor, Tensor]:
        stack = self.stack
        numbers = torch.unflatten(numbers, -1, (stack.tiles, -1))[..., : stack.tile_numbers]
        rows = numbers[..., -stack.kept * stack.shape.columns :]
        return numbers[..., : stack.shape.rows], torch.unflatten(rows, -1, (stack.kept, -1))


Compressor = FactoredTiles | TableRows


def compressors_of(stacks: Sequence[Stack], device: torch.device) -> list[Compressor]:
    """Returns the compressors of some stacks, in the order of a body.

    On a GPU, neighboring stacks form batches. A CPU would lose more time to the padding than it
    saves in calls. A body has the same layout either way.
    """
    entries = sum(stack.tiles * stack.shape.entries for stack in stacks)
    max_scratch = 0 if device.type == "cpu" else MAX_SCRATCH_SHARE * entries
    compressors: list[Compressor] = []
    for stack in stacks:
        if stack.shape.is_table:
            compressors.append(TableRows(stack))
            continue
        last = compressors[-1] if compressors else None
        if isinstance(last, FactoredTiles) and _iterations(last.stacks[0]) == _iterations(stack):
            batch = FactoredTiles([*last.stacks, stack])
            if batch.scratch_entries <= max_scratch:
                compressors[-1] = batch
                continue
        compressors.append(FactoredTiles([stack]))
    return compressors


def encode_tiles(
    compressors: Sequence[Compressor], u: MatrixCopy, noise: Tensor, numbers: Tensor
) -> None:
    """Overwrites `numbers` with what the compressors' tiles in `u` send."""
    noises = noise.split_with_sizes([each.noise_entries for each in compressors])
    parts = _parts(compressors, numbers.zero_())
    for compressor, part, own_noise in zip(compressors, parts, noises, strict=True):
        compressor.encode(u, part, own_noise)


def write_tiles(
    compressors: Sequence[Compressor], numbers: Tensor, copies: Sequence[MatrixCopy]
) -> None:
    """Overwrites each copy with the tiles of one row of `numbers`; see `FactoredTiles.decode`."""
    for matrices in copies:
        matrices.by_block.fill_(1)
    for by_body in _decoded(compressors, numbers):
        for decoded, matrices in zip(by_body, copies, strict=True):
            decoded.write(matrices)


def write_sums(
    compressors: Sequence[Compressor],
    numbers: Tensor,
    sums: MatrixCopy,
    sent: MatrixCopy,
    owned: Sequence[Stack],
) -> None:
    """Overwrites `sums` with the owners' sums, and `sent` with what this machine has sent.

    Args:
        compressors: those of a whole body.
        numbers: a row for the sums, and one for this machine's body if it has one.
        sums: see above.
        sent: gets the sums of the `owned` stacks, and this machine's own tiles of the others.
        owned: the stacks that this machine has summed.
    """
    sums.by_block.fill_(1)
    sent.by_block.fill_(1)
    if len(numbers) == 1:
        sent.numbers.zero_()
    for total, *own in _decoded(compressors, numbers):
        total.write(sums)
        if own and total.stack not in owned:
            own[0].write(sent)
    for stack in owned:
        sent.copy_stack(sums, stack)


def add_tiles(compressors: Sequence[Compressor], numbers: Tensor, u: MatrixCopy, sign: int) -> None:
    """Adds the tiles of each row of `numbers` to `u`, or subtracts them."""
    for by_body in _decoded(compressors, numbers):
        for decoded in by_body:
            decoded.add(u, sign)


def _decoded(compressors: Sequence[Compressor], numbers: Tensor) -> Iterator[list[DecodedTiles]]:
    """Yields, for each stack, what each body holds of it. All bodies share the operations."""
    for compressor, part in zip(compressors, _parts(compressors, numbers), strict=True):
        yield from compressor.decode(part)


def _parts(compressors: Sequence[Compressor], numbers: Tensor) -> Sequence[Tensor]:
    """Returns each compressor's part of the last axis of `numbers`."""
    return numbers.split_with_sizes([BLOCK * each.blocks for each in compressors], -1)


def _iterations(stack: Stack) -> int:
    return POWER_ITERATIONS + (1 if stack.kept <= MAX_CHEAP_RANK else 0)


def _sides(factors: Tensor, stack: Stack) -> Sequence[Tensor]:
    """Returns the left and the right vectors in (..., rows + columns)."""
    return factors.split_with_sizes([stack.shape.rows, stack.shape.columns], -1)


def _multiply(vectors: Sequence[Tensor], matrices: Sequence[Tensor], out: Sequence[Tensor]) -> None:
    """Multiplies each stack's vectors by its matrices."""
    for given, each, products in zip(vectors, matrices, out, strict=True):
        _compute(torch.bmm, given.to(each.dtype), each, out=products)


def _compute(operation: Callable[..., Tensor], first: Tensor, other: object, out: Tensor) -> None:
    """Writes the result of an operation into `out`, but computes in the dtype of its inputs."""
    if first.dtype == out.dtype:
        operation(first, other, out=out)
    else:
        out.copy_(operation(first, other))


def _for_products(matrices: Tensor) -> Tensor:
    """Returns the matrices in bfloat16 on a CPU that multiplies those several times as fast."""
    if not (matrices.is_cpu and cpu_has_bfloat16()):
        return matrices
    return _empty_like(matrices, torch.bfloat16).copy_(matrices)


def _empty_like(matrices: Tensor, dtype: torch.dtype) -> Tensor:
    return host.scratch(matrices.numel(), dtype, matrices.device).view(matrices.shape)


def _largest(vectors: Tensor) -> Tensor:
    """Returns the largest magnitude in each row. Unlike a norm, it cannot overflow or underflow."""
    return vectors.abs().amax(2, keepdim=True).clamp_(min=TINY)


def _orthonormal(vectors: Tensor, weights: Tensor) -> Tensor:
    """Returns B / sqrt(weights), for an orthonormal basis B of each tile's vectors / sqrt(weights).

    This is a Cholesky QR, since torch's own QR loops over a batch.
    """
    weighted = vectors / weights
    gram = torch.bmm(weighted, vectors.mT)
    diagonal = gram.diagonal(dim1=1, dim2=2)
    torch.add(TINY, diagonal, alpha=1 + RIDGE, out=diagonal)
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
