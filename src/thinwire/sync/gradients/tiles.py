"""Compresses a stack of tiles: matrices become two factors, and tables their changed rows.

Both classes write the numbers that a tile sends, and add the decoded numbers of several machines.
Only the adding must give the same bits on every processor. Nothing here waits for a device.
"""

from __future__ import annotations

from functools import cached_property

import torch
from torch import Tensor
from torch.linalg import cholesky_ex, solve_triangular, vector_norm

from thinwire.kernels.polar import round_for_exact_products
from thinwire.sync.gradients.layout import Stack

POWER_ITERATIONS = 2
MAX_CHEAP_RANK = 16
"""Up to this rank, a tile gets an extra iteration: it is cheap, and low ranks miss the most."""
SCALE_LEVELS = 1024
"""The number of levels to which row and column scales are quantized, so their sum is exact."""
SCALE_FLOOR = 8
"""The mean scale over this number is added to each scale, so that no row's noise is magnified."""
RIDGE = 1e-4
"""The value added to the diagonal of a Gram matrix, since its vectors may be linearly dependent."""
TINY = 1e-30
MAX_FACTOR = 2.0**50
"""No valid factor is larger. The factors of a damaged body are clamped, and so stay finite."""
MIN_ROW_CHANGE = 0.25
"""A table's row is sent only if its norm in u is at least this multiple of its sizes' norm."""


class FactoredTiles:
    """Sends each matrix of a stack as the two factors of a low-rank approximation.

        x = u / (row scales * column scales)
        P = an orthonormal basis near x's leading left singular vectors, by power iterations
        Q = P^T x
        u ~ (P * row scales)^T (Q * column scales)

    Adam divides each element by its recent size, so errors count relative to the scales. These come
    from the codec's sizes, which are identical on all machines.

    Source: PowerSGD (arXiv 1905.13727).
    Differs: each machine factors its own matrix, the factors are quantized, rows and columns are
    scaled, and the iterations start from new random numbers in each step.

    Args:
        stack: the tiles to compress.
        sizes: the codec's sizes for the whole bucket. They must not change while this is in use.
    """

    def __init__(self, stack: Stack, sizes: Tensor) -> None:
        self.stack = stack
        self._sizes = stack.view(sizes)
        self._sides = [stack.shape.rows, stack.shape.columns]

    @cached_property
    def _scales(self) -> Tensor:
        """The row and column scales, of shape (tiles, 1, rows + columns).

        They are computed from maxima and integer sums, which are equal on all devices.
        """
        largest = torch.cat([self._sizes.amax(2), self._sizes.amax(1)], 1)[:, None]
        top = largest.amax(2, keepdim=True).clamp_(min=TINY)
        levels = largest.div_(top).mul_(SCALE_LEVELS).long()
        floor = levels.sum(2, keepdim=True) // (SCALE_FLOOR * sum(self._sides)) + 1
        return levels.add_(floor).float().mul_(1 / SCALE_LEVELS)

    def encode(self, u: Tensor, numbers: Tensor, random: torch.Generator) -> None:
        """Writes the factors of the tiles in a bucket's `u` into (tiles, tile_numbers)."""
        matrices = self.stack.view(u)
        row_scales, column_scales = torch.split(self._scales, self._sides, 2)
        shape = self.stack.kept, self.stack.shape.columns
        Q = torch.randn(shape, generator=random, dtype=torch.float32, device=u.device)
        for _ in range(POWER_ITERATIONS + (self.stack.kept <= MAX_CHEAP_RANK)):
            P = _orthonormal(torch.bmm(Q / column_scales, matrices.mT).div_(row_scales))
            Q = torch.bmm(P / row_scales, matrices).div_(column_scales)
            Q_sizes = _largest(Q)
            Q.div_(Q_sizes)
        # Both factors get the same magnitude, since a block of the body may span them.
        P_sizes = _largest(P)
        common = Q_sizes.mul_(P_sizes).sqrt_()
        factors = torch.cat([P.div_(P_sizes), Q], 2)
        torch.mul(factors, common, out=numbers.view(factors.shape))

    def decode(self, numbers: Tensor) -> Tensor:
        """Turns (tiles, machines, tile_numbers) into (tiles, machines, rank, rows + columns).

        The factors are rounded together, so that the sum of all their products is exact.
        """
        tiles, machines, _ = numbers.shape
        factors = numbers.new_empty(tiles, machines, self.stack.kept, sum(self._sides))
        torch.mul(numbers.view(factors.shape), self._scales[:, None], out=factors)
        round_for_exact_products(factors.clamp_(-MAX_FACTOR, MAX_FACTOR).flatten(1, 2), along=1)
        return factors

    def add(self, decoded: Tensor, u: Tensor, sign: int) -> None:
        """Adds the decoded matrices of some machines to `u`, or subtracts them."""
        P, Q = torch.split(decoded.flatten(1, 2), self._sides, 2)
        self.stack.view(u).baddbmm_(P.mT, Q, alpha=sign)

    def write(self, decoded: Tensor, u: Tensor) -> None:
        """Overwrites the tiles in `u` with the sum of the decoded matrices."""
        P, Q = torch.split(decoded.flatten(1, 2), self._sides, 2)
        torch.bmm(P.mT, Q, out=self.stack.view(u))


