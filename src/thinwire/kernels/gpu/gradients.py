"""The gradient codec in Triton: one launch to encode, and one to apply. The host never waits.

Bodies are read and written byte by byte, since one may begin anywhere in a frame.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
import triton.language as tl
from torch import Tensor

from thinwire.base import host
from thinwire.kernels import conventions
from thinwire.kernels import gradient_format as form
from thinwire.kernels.gpu.support import Number, Pointer, kernel, launch, programs
from thinwire.kernels.gradient_format import Vectors

_ROWS: tl.constexpr = tl.constexpr(8)
"""Blocks of one program."""
_BLOCK: tl.constexpr = tl.constexpr(form.BLOCK)
_MAGNITUDE: tl.constexpr = tl.constexpr(conventions.MAGNITUDE)
_ONE: tl.constexpr = tl.constexpr(form.ONE)
_NEAR: tl.constexpr = tl.constexpr(form.NEAR)
_FAR: tl.constexpr = tl.constexpr(form.FAR)
_KNEE: tl.constexpr = tl.constexpr(form.KNEE)
_TINY: tl.constexpr = tl.constexpr(form.TINY)
_HUGE: tl.constexpr = tl.constexpr(form.HUGE)
_OVERFLOW: tl.constexpr = tl.constexpr(form.OVERFLOW)
_LARGE_LEVEL: tl.constexpr = tl.constexpr(form.LARGE_LEVEL)
_SPLIT: tl.constexpr = tl.constexpr(form.SPLIT)
_SPLIT_WITH_ZEROS: tl.constexpr = tl.constexpr(form.SPLIT_WITH_ZEROS)
_HIGHEST_SPLIT: tl.constexpr = tl.constexpr(form.HIGHEST_SPLIT)
_RATE: tl.constexpr = tl.constexpr(form.RATE)
_FIRST_WEIGHT: tl.constexpr = tl.constexpr(form.FIRST_WEIGHT)
_ROUNDER: tl.constexpr = tl.constexpr(1.5 * 2**23)
"""Adding it rounds to the nearest integer, which then stands in the sum's lowest bits."""
_ROUNDER_BITS: tl.constexpr = tl.constexpr(0x4B400000)
_NAN_BITS: tl.constexpr = tl.constexpr(0x7FC00000)


@kernel
def _as_float(word: Number) -> Number:
    return word.to(tl.float32, bitcast=True)


@kernel
def _as_bits(x: Number) -> Number:
    return x.to(tl.int32, bitcast=True)


@kernel
def _flushed(x: Number) -> Number:
    return tl.where((_as_bits(x) & _MAGNITUDE) < _TINY, 0.0, x)


@kernel
def _summed(values: Number) -> Number:
    return tl.sum(values.to(tl.int32), 1, keep_dims=True).to(tl.float32)


@kernel
def _weights(sizes: Number) -> tuple[Number, Number]:
    keys = _as_bits(sizes)
    below = tl.max(keys, 1, keep_dims=True) - keys
    is_major = below < tl.where(tl.max(below, 1, keep_dims=True) < _FAR, _NEAR, _FAR)
    return is_major, _as_float(-(tl.minimum(below, _FAR) >> 1) + _ONE)


@kernel
def _up_to_knee(x: Number) -> Number:
    return tl.minimum(tl.maximum(x, -_KNEE), _KNEE)


@kernel
def _two_levels(fine: Number, is_member: Number, scale: Number) -> tuple[Number, Number]:
    magnitudes = tl.abs(fine)
    total = _summed(magnitudes)
    nonzero = _summed(magnitudes > 0)
    has_zeros = nonzero < _summed(is_member)
    mean = tl.div_rn(total, tl.maximum(nonzero, 1.0))
    threshold = tl.where(has_zeros, mean * _SPLIT_WITH_ZEROS, mean * _SPLIT)
    is_large = magnitudes.to(tl.float32) > tl.minimum(threshold, _HIGHEST_SPLIT)
    large_total = _summed(tl.where(is_large, magnitudes, 0))
    large_count = _summed(is_large)
    large = tl.div_rn(large_total, tl.maximum(large_count, 1.0))
    small = tl.div_rn(total - large_total, tl.maximum(nonzero - large_count, 1.0))
    level = (tl.div_rn(small, tl.maximum(large, 1.0)) * _LARGE_LEVEL + 0.5).to(tl.int32)
    level = tl.where(has_zeros, 0, tl.minimum(level, _LARGE_LEVEL - 1))
    unit = large * scale * (1 / _LARGE_LEVEL)
    word = (_as_bits(unit) + (1 << 19)) >> 20 << 4 | level
    return is_large.to(tl.int32) + tl.where(fine < 0, 2, 0), word


