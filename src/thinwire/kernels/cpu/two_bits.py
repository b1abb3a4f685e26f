"""Numba kernels that pack, count and entropy-code whole blocks of 2-bit codes, the default width.

The bytes are those of the general code in `codes.py`. With four codes the entropy coder needs no
table in memory, so its eight states advance together in one register.
"""

from __future__ import annotations

import numpy as np

from thinwire.kernels import conventions
from thinwire.kernels.cpu.simd import astype, compress, expand, full, load, ones, store, where
from thinwire.kernels.cpu.support import Array, Number, copy, inlined, kernel, word_at

_BLOCK = conventions.BLOCK
_BYTES = _BLOCK // 4
"""Bytes of a block: byte j holds the codes j, j + 1024, j + 2048 and j + 3072."""
_STATE = conventions.STATE
_STATES = 8
_EVEN = np.uint64(0x5555555555555555)


def is_fast(width: int, states: int) -> bool:
    """Returns whether this module can entropy-code a stream with this width and state count."""
    return (width, states) == (2, _STATES)


@kernel
def pack_two_bits(codes: Array, out: Array) -> None:
    """Packs one whole block of uint16 codes."""
    for j in range(0, _BYTES, 32):
        byte = load(codes, j, 32) & 3
        for row in range(1, 4):
            byte = byte | (load(codes, row * _BYTES + j, 32) & 3) << 2 * row
        store(out, j, astype(byte, np.uint8))


@kernel
def unpack_two_bits(data: Array, codes: Array) -> None:
    """Reads one whole block into uint16."""
    for j in range(0, _BYTES, 32):
        byte = astype(load(data, j, 32), np.uint16)
        for row in range(4):
            store(codes, row * _BYTES + j, byte >> 2 * row & 3)


@kernel
def count_two_bits(packed: Array, counts: Array) -> None:
    """Adds to the first four counts how often each code occurs in whole blocks."""
    low = high = both = 0
    for at in range(0, packed.size, 8):
        word = word_at(packed.ctypes.data + at)
        odd, upper = word & _EVEN, word >> np.uint64(1) & _EVEN
        low, high, both = low + ones(odd), high + ones(upper), both + ones(odd & upper)
    if packed.size:
        counts[0] += 4 * packed.size - low - high + both
        counts[1] += low - both
        counts[2] += high - both
        counts[3] += both


@inlined
def _each(table: Array) -> Number:
    """Returns the four numbers of a table, each in all lanes of a register."""

    return (
        full(_STATES, table[0]),
        full(_STATES, table[1]),
        full(_STATES, table[2]),
        full(_STATES, table[3]),
    )


@inlined
def _of_codes(table: Number, odd: Number, upper: Number) -> Number:
    """Returns a table's number for each lane, given the two bits of its code."""
    return where(upper, where(odd, table[3], table[2]), where(odd, table[1], table[0]))


@kernel
def encode_two_bits(
    packed: Array, shares: Array, R: Number, x: Array, words: Array, at: Number
) -> Number:
    """Encodes whole blocks backwards into the words before `at`; returns where the words begin."""
    table, inverse = np.zeros((3, 4), np.int64), np.empty(4, np.float64)
    for code in range(4):
        table[0, code], table[1, code] = shares[code] << (40 - R), (1 << R) - shares[code]
        table[2, code] = table[2, code - 1] + shares[code - 1] if code else 0
        inverse[code] = 1.0 / max(shares[code], 1)
    limits, rests, belows, inverses = (
        _each(table[0]),
        _each(table[1]),
        _each(table[2]),
        _each(inverse),
    )
    codes, made = np.empty(_BLOCK, np.uint16), np.empty(_BLOCK, np.uint32)
    state = load(x, 0, _STATES)
    for first in range(packed.size - _BYTES, -1, -_BYTES):
        unpack_two_bits(packed[first:], codes)
        free = _BLOCK
        for j in range(_BLOCK - _STATES, -1, -_STATES):
            code = load(codes, j, _STATES)
            odd, upper = (code & 1) > 0, code > 1
            emit = state >= _of_codes(limits, odd, upper)
            free -= ones(emit)
            compress(made, free, astype(state, np.uint32), emit)
            state = where(emit, state >> 16, state)
            # Below 2**40 the half keeps the float64 product off the whole numbers: q is exact.
            ratio = (astype(state, np.float64) + 0.5) * _of_codes(inverses, odd, upper)
            # The masks change nothing, and let the compiler multiply 32 bits by 32.
            q, rest = (
                astype(ratio, np.int64) & 0xFFFFFFFF,
                _of_codes(rests, odd, upper) & 0xFFFFFFFF,
            )
            state = state + _of_codes(belows, odd, upper) + q * rest
        at -= _BLOCK - free
        copy(words[at : at + _BLOCK - free], made[free:])
    store(x, 0, state)
    return at


@kernel
def decode_two_bits(
    words: Array, there: Number, shares: Array, R: Number, x: Array, out: Array
) -> Number:
    """Decodes whole blocks until `out` is full; returns the words used, or more than `there`.

    The stream has `there` words. A block may read past them, by up to as many as it has codes.
    """
    below = np.zeros(4, np.int64)
    for code in range(1, 4):
        below[code] = below[code - 1] + shares[code - 1]
    sizes, belows = _each(shares), _each(below)
    numbers = np.empty(4, np.uint16)
    for code in range(4):
        numbers[code] = code
    named = _each(numbers)
    codes, wide = np.empty(_BLOCK, np.uint16), np.empty(_BLOCK, np.uint32)
    state, at = load(x, 0, _STATES), 0
    for first in range(0, out.size, _BYTES):
        copy(wide, words[at:])
        used = 0
        for j in range(0, _BLOCK, _STATES):
            slot = state & (1 << R) - 1
            past = slot >= belows[1], slot >= belows[2], slot >= belows[3]
            store(codes, j, _by_slot(named, past))
            size = _by_slot(sizes, past) & 0xFFFFFFFF
            state = size * (state >> R & 0xFFFFFFFF) + (slot - _by_slot(belows, past))
            low = state < _STATE
            word = astype(expand(wide, used, _STATES, low), np.int64)
            state = where(low, state << 16 | word, state)
            used += ones(low)
        at += used
        if at > there:
            return at
        pack_two_bits(codes, out[first:])
    store(x, 0, state)
    return at


@inlined
def _by_slot(table: Number, past: Number) -> Number:
    """Returns a table's number for each lane, given which of the later codes its slot reaches."""
    return where(past[1], where(past[2], table[3], table[2]), where(past[0], table[1], table[0]))
