"""The gradient codec in Numba: one pass over the vectors, block by block.

With AVX2 a block would fill all registers. So loops take a part of it at a time, and keep what a
later loop needs in the L1 cache.
"""

from __future__ import annotations

from collections.abc import Sequence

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
    load,
    max_of,
    min_of,
    quotient,
    recast,
    store,
    sum_of,
    view,
)
from thinwire.kernels.cpu.support import (
    Array,
    Number,
    array,
    carray,
    inlined,
    kernel,
    parallel_for,
    pointer,
    prefetch,
)
from thinwire.kernels.gradient_format import (
    BLOCK,
    FAR,
    FIRST_WEIGHT,
    HIGHEST_SPLIT,
    HUGE,
    KNEE,
    LARGE_LEVEL,
    NEAR,
    ONE,
    OVERFLOW,
    RATE,
    SCALE_BYTES,
    SPLIT,
    SPLIT_WITH_ZEROS,
    TINY,
    Vectors,
)

_MAGNITUDE = conventions.MAGNITUDE
_ROUNDER = np.float32(1.5 * 2**23)
"""Adding this constant rounds to the nearest integer, which is then in the sum's lowest bits."""
_ROUNDER_BITS = int(_ROUNDER.view(np.int32))
_PART = 16
"""The number of elements that a loop processes at a time."""
_PART_BYTES = 2 * _PART
_HALF = BLOCK // 2
_QUARTER = BLOCK // 4
_TILE = 8 * BLOCK
"""The elements that each encoder loop processes in a row, so none waits for a block's scales."""
_AHEAD = 4 * _TILE
"""The prefetch distance in bytes: the CPU prefetches by itself only while a loop is reading."""
_LEAST, _LARGEST, _MAJOR, _MINOR = range(4)
"""The columns of a block's row in `notes`: the two sizes from `_classes`, and for each class its
largest element, which is later replaced by the class's scale word."""


@inlined
def _as_float(word: Number) -> Number:
    return np.int32(word).view(np.float32)


@inlined
def _magnitudes(x: Number) -> Number:
    return view(x, np.int32) & _MAGNITUDE


@inlined
def _flushed(x: Number) -> Number:
    return if_below(_magnitudes(x), TINY, view(view(x, np.int32) & 0, np.float32), x)


@inlined
def _larger(a: Number, b: Number) -> Number:
    return if_below(a, b, b, a)


@inlined
def _between(x: Number, lower: Number, upper: Number) -> Number:
    return _larger(if_below(x, upper, x, upper), full(_PART, lower))


@inlined
def _classes(keys: Number) -> tuple[Number, Number]:
    """Returns the smallest size of a block's major class, and the largest size, as float32 bits."""
    largest = max_of(keys)
    is_close = largest - min_of(keys) < FAR
    return largest - (NEAR if is_close else FAR) + 1, largest


@inlined
def _by_class(keys: Number, least: Number, major: Number, minor: Number) -> Number:
    """Returns `minor` for each element whose key is below `least`, and `major` for the others."""
    return if_below(keys, least, (keys & 0) + minor, major)


@inlined
def _weights(keys: Number, largest: Number) -> Number:
    """Returns ONE - (min(largest - keys, FAR) >> 1) as floats, in fewer operations."""
    kept = _larger(keys, full(_PART, np.int32(largest - FAR)))
    return view((kept + (2 * ONE + 1 - largest)) >> 1, np.float32)


@inlined
def _scale(largest: Number, per_level: Number) -> tuple[Number, Number]:
    """Returns the scale of a class as a word, and the bits of its reciprocal, or 0 for none."""
    exact = np.float32(_as_float(largest) * per_level)
    word = (exact.view(np.int32) + 0xFFFF) >> 16
    inverse = np.float32(np.float32(1) / _as_float(word << 16)).view(np.int32)
    is_finite = largest < HUGE
    return word if is_finite else OVERFLOW, inverse if is_finite and word else 0


@inlined
def _tally(magnitudes: Number) -> Number:
    """Returns the magnitudes, with 2**23 added to all but zeros: one sum then also counts them."""
    return if_below(magnitudes, 1, magnitudes, magnitudes + (1 << 23))


@inlined
def _mean(tally: Number) -> Number:
    return np.float32(tally & (1 << 23) - 1) / np.float32(max(tally >> 23, 1))


@inlined
def _threshold(tally: Number, has_zeros: Number) -> Number:
    """Returns the largest magnitude that takes the smaller level."""
    split = np.float32(SPLIT_WITH_ZEROS) if has_zeros else np.float32(SPLIT)
    return np.int32(min(_mean(tally) * split, np.float32(HIGHEST_SPLIT)))


