"""The gradient codec in Numba: one loop over memory to encode, and one to apply.

A register holds a whole block, and a tile stays in the L1 cache while it is encoded. Tensors and
bodies are passed as addresses, so one call serves any number of them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np
import torch
from torch import Tensor

from thinwire.base import host
from thinwire.kernels import conventions
from thinwire.kernels import gradient_format as form
from thinwire.kernels.cpu.simd import (
    astype,
    full,
    halves,
    if_below,
    joined,
    load,
    load_at,
    max_of,
    quotient,
    store,
    store_at,
    sum_of,
    view,
)
from thinwire.kernels.cpu.support import (
    Array,
    Number,
    kernel,
    merged,
    parallel_for_pieces,
    prefetch_for_later,
)
from thinwire.kernels.gradient_format import (
    BLOCK,
    EXPONENT,
    FINE,
    FLOAT_BITS,
    HUGE,
    MAX_FITTED_BITS,
    MAX_WEIGHT_CODE,
    MOST_SCALE,
    OCTAVE,
    ONE,
    OVERFLOW,
    PRECISE_BITS,
    QUARTER_SHIFT,
    SCALE_BYTES,
    SCALE_MAGNITUDE,
    SUM_OCTAVES,
    TILE_BLOCKS,
    TINY,
    WEIGHT_SHIFT,
    Sections,
)
from thinwire.kernels.gradient_tiles import (
    BLOCKS,
    FIRST,
    SHIFT,
    SPAN,
    START,
    STRIDE,
    TENSOR,
    Gathered,
    MeanScaling,
    PendingGradient,
    check_arguments,
    room_for_gathering,
    with_sent,
)
from thinwire.kernels.operands import Operands

_MAGNITUDE = conventions.MAGNITUDE
_ROUNDER = np.float32(1.5 * 2**23)
"""Adding this constant rounds to the nearest integer, which is then in the sum's lowest bits."""
_ROUNDER_BITS = int(_ROUNDER.view(np.int32))
_HALF = BLOCK // 2
_QUARTER = BLOCK // 4
_EIGHTH = BLOCK // 8
_LINE = 64
_FOUR_THIRDS = int(np.float32(4 / 3).view(np.int32)) - ONE
"""The bits of the fraction of 1 / 0.75."""
_PRECISE_PER_TOP = np.float32(form.per_top(PRECISE_BITS))
_GRADIENT, _ITEM_BYTES, _RESIDUAL, _LENGTH, _SKIP = range(5)
"""The rows of `places`, which has a column for each tensor. An address of 0 stands for zeros."""
_CODES, _SCALES = range(2)
"""The columns of an array of bodies, which holds the addresses of their sections."""


@merged
def _as_float(word: Number) -> Number:
    return np.int32(word).view(np.float32)


@merged
def _zeros() -> Number:
    return full(BLOCK, np.float32(0))


@merged
def _magnitudes(x: Number) -> Number:
    return view(x, np.int32) & _MAGNITUDE


@merged
def _flushed(x: Number) -> Number:
    return if_below(_magnitudes(x), TINY, _zeros(), x)


@merged
def _between(x: Number, lower: Number, upper: Number) -> Number:
    below = if_below(x, upper, x, upper)
    return if_below(full(BLOCK, lower), below, below, lower)


@merged
def _rounded(x: Number) -> Number:
    return view(x + _ROUNDER, np.int32) - _ROUNDER_BITS


@merged
def _copy_bytes(target: Number, source: Number, size: Number) -> None:
    for at in range(size):
        store_at(target + at, load_at(source + at, np.uint8, 1))


@merged
def _read(address: Number, item_bytes: Number, at: Number, length: Number, spare: Number) -> Number:
    """Returns a block of a float32 or bfloat16 tensor. `spare` has room for a copy of the last."""
    if address == 0:
        return _zeros()
    source = address + item_bytes * at
    if length - at < BLOCK:
        store_at(spare, _zeros())
        _copy_bytes(spare, source, item_bytes * (length - at))
        source = spare
    if item_bytes == 4:
        return load_at(source, np.float32, BLOCK)
    return view(astype(load_at(source, np.uint16, BLOCK), np.int32) << 16, np.float32)


