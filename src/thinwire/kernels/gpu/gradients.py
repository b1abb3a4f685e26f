"""The gradient codec in Triton: one launch to encode, and one to apply. The host never waits.

Each program works on one tile. Tensors and bodies are passed in a table of addresses, so one launch
serves any number of them. Each kernel has two variants. The `ALIGNED` one reads and writes several
elements of a tensor at once, and the other one serves tensors of any address and length.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
import triton.language as tl
from torch import Tensor

from thinwire.base import host
from thinwire.kernels import conventions, gradient_tiles
from thinwire.kernels import gradient_format as form
from thinwire.kernels.gpu import pending as places
from thinwire.kernels.gpu.support import Aligned, Number, Pointer, kernel, launch, only_if
from thinwire.kernels.gradient_format import Sections
from thinwire.kernels.gradient_tiles import (
    Factor,
    Gathered,
    MeanScaling,
    PendingGradient,
    check_arguments,
    device_of,
    room_for_gathering,
    with_sent,
)
from thinwire.kernels.operands import Operands

WARPS = 8
"""With that many, each thread holds 16 elements of a tile, and all its values fit in registers."""

ALIGNMENT = 16
"""A thread reads and writes several elements at once if their address is a multiple of this."""

_ALIGNMENT: tl.constexpr = tl.constexpr(ALIGNMENT)
_VECTOR: tl.constexpr = tl.constexpr(4)
_OCTAVE: tl.constexpr = tl.constexpr(form.OCTAVE)
_THIRD: tl.constexpr = tl.constexpr(0x2AAAAB)
"""The mantissa of 4 / 3."""
_ROWS: tl.constexpr = tl.constexpr(form.TILE_BLOCKS)
_BLOCK: tl.constexpr = tl.constexpr(form.BLOCK)
_MAGNITUDE: tl.constexpr = tl.constexpr(conventions.MAGNITUDE)
_ONE: tl.constexpr = tl.constexpr(form.ONE)
_EXPONENT: tl.constexpr = tl.constexpr(form.EXPONENT)
_SUM_UNIT: tl.constexpr = tl.constexpr(form.SUM_OCTAVES * form.OCTAVE)
_TINY: tl.constexpr = tl.constexpr(form.TINY)
_TINY_FLOAT: tl.constexpr = tl.constexpr(2.0 ** ((form.TINY - form.ONE) // form.OCTAVE))
_HUGE: tl.constexpr = tl.constexpr(form.HUGE)
_OVERFLOW: tl.constexpr = tl.constexpr(form.OVERFLOW)
_MOST_SCALE: tl.constexpr = tl.constexpr(form.MOST_SCALE)
_SCALE_MAGNITUDE: tl.constexpr = tl.constexpr(form.SCALE_MAGNITUDE)
_QUARTER_SHIFT: tl.constexpr = tl.constexpr(form.QUARTER_SHIFT)
_WEIGHT_SHIFT: tl.constexpr = tl.constexpr(form.WEIGHT_SHIFT)
_HALF_CODE: tl.constexpr = tl.constexpr(1 << form.WEIGHT_SHIFT - 1)
_MAX_WEIGHT_CODE: tl.constexpr = tl.constexpr(form.MAX_WEIGHT_CODE)
_FINE: tl.constexpr = tl.constexpr(form.FINE)
_MAX_FITTED_BITS: tl.constexpr = tl.constexpr(form.MAX_FITTED_BITS)
_FLOAT_BITS: tl.constexpr = tl.constexpr(form.FLOAT_BITS)
_PRECISE_BITS: tl.constexpr = tl.constexpr(form.PRECISE_BITS)
_PRECISE_PER_TOP: tl.constexpr = tl.constexpr(form.per_top(form.PRECISE_BITS))
_ROUNDER: tl.constexpr = tl.constexpr(1.5 * 2**23)
"""Adding it rounds to the nearest integer, which then stands in the sum's lowest bits."""
_ROUNDER_BITS: tl.constexpr = tl.constexpr(0x4B400000)
_NAN_WORD: tl.constexpr = tl.constexpr(0x7FC0)