@kernel
def _quantize(
    x: Number, is_member: Number, per_level: Number, BITS: tl.constexpr
) -> tuple[Number, Number]:
    largest = tl.max(tl.where(is_member, _as_bits(x) & _MAGNITUDE, 0), 1, keep_dims=True)
    is_finite = largest < _HUGE
    word = (_as_bits(_as_float(tl.where(is_finite, largest, 0)) * per_level) + 0xFFFF) >> 16
    scale = _as_float(word << 16)
    inverse = tl.div_rn(tl.full(scale.shape, 1.0, tl.float32), tl.where(word > 0, scale, 1.0))
    y = tl.where(is_member & (word > 0), x, 0.0) * inverse
    if BITS == 4:
        y = (y + _up_to_knee(y)) * 0.5
    codes = _as_bits(y + _ROUNDER) - _ROUNDER_BITS
    if BITS == 2:
        codes, word = _two_levels(codes, is_member, scale)
    return codes, tl.where(is_finite, word, _OVERFLOW)


@kernel
def _put_word(place: Pointer, word: Number, mask: Number) -> None:
    tl.store(place, (word & 255).to(tl.uint8), mask=mask)
    tl.store(place + 1, (word >> 8 & 255).to(tl.uint8), mask=mask)


@kernel
def _word_at(place: Pointer, mask: Number) -> Number:
    low = tl.load(place, mask=mask, other=0).to(tl.int32)
    return low | tl.load(place + 1, mask=mask, other=0).to(tl.int32) << 8


