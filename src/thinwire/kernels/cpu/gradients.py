"""The gradient codec in Numba: one pass over the vectors, with a block in registers."""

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
    joined,
    load,
    max_of,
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
)
from thinwire.kernels.gradient_format import (
    BLOCK,
    FIRST_WEIGHT,
    HIGHEST_SPLIT,
    HUGE,
    LARGE_LEVEL,
    ONE,
    OVERFLOW,
    RATE,
    SCALE_BYTES,
    SPLIT,
    SPLIT_WITH_ZEROS,
    SPREAD,
    TINY,
    Vectors,
)

_MAGNITUDE = conventions.MAGNITUDE
_ROUNDER = np.float32(1.5 * 2**23)
"""Adding it rounds to the nearest integer, which then stands in the sum's lowest bits."""
_ROUNDER_BITS = int(_ROUNDER.view(np.int32))
_BYTES_16, _BYTES_8, _BYTES_4, _BYTES_2 = (BLOCK * bits // 8 for bits in form.BITS)


@inlined
def _as_float(word: Number) -> Number:
    return np.int32(word).view(np.float32)


@inlined
def _magnitudes(x: Number) -> Number:
    return view(x, np.int32) & _MAGNITUDE


@inlined
def _flushed(x: Number) -> Number:
    return if_below(_magnitudes(x), TINY, full(BLOCK, np.float32(0)), x)


@inlined
def _weights(keys: Number) -> tuple[Number, Number]:
    """Returns the least size of the scaled class, as bits, and each entry's weight."""
    largest = max_of(keys)
    least = max(largest - SPREAD + 1, 1)
    weights = if_below(keys, least, full(BLOCK, np.int32(ONE)), keys + (ONE - largest))
    return least, view(weights, np.float32)


@inlined
def _scale(largest: Number, per_code: Number) -> tuple[Number, Number]:
    """Returns the scale of a class as a word, and its reciprocal, or 0 if it has none."""
    exact = np.float32(_as_float(largest) * per_code)
    word = (exact.view(np.int32) + 0xFFFF) >> 16
    if largest >= HUGE:
        return OVERFLOW, np.float32(0)
    return word, np.float32(1) / _as_float(word << 16) if word else np.float32(0)


@inlined
def _tally(magnitudes: Number) -> Number:
    """Returns the magnitudes, with 2**23 added to all but zeros: one sum then also counts them."""
    return if_below(magnitudes, 1, magnitudes, magnitudes + (1 << 23))


@inlined
def _mean(tally: Number) -> Number:
    return np.float32(tally & (1 << 23) - 1) / np.float32(max(tally >> 23, 1))


@inlined
def _threshold(tally: Number, has_zeros: Number) -> Number:
    """Returns the least magnitude that takes the larger level."""
    split = np.float32(SPLIT_WITH_ZEROS) if has_zeros else np.float32(SPLIT)
    return np.int32(np.int32(min(_mean(tally) * split, np.float32(HIGHEST_SPLIT))) + 1)


@inlined
def _two_level_word(word: Number, tally: Number, of_small: Number, has_zeros: Number) -> Number:
    large = _mean(tally - of_small)
    ratio = _mean(of_small) / max(large, np.float32(1))
    level = min(np.int32(ratio * np.float32(LARGE_LEVEL) + np.float32(0.5)), LARGE_LEVEL - 1)
    unit = np.float32(large * _as_float(word << 16) * np.float32(1 / LARGE_LEVEL))
    rounded = (unit.view(np.int32) + (1 << 19)) >> 20 << 4
    return OVERFLOW if word == OVERFLOW else rounded | (0 if has_zeros else level)


@inlined
def _two_levels(
    fine: Number, keys: Number, least: Number, scaled_word: Number, flat_word: Number
) -> tuple[Number, Number, Number]:
    """Returns the 2-bit codes of a block's 16-bit codes, and the words of both classes."""
    zeros = full(BLOCK, np.int32(0))
    magnitudes = if_below(fine, 0, zeros - fine, fine)
    tallies = _tally(magnitudes)
    flat = sum_of(if_below(keys, least, tallies, 0))
    scaled = sum_of(tallies) - flat
    flat_entries = sum_of(if_below(keys, least, zeros + 1, 0))
    flat_has_zeros = flat >> 23 < flat_entries
    scaled_has_zeros = scaled >> 23 < BLOCK - flat_entries
    flat_threshold = full(BLOCK, _threshold(flat, flat_has_zeros))
    threshold = if_below(keys, least, flat_threshold, _threshold(scaled, scaled_has_zeros))
    small = if_below(magnitudes, threshold, tallies, 0)
    flat_small = sum_of(if_below(keys, least, small, 0))
    scaled_small = sum_of(small) - flat_small
    return (
        if_below(magnitudes, threshold, zeros, 1) | (fine >> 30 & 2),
        _two_level_word(scaled_word, scaled, scaled_small, scaled_has_zeros),
        _two_level_word(flat_word, flat, flat_small, flat_has_zeros),
    )


@inlined
def _put_codes(body: Array, block: Number, bits: Number, codes: Number) -> None:
    if bits == 16:
        store(body, block * _BYTES_16, recast(astype(codes, np.uint16), np.uint8))
    elif bits == 8:
        store(body, block * _BYTES_8, astype(codes, np.uint8))
    elif bits == 4:
        low, high = halves(codes)
        store(body, block * _BYTES_4, astype(low & 15 | high << 4, np.uint8))
    else:
        low, high = halves(codes)
        even, odd = halves(low | high << 4)
        store(body, block * _BYTES_2, astype(even | odd << 2, np.uint8))


@kernel
def _encode_blocks(
    gradient: Array, residual: Array, sizes: Array, bits: Number, factor: Number, per_code: Number,
    body: Array, scales_at: Number, first: Number,
) -> None:  # fmt: skip
    """Encodes vectors of whole blocks, which are the body's blocks from `first` on."""
    for at in range(0, gradient.size, BLOCK):
        u = _flushed(load(gradient, at, BLOCK) * factor + load(residual, at, BLOCK))
        store(gradient, at, u)
        keys = view(load(sizes, at, BLOCK), np.int32)
        least, weights = _weights(keys)
        x = quotient(u, weights)
        magnitudes = _magnitudes(x)
        largest_flat = max_of(if_below(keys, least, magnitudes, 0))
        largest_scaled = max_of(if_below(keys, least, full(BLOCK, np.int32(0)), magnitudes))
        scaled_word, scaled_inverse = _scale(largest_scaled, per_code)
        flat_word, flat_inverse = _scale(largest_flat, per_code)
        if max(largest_flat, largest_scaled) >= HUGE:
            x = if_below(magnitudes, HUGE, x, 0)  # A NaN would stay one, even times 0.
        inverse = if_below(keys, least, full(BLOCK, flat_inverse), scaled_inverse)
        codes = view(x * inverse + _ROUNDER, np.int32) - _ROUNDER_BITS
        if bits == 2:
            codes, scaled_word, flat_word = _two_levels(codes, keys, least, scaled_word, flat_word)
        block = first + at // BLOCK
        _put_codes(body, block, bits, codes)
        words = full(1, np.int32(scaled_word | flat_word << 16))
        store(body, scales_at + block * SCALE_BYTES, recast(words, np.uint8))


@inlined
def _levels(body: Array, block: Number, bits: Number, words: Number) -> Number:
    """Returns the signed integers for which a block's codes stand."""
    if bits == 16:
        wide = astype(recast(load(body, block * _BYTES_16, _BYTES_16), np.uint16), np.int32)
        return (wide + 0x8000 & 0xFFFF) - 0x8000
    if bits == 8:
        return (astype(load(body, block * _BYTES_8, _BYTES_8), np.int32) + 128 & 255) - 128
    if bits == 4:
        pairs = astype(load(body, block * _BYTES_4, _BYTES_4), np.int32)
        return (joined(pairs, pairs >> 4) + 8 & 15) - 8
    fours = astype(load(body, block * _BYTES_2, _BYTES_2), np.int32)
    pairs = joined(fours, fours >> 2)
    codes = joined(pairs, pairs >> 4)
    level = if_below(codes & 1, 1, words & 15, LARGE_LEVEL)
    return if_below(codes & 2, 1, level, full(BLOCK, np.int32(0)) - level)


@inlined
def _next_sizes(sizes: Number, mean: Number) -> Number:
    magnitudes = _magnitudes(mean)
    seen = if_below(magnitudes, HUGE, magnitudes, HUGE)
    largest = max_of(seen)
    raised = view(view(seen, np.float32) * FIRST_WEIGHT, np.int32)
    first = if_below(raised, largest, raised, largest)
    counted = view(if_below(view(sizes, np.int32), 1, first, seen), np.float32)
    return _flushed(sizes * (1 - RATE) + counted * RATE)


@kernel
def _apply_blocks(
    gradient: Array, residual: Array, sizes: Array, addresses: Array, length: Number, bits: Number,
    own: Number, factor: Number, scales_at: Number, first: Number, entries: Number,
) -> None:  # fmt: skip
    """Applies the bodies' blocks from `first` on to vectors of whole blocks.

    Entries from `entries` on only fill the last block, and count as 0 whatever their codes are.
    """
    scale_bits = 0xFFF0 if bits == 2 else 0xFFFF
    for at in range(0, gradient.size, BLOCK):
        block = first + at // BLOCK
        old_sizes = load(sizes, at, BLOCK)
        keys = view(old_sizes, np.int32)
        least, weights = _weights(keys)
        total = full(BLOCK, np.float32(0))
        for place in range(addresses.size):
            body = carray(pointer(addresses[place]), length, np.uint8)
            both = sum_of(recast(load(body, scales_at + block * SCALE_BYTES, 4), np.int32))
            words = if_below(keys, least, full(BLOCK, np.int32(both >> 16)), both & 0xFFFF)
            scales = view((words & scale_bits) << 16, np.float32)
            decoded = astype(_levels(body, block, bits, words), np.float32) * (weights * scales)
            total = total + decoded
            if place == own:
                store(residual, at, load(gradient, at, BLOCK) - decoded)
        store(gradient, at, _flushed(total * factor))
        for filler in range(entries, at + BLOCK):
            gradient[filler] = 0
        store(sizes, at, _next_sizes(old_sizes, load(gradient, at, BLOCK)))


def _last_block(vectors: Sequence[Array], start: int) -> Array:
    """Returns a row for each vector: its entries from `start` on, and then zeros."""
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
    per_code = np.float32(1 / form.top_code(bits))
    shared = bits, np.float32(factor), per_code, body.numpy(), form.code_bytes(n, bits)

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
