"""The definition of the gradient codec, in plain torch.

    fresh   = factor * gradient + the decoded addends
    u       = fresh + residual, but 0 wherever fresh is 0
    level   = the one nearest to u / weight / (the block's largest u / weight) * top
    decoded = level * (weight * scale)

Adam divides each element by its recent magnitude, which amplifies the errors of small elements. So
each block has a *scale*, which follows its row, and each lane of a tile has a *weight*, which
follows its column. Both come from this u alone, and travel in the body.

Every width has a level of 0, so a tiny element never receives the noise of a large neighbour.
That leaves one more negative level than positive ones, and the scale's sign gives it to the block's
largest element.

At 4 bits or fewer, the scale is then fitted to the levels. A least-squares scale makes the error
orthogonal to the decoded block, and an unbiased one makes it orthogonal to u.

In a vector, neighbours of any size share a scale, and nothing else describes them. Few levels would
round the small ones to 0 for many steps. So a *precise* tile has at least 8 bits in every body.

Every reduction is a maximum or a sum of integers, so its order changes no bit.

These functions also compress gradients on a GPU that has no Triton. So they work on the tensors'
device, never wait for it, and handle the tiles of many tensors with the same operations.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from thinwire.base import host
from thinwire.kernels import gradient_format as form
from thinwire.kernels.conventions import MAGNITUDE
from thinwire.kernels.gradient_format import BLOCK, FINE, QUARTER_SHIFT, Sections
from thinwire.kernels.gradient_tiles import (
    BLOCKS,
    FIRST,
    SHIFT,
    SPAN,
    START,
    STRIDE,
    TENSOR,
    Factor,
    Gathered,
    MeanScaling,
    PendingGradient,
    Tiling,
    check_arguments,
    device_of,
    room_for_gathering,
)

TILES_AT_ONCE = 32
"""The number of tiles that are worked on at a time, so that temporaries stay small."""
DEVICE_TILES_AT_ONCE = 512
"""The same on a GPU, where a smaller operation would take less time than its launch."""


def encode_gradient(pending: PendingGradient, bits: int, is_unbiased: bool = True) -> Tensor:
    """Returns the body of u, and changes nothing.

    A block with an element that is not finite, or too large, gets the scale `OVERFLOW`.
    """
    check_arguments(pending, bits)
    size = form.body_bytes(BLOCK * pending.tiling.blocks, bits)
    body = host.empty(size, torch.uint8, device_of(pending))
    all_codes, all_scales = form.sections_of(body, bits)
    for tiles in _tiles(pending):
        fresh = _fresh(pending, tiles, bits)
        u = _flushed(fresh + tiles.read(pending.residuals)).where(fresh != 0, 0)
        is_finite = _magnitudes(u).amax(1, keepdim=True) < form.HUGE
        u = u.where(is_finite, 0)
        weight_codes = _weight_codes(u, tiles)
        x = u * _weights(weight_codes, tiles).reciprocal()
        width = tiles.code_bits(bits)
        is_fitted = width <= form.MAX_FITTED_BITS
        codes, word = _fitted(x, width, is_unbiased) if is_fitted else _rounded(x, width)
        word = word.where(
            is_finite & (word & form.SCALE_MAGNITUDE <= form.MOST_SCALE), form.OVERFLOW
        )
        packed = _pack(codes + (1 << width - 1), width)
        tiles.rows(all_codes).zero_()[:, : packed.shape[1]].copy_(packed)
        pairs = (weight_codes[:, 0::2] | weight_codes[:, 1::2] << 4).to(torch.uint8)
        tiles.rows(all_scales).copy_(torch.cat([_pack(word, 16), pairs] * tiles.span, 1))
    return body


def gather_gradient(pending: PendingGradient, out: Gathered | None = None) -> Gathered:
    """Returns fresh + residual in the order of a body, and the largest |fresh| of each block.

    Both are written into `out`, if that is given. The addends, if any, have `FLOAT_BITS`.
    """
    u, peaks = room_for_gathering(pending, out)
    for tiles in _tiles(pending):
        fresh = _fresh(pending, tiles, form.FLOAT_BITS)
        tiles.rows(u).copy_(_flushed(fresh + tiles.read(pending.residuals)))
        tiles.rows(peaks).copy_(_magnitudes(fresh).amax(1, keepdim=True).view(torch.float32))
    return u, peaks


def apply_gradients(
    pending: PendingGradient,
    sent: Sections | None,
    bodies: Sequence[Sections],
    bits: int,
    scaling: MeanScaling,
) -> None:
    """Overwrites the gradients with the scaled sum of the bodies, and updates the residuals.

    A tensor without a gradient is left out, so its residual stays as it is.

    Args:
        pending: the terms of u, as they were when `sent` was encoded.
        sent: what the others have received of u. The residuals keep the rest of it. If this is
            None, the residuals do not change.
        bodies: with valid scales, except in tensors that are skipped.
        bits: the width of all these bodies.
        scaling: turns their sum into the gradients.
    """
    check_arguments(pending, bits, bodies if sent is None else [sent, *bodies], scaling.skip)
    pairs = zip(pending.gradients, pending.residuals, strict=True)
    residuals = [None if gradient is None else residual for gradient, residual in pairs]
    for tiles in _tiles(pending):
        total = torch.zeros_like(tiles.inside, dtype=torch.float32)
        for body in bodies:
            total += _decode(body, tiles, bits)
        is_skipped = None if scaling.skip is None else scaling.skip.take(tiles.tensor)
        if is_skipped is not None:
            total.masked_fill_(is_skipped, 0)
        if sent is not None:
            old = tiles.read(pending.residuals)
            new = _flushed(_fresh(pending, tiles, bits) + old - _decode(sent, tiles, bits))
            tiles.write(residuals, new if is_skipped is None else old.where(is_skipped, new))
        mean = _flushed(total * host.float_(scaling.factor))
        tiles.write(pending.gradients, mean * _as_tensor(scaling.loss_scale))


class _Run(NamedTuple):
    """Consecutive blocks of a body that belong to one tensor.

    Args:
        tensor: that tensor's index.
        rows: the blocks' rows in their `_Tiles`.
        padding: the number of elements that the last block of the tensor lacks, if it is here.
    """

    tensor: int
    rows: slice
    padding: int


class _Tiles:
    """Some consecutive tiles with one SPAN, as a matrix with a row for each of their blocks.

    Attributes:
        span: that SPAN.
        tile: (count,) the index of each block's tile among these tiles.
        tensor, shift: (count, 1) that tile's TENSOR and SHIFT.
        first: (count, 1) the row of the first block of that tile.
        place: (count, 1) the index of each block in its tile.
        inside: (count, BLOCK) whether an element lies before the end of its tensor.
    """

    def __init__(self, tiling: Tiling, tiles: slice, device: torch.device) -> None:
        on_host = tiling.table[tiles].numpy()
        self.span = int(on_host[0, SPAN])
        self.count = int(on_host[:, BLOCKS].sum())
        self._begin = int(on_host[0, FIRST])
        self._body_blocks = tiling.blocks
        self._runs = _runs_of(on_host, tiling.lengths)
        table = host.constant(tiling.table, device)[tiles]
        self.tile = torch.repeat_interleave(table[:, BLOCKS], output_size=self.count)
        of_block = table.index_select(0, self.tile)
        self.tensor = of_block[:, TENSOR, None]
        self.first = (of_block[:, FIRST, None] - self._begin) // self.span
        self.shift = of_block[:, SHIFT, None]
        self.place = torch.arange(self.count, device=device)[:, None] - self.first
        self.lanes = torch.arange(BLOCK, device=device)
        starts = of_block[:, START, None] + self.place * of_block[:, STRIDE, None]
        self._blocks = starts.ravel() // BLOCK
        lengths = host.made_of(tiling.table, "lengths", lambda: host.ints(tiling.lengths))
        self.inside = self.lanes < host.constant(lengths, device).take(self.tensor) - starts

    def read(self, tensors: Sequence[Tensor | None]) -> Tensor:
        """Returns the blocks of these tensors, as float32."""
        blocks = torch.zeros_like(self.inside, dtype=torch.float32)
        for run in self._runs:
            if (tensor := tensors[run.tensor]) is not None:
                rows = _as_blocks(tensor, run.padding).index_select(0, self._blocks[run.rows])
                blocks[run.rows].copy_(rows)
        return blocks

    def write(self, tensors: Sequence[Tensor | None], blocks: Tensor) -> None:
        """Rounds the blocks to the dtypes of these tensors, and writes them there."""
        for run in self._runs:
            if (tensor := tensors[run.tensor]) is not None:
                target = _as_blocks(tensor, run.padding)
                target.index_copy_(0, self._blocks[run.rows], blocks[run.rows].to(tensor.dtype))
                if run.padding:
                    tensor.detach().view(-1).copy_(target.view(-1)[: -run.padding])

    def rows(self, section: Tensor) -> Tensor:
        """Returns a view of the blocks in a section of a body."""
        blocks = slice(self._begin, self._begin + self.count * self.span)
        return section.view(self._body_blocks, -1)[blocks].view(self.count, -1)

    def code_bits(self, bits: int) -> int:
        """Returns the width of these tiles' codes in a body of `bits`."""
        return bits if self.span == 1 else form.PRECISE_BITS


