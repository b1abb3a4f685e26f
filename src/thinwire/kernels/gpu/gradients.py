"""The gradient codec in Triton: one launch to encode, and one to apply. The host never waits.

Each program works on one tile. Tensors and bodies are passed in a table of addresses, so one launch
serves any number of them. Bodies are read and written byte by byte, since one may begin anywhere.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
import triton.language as tl
from torch import Tensor

from thinwire.base import host
from thinwire.kernels import conventions, gradient_tiles
from thinwire.kernels import gradient_format as form
from thinwire.kernels.gpu import pending as places
from thinwire.kernels.gpu.support import Number, Pointer, kernel, launch
from thinwire.kernels.gradient_format import Sections
from thinwire.kernels.gradient_tiles import (
    Factor,
    MeanScaling,
    PendingGradient,
    check_arguments,
    device_of,
    with_sent,
)

WARPS = 16
"""With that many, each thread holds 8 elements of a tile, and all its values fit in registers."""

_ROWS: tl.constexpr = tl.constexpr(form.TILE_BLOCKS)
_BLOCK: tl.constexpr = tl.constexpr(form.BLOCK)
_MAGNITUDE: tl.constexpr = tl.constexpr(conventions.MAGNITUDE)
_ONE: tl.constexpr = tl.constexpr(form.ONE)
_EXPONENT: tl.constexpr = tl.constexpr(form.EXPONENT)
_SUM_UNIT: tl.constexpr = tl.constexpr(form.SUM_OCTAVES * form.OCTAVE)
_TINY: tl.constexpr = tl.constexpr(form.TINY)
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
    return tl.where(_magnitudes(x) < _TINY, 0.0, x)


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
def _locate(tiles: Pointer, table: Pointer) -> tuple[Number, Number, Number, Number, Number]:
    """Returns this program's row of `tiles`, its tensor's entries, its elements and two masks."""
    tile = tiles + tl.program_id(0).to(tl.int64) * _COLUMNS
    tensor = table + _TENSORS + _OF_TENSOR * tl.load(tile + _TENSOR)
    row = tl.arange(0, _ROWS)[:, None]
    i = tl.load(tile + _START) + row * tl.load(tile + _STRIDE) + tl.arange(0, _BLOCK)[None, :]
    exists = row < tl.load(tile + _BLOCKS)
    return tile, tensor, i, exists, exists & (i < tl.load(tensor + _LENGTH))


@kernel
def _read_bfloat16(address: Number, i: Number, inside: Number) -> Number:
    is_read = tl.where(address != 0, inside, False)
    words = tl.load(address.to(tl.pointer_type(tl.uint16)) + i, mask=is_read, other=0)
    return _as_float(words.to(tl.int32) << 16)


@kernel
def _write_bfloat16(address: Number, i: Number, inside: Number, x: Number) -> None:
    # Rounded by hand, since not all devices can round to bfloat16. A GPU's NaN would carry over.
    words = _as_bits(x) + 0x7FFF + (_as_bits(x) >> 16 & 1) >> 16
    words = tl.where(_magnitudes(x) > _EXPONENT, _NAN_WORD, words)
    tl.store(address.to(tl.pointer_type(tl.uint16)) + i, words.to(tl.uint16), mask=inside)


@kernel
def _byte(place: Pointer, mask: Number) -> Number:
    return tl.load(place, mask=mask, other=0).to(tl.int32)


@kernel
def _put_word(place: Pointer, word: Number, mask: Number) -> None:
    tl.store(place, (word & 255).to(tl.uint8), mask=mask)
    tl.store(place + 1, (word >> 8 & 255).to(tl.uint8), mask=mask)


@kernel
def _plane(place: Pointer, exists: Number, BITS: tl.constexpr) -> Number:
    """Returns codes of up to 8 bits, given the address of each block's bytes."""
    WIDTH: tl.constexpr = _BLOCK * BITS // 8
    lane = tl.arange(0, _BLOCK)[None, :]
    return _byte(place + lane % WIDTH, exists) >> lane // WIDTH * BITS & (1 << BITS) - 1