@merged
def _write(
    address: Number, item_bytes: Number, at: Number, length: Number, spare: Number, x: Number
) -> None:
    is_last = length - at < BLOCK
    target = spare if is_last else address + item_bytes * at
    if item_bytes == 4:
        store_at(target, x)
    else:
        word = view(x, np.int32)
        store_at(target, astype(word + 0x7FFF + (word >> 16 & 1) >> 16, np.uint16))
    if is_last:
        _copy_bytes(address + item_bytes * at, spare, item_bytes * (length - at))


@merged
def _place_of(table: Array, tile: Number, places: Array) -> Number:
    """Returns a tile's gradient, its item size, its residual and its length, as in `places`.

    Kernels keep these in variables. After a write to an address, they would read an array again.
    """
    tensor = table[tile, TENSOR]
    gradient, residual = places[_GRADIENT, tensor], places[_RESIDUAL, tensor]
    return gradient, places[_ITEM_BYTES, tensor], residual, places[_LENGTH, tensor]


@merged
def _coding_of(table: Array, tile: Number, bits: Number, knee: Number) -> Number:
    """Returns a tile's SHIFT, the bytes of codes in a block of the body, their width and knee."""
    width = bits if table[tile, SPAN] == 1 else PRECISE_BITS
    return table[tile, SHIFT], bits * _EIGHTH, width, knee


@merged
def _next_tile(table: Array, tile: Number, places: Array) -> Number:
    """Returns the addresses of the next tile's gradient and residual, the item size and stride."""
    tile = min(tile + 1, len(table) - 1)
    gradient, item_bytes, residual, _ = _place_of(table, tile, places)
    start = table[tile, START]
    return gradient + item_bytes * start, residual + 2 * start, item_bytes, table[tile, STRIDE]


@merged
def _prefetch(ahead: Number, block: Number) -> None:
    """Asks for a block of the next tile, since the CPU does not foresee the jumps between rows."""
    gradient, residual, item_bytes, stride = ahead
    gradient += item_bytes * block * stride
    for line in range(0, 2 * BLOCK, _LINE):
        prefetch_for_later(gradient + line)
        prefetch_for_later(gradient + line + (item_bytes - 2) * BLOCK)
        prefetch_for_later(residual + 2 * block * stride + line)


@merged
def _folded(codes: Number, bits: Number) -> Number:
    low, high = halves(codes)
    return low | high << bits


@merged
def _unfolded(packed: Number, bits: Number) -> Number:
    return joined(packed & (1 << bits) - 1, packed >> bits)


@merged
def _pack(address: Number, codes: Number, bits: Number) -> None:
    if bits == 16:
        store_at(address, astype(codes, np.uint16))
    elif bits == 8:
        store_at(address, astype(codes, np.uint8))
    elif bits == 4:
        store_at(address, astype(_folded(codes, 4), np.uint8))
    else:
        store_at(address, astype(_folded(_folded(codes & 3, 4), 2), np.uint8))
        if bits == 3:
            third = _folded(_folded(_folded(codes >> 2, 4), 2), 1)
            store_at(address + _QUARTER, astype(third, np.uint8))


@merged
def _unpack(address: Number, bits: Number) -> Number:
    if bits == 16:
        return astype(load_at(address, np.uint16, BLOCK), np.int32)
    if bits == 8:
        return astype(load_at(address, np.uint8, BLOCK), np.int32)
    if bits == 4:
        return _unfolded(astype(load_at(address, np.uint8, _HALF), np.int32), 4)
    pairs = astype(load_at(address, np.uint8, _QUARTER), np.int32)
    pairs = joined(pairs, pairs >> 2)
    codes = joined(pairs, pairs >> 4) & 3
    if bits == 3:
        third = astype(load_at(address + _QUARTER, np.uint8, _EIGHTH), np.int32) << 2
        two = joined(third, third >> 1)
        four = joined(two, two >> 2)
        codes = codes | joined(four, four >> 4) & 4
    return codes