_TENSOR: tl.constexpr = tl.constexpr(gradient_tiles.TENSOR)
_START: tl.constexpr = tl.constexpr(gradient_tiles.START)
_STRIDE: tl.constexpr = tl.constexpr(gradient_tiles.STRIDE)
_BLOCKS: tl.constexpr = tl.constexpr(gradient_tiles.BLOCKS)
_SHIFT: tl.constexpr = tl.constexpr(gradient_tiles.SHIFT)
_FIRST: tl.constexpr = tl.constexpr(gradient_tiles.FIRST)
_SPAN: tl.constexpr = tl.constexpr(gradient_tiles.SPAN)
_COLUMNS: tl.constexpr = tl.constexpr(gradient_tiles.COLUMNS)

# The table of addresses begins with these entries; an address of 0 stands for none.
_FACTOR: tl.constexpr = tl.constexpr(0)
_LOSS_SCALE: tl.constexpr = tl.constexpr(1)
_SKIP: tl.constexpr = tl.constexpr(2)
_TENSORS: tl.constexpr = tl.constexpr(3)
# Then each tensor has these entries. Last come the codes and the scales of addends and bodies.
_GRADIENT: tl.constexpr = tl.constexpr(0)
_KIND: tl.constexpr = tl.constexpr(1)
_RESIDUAL: tl.constexpr = tl.constexpr(2)
_LENGTH: tl.constexpr = tl.constexpr(3)
_OF_TENSOR: tl.constexpr = tl.constexpr(4)
_MULTIPLES = np.array([ALIGNMENT, 1, ALIGNMENT, _VECTOR.value])
"""A launch is `ALIGNED` if the entries of each tensor are multiples of these."""
_FLOAT32: tl.constexpr = tl.constexpr(places.KINDS[torch.float32])
_BFLOAT16: tl.constexpr = tl.constexpr(places.KINDS[torch.bfloat16])


@kernel
def _as_float(word: Number) -> Number:
    return word.to(tl.float32, bitcast=True)


@kernel
def _as_bits(x: Number) -> Number:
    return x.to(tl.int32, bitcast=True)


@kernel
def _magnitudes(x: Number) -> Number:
    return _as_bits(x) & _MAGNITUDE


@kernel
def _flushed(x: Number) -> Number:
    return tl.where(tl.abs(x) < _TINY_FLOAT, 0.0, x)


@kernel
def _inverse(x: Number) -> Number:
    return tl.div_rn(tl.full(x.shape, 1.0, tl.float32), x)


@kernel
def _rounded(x: Number) -> Number:
    return _as_bits(x + _ROUNDER) - _ROUNDER_BITS


@kernel
def _between(x: Number, limit: Number) -> Number:
    return tl.minimum(tl.maximum(x, -limit), limit)


@kernel
def _dot(a: Number, b: Number) -> Number:
    return tl.maximum(tl.sum(a * b, 1, keep_dims=True), 1).to(tl.float32)


@kernel
def _number(entry: Pointer, otherwise: Number) -> Number:
    """Returns the float32 whose address is in an entry of the table, if there is one."""
    address = tl.load(entry)
    return tl.load(address.to(tl.pointer_type(tl.float32)), mask=address != 0, other=otherwise)


@kernel
def _lanes() -> Number:
    """Returns (1, BLOCK). The hint gives each thread the same lanes in memory of any type."""
    return tl.max_contiguous(tl.arange(0, _BLOCK), _VECTOR)[None, :]


@kernel
def _locate(
    tiles: Pointer, table: Pointer, ALIGNED: tl.constexpr
) -> tuple[Number, Number, Number, Number, Number]:
    """Returns this program's row of `tiles`, its tensor's entries, its elements and two masks."""
    tile = tiles + tl.program_id(0).to(tl.int64) * _COLUMNS
    tensor = table + _TENSORS + _OF_TENSOR * tl.load(tile + _TENSOR)
    row = tl.arange(0, _ROWS)
    exists = row < tl.load(tile + _BLOCKS)
    starts = tl.multiple_of(tl.load(tile + _START) + row * tl.load(tile + _STRIDE), _BLOCK)
    counts = tl.minimum(tl.load(tensor + _LENGTH) - starts, _BLOCK).to(tl.int32)
    counts = tl.where(exists, counts, 0)
    if ALIGNED:
        counts = tl.multiple_of(counts, _VECTOR)
    return tile, tensor, starts[:, None] + _lanes(), exists, _lanes() < counts[:, None]