@kernel
def _put_plane(place: Pointer, codes: Number, exists: Number, BITS: tl.constexpr) -> None:
    WIDTH: tl.constexpr = _BLOCK * BITS // 8
    shifted = codes << tl.arange(0, _BLOCK)[None, :] // WIDTH * BITS
    packed = tl.sum(tl.reshape(shifted, [_ROWS, 8 // BITS, WIDTH]), 1)
    tl.store(place + tl.arange(0, WIDTH)[None, :], packed.to(tl.uint8), mask=exists)


@kernel
def _weight(code: Number) -> Number:
    return _as_float(-(code << _WEIGHT_SHIFT) + _ONE)


@kernel
def _decode(
    body: Pointer, tile: Pointer, exists: Number, inside: Number, knee: Number, BITS: tl.constexpr
) -> Number:
    """Decodes a tile. `body` points to the addresses of its codes and its scales."""
    first = tl.load(tile + _FIRST)
    row, lane = tl.arange(0, _ROWS)[:, None], tl.arange(0, _BLOCK)[None, :]
    scales = tl.load(body + 1).to(tl.pointer_type(tl.uint8)) + 4 * first
    word = _byte(scales + 4 * row, exists) | _byte(scales + 4 * row + 1, exists) << 8
    if BITS == _FLOAT_BITS:
        numbers = tl.load(body).to(tl.pointer_type(tl.float32)) + first * _BLOCK
        decoded = tl.load(numbers + (row * _BLOCK + lane), mask=inside & (word != 0), other=0.0)
    else:
        place = tl.load(body).to(tl.pointer_type(tl.uint8)) + (first + row) * (_BLOCK * BITS // 8)
        if BITS == 16:
            codes = _byte(place + 2 * lane, exists) | _byte(place + 2 * lane + 1, exists) << 8
        elif BITS == 3:
            codes = _plane(place, exists, 2) | _plane(place + _BLOCK // 4, exists, 1) << 2
        else:
            codes = _plane(place, exists, BITS)
        codes -= 1 << BITS - 1
        shift = tl.load(tile + _SHIFT).to(tl.int32)
        index = tl.where(shift == _QUARTER_SHIFT, 4 * row, 0) + (lane >> shift)
        pair = _byte(scales + ((index & -4) + 2 + (index >> 1 & 1)), exists)
        step = _weight(pair >> 4 * (index & 1) & 15) * _as_float(word << 16)
        decoded = tl.where(inside, (2 * codes - _between(codes, knee)).to(tl.float32) * step, 0.0)
    return decoded


@kernel
def _fresh(
    table: Pointer, tile: Pointer, tensor: Pointer, i: Number, exists: Number, inside: Number,
    factor: Number, addends_at: Number, addends: Number, knee: Number, BITS: tl.constexpr,
) -> Number:  # fmt: skip
    address, kind = tl.load(tensor + _GRADIENT), tl.load(tensor + _KIND)
    if kind == _FLOAT32:
        x = tl.load(address.to(tl.pointer_type(tl.float32)) + i, mask=inside, other=0.0)
    elif kind == _BFLOAT16:
        x = _read_bfloat16(address, i, inside)
    else:
        half = tl.load(address.to(tl.pointer_type(tl.float16)) + i, mask=inside, other=0.0)
        x = half.to(tl.float32)
    x = tl.where(inside, x * _number(table + _FACTOR, factor), 0.0)
    for addend in range(addends):
        x += _decode(table + addends_at + 2 * addend, tile, exists, inside, knee, BITS)
    return _flushed(x)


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
        inverses = tl.broadcast_to(_inverse(_weight(codes))[:, :, None], quarters.shape)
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
        x = u * _inverse(_weight(lane_codes))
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
    body: Pointer, scales: Pointer, per_top: Number, knee: Number, stretch: Number,
    BITS: tl.constexpr,
) -> None:  # fmt: skip
    tile, tensor, i, exists, inside = _locate(tiles, table)
    fresh = _fresh(table, tile, tensor, i, exists, inside, factor, addends_at, addends, knee, BITS)
    u = _flushed(fresh + _read_bfloat16(tl.load(tensor + _RESIDUAL), i, inside))
    u = tl.where(_magnitudes(fresh) > 0, u, 0.0)
    largest = tl.max(_magnitudes(u), 1, keep_dims=True)
    is_finite = largest < _HUGE
    shift = tl.load(tile + _SHIFT).to(tl.int32)
    x, carried = _weighted(tl.where(is_finite, u, 0.0), tl.where(is_finite, largest, 0), shift)
    codes, word = _quantize(x, per_top, knee, stretch, BITS)
    word = tl.where(is_finite & ((word & _SCALE_MAGNITUDE) <= _MOST_SCALE), word, _OVERFLOW)
    block = tl.load(tile + _FIRST) + tl.arange(0, _ROWS)[:, None]
    place = body + block * (_BLOCK * BITS // 8)
    if BITS == 16:
        _put_word(place + 2 * tl.arange(0, _BLOCK)[None, :], codes, exists)
    elif BITS == 3:
        _put_plane(place, codes & 3, exists, 2)
        _put_plane(place + _BLOCK // 4, codes >> 2, exists, 1)
    else:
        _put_plane(place, codes, exists, BITS)
    _put_word(scales + 4 * block, word, exists)
    _put_word(scales + 4 * block + 2, carried, exists)


@kernel
def _gather_gradient(
    tiles: Pointer, table: Pointer, factor: Number, addends_at: Number, addends: Number,
    out: Pointer, peaks: Pointer,
) -> None:  # fmt: skip
    tile, tensor, i, exists, inside = _locate(tiles, table)
    fresh = _fresh(
        table, tile, tensor, i, exists, inside, factor, addends_at, addends, 0, _FLOAT_BITS
    )
    u = _flushed(fresh + _read_bfloat16(tl.load(tensor + _RESIDUAL), i, inside))
    block = tl.load(tile + _FIRST) + tl.arange(0, _ROWS)[:, None]
    tl.store(out + block * _BLOCK + tl.arange(0, _BLOCK)[None, :], u, mask=exists)
    tl.store(peaks + block, _as_float(tl.max(_magnitudes(fresh), 1, keep_dims=True)), mask=exists)


@kernel
def _apply_gradients(
    tiles: Pointer, table: Pointer, factor: Number, addends_at: Number, addends: Number,
    bodies: Number, count: Number, sent: Number, knee: Number, mean_factor: Number,
    loss_scale: Number, BITS: tl.constexpr,
) -> None:  # fmt: skip
    tile, tensor, i, exists, inside = _locate(tiles, table)
    gradient, residual = tl.load(tensor + _GRADIENT), tl.load(tensor + _RESIDUAL)
    if gradient != 0:
        flags = tl.load(table + _SKIP)
        flag = flags.to(tl.pointer_type(tl.uint8)) + tl.load(tile + _TENSOR)
        total = tl.zeros([_ROWS, _BLOCK], tl.float32)
        if _byte(flag, flags != 0) == 0:
            for body in range(bodies):
                entry = table + addends_at + 2 * (addends + body)
                decoded = _decode(entry, tile, exists, inside, knee, BITS)
                total = tl.where(body < count, total + decoded, total)
                if (body == sent) & (residual != 0):
                    u = _fresh(
                        table, tile, tensor, i, exists, inside, factor, addends_at, addends, knee,
                        BITS,
                    )  # fmt: skip
                    u += _read_bfloat16(residual, i, inside)
                    # No thread may overwrite an element before all that hold it have read it.
                    tl.debug_barrier()
                    _write_bfloat16(residual, i, inside, _flushed(u - decoded))
        mean = _flushed(total * mean_factor) * _number(table + _LOSS_SCALE, loss_scale)
        kind = tl.load(tensor + _KIND)
        if kind == _FLOAT32:
            tl.store(gradient.to(tl.pointer_type(tl.float32)) + i, mean, mask=inside)
        elif kind == _BFLOAT16:
            _write_bfloat16(gradient, i, inside, mean)
        else:
            tl.store(gradient.to(tl.pointer_type(tl.float16)) + i, mean.to(tl.float16), mask=inside)


def _launch(
    function: Callable[..., Any],
    pending: PendingGradient,
    arguments: Sequence[object],
    bodies: Sequence[Sections] = (),
    scaling: MeanScaling | None = None,
    **constants: int,
) -> None:
    """Sends the table of addresses to the device, and runs a program for each tile."""
    loss_scale, skip = (None, None) if scaling is None else scaling[1:]
    entries = [_address(pending.factor), _address(loss_scale), _address(skip)]
    for gradient, residual, length in zip(
        pending.gradients, pending.residuals, pending.tiling.lengths, strict=True
    ):
        kind = places.KINDS[torch.bfloat16 if gradient is None else gradient.dtype]
        entries += _address(gradient), kind, _address(residual), length
    addends_at = len(entries)
    entries += [_address(section) for body in (*pending.addends, *bodies) for section in body]
    device = device_of(pending)
    tiles = host.constant(pending.tiling.table, device)
    table = host.to_device(host.ints(entries), device)
    shared = tiles, table, _value(pending.factor), addends_at, len(pending.addends)
    launch(function, len(tiles), *shared, *arguments, warps=WARPS, **constants)


def _address(tensor: Factor | None) -> int:
    return places.address_of(tensor) if isinstance(tensor, Tensor) else 0


def _value(factor: Factor) -> float:
    """Returns a factor that the host knows. The kernel reads any other through its address."""
    return 0.0 if isinstance(factor, Tensor) else float(factor)


def encode_gradient(pending: PendingGradient, bits: int, is_unbiased: bool = True) -> Tensor:
    """Agrees bit for bit with `reference.encode_gradient`."""
    check_arguments(pending, bits)
    size = form.body_bytes(form.BLOCK * pending.tiling.blocks, bits)
    body = host.empty(size, torch.uint8, device_of(pending))
    rounding = form.per_top(bits), form.LEVELS[bits].knee, form.max_stretch(is_unbiased)
    arguments = *form.sections_of(body, bits), *rounding
    _launch(_encode_gradient, pending, arguments, BITS=bits)
    return body


def gather_gradient(pending: PendingGradient) -> tuple[Tensor, Tensor]:
    """Agrees bit for bit with `reference.gather_gradient`."""
    check_arguments(pending, form.FLOAT_BITS)
    blocks, device = pending.tiling.blocks, device_of(pending)
    u, peaks = host.empty(form.BLOCK * blocks, device=device), host.empty(blocks, device=device)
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
    arguments = len(decoded), len(bodies), sent_index, form.LEVELS[bits].knee, *factors
    _launch(_apply_gradients, pending, arguments, decoded, scaling, BITS=bits)