@merged
def _word_at(address: Number) -> Number:
    return np.int32(sum_of(load_at(address, np.uint16, 1)))


@merged
def _weight(code: Number) -> Number:
    return _as_float(ONE - (code << WEIGHT_SHIFT))


@merged
def _inverse_weight(code: Number) -> Number:
    """Returns 1 / `_weight`, without a division."""
    return _as_float(ONE + (code >> 1) * OCTAVE + (code & 1) * _FOUR_THIRDS)


@merged
def _by_quarter(a: Number, b: Number, c: Number, d: Number) -> Number:
    low = joined(full(_QUARTER, a), full(_QUARTER, b))
    return joined(low, joined(full(_QUARTER, c), full(_QUARTER, d)))


@merged
def _column_weights(scales: Number, shift: Number, weights: Array) -> None:
    """Fills in the weight of each lane, given the address of a tile's first scale."""
    if shift == 0:
        # Each block's four codes are spread over four bytes, and each byte then becomes a lane.
        words = load_at(scales, np.int32, TILE_BLOCKS) >> 16
        words = (words | words << 8) & 0x00FF00FF
        store_at(weights.ctypes.data, (words | words << 4) & 0x0F0F0F0F)
        codes = astype(load_at(weights.ctypes.data, np.uint8, BLOCK), np.int32)
        store(weights, 0, view(full(BLOCK, np.int32(ONE)) - (codes << WEIGHT_SHIFT), np.float32))
        return
    for lane in range(BLOCK):
        index = lane >> shift
        word = _word_at(scales + SCALE_BYTES * (index >> 2) + 2)
        weights[lane] = _weight(word >> 4 * (index & 3) & 15)


@merged
def _prepare(bodies: Array, first: Number, shift: Number, bits: Number, weights: Array) -> None:
    """Fills a row of `weights` for each body, if the tile that begins at `first` shares them."""
    if shift != QUARTER_SHIFT and bits != FLOAT_BITS:
        for body in range(len(bodies)):
            _column_weights(bodies[body, _SCALES] + SCALE_BYTES * first, shift, weights[body])


@merged
def _decode(
    codes: Number, scales: Number, block: Number, coding: Number, weights: Number
) -> Number:
    """Decodes a block of a body. `weights` is the address of that body's row from `_prepare`."""
    shift, block_bytes, bits, knee = coding
    address = codes + block * block_bytes
    word = _word_at(scales + SCALE_BYTES * block)
    if word == 0:
        return _zeros()
    if bits == FLOAT_BITS:
        return load_at(address, np.float32, BLOCK)
    scale = _as_float(word << 16)
    if shift == QUARTER_SHIFT:
        word = _word_at(scales + SCALE_BYTES * block + 2)
        low, high = _weight(word & 15), _weight(word >> 12)
        lanes = _by_quarter(low, _weight(word >> 4 & 15), _weight(word >> 8 & 15), high)
    else:
        lanes = load_at(weights, np.float32, BLOCK)
    levels = _unpack(address, bits) - (1 << bits - 1)
    if bits in (3, 4):
        levels = levels + levels - _between(levels, np.int32(-knee), np.int32(knee))
    return astype(levels, np.float32) * (lanes * scale)


@merged
def _inside(x: Number, count: Number, spare: Number) -> Number:
    """Returns a block with zeros from lane `count` on."""
    store_at(spare, x)
    for lane in range(count, BLOCK):
        store_at(spare + 4 * lane, full(1, np.float32(0)))
    return load_at(spare, np.float32, BLOCK)


@merged
def _fresh(
    place: Number, at: Number, factor: Number, addends: Array, block: Number, coding: Number,
    weights: Number, spare: Number,
) -> Number:  # fmt: skip
    gradient, item_bytes, _, length = place
    x = _read(gradient, item_bytes, at, length, spare) * factor
    for body in range(len(addends)):
        codes, scales = addends[body, _CODES], addends[body, _SCALES]
        x = x + _decode(codes, scales, block, coding, weights + 4 * BLOCK * body)
    if length - at < BLOCK:
        x = _inside(x, length - at, spare)
    return _flushed(x)