@kernel
def _pointer(address: Number, dtype: tl.constexpr, ALIGNED: tl.constexpr = True) -> Pointer:
    pointer = address.to(tl.pointer_type(dtype))
    if ALIGNED:
        pointer = tl.multiple_of(pointer, _ALIGNMENT)
    return pointer


@kernel
def _read(
    address: Number, dtype: tl.constexpr, i: Number, inside: Number, ALIGNED: tl.constexpr
) -> Number:
    mask = only_if(address != 0, inside)
    return tl.load(_pointer(address, dtype, ALIGNED) + i, mask=mask, other=0)


@kernel
def _from_bfloat16(words: Number) -> Number:
    return _as_float(words.to(tl.int32) << 16)


@kernel
def _to_bfloat16(x: Number) -> Number:
    # Rounded by hand, since not all devices can round to bfloat16. A GPU's NaN would carry over.
    words = _as_bits(x) + 0x7FFF + (_as_bits(x) >> 16 & 1) >> 16
    return tl.where(_magnitudes(x) > _EXPONENT, _NAN_WORD, words).to(tl.uint16)


@kernel
def _plane(place: Pointer, exists: Number, BITS: tl.constexpr) -> Number:
    """Returns codes of up to 8 bits, given the address of each block's bytes."""
    WIDTH: tl.constexpr = _BLOCK * BITS // 8
    offsets = tl.max_contiguous(tl.multiple_of(_lanes() & WIDTH - 1, [1, _VECTOR]), [1, _VECTOR])
    packed = tl.load(place + offsets, mask=exists, other=0).to(tl.int32)
    return packed >> _lanes() // WIDTH * BITS & (1 << BITS) - 1