@inlined
def _two_level_word(word: Number, tally: Number, of_large: Number, has_zeros: Number) -> Number:
    large = _mean(of_large)
    ratio = _mean(tally - of_large) / max(large, np.float32(1))
    level = min(np.int32(ratio * np.float32(LARGE_LEVEL) + np.float32(0.5)), LARGE_LEVEL - 1)
    unit = np.float32(large * _as_float(word << 16) * np.float32(1 / LARGE_LEVEL))
    rounded = (unit.view(np.int32) + (1 << 19)) >> 20 << 4
    return OVERFLOW if word == OVERFLOW else rounded | (0 if has_zeros else level)


@kernel
def _two_levels(codes: Array, keys: Array, notes: Array, blocks: Number) -> None:
    """Turns a tile's 16-bit codes into 2-bit codes, and updates the scale words in `notes`."""
    zeros = full(_PART, np.int32(0))
    for block in range(blocks):
        least = notes[block, _LEAST]
        tallies = minor_tallies = minor_entries = zeros
        for at in range(block * BLOCK, (block + 1) * BLOCK, _PART):
            fine, key = load(codes, at, _PART), load(keys, at, _PART)
            tally = _tally(_larger(fine, zeros - fine))
            tallies = tallies + tally
            minor_tallies = minor_tallies + if_below(key, least, tally, 0)
            minor_entries = minor_entries + _by_class(key, least, 0, 1)
        minor, minor_count = sum_of(minor_tallies), sum_of(minor_entries)
        major = sum_of(tallies) - minor
        minor_has_zeros = minor >> 23 < minor_count
        major_has_zeros = major >> 23 < BLOCK - minor_count
        minor_threshold = _threshold(minor, minor_has_zeros)
        major_threshold = _threshold(major, major_has_zeros)
        tallies = minor_tallies = zeros
        for at in range(block * BLOCK, (block + 1) * BLOCK, _PART):
            fine, key = load(codes, at, _PART), load(keys, at, _PART)
            magnitudes = _larger(fine, zeros - fine)
            threshold = _by_class(key, least, major_threshold, minor_threshold)
            tally = if_below(threshold, magnitudes, magnitudes + (1 << 23), 0)
            tallies = tallies + tally
            minor_tallies = minor_tallies + if_below(key, least, tally, 0)
            store(codes, at, tally >> 23 | fine >> 30 & 2)
        minor_large = sum_of(minor_tallies)
        major_large = sum_of(tallies) - minor_large
        word = notes[block, _MAJOR]
        notes[block, _MAJOR] = _two_level_word(word, major, major_large, major_has_zeros)
        word = notes[block, _MINOR]
        notes[block, _MINOR] = _two_level_word(word, minor, minor_large, minor_has_zeros)