@merged
def _code(top: Number, peak: Number) -> Number:
    return min(top - peak + (1 << WEIGHT_SHIFT - 1) >> WEIGHT_SHIFT, MAX_WEIGHT_CODE)


@merged
def _weigh_quarters(u: Array, blocks: Number, carried: Array) -> None:
    """Divides each quarter of each block by its weight, and fills in the codes of the weights."""
    for block in range(blocks):
        x = load(u, BLOCK * block, BLOCK)
        low, high = halves(_magnitudes(x))
        first, second = halves(low)
        third, fourth = halves(high)
        a, b, c, d = max_of(first), max_of(second), max_of(third), max_of(fourth)
        top = max(a, b, c, d)
        word = _code(top, a) | _code(top, b) << 4 | _code(top, c) << 8 | _code(top, d) << 12
        carried[block] = word
    # A second loop, so that the first need not wait for its maxima.
    for block in range(blocks):
        word = carried[block]
        low, high = _inverse_weight(word & 15), _inverse_weight(word >> 12)
        second, third = _inverse_weight(word >> 4 & 15), _inverse_weight(word >> 8 & 15)
        x = load(u, BLOCK * block, BLOCK)
        store(u, BLOCK * block, x * _by_quarter(low, second, third, high))


@merged
def _weigh_columns(
    u: Array, blocks: Number, shift: Number, largest: Array, carried: Array, lanes: Array
) -> None:
    """Does the same for a tile whose blocks share the weights. `lanes` is scratch space."""
    peaks = full(BLOCK, np.int32(0))
    for block in range(blocks):
        exponent = max(largest[block], TINY) & EXPONENT
        unit = _as_float(2 * ONE - exponent + SUM_OCTAVES * OCTAVE)
        whole = astype(
            view(_magnitudes(load(u, BLOCK * block, BLOCK)), np.float32) * unit, np.int32
        )
        inverse = np.float32(1) / np.float32(sum_of(whole) + 1)
        relative = view(astype(whole, np.float32) * inverse, np.int32)
        peaks = if_below(peaks, relative, relative, peaks)
    codes = full(BLOCK, max_of(peaks)) - peaks + (1 << WEIGHT_SHIFT - 1) >> WEIGHT_SHIFT
    store(lanes, 0, if_below(codes, MAX_WEIGHT_CODE, codes, MAX_WEIGHT_CODE))
    if shift:
        for start in range(0, BLOCK, 1 << shift):
            least = lanes[start]
            for lane in range(start, start + (1 << shift)):
                least = min(least, lanes[lane])
            for lane in range(start, start + (1 << shift)):
                lanes[lane] = least
    for block in range(blocks):
        word = 0
        if 4 * block << shift < BLOCK:
            for index in range(4):
                word |= lanes[np.uint64(4 * block + index << shift)] << 4 * index
        carried[block] = word
    weights = full(BLOCK, np.int32(ONE)) - (load(lanes, 0, BLOCK) << WEIGHT_SHIFT)
    inverses = quotient(full(BLOCK, np.float32(1)), view(weights, np.float32))
    for block in range(blocks):
        store(u, BLOCK * block, load(u, BLOCK * block, BLOCK) * inverses)


@merged
def _round(
    x: Array, blocks: Number, bits: Number, per_top: Number, out: Number, out_stride: Number,
    words: Array, ahead: Number,
) -> None:  # fmt: skip
    """Writes each block's codes to `out + block * out_stride`, and its scale into `words`.

    It prefetches the tile `ahead`, since memory would be idle during this arithmetic.
    """
    for block in range(blocks):
        exact = np.float32(_as_float(max_of(_magnitudes(load(x, BLOCK * block, BLOCK)))) * per_top)
        words[block] = exact.view(np.int32) + 0xFFFF >> 16
    for block in range(blocks):
        _prefetch(ahead, block)
        inverse = np.float32(1) / _as_float(words[block] << 16) if words[block] else np.float32(0)
        codes = _rounded(load(x, BLOCK * block, BLOCK) * inverse) + (1 << bits - 1)
        _pack(out + block * out_stride, codes, bits)


