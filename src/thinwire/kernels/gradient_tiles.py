"""The arguments of the gradient kernels: tensors, and the tiles in which a body holds them.

A kernel reads and writes gradients where they are, so no flat copy of them exists. Each tensor is
cut into blocks of consecutive elements. A *tile* is up to 32 blocks of one tensor, and is encoded
by itself. In a matrix, a tile's blocks lie below each other, so each lane is a part of one column.
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from functools import cached_property
from itertools import chain
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from thinwire.base import host
from thinwire.kernels import gradient_format as form
from thinwire.kernels.conventions import PARAM_DTYPES
from thinwire.kernels.gradient_format import BLOCK, QUARTER_SHIFT, TILE_BLOCKS, Sections
from thinwire.kernels.operands import Operands

TENSOR, START, STRIDE, BLOCKS, SHIFT, FIRST, SPAN = range(7)
"""The columns of `Tiling.table`. Block j of a tile begins at the element START + j * STRIDE of its
TENSOR, and at block FIRST + j * SPAN of the body. 2**SHIFT adjacent lanes share a weight. With a
SHIFT of `QUARTER_SHIFT`, each block has weights of its own; otherwise the tile's BLOCKS share them.

A SPAN above 1 marks a precise tile. The codes of each of its blocks fill that many blocks of the
body, with zeros at the end, and all of these have the same scale."""
COLUMNS = 7
MIN_COLUMNS = 64
MIN_DEPTH = 4
"""The columns of a matrix get weights if it has `MIN_COLUMNS`, and a tile gets this many blocks."""

Factor = float | Tensor
"""A number, or one float32 on the gradients' device, for which the host then need not wait."""

Gathered = tuple[Tensor, Tensor]
"""Two float32 vectors: u in the order of a body, and a peak for each block."""


class Segment(NamedTuple):
    """Consecutive elements of a tensor, which form a matrix with rows of `columns` elements.

    `span` is the SPAN of its tiles: 1, or else the `precise_span` of the body's width.
    """

    tensor: int
    start: int
    entries: int
    columns: int = 1
    span: int = 1


class Tiling:
    """The tiles of some tensors, in the order of a body.

    Args:
        lengths: the number of elements of each tensor.
        table: (tiles, COLUMNS) int64. Its column FIRST is filled in.

    Attributes:
        table: that table, on the host.
        blocks: the number of blocks in a body.
        span: the largest SPAN.
    """

    def __init__(self, lengths: Sequence[int], table: np.ndarray) -> None:
        sizes = table[:, BLOCKS] * table[:, SPAN]
        table[:, FIRST] = sizes.cumsum() - sizes
        self.lengths = list(lengths)
        self.table = torch.from_numpy(table)
        self.blocks = int(sizes.sum())
        self.span = int(table[:, SPAN].max(initial=1))

    @staticmethod
    def of(lengths: Sequence[int], segments: Iterable[Segment]) -> Tiling:
        """Returns the tiles of segments that begin at whole blocks of their tensors.

        Example:
            >>> Tiling.of([64 * 256], [Segment(0, 0, 64 * 256, 256)]).table[:, START].tolist()
            [0, 128, 8192, 8320]
        """
        tables = [np.empty((0, COLUMNS), np.int64), *map(_tiles_of, segments)]
        return Tiling(lengths, np.concatenate(tables))

    @cached_property
    def cuts(self) -> Sequence[int]:
        """The blocks at which a body can be split: the first of each tile, and the body's end."""
        return np.append(self.table[:, FIRST].numpy(), self.blocks).data

    def part(self, blocks: range) -> Tiling:
        """Returns the tiles between two cuts."""
        tiles = slice(bisect_left(self.cuts, blocks.start), bisect_left(self.cuts, blocks.stop))
        return Tiling(self.lengths, self.table[tiles].numpy().copy())

    def around(self, blocks: range) -> tuple[int, Tiling]:
        """Returns the tiles that hold any of these blocks, after the index of their first block."""
        first = self.cuts[bisect_right(self.cuts, blocks.start) - 1]
        return first, self.part(range(first, blocks.stop))

    def sorted_by(self, keys: Tensor) -> Tiling:
        """Returns the same tiles, in the order of a key for each."""
        return Tiling(self.lengths, self.table[keys.argsort(stable=True)].numpy())