@kernel
def _pack(codes: Array, entries: Number, bits: Number, body: Array, begin: Number) -> None:
    if bits == 16:
        for at in range(0, entries, _QUARTER):
            wide = astype(load(codes, at, _QUARTER), np.uint16)
            store(body, begin + 2 * at, recast(wide, np.uint8))
    elif bits == 8:
        for at in range(0, entries, _QUARTER):
            store(body, begin + at, astype(load(codes, at, _QUARTER), np.uint8))
    elif bits == 4:
        for at in range(0, entries, BLOCK):
            low, high = halves(load(codes, at, BLOCK))
            store(body, begin + at // 2, astype(low & 15 | high << 4, np.uint8))
    else:
        for at in range(0, entries, BLOCK):
            low, high = halves(load(codes, at, BLOCK))
            even, odd = halves(low | high << 4)
            store(body, begin + at // 4, astype(even | odd << 2, np.uint8))


@kernel
def _encode_blocks(
    gradient: Array, residual: Array, sizes: Array, bits: Number, factor: Number, per_level: Number,
    body: Array, scales_at: Number, first: Number,
) -> None:  # fmt: skip
    """Encodes vectors of whole blocks, which are the body's blocks from `first` on."""
    held, codes = np.empty(_TILE, np.float32), np.empty(_TILE, np.int32)
    notes = np.empty((_TILE // BLOCK, 4), np.int32)
    keys = sizes.view(np.int32)
    zeros = full(_PART, np.int32(0))
    for tile in range(0, gradient.size, _TILE):
        blocks = min(_TILE, gradient.size - tile) // BLOCK
        for block in range(blocks):
            least, largest = _classes(load(keys, tile + block * BLOCK, BLOCK))
            notes[block, _LEAST] = least
            notes[block, _LARGEST] = largest
        for block in range(blocks):
            least, largest = notes[block, _LEAST], notes[block, _LARGEST]
            major = minor = zeros
            for part in range(0, BLOCK, _PART):
                at = tile + block * BLOCK + part
                prefetch(gradient.ctypes.data + 4 * at + _AHEAD)
                prefetch(residual.ctypes.data + 4 * at + _AHEAD)
                u = _flushed(load(gradient, at, _PART) * factor + load(residual, at, _PART))
                store(gradient, at, u)
                key = load(keys, at, _PART)
                x = quotient(u, _weights(key, largest))
                store(held, at - tile, x)
                major = _larger(major, if_below(key, least, zeros, _magnitudes(x)))
                minor = _larger(minor, if_below(key, least, _magnitudes(x), 0))
            notes[block, _MAJOR] = max_of(major)
            notes[block, _MINOR] = max_of(minor)
        for block in range(blocks):
            least = notes[block, _LEAST]
            if max(notes[block, _MAJOR], notes[block, _MINOR]) >= HUGE:
                for at in range(block * BLOCK, (block + 1) * BLOCK):
                    held[at] = held[at] if np.isfinite(held[at]) else 0  # Times 0 it would be NaN.
            notes[block, _MAJOR], major_inverse = _scale(notes[block, _MAJOR], per_level)
            notes[block, _MINOR], minor_inverse = _scale(notes[block, _MINOR], per_level)
            for part in range(0, BLOCK, _PART):
                at = block * BLOCK + part
                prefetch(sizes.ctypes.data + 4 * (tile + at) + _AHEAD)
                inverse = _by_class(
                    load(keys, tile + at, _PART), least, major_inverse, minor_inverse
                )
                y = load(held, at, _PART) * view(inverse, np.float32)
                if bits == 4:
                    y = (y + _between(y, np.float32(-KNEE), np.float32(KNEE))) * 0.5
                store(codes, at, view(y + _ROUNDER, np.int32) - _ROUNDER_BITS)
        if bits == 2:
            _two_levels(codes, keys[tile:], notes, blocks)
        done = first + tile // BLOCK
        _pack(codes, blocks * BLOCK, bits, body, done * BLOCK * bits // 8)
        for block in range(blocks):
            words = full(1, np.int32(notes[block, _MAJOR] | notes[block, _MINOR] << 16))
            store(body, scales_at + (done + block) * SCALE_BYTES, recast(words, np.uint8))


@inlined
def _signed(codes: Number, bits: Number) -> Number:
    """Returns the lowest bits of each code as a number in two's complement."""
    return (codes + (1 << bits - 1) & (1 << bits) - 1) - (1 << bits - 1)


@inlined
def _seen(mean: Number) -> Number:
    magnitudes = _magnitudes(mean)
    return if_below(magnitudes, HUGE, magnitudes, HUGE)


@kernel
def _apply_blocks(
    gradient: Array, residual: Array, sizes: Array, addresses: Array, length: Number, bits: Number,
    own: Number, factor: Number, scales_at: Number, first: Number, entries: Number,
) -> None:  # fmt: skip
    """Applies the bodies' blocks from `first` on to vectors of whole blocks.

    Elements from `entries` on only pad the last block, and count as 0 whatever their codes are.
    """
    keys = sizes.view(np.int32)
    weights, total = np.empty(BLOCK, np.float32), np.empty(BLOCK, np.float32)
    zeros = full(_PART, np.int32(0))
    for start in range(0, gradient.size, BLOCK):
        block = first + start // BLOCK
        least, largest = _classes(load(keys, start, BLOCK))
        for part in range(0, BLOCK, _PART):
            prefetch(gradient.ctypes.data + 4 * (start + part) + _AHEAD)
            prefetch(sizes.ctypes.data + 4 * (start + part) + _AHEAD)
            store(weights, part, _weights(load(keys, start + part, _PART), largest))
            store(total, part, view(zeros, np.float32))
        if addresses.size == 0:
            for part in range(0, BLOCK, _PART):
                store(total, part, load(gradient, start + part, _PART))
        codes_at = block * BLOCK * bits // 8
        for place in range(addresses.size):
            body = carray(pointer(addresses[place]), length, np.uint8)
            both = sum_of(recast(load(body, scales_at + block * SCALE_BYTES, 4), np.int32))
            for part in range(0, BLOCK, _PART):
                scales = _by_class(
                    load(keys, start + part, _PART), least, both << 16, both & ~0xFFFF
                )
                if bits == 16:
                    pairs = recast(load(body, codes_at + 2 * part, _PART_BYTES), np.uint16)
                    level = _signed(astype(pairs, np.int32), 16)
                elif bits == 8:
                    level = _signed(astype(load(body, codes_at + part, _PART), np.int32), 8)
                elif bits == 4:
                    packed = astype(load(body, codes_at + part % _HALF, _PART), np.int32)
                    code = _signed(packed >> part // _HALF * 4, 4)
                    level = code + code - _between(code, np.int32(-KNEE), np.int32(KNEE))
                else:
                    packed = astype(load(body, codes_at + part % _QUARTER, _PART), np.int32)
                    code = packed >> part // _QUARTER * 2
                    level = if_below(code & 1, 1, scales >> 16 & 15, LARGE_LEVEL)
                    level = if_below(code & 2, 1, level, zeros - level)
                    scales = scales & ~(15 << 16)
                step = load(weights, part, _PART) * view(scales, np.float32)
                decoded = astype(level, np.float32) * step
                store(total, part, load(total, part, _PART) + decoded)
                if place == own:
                    store(residual, start + part, load(gradient, start + part, _PART) - decoded)
        for filler in range(entries - start, BLOCK):
            total[filler] = 0
        peaks = zeros
        for part in range(0, BLOCK, _PART):
            prefetch(residual.ctypes.data + 4 * (start + part) + _AHEAD)
            mean = _flushed(load(total, part, _PART) * factor)
            store(gradient, start + part, mean)
            peaks = _larger(peaks, _seen(mean))
        peak = max_of(peaks)
        for part in range(0, BLOCK, _PART):
            seen = _seen(load(gradient, start + part, _PART))
            raised = view(view(seen, np.float32) * FIRST_WEIGHT, np.int32)
            first_size = if_below(raised, peak, raised, peak)
            old = load(sizes, start + part, _PART)
            counted = view(if_below(view(old, np.int32), 1, first_size, seen), np.float32)
            store(sizes, start + part, _flushed(old * (1 - RATE) + counted * RATE))


def _last_block(vectors: Sequence[Array], start: int) -> Array:
    """Returns a row for each vector: its elements from `start` on, padded with zeros to a block."""
    rows = np.zeros((len(vectors), BLOCK), np.float32)
    for row, vector in zip(rows, vectors, strict=True):
        row[: vector.size - start] = vector[start:]
    return rows


def encode_gradient(
    gradient: Tensor, residual: Tensor, sizes: Tensor, bits: int, factor: float
) -> Tensor:
    """Agrees bit for bit with `reference.encode_gradient`."""
    form.check_layout((gradient, residual, sizes), (), bits)
    n = len(gradient)
    whole = n - n % BLOCK
    body = host.empty(form.body_bytes(n, bits), torch.uint8)
    arrays = [array(vector) for vector in (gradient, residual, sizes)]
    per_level = np.float32(1 / form.top_level(bits))
    shared = bits, np.float32(factor), per_level, body.numpy(), form.code_bytes(n, bits)

    def encode(low: int, high: int) -> None:
        g, r, s = (vector[low:high] for vector in arrays)
        _encode_blocks(g, r, s, *shared, low // BLOCK)

    parallel_for(whole, encode)
    if whole < n:
        g, r, s = _last_block(arrays, whole)
        _encode_blocks(g, r, s, *shared, whole // BLOCK)
        arrays[0][whole:] = g[: n - whole]
    return body


def apply_gradients(
    vectors: Vectors, bodies: Sequence[Tensor], bits: int, own: int, factor: float, skip: Tensor
) -> None:
    """Agrees bit for bit with `reference.apply_gradients`."""
    form.check_layout(vectors, bodies, bits)
    if skip.item():
        vectors[0].fill_(torch.nan)
        return
    n = len(vectors[0])
    whole = n - n % BLOCK
    arrays = [array(vector) for vector in vectors]
    addresses = np.array([array(body).ctypes.data for body in bodies], np.int64)
    length = form.body_bytes(n, bits)
    shared = addresses, length, bits, own, np.float32(factor), form.code_bytes(n, bits)

    def apply(low: int, high: int) -> None:
        g, r, s = (vector[low:high] for vector in arrays)
        _apply_blocks(g, r, s, *shared, low // BLOCK, high - low)

    parallel_for(whole, apply)
    if whole < n:
        g, r, s = _last_block(arrays, whole)
        _apply_blocks(g, r, s, *shared, whole // BLOCK, n - whole)
        for vector, row in zip(arrays, (g, r, s), strict=True):
            vector[whole:] = row[: n - whole]