@merged
def _fit(
    x: Array, blocks: Number, bits: Number, per_top: Number, knee: Number, stretch: Number,
    out: Number, words: Array, notes: Array, ahead: Number,
) -> None:  # fmt: skip
    """Like `_round`. It has several loops, so that none waits for a division."""
    half = 1 << bits - 1
    bend = np.int32(FINE * knee)
    for block in range(blocks):
        word = view(load(x, BLOCK * block, BLOCK), np.int32)
        words[block] = max_of(word & _MAGNITUDE - 1 | word >> 31)
    for block in range(TILE_BLOCKS):
        notes[0, block] = _as_float(max(words[block] & ~1, TINY)) * per_top
        inverse = np.float32(1) / notes[0, block]
        notes[1, block] = inverse if words[block] & 1 else -inverse
    for block in range(blocks):
        _prefetch(ahead, block)
        fine = _rounded(load(x, BLOCK * block, BLOCK) * notes[1, block])
        # No code is too low, since the largest element takes the lowest one.
        codes = fine + _between(fine, np.int32(-bend), bend) + FINE * (2 * half + 1) >> 8
        codes = if_below(codes, 2 * half, codes, 2 * half - 1)
        _pack(out + block * bits * (BLOCK // 8), codes, bits)
        signed = codes - half
        levels = signed + signed - _between(signed, np.int32(-knee), np.int32(knee))
        notes[2, block] = max(sum_of(fine * fine), 1)
        notes[3, block] = max(sum_of(fine * levels), 1)
        notes[4, block] = max(sum_of(levels * levels), 1)
    for block in range(TILE_BLOCKS):
        most = notes[3, block] / notes[4, block] * stretch
        scale = np.float32(min(notes[2, block] / notes[3, block], most) * notes[0, block])
        key = words[block]
        words[block] = scale.view(np.int32) + 0x8000 >> 16 | (~key & 1) << 15 if key else 0


@kernel
def _encode_tiles(
    table: Array, places: Array, factor: Number, addends: Array, bits: Number, per_top: Number,
    knee: Number, stretch: Number, codes: Number, scales: Number,
) -> None:  # fmt: skip
    u, spare = np.empty(TILE_BLOCKS * BLOCK, np.float32), np.empty(BLOCK, np.int32)
    largest, carried = np.zeros(TILE_BLOCKS, np.int32), np.zeros(TILE_BLOCKS, np.int32)
    words, notes = np.zeros(TILE_BLOCKS, np.int32), np.ones((5, TILE_BLOCKS), np.float32)
    weights = np.empty((len(addends), BLOCK), np.float32)
    spare_at, weights_at = np.int64(spare.ctypes.data), np.int64(weights.ctypes.data)
    for tile in range(len(table)):
        place, ahead = _place_of(table, tile, places), _next_tile(table, tile, places)
        start, stride = table[tile, START], table[tile, STRIDE]
        _, _, residual_at, length = place
        blocks = table[tile, BLOCKS]
        first, span = table[tile, FIRST], table[tile, SPAN]
        coding = _coding_of(table, tile, bits, knee)
        shift, block_bytes, width, _ = coding
        _prepare(addends, first, shift, bits, weights)
        in_tile = 0
        for block in range(blocks):
            at = start + block * stride
            in_body = first + block * span
            fresh = _fresh(place, at, factor, addends, in_body, coding, weights_at, spare_at)
            residual = _read(residual_at, 2, at, length, spare_at)
            x = if_below(_magnitudes(fresh), 1, fresh, _flushed(fresh + residual))
            store(u, BLOCK * block, x)
            largest[block] = peak = max_of(_magnitudes(x))
            in_tile = max(in_tile, peak)
        for block in range(blocks if in_tile >= HUGE else 0):
            if largest[block] >= HUGE:
                store(u, BLOCK * block, _zeros())
        out, out_stride = codes + first * block_bytes, span * block_bytes
        for block in range(blocks if span > 1 else 0):  # The codes may not fill their room.
            store_at(out + (block + 1) * out_stride - _EIGHTH, full(_EIGHTH, np.uint8(0)))
        if not in_tile:  # Most tiles of an embedding are like this.
            for block in range(blocks):
                _prefetch(ahead, block)
                _pack(out + block * out_stride, full(BLOCK, np.int32(1 << width - 1)), width)
            for block in range(first, first + blocks * span):
                store_at(scales + SCALE_BYTES * block, full(1, np.int32(0)))
            continue
        if shift == QUARTER_SHIFT:
            _weigh_quarters(u, blocks, carried)
        else:
            _weigh_columns(u, blocks, shift, largest, carried, spare)
        if width > MAX_FITTED_BITS:
            unit = per_top if span == 1 else _PRECISE_PER_TOP
            _round(u, blocks, width, unit, out, out_stride, words, ahead)
        else:
            _fit(u, blocks, bits, per_top, knee, stretch, out, words, notes, ahead)
        for block in range(blocks):
            is_valid = largest[block] < HUGE and words[block] & SCALE_MAGNITUDE <= MOST_SCALE
            word = np.int32((words[block] if is_valid else OVERFLOW) | carried[block] << 16)
            for copy in range(span):
                store_at(scales + SCALE_BYTES * (first + block * span + copy), full(1, word))


@kernel
def _gather_tiles(
    table: Array, places: Array, factor: Number, addends: Array, u: Array, peaks: Array
) -> None:
    spare = np.empty(BLOCK, np.int32)
    spare_at = np.int64(spare.ctypes.data)
    bits, unused = np.int64(FLOAT_BITS), np.int64(0)
    for tile in range(len(table)):
        place, ahead = _place_of(table, tile, places), _next_tile(table, tile, places)
        start, stride = table[tile, START], table[tile, STRIDE]
        _, _, residual_at, length = place
        first = table[tile, FIRST]
        coding = _coding_of(table, tile, bits, unused)
        for block in range(table[tile, BLOCKS]):
            _prefetch(ahead, block)
            at = start + block * stride
            fresh = _fresh(place, at, factor, addends, first + block, coding, unused, spare_at)
            residual = _read(residual_at, 2, at, length, spare_at)
            store(u, BLOCK * (first + block), _flushed(fresh + residual))
            peaks[first + block] = _as_float(max_of(_magnitudes(fresh)))
    spare[0] = 0  # Otherwise Numba frees the array after its address has been taken.


@kernel
def _apply_tiles(
    table: Array, places: Array, factor: Number, addends: Array, bodies: Array, count: Number,
    sent: Number, bits: Number, knee: Number, mean_factor: Number, loss_scale: Number,
) -> None:  # fmt: skip
    """Sums the first `count` bodies. `sent` is the row of the sent one among all, or -1."""
    spare = np.empty(BLOCK, np.int32)
    addend_weights = np.empty((len(addends), BLOCK), np.float32)
    weights = np.empty((len(bodies), BLOCK), np.float32)
    spare_at, weights_at = np.int64(spare.ctypes.data), np.int64(weights.ctypes.data)
    addends_at = np.int64(addend_weights.ctypes.data)
    for tile in range(len(table)):
        place, ahead = _place_of(table, tile, places), _next_tile(table, tile, places)
        start, stride = table[tile, START], table[tile, STRIDE]
        gradient, item_bytes, residual, length = place
        first, shift, span = table[tile, FIRST], table[tile, SHIFT], table[tile, SPAN]
        coding = _coding_of(table, tile, bits, knee)
        decoded_bodies = 0 if places[_SKIP, table[tile, TENSOR]] else len(bodies)
        if gradient == 0:
            continue
        _prepare(addends, first, shift, bits, addend_weights)
        _prepare(bodies, first, shift, bits, weights)
        for block in range(table[tile, BLOCKS]):
            _prefetch(ahead, block)
            at = start + block * stride
            in_body = first + block * span
            total = _zeros()
            for body in range(decoded_bodies):
                codes, scales = bodies[body, _CODES], bodies[body, _SCALES]
                lanes = weights_at + 4 * BLOCK * body
                decoded = _decode(codes, scales, in_body, coding, lanes)
                if body < count:
                    total = total + decoded
                if body == sent and residual:
                    fresh = _fresh(
                        place, at, factor, addends, in_body, coding, addends_at, spare_at
                    )
                    u = fresh + _read(residual, 2, at, length, spare_at)
                    _write(residual, 2, at, length, spare_at, _flushed(u - decoded))
            mean = _flushed(total * mean_factor) * loss_scale
            _write(gradient, item_bytes, at, length, spare_at, mean)
    spare[0] = 0  # Otherwise Numba frees the array after its address has been taken.


class _Call:
    """The arrays through which a kernel reaches a pending gradient."""

    def __init__(self, pending: PendingGradient, skip: Tensor | None = None) -> None:
        gradients = Operands.of(pending.gradients)
        # Not every processor converts float16, and few people train with it on one.
        self.has_copies = torch.float16 in gradients.dtypes
        if self.has_copies:
            gradients = Operands(
                g.float() if g is not None and g.dtype is torch.float16 else g for g in gradients
            )
        self.gradients = gradients
        self._tiling = pending.tiling
        places = np.zeros((_SKIP + 1, len(gradients)), np.int64)
        places[_GRADIENT] = gradients.addresses
        places[_ITEM_BYTES] = gradients.item_bytes
        places[_RESIDUAL] = Operands.of(pending.residuals).addresses
        places[_LENGTH] = pending.tiling.lengths
        if skip is not None:
            places[_SKIP] = skip.numpy()
        factor = np.float32(float(pending.factor))
        self._shared = places, factor, _addresses(pending.addends)

    def run(self, function: Callable[..., None], *arguments: object) -> None:
        """Calls a kernel for all tiles, in several threads if there are many."""
        table = self._tiling.table.numpy()

        def work(low: int, high: int) -> None:
            function(table[low:high], *self._shared, *arguments)

        parallel_for_pieces(BLOCK * self._tiling.blocks, len(table), work)


def _addresses(bodies: Sequence[Sections]) -> Array:
    rows = [(codes.data_ptr(), scales.data_ptr()) for codes, scales in bodies]
    return np.array(rows, np.int64).reshape(-1, 2)


def encode_gradient(pending: PendingGradient, bits: int, is_unbiased: bool = True) -> Tensor:
    """Agrees bit for bit with `reference.encode_gradient`."""
    check_arguments(pending, bits)
    entries = BLOCK * pending.tiling.blocks
    body = host.empty(form.body_bytes(entries, bits), torch.uint8)
    per_top, knee = np.float32(form.per_top(bits)), form.LEVELS[bits].knee
    codes = body.data_ptr()
    scales = codes + form.code_bytes(entries, bits)
    stretch = np.float32(form.max_stretch(is_unbiased))
    _Call(pending).run(_encode_tiles, bits, per_top, knee, stretch, codes, scales)
    return body


def gather_gradient(pending: PendingGradient, out: Gathered | None = None) -> Gathered:
    """Agrees bit for bit with `reference.gather_gradient`."""
    u, peaks = room_for_gathering(pending, out)
    _Call(pending).run(_gather_tiles, u.numpy(), peaks.numpy())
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
    call = _Call(pending, scaling.skip)
    call.run(
        _apply_tiles, _addresses(decoded), len(bodies), sent_index, bits, form.LEVELS[bits].knee,
        np.float32(scaling.factor), np.float32(float(scaling.loss_scale)),
    )  # fmt: skip
    if not call.has_copies:
        return
    for gradient, written in zip(pending.gradients, call.gradients, strict=True):
        if gradient is not written and gradient is not None and written is not None:
            gradient.detach().copy_(written)