def _tiles_of(segment: Segment) -> np.ndarray:
    blocks = form.blocks_of(segment.entries)
    # After this many blocks, the lanes lie in the same columns again.
    period = math.lcm(max(1, segment.columns), BLOCK) // BLOCK
    is_large = segment.columns >= MIN_COLUMNS and blocks >= MIN_DEPTH * period
    has_columns = is_large and segment.span == 1
    period = period if has_columns else 1
    firsts = (np.arange(0, blocks, TILE_BLOCKS * period)[:, None] + np.arange(period)).ravel()
    firsts = firsts[firsts < blocks]
    table = np.empty((len(firsts), COLUMNS), np.int64)
    table[:, TENSOR] = segment.tensor
    table[:, START] = segment.start + BLOCK * firsts
    table[:, STRIDE] = BLOCK * period
    table[:, SPAN] = segment.span
    table[:, BLOCKS] = np.minimum(TILE_BLOCKS, -((firsts - blocks) // period))
    # Fewer blocks carry fewer weight codes.
    doublings = np.frexp(table[:, BLOCKS])[1] - 1
    table[:, SHIFT] = QUARTER_SHIFT - has_columns * doublings
    return table


class PendingGradient(NamedTuple):
    """The terms of u = factor * gradient + addends + residual, which kernels form as they read.

    Args:
        tiling: the tiles on which a kernel works.
        gradients: for each tensor, contiguous float32, bfloat16 or float16; None counts as zeros.
        residuals: for each tensor, contiguous bfloat16; None counts as zeros.
        factor: is rounded to float32.
        addends: the tiles' bodies from other machines, if this machine sums them.
    """

    tiling: Tiling
    gradients: Sequence[Tensor | None]
    residuals: Sequence[Tensor | None]
    factor: Factor = 1.0
    addends: Sequence[Sections] = ()


class MeanScaling(NamedTuple):
    """How a sum of bodies becomes a gradient: `flushed(factor * sum) * loss_scale`.

    Args:
        factor: such as 1 over the number of samples. It must be equal on all machines.
        loss_scale: this machine's own scale.
        skip: (tensors,) bool on the device. For a tensor whose flag is set, the sum counts as 0,
            and the residual stays as it is. With a `loss_scale` of NaN, that skips a step.
    """

    factor: float
    loss_scale: Factor = 1.0
    skip: Tensor | None = None


def check_arguments(
    pending: PendingGradient, bits: int, bodies: Sequence[Sections] = (), skip: Tensor | None = None
) -> None:
    """Raises a ValueError unless a kernel can use these tensors within their bounds."""
    if bits not in form.LEVELS:
        raise ValueError(f"bits is {bits!r}: choose from {form.BITS}")
    if (span := pending.tiling.span) not in (1, form.precise_span(bits)):
        raise ValueError(f"tiles with a span of {span} do not fit a body of {bits} bits")
    lengths = pending.tiling.lengths
    for tensors, dtypes in (
        (pending.gradients, PARAM_DTYPES),
        (pending.residuals, (torch.bfloat16,)),
    ):
        if not (isinstance(tensors, Operands) and tensors.fit(dtypes, lengths)):
            _check(tensors, dtypes, lengths)
    _check([skip], (torch.bool,), [len(lengths)])
    blocks = pending.tiling.blocks
    for sections in (*pending.addends, *bodies):
        _check(sections, (torch.uint8,), (blocks * BLOCK * bits // 8, form.SCALE_BYTES * blocks))


def room_for_gathering(pending: PendingGradient, out: Gathered | None) -> Gathered:
    """Checks the arguments of `gather_gradient`, and returns `out`, or else new tensors."""
    check_arguments(pending, form.FLOAT_BITS)
    blocks, device = pending.tiling.blocks, device_of(pending)
    if out is None:
        return host.scratch(BLOCK * blocks, device=device), host.empty(blocks, device=device)
    _check(out, (torch.float32,), (BLOCK * blocks, blocks))
    return out


def _check(
    tensors: Sequence[Tensor | None], dtypes: Sequence[torch.dtype], lengths: Sequence[int]
) -> None:
    for tensor, length in zip(tensors, lengths, strict=True):
        if tensor is None:
            continue
        if tensor.dtype not in dtypes or tensor.numel() != length or not tensor.is_contiguous():
            raise ValueError(
                f"expected {length} contiguous elements of {dtypes[0]}, but got "
                f"{tuple(tensor.shape)} {tensor.dtype} with strides {tensor.stride()}"
            )


def device_of(pending: PendingGradient) -> torch.device:
    """Returns the device of a pending gradient's tensors."""
    tensors = chain(pending.residuals, pending.gradients)
    return next((tensor.device for tensor in tensors if tensor is not None), host.CPU)


def with_sent(bodies: Sequence[Sections], sent: Sections | None) -> tuple[Sequence[Sections], int]:
    """Returns all bodies that a kernel decodes, each once, and the index of `sent`, or -1."""
    if sent is None:
        return bodies, -1
    for index, body in enumerate(bodies):
        if body is sent:
            return bodies, index
    return [*bodies, sent], len(bodies)