@kernel
def _encode_gradient(
    gradient: Pointer, residual: Pointer, sizes: Pointer, body: Pointer, n: Number,
    scales_at: Number, factor: Number, per_level: Number, BITS: tl.constexpr,
) -> None:  # fmt: skip
    block = tl.program_id(0).to(tl.int64) * _ROWS + tl.arange(0, _ROWS)[:, None]
    column = tl.arange(0, _BLOCK)[None, :]
    i = block * _BLOCK + column
    inside = i < n
    exists = block * _BLOCK < n
    u = tl.load(gradient + i, mask=inside, other=0.0) * factor
    u = _flushed(u + tl.load(residual + i, mask=inside, other=0.0))
    tl.store(gradient + i, u, mask=inside)
    is_major, weights = _weights(tl.load(sizes + i, mask=inside, other=0.0))
    x = tl.div_rn(u, weights)
    major_codes, major_word = _quantize(x, is_major, per_level, BITS)
    minor_codes, minor_word = _quantize(x, is_major == 0, per_level, BITS)
    codes = tl.where(is_major, major_codes, minor_codes)
    if BITS == 16:
        _put_word(body + 2 * i, codes, exists)
    else:
        WIDTH: tl.constexpr = _BLOCK * BITS // 8
        shifted = (codes & (1 << BITS) - 1) << column // WIDTH * BITS
        packed = tl.sum(tl.reshape(shifted, [_ROWS, 8 // BITS, WIDTH]), 1)
        place = body + block * WIDTH + tl.arange(0, WIDTH)[None, :]
        tl.store(place, packed.to(tl.uint8), mask=exists)
    _put_word(body + scales_at + 4 * block, major_word, exists)
    _put_word(body + scales_at + 4 * block + 2, minor_word, exists)


@kernel
def _decode(
    body: Pointer, scales_at: Number, block: Number, exists: Number, is_major: Number,
    weights: Number, BITS: tl.constexpr,
) -> Number:  # fmt: skip
    column = tl.arange(0, _BLOCK)[None, :]
    scales = body + scales_at + 4 * block
    word = tl.where(is_major, _word_at(scales, exists), _word_at(scales + 2, exists))
    WIDTH: tl.constexpr = _BLOCK * BITS // 8
    if BITS == 16:
        code = _word_at(body + block * WIDTH + 2 * column, exists)
    else:
        packed = tl.load(body + block * WIDTH + column % WIDTH, mask=exists, other=0)
        code = packed.to(tl.int32) >> column // WIDTH * BITS & (1 << BITS) - 1
    if BITS == 2:
        level = tl.where((code & 1) > 0, _LARGE_LEVEL, word & 15)
        level = tl.where((code & 2) > 0, -level, level)
        word = word & 0xFFF0
    else:
        level = code - (code >> BITS - 1 << BITS)
    if BITS == 4:
        level = 2 * level - _up_to_knee(level)
    return level.to(tl.float32) * (weights * _as_float(word << 16))


@kernel
def _apply_gradients(
    gradient: Pointer, residual: Pointer, sizes: Pointer, bodies: Pointer, skip: Pointer,
    n: Number, count: Number, length: Number, scales_at: Number, own: Number, factor: Number,
    BITS: tl.constexpr,
) -> None:  # fmt: skip
    block = tl.program_id(0).to(tl.int64) * _ROWS + tl.arange(0, _ROWS)[:, None]
    i = block * _BLOCK + tl.arange(0, _BLOCK)[None, :]
    inside = i < n
    if tl.load(skip) != 0:
        tl.store(gradient + i, _as_float(tl.full(i.shape, _NAN_BITS, tl.int32)), mask=inside)
    else:
        exists = block * _BLOCK < n
        old_sizes = tl.load(sizes + i, mask=inside, other=0.0)
        is_major, weights = _weights(old_sizes)
        total = tl.load(gradient + i, mask=inside & (count == 0), other=0.0)
        body = bodies
        for place in range(count):
            decoded = _decode(body, scales_at, block, exists, is_major, weights, BITS)
            total += decoded
            if place == own:
                u = tl.load(gradient + i, mask=inside, other=0.0)
                tl.store(residual + i, u - decoded, mask=inside)
            body += length
        mean = tl.where(inside, _flushed(total * factor), 0.0)
        tl.store(gradient + i, mean, mask=inside)
        seen = tl.minimum(_as_bits(mean) & _MAGNITUDE, _HUGE)
        raised = _as_bits(_as_float(seen) * _FIRST_WEIGHT)
        first = tl.minimum(raised, tl.max(seen, 1, keep_dims=True))
        counted = _as_float(tl.where(_as_bits(old_sizes) > 0, seen, first))
        tl.store(sizes + i, _flushed(old_sizes * (1 - _RATE) + counted * _RATE), mask=inside)


def encode_gradient(
    gradient: Tensor, residual: Tensor, sizes: Tensor, bits: int, factor: float
) -> Tensor:
    """Agrees bit for bit with `reference.encode_gradient`."""
    form.check_layout((gradient, residual, sizes), (), bits)
    n = len(gradient)
    body = host.empty(form.body_bytes(n, bits), torch.uint8, gradient.device)
    launch(
        _encode_gradient, programs(form.blocks_of(n), _ROWS.value), gradient, residual, sizes, body,
        n, form.code_bytes(n, bits), float(factor), 1 / form.top_level(bits), BITS=bits,
    )  # fmt: skip
    return body


def apply_gradients(
    vectors: Vectors, bodies: Sequence[Tensor], bits: int, own: int, factor: float, skip: Tensor
) -> None:
    """Agrees bit for bit with `reference.apply_gradients`."""
    form.check_layout(vectors, bodies, bits)
    n = len(vectors[0])
    # A table of addresses would have to be copied from the host in every step.
    stacked = torch.stack(list(bodies)) if bodies else skip.view(torch.uint8)[None]
    launch(
        _apply_gradients, programs(form.blocks_of(n), _ROWS.value), *vectors, stacked, skip, n,
        len(bodies), stacked.shape[1], form.code_bytes(n, bits), own, float(factor), BITS=bits,
    )  # fmt: skip