def _runs_of(table: np.ndarray, lengths: Sequence[int]) -> list[_Run]:
    cuts = [0, *np.flatnonzero(np.diff(table[:, TENSOR])) + 1, len(table)]
    firsts = np.append(0, table[:, BLOCKS].cumsum()).tolist()
    ends = table[:, START] + (table[:, BLOCKS] - 1) * table[:, STRIDE] + BLOCK
    runs = []
    for low, high in pairwise(cuts):
        tensor = int(table[low, TENSOR])
        padding = max(0, int(ends[low:high].max()) - lengths[tensor])
        runs.append(_Run(tensor, slice(firsts[low], firsts[high]), padding))
    return runs


def _as_blocks(tensor: Tensor, padding: int) -> Tensor:
    """Returns a view of a tensor's whole blocks; with `padding`, a copy of all its blocks."""
    flat = tensor.detach().view(-1)
    flat = torch.constant_pad_nd(flat, (0, padding)) if padding else flat
    return flat[: len(flat) // BLOCK * BLOCK].view(-1, BLOCK)


def _tiles(pending: PendingGradient) -> Iterator[_Tiles]:
    device = device_of(pending)
    at_once = TILES_AT_ONCE if device.type == "cpu" else DEVICE_TILES_AT_ONCE
    spans = pending.tiling.table[:, SPAN].numpy()
    for start, stop in pairwise([0, *np.flatnonzero(np.diff(spans)) + 1, len(spans)]):
        for first in range(start, stop, at_once):
            yield _Tiles(pending.tiling, slice(first, min(first + at_once, stop)), device)


def _fresh(pending: PendingGradient, tiles: _Tiles, bits: int) -> Tensor:
    fresh = (tiles.read(pending.gradients) * _as_tensor(pending.factor)).where(tiles.inside, 0)
    for addend in pending.addends:
        fresh += _decode(addend, tiles, bits)
    return _flushed(fresh)


def _weight_codes(u: Tensor, tiles: _Tiles) -> Tensor:
    """Returns (blocks, 4): the weight codes that each block carries."""
    magnitudes = _magnitudes(u)
    largest = magnitudes.amax(1, keepdim=True)
    of_quarters = _code(largest, magnitudes.view(-1, 4, BLOCK // 4).amax(2))
    # Each block counts relative to its mean, or the tile's largest row would set all weights.
    unit = 2 * form.ONE - (largest.clamp(min=form.TINY) & form.EXPONENT)
    unit = (unit + form.SUM_OCTAVES * form.OCTAVE).view(torch.float32)
    whole = (u.abs() * unit).int()
    relative = whole.float() * (whole.sum(1, keepdim=True) + 1).float().reciprocal()
    peaks = magnitudes.new_zeros(4 * tiles.count)
    peaks.scatter_reduce_(0, _code_indices(tiles).ravel(), _magnitudes(relative).ravel(), "amax")
    peaks = peaks.view(-1, 4)
    tops = torch.zeros_like(peaks[:, 0]).scatter_reduce_(0, tiles.tile, peaks.amax(1), "amax")
    is_carrier = 4 * tiles.place << tiles.shift < BLOCK
    of_columns = _code(tops[tiles.tile, None], peaks) * is_carrier
    return of_quarters.where(tiles.shift == QUARTER_SHIFT, of_columns)


def _code(top: Tensor, peaks: Tensor) -> Tensor:
    """Returns the code of the weight that is nearest to peaks / top."""
    half = 1 << form.WEIGHT_SHIFT - 1
    return (top - peaks + half >> form.WEIGHT_SHIFT).clamp(max=form.MAX_WEIGHT_CODE)


def _code_indices(tiles: _Tiles) -> Tensor:
    """Returns (blocks, BLOCK): the index of each element's weight code among all blocks' codes."""
    carrier = tiles.first + tiles.place * (tiles.shift == QUARTER_SHIFT)
    return 4 * carrier + (tiles.lanes >> tiles.shift)


def _weights(weight_codes: Tensor, tiles: _Tiles) -> Tensor:
    codes = weight_codes.take(_code_indices(tiles))
    return (form.ONE - (codes << form.WEIGHT_SHIFT)).view(torch.float32)


def _rounded(x: Tensor, bits: int) -> tuple[Tensor, Tensor]:
    """Returns the codes of evenly spaced levels, and each block's scale as a word."""
    exact = x.abs().amax(1, keepdim=True) * host.float_(form.per_top(bits))
    # Rounded up, so that no code is above the top one.
    word = exact.view(torch.int32) + 0xFFFF >> 16
    inverse = (word << 16).view(torch.float32).reciprocal().where(word > 0, 0)
    return (x * inverse).round().int(), word


def _fitted(x: Tensor, bits: int, is_unbiased: bool) -> tuple[Tensor, Tensor]:
    """Returns the codes of few levels, and the scale that fits them to each block, as a word."""

    def dot(a: Tensor, b: Tensor) -> Tensor:
        return (a * b).sum(1, keepdim=True).clamp(min=1).float()

    knee = form.LEVELS[bits].knee
    # The lowest bit carries the sign of the largest element through the maximum.
    key = (_magnitudes(x) & ~1 | (x < 0)).amax(1, keepdim=True)
    largest = (key & ~1).clamp(min=form.TINY).view(torch.float32)
    unit = largest * host.float_(form.per_top(bits))
    fine = (x * unit.reciprocal().where(key & 1 > 0, -unit.reciprocal())).round().int()
    codes = (fine + fine.clamp(-FINE * knee, FINE * knee) + FINE) // (2 * FINE)
    codes = codes.clamp(-(1 << bits - 1), (1 << bits - 1) - 1)
    levels = _levels(codes, bits)
    least_squares = dot(fine, levels) / dot(levels, levels)
    unbiased = dot(fine, fine) / dot(fine, levels)
    fit = torch.minimum(unbiased, least_squares * form.max_stretch(is_unbiased))
    word = (fit * unit).view(torch.int32) + 0x8000 >> 16 | (~key & 1) << 15
    return codes, word * (key > 0)


def _levels(codes: Tensor, bits: int) -> Tensor:
    knee = form.LEVELS[bits].knee
    return 2 * codes - codes.clamp(-knee, knee)


def _decode(body: Sections, tiles: _Tiles, bits: int) -> Tensor:
    if bits == form.FLOAT_BITS:
        is_marked = _unpack(tiles.rows(body.scales)[:, :2], 16) != 0
        return tiles.rows(body.codes).view(torch.float32).where(tiles.inside & is_marked, 0)
    width = tiles.code_bits(bits)
    codes = _unpack(tiles.rows(body.codes)[:, : BLOCK * width // 8], width)
    scales = tiles.rows(body.scales)[:, : form.SCALE_BYTES]
    scale = (_unpack(scales[:, :2], 16) << 16).view(torch.float32)
    weight_codes = torch.stack([scales[:, 2:] & 15, scales[:, 2:] >> 4], 2).int()
    levels = _levels(codes - (1 << width - 1), width)
    return (levels.float() * (_weights(weight_codes, tiles) * scale)).where(tiles.inside, 0)


def _magnitudes(x: Tensor) -> Tensor:
    return x.view(torch.int32) & MAGNITUDE


def _flushed(x: Tensor) -> Tensor:
    return torch.where(_magnitudes(x) < form.TINY, 0, x)


def _as_tensor(factor: Factor) -> Tensor:
    return factor if isinstance(factor, Tensor) else host.float_(factor)


def _pack(codes: Tensor, bits: int) -> Tensor:
    """Returns the bytes of each row of codes, which have no sign."""
    if bits == 16:
        return torch.stack([codes & 255, codes >> 8], 2).flatten(1).to(torch.uint8)
    if bits == 3:
        return torch.cat([_pack(codes & 3, 2), _pack(codes >> 2, 1)], 1)
    shifted = [part << bits * place for place, part in enumerate(codes.chunk(8 // bits, 1))]
    return torch.stack(shifted).sum(0).to(torch.uint8)


def _unpack(packed: Tensor, bits: int) -> Tensor:
    """Returns each row's codes as int32, without a sign."""
    wide = packed.int()
    if bits == 16:
        return wide[:, 0::2] | wide[:, 1::2] << 8
    if bits == 3:
        return _unpack(packed[:, : BLOCK // 4], 2) | _unpack(packed[:, BLOCK // 4 :], 1) << 2
    return torch.cat([wide >> shift & (1 << bits) - 1 for shift in range(0, 8, bits)], 1)