@kernel
def _put_plane(place: Pointer, codes: Number, exists: Number, BITS: tl.constexpr) -> None:
    WIDTH: tl.constexpr = _BLOCK * BITS // 8
    shifted = codes << _lanes() // WIDTH * BITS
    packed = tl.sum(tl.reshape(shifted, [_ROWS, 8 // BITS, WIDTH]), 1)
    tl.store(place + tl.arange(0, WIDTH)[None, :], packed.to(tl.uint8), mask=exists)


@kernel
def _codes(place: Pointer, exists: Number, BITS: tl.constexpr) -> Number:
    """Returns codes with their signs, given the address of each block's bytes."""
    if BITS == 16:
        wide = tl.multiple_of(place.to(tl.pointer_type(tl.uint16)), [_ALIGNMENT, _ALIGNMENT])
        codes = tl.load(wide + _lanes(), mask=exists, other=0).to(tl.int32)
    elif BITS == 3:
        codes = _plane(place, exists, 2) | _plane(place + _BLOCK // 4, exists, 1) << 2
    else:
        codes = _plane(place, exists, BITS)
    return codes - (1 << BITS - 1)


@kernel
def _put_codes(place: Pointer, codes: Number, exists: Number, BITS: tl.constexpr) -> None:
    if BITS == 16:
        wide = tl.multiple_of(place.to(tl.pointer_type(tl.uint16)), [_ALIGNMENT, _ALIGNMENT])
        tl.store(wide + _lanes(), codes.to(tl.uint16), mask=exists)
    elif BITS == 3:
        _put_plane(place, codes & 3, exists, 2)
        _put_plane(place + _BLOCK // 4, codes >> 2, exists, 1)
    else:
        _put_plane(place, codes, exists, BITS)


@kernel
def _weight(code: Number) -> Number:
    return _as_float(-(code << _WEIGHT_SHIFT) + _ONE)


@kernel
def _inverse_weight(code: Number) -> Number:
    """Returns 1 / `_weight(code)`, correctly rounded, without a division."""
    return _as_float((code >> 1) * _OCTAVE + (code & 1) * _THIRD + _ONE)


@kernel
def _decode(
    body: Pointer, tile: Pointer, exists: Number, knee: Number, BITS: tl.constexpr
) -> Number:
    """Decodes a tile. `body` points to the addresses of its codes and its scales."""
    first = tl.load(tile + _FIRST)
    span = tl.load(tile + _SPAN).to(tl.int32)
    row = tl.arange(0, _ROWS) * span
    scales = tl.load(body + 1).to(tl.pointer_type(tl.int32)) + first
    words = tl.load(scales + row, mask=exists, other=0)[:, None]
    start = tl.load(body) + first * (_BLOCK * BITS // 8)
    if BITS == _FLOAT_BITS:
        numbers = _pointer(start, tl.float32) + row[:, None] * _BLOCK
        decoded = tl.load(numbers + _lanes(), mask=words << 16 != 0, other=0.0)
    else:
        place = _pointer(start, tl.uint8) + row[:, None] * (_BLOCK * BITS // 8)
        mask = exists[:, None]
        if BITS < _PRECISE_BITS and span > 1:
            levels = _codes(place, mask, _PRECISE_BITS.value)
        else:
            codes = _codes(place, mask, BITS)
            levels = 2 * codes - _between(codes, knee)
        # Either each block or each lane has weights. The other weight is 1, and both are exact.
        shift = tl.load(tile + _SHIFT).to(tl.int32)
        has_quarters = shift == _QUARTER_SHIFT
        of_quarters = tl.where(has_quarters, words >> 16, 0) >> 4 * (_lanes() >> _QUARTER_SHIFT)
        lane = tl.arange(0, _BLOCK)
        of_lanes = tl.load(scales + (lane >> 2 >> shift)) >> 16 + 4 * (lane >> shift & 3)
        step = _weight(of_quarters & 15) * _as_float(words << 16)
        step *= _weight(tl.where(has_quarters, 0, of_lanes & 15))[None, :]
        decoded = levels.to(tl.float32) * step
    return decoded


@kernel
def _terms(
    table: Pointer, tile: Pointer, tensor: Pointer, i: Number, exists: Number, inside: Number,
    factor: Number, addends_at: Number, addends: Number, knee: Number, BITS: tl.constexpr,
    ALIGNED: tl.constexpr,
) -> tuple[Number, Number]:  # fmt: skip
    """Returns the fresh gradient with its addends, and the residual."""
    residual = _read(tl.load(tensor + _RESIDUAL), tl.uint16, i, inside, ALIGNED)
    address, kind = tl.load(tensor + _GRADIENT), tl.load(tensor + _KIND)
    if kind == _FLOAT32:
        x = _read(address, tl.float32, i, inside, ALIGNED)
    else:
        words = _read(address, tl.uint16, i, inside, ALIGNED)
        half = words.to(tl.float16, bitcast=True).to(tl.float32)
        x = tl.where(kind == _BFLOAT16, _from_bfloat16(words), half)
    x *= _number(table + _FACTOR, factor)
    for addend in range(addends):
        x += _decode(table + addends_at + 2 * addend, tile, exists, knee, BITS)
    return _flushed(tl.where(inside, x, 0.0)), _from_bfloat16(residual)


@kernel
def _code(top: Number, peaks: Number) -> Number:
    return tl.minimum(top - peaks + _HALF_CODE >> _WEIGHT_SHIFT, _MAX_WEIGHT_CODE)


@kernel
def _of_groups(peaks: Number, shift: Number, SHIFT: tl.constexpr) -> Number:
    """Gives each lane the peak of its group of 2**SHIFT lanes, if that is the tile's `shift`."""
    groups = tl.reshape(peaks, [_BLOCK >> SHIFT, 1 << SHIFT])
    shared = tl.broadcast_to(tl.max(groups, 1, keep_dims=True), groups.shape)
    return tl.where(shift == SHIFT, tl.reshape(shared, [_BLOCK]), peaks)


@kernel
def _weighted(u: Number, largest: Number, shift: Number) -> tuple[Number, Number]:
    """Returns u divided by its weights, and the weight codes that each block carries, as a word."""
    row, lane = tl.arange(0, _ROWS)[:, None], tl.arange(0, _BLOCK)[None, :]
    if shift == _QUARTER_SHIFT:
        quarters = tl.reshape(_magnitudes(u), [_ROWS, 4, _BLOCK // 4])
        codes = _code(largest, tl.max(quarters, 2))
        word = tl.sum(codes << 4 * tl.arange(0, 4)[None, :], 1, keep_dims=True)
        inverses = tl.broadcast_to(_inverse_weight(codes)[:, :, None], quarters.shape)
        x = u * tl.reshape(inverses, [_ROWS, _BLOCK])
    else:
        unit = _as_float(-(tl.maximum(largest, _TINY) & _EXPONENT) + _ONE + _ONE + _SUM_UNIT)
        whole = (_as_float(_magnitudes(u)) * unit).to(tl.int32)
        inverse = _inverse((tl.sum(whole, 1, keep_dims=True) + 1).to(tl.float32))
        peaks = tl.max(_as_bits(whole.to(tl.float32) * inverse), 0)
        for SHIFT in tl.static_range(1, _QUARTER_SHIFT):
            peaks = _of_groups(peaks, shift, SHIFT)
        lane_codes = _code(tl.max(peaks, 0), peaks)[None, :]
        index = lane >> shift
        is_carried = (index << shift == lane) & (index >> 2 == row)
        word = tl.sum(tl.where(is_carried, lane_codes << 4 * (index & 3), 0), 1, keep_dims=True)
        x = u * _inverse_weight(lane_codes)
    return x, word


@kernel
def _quantize(
    x: Number, per_top: Number, knee: Number, stretch: Number, BITS: tl.constexpr
) -> tuple[Number, Number]:
    """Returns the codes, without a sign, and each block's scale as a word."""
    HALF: tl.constexpr = 1 << BITS - 1
    if BITS > _MAX_FITTED_BITS:
        exact = _as_float(tl.max(_magnitudes(x), 1, keep_dims=True)) * per_top
        word = _as_bits(exact) + 0xFFFF >> 16
        codes = _rounded(x * _inverse(tl.where(word > 0, _as_float(word << 16), 1.0)))
    else:
        key = tl.max(_magnitudes(x) & -2 | _as_bits(x) >> 31 & 1, 1, keep_dims=True)
        unit = _as_float(tl.maximum(key & -2, _TINY)) * per_top
        fine = _rounded(x * _inverse(tl.where((key & 1) > 0, unit, -unit)))
        codes = tl.minimum(fine + _between(fine, knee * _FINE) + _FINE >> 8, HALF - 1)
        levels = 2 * codes - _between(codes, knee)
        overlap = _dot(fine, levels)
        most = tl.div_rn(overlap, _dot(levels, levels)) * stretch
        scale = tl.minimum(tl.div_rn(_dot(fine, fine), overlap), most) * unit
        word = tl.where(key > 0, _as_bits(scale) + 0x8000 >> 16 | (key & 1 ^ 1) << 15, 0)
    return codes + HALF, word


@kernel
def _encode_gradient(
    tiles: Pointer, table: Pointer, factor: Number, addends_at: Number, addends: Number,
    body: Aligned, scales_at: Number, per_top: Number, knee: Number, stretch: Number,
    BITS: tl.constexpr, ALIGNED: tl.constexpr,
) -> None:  # fmt: skip
    tile, tensor, i, exists, inside = _locate(tiles, table, ALIGNED)
    fresh, residual = _terms(
        table, tile, tensor, i, exists, inside, factor, addends_at, addends, knee, BITS, ALIGNED
    )
    u = tl.where(fresh == 0, 0.0, _flushed(fresh + residual))
    largest = tl.max(_magnitudes(u), 1, keep_dims=True)
    is_finite = largest < _HUGE
    shift = tl.load(tile + _SHIFT).to(tl.int32)
    x, carried = _weighted(tl.where(is_finite, u, 0.0), tl.where(is_finite, largest, 0), shift)
    span = tl.load(tile + _SPAN).to(tl.int32)
    block = tl.load(tile + _FIRST) + tl.arange(0, _ROWS) * span
    mask = exists[:, None]
    place = body + block[:, None] * (_BLOCK * BITS // 8)
    if BITS < _PRECISE_BITS and span > 1:
        codes, word = _quantize(x, _PRECISE_PER_TOP, knee, stretch, _PRECISE_BITS.value)
        _put_codes(place, codes, mask, _PRECISE_BITS.value)
        if BITS == 3:  # Three blocks have room for a ninth bit.
            _put_plane(place + _BLOCK, tl.zeros_like(codes), mask, 1)
    else:
        codes, word = _quantize(x, per_top, knee, stretch, BITS)
        _put_codes(place, codes, mask, BITS)
    word = tl.where(is_finite & ((word & _SCALE_MAGNITUDE) <= _MOST_SCALE), word, _OVERFLOW)
    scales = body.to(tl.pointer_type(tl.int32)) + scales_at
    for copy in range(span):
        tl.store(scales + block + copy, tl.reshape(word | carried << 16, [_ROWS]), mask=exists)


@kernel
def _gather_gradient(
    tiles: Pointer, table: Pointer, factor: Number, addends_at: Number, addends: Number,
    out: Aligned, peaks: Pointer, ALIGNED: tl.constexpr,
) -> None:  # fmt: skip
    tile, tensor, i, exists, inside = _locate(tiles, table, ALIGNED)
    fresh, residual = _terms(
        table, tile, tensor, i, exists, inside, factor, addends_at, addends, 0, _FLOAT_BITS, ALIGNED
    )
    block = tl.load(tile + _FIRST) + tl.arange(0, _ROWS)
    mask = exists[:, None]
    tl.store(out + block[:, None] * _BLOCK + _lanes(), _flushed(fresh + residual), mask=mask)
    tl.store(peaks + block, _as_float(tl.max(_magnitudes(fresh), 1)), mask=exists)


@kernel
def _apply_gradients(
    tiles: Pointer, table: Pointer, factor: Number, addends_at: Number, addends: Number,
    count: Number, sent: Number, knee: Number, mean_factor: Number,
    loss_scale: Number, BITS: tl.constexpr, ALIGNED: tl.constexpr,
) -> None:  # fmt: skip
    tile, tensor, i, exists, inside = _locate(tiles, table, ALIGNED)
    gradient, residual = tl.load(tensor + _GRADIENT), tl.load(tensor + _RESIDUAL)
    if gradient != 0:
        flags = tl.load(table + _SKIP)
        flag = flags.to(tl.pointer_type(tl.uint8)) + tl.load(tile + _TENSOR)
        total = tl.zeros([_ROWS, _BLOCK], tl.float32)
        if tl.load(flag, mask=flags != 0, other=0) == 0:
            bodies = table + addends_at + 2 * addends
            if (sent >= 0) & (residual != 0):
                fresh, old = _terms(
                    table, tile, tensor, i, exists, inside, factor, addends_at, addends, knee, BITS,
                    ALIGNED,
                )  # fmt: skip
                error = fresh + old - _decode(bodies + 2 * sent, tile, exists, knee, BITS)
                # No thread may overwrite an element before all that hold it have read it.
                tl.debug_barrier()
                new = _to_bfloat16(_flushed(error))
                tl.store(_pointer(residual, tl.uint16, ALIGNED) + i, new, mask=inside)
            for body in range(count):
                total += _decode(bodies + 2 * body, tile, exists, knee, BITS)
        mean = _flushed(total * mean_factor) * _number(table + _LOSS_SCALE, loss_scale)
        kind = tl.load(tensor + _KIND)
        if kind == _FLOAT32:
            tl.store(_pointer(gradient, tl.float32, ALIGNED) + i, mean, mask=inside)
        else:
            half = mean.to(tl.float16).to(tl.uint16, bitcast=True)
            words = tl.where(kind == _BFLOAT16, _to_bfloat16(mean), half)
            tl.store(_pointer(gradient, tl.uint16, ALIGNED) + i, words, mask=inside)


def _launch(
    function: Callable[..., Any],
    pending: PendingGradient,
    arguments: Sequence[object],
    bodies: Sequence[Sections] = (),
    scaling: MeanScaling | None = None,
    **constants: int,
) -> None:
    """Sends the table of addresses to the device, and runs a program for each tile."""
    device = device_of(pending)
    loss_scale, skip = (None, None) if scaling is None else scaling[1:]
    sections = [_aligned(section) for body in (*pending.addends, *bodies) for section in body]
    numbers = [each if isinstance(each, Tensor) else None for each in (pending.factor, loss_scale)]
    gradients = Operands.of(pending.gradients)
    tensors = np.empty((len(gradients), _OF_TENSOR.value), np.int64)
    tensors[:, _GRADIENT.value] = places.addresses_of(gradients)
    tensors[:, _KIND.value] = _kinds(gradients)
    tensors[:, _RESIDUAL.value] = places.addresses_of(Operands.of(pending.residuals))
    tensors[:, _LENGTH.value] = pending.tiling.lengths
    shared = places.addresses_of(Operands([*numbers, skip, *sections]))
    entries = np.concatenate([shared[: _TENSORS.value], tensors.ravel(), shared[_TENSORS.value :]])
    table = host.to_device(torch.from_numpy(entries), device)
    tiles = host.constant(pending.tiling.table, device)
    addends_at = _TENSORS.value + tensors.size
    common = tiles, table, _value(pending.factor), addends_at, len(pending.addends)
    constants["ALIGNED"] = not (tensors % _MULTIPLES).any()
    launch(function, len(tiles), *common, *arguments, warps=WARPS, **constants)


def _aligned(section: Tensor) -> Tensor:
    """Returns a section of a body, or a copy if its address is no multiple of `ALIGNMENT`."""
    return section.clone() if section.data_ptr() % ALIGNMENT else section


def _kinds(gradients: Operands) -> int | list[int]:
    """Returns the kind of each gradient's dtype, or the one that they all have."""
    if len(gradients.dtypes) == 1:
        return places.KINDS[next(iter(gradients.dtypes))]
    return [0 if each is None else places.KINDS[each.dtype] for each in gradients]


def _value(factor: Factor) -> float:
    """Returns a factor that the host knows. The kernel reads any other through its address."""
    return 0.0 if isinstance(factor, Tensor) else float(factor)


def encode_gradient(pending: PendingGradient, bits: int, is_unbiased: bool = True) -> Tensor:
    """Agrees bit for bit with `reference.encode_gradient`."""
    check_arguments(pending, bits)
    size = form.body_bytes(form.BLOCK * pending.tiling.blocks, bits)
    body = host.empty(size, torch.uint8, device_of(pending))
    rounding = form.per_top(bits), form.LEVELS[bits].knee, form.max_stretch(is_unbiased)
    scales_at = size // form.SCALE_BYTES - pending.tiling.blocks
    arguments = body, scales_at, *rounding
    _launch(_encode_gradient, pending, arguments, BITS=bits)
    return body


def gather_gradient(pending: PendingGradient, out: Gathered | None = None) -> Gathered:
    """Agrees bit for bit with `reference.gather_gradient`."""
    u, peaks = room_for_gathering(pending, out)
    _launch(_gather_gradient, pending, (u, peaks))
    return u, peaks


def apply_gradients(
    pending: PendingGradient,
    sent: Sections | None,
    bodies: Sequence[Sections],
    bits: int,
    scaling: MeanScaling,
) -> None:
    """Agrees bit for bit with `reference.apply_gradients`."""
    decoded, sent_index = with_sent(bodies, sent)
    check_arguments(pending, bits, decoded, scaling.skip)
    factors = float(scaling.factor), _value(scaling.loss_scale)
    arguments = len(bodies), sent_index, form.LEVELS[bits].knee, *factors
    _launch(_apply_gradients, pending, arguments, decoded, scaling, BITS=bits)