class TableRows:
    """Sends the rows of each embedding table that are largest relative to their recent sizes.

    A table's numbers are a mark for each row, followed by the marked rows in order. A marked row
    that is not worth sending consists of zeros, which the link leaves out. See `FactoredTiles` for
    the arguments and the methods.
    """

    def __init__(self, stack: Stack, sizes: Tensor) -> None:
        self.stack = stack
        self._sizes = stack.view(sizes)
        self._tables = torch.arange(stack.tiles, device=sizes.device)[:, None]

    def encode(self, u: Tensor, numbers: Tensor, random: torch.Generator) -> None:
        tables = self.stack.view(u)
        marks, rows = self._marks_and_rows(numbers)
        changes = vector_norm(tables, dim=2).div_(vector_norm(self._sizes, dim=2).add_(TINY))
        # A NaN counts as the largest change, so an overflow is always sent.
        indices = changes.topk(self.stack.kept, sorted=False).indices.sort().values
        marks.scatter_(1, indices, 1.0)
        rows.copy_(tables[self._tables, indices])
        rows.masked_fill_(changes.gather(1, indices)[:, :, None] < MIN_ROW_CHANGE, 0.0)

    def decode(self, numbers: Tensor) -> Tensor:
        return numbers

    def add(self, decoded: Tensor, u: Tensor, sign: int) -> None:
        tables = self.stack.view(u)
        for numbers in decoded.unbind(1):
            marks, rows = self._marks_and_rows(numbers)
            indices = marks.eq(0).byte().argsort(stable=True)[:, : self.stack.kept]
            tables[self._tables, indices] = tables[self._tables, indices].add_(rows, alpha=sign)

    def write(self, decoded: Tensor, u: Tensor) -> None:
        self.stack.view(u).zero_()
        self.add(decoded, u, 1)

    def _marks_and_rows(self, numbers: Tensor) -> tuple[Tensor, Tensor]:
        stack = self.stack
        rows = numbers[:, -stack.kept * stack.shape.columns :]
        return numbers[:, : stack.shape.rows], rows.view(stack.tiles, stack.kept, -1)


def _largest(vectors: Tensor) -> Tensor:
    """Returns the largest magnitude in each row. Unlike a norm, it cannot overflow or underflow."""
    return vectors.abs().amax(2, keepdim=True).clamp_(min=TINY)


def _orthonormal(vectors: Tensor) -> Tensor:
    """Returns a basis of each tile's rows, by a Cholesky QR: torch's own QR loops over a batch."""
    vectors.div_(_largest(vectors))
    gram = torch.bmm(vectors, vectors.mT)
    gram.diagonal(dim1=1, dim2=2).mul_(1 + RIDGE).add_(RIDGE)
    basis: Tensor = solve_triangular(cholesky_ex(gram).L, vectors, upper=False)
    return basis
