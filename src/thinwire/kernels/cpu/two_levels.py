"""Fits two magnitudes per group by Lloyd's iteration, and looks codes up in codebooks, in Numba.

A loop reads 64 elements at a time, one for each lane of the sums. Groups whose threshold has
converged are not read again.
"""

from __future__ import annotations

import numpy as np
import torch

from thinwire.base import host
from thinwire.kernels import conventions
from thinwire.kernels.cpu.codes import block_bytes, get_block, put_block
from thinwire.kernels.cpu.simd import astype, full, load, load_where, ones, store, view, where
from thinwire.kernels.cpu.support import (
    Array,
    Number,
    array,
    bits,
    bits_between,
    group_of,
    inlined,
    kernel,
    parallel_for,
    prefetch,
)
from thinwire.kernels.cpu.vectors import next_piece, total

_BLOCK = conventions.BLOCK
_CHUNK = conventions.CHUNK
_LANES = conventions.LANES
_AHEAD = 4096
_ROUNDS = conventions.LLOYD_ROUNDS
_STILL = conventions.LLOYD_STILL
_MAGNITUDE = np.uint32(conventions.MAGNITUDE)
_LOW, _HIGH, _ABOVE, _NONZERO = range(4)
"""The fields of a slot, which holds one loop's results for a piece of a group: the sums of the
magnitudes up to t and above t, and the counts of the elements above t and of the nonzero ones."""


@inlined
def _rounded_down(t: Number) -> Number:
    """Returns the largest float32 that is at most t: a float32 is above both or neither."""
    near = np.float32(t)
    return np.nextafter(near, np.float32(0)) if near > t else near


@kernel
def _split(raw: Array, begin: Number, end: Number, t: Number, lanes: Array, slot: Array) -> None:
    """Writes to `slot` the sums and counts of elements begin to end - 1, given as float32 bits."""
    limit = _rounded_down(t)
    low = high = full(_LANES, 0.0)
    many = nonzero = 0
    for at in range(begin // _LANES * _LANES, end, _LANES):
        if begin <= at and at + _LANES <= end:
            keys = load(raw, at, _LANES) & _MAGNITUDE
        else:
            keys = load_where(raw, at, _LANES, bits_between(begin - at, end - at)) & _MAGNITUDE
        for byte in range(0, 4 * _LANES, 64):
            prefetch(raw.ctypes.data + 4 * at + _AHEAD + byte)
        m = view(keys, np.float32)
        above, wide = m > limit, astype(m, np.float64)
        low, high = where(above, low, low + wide), where(above, high + wide, high)
        many += ones(above)
        if t == np.inf:
            nonzero += ones(keys > 0)
    store(lanes, 0, low)
    store(lanes, _LANES, high)
    slot[_LOW], slot[_HIGH] = total(lanes), total(lanes[_LANES:])
    slot[_ABOVE], slot[_NONZERO] = many, nonzero


@kernel
def _split_range(
    raw: Array, starts: Array, t: Array, moving: Array, low: Number, high: Number, slots: Array
) -> None:
    lanes = np.empty(2 * _LANES, np.float64)
    g = group_of(starts, low)
    at = low
    while at < high:
        g, upto = next_piece(starts, g, at, high)
        if moving[g]:
            _split(raw, at, upto, t[g], lanes, slots[g + at // _CHUNK])
        at = upto


@kernel
def _move(
    slots: Array, starts: Array, t: Array, moving: Array, zeros: Array, levels: Array, again: Number
) -> Number:
    """Computes each group's two magnitudes and, if `again`, updates t; returns if any t moved."""
    moved = False
    for g in range(t.size):
        n = np.float64(starts[g + 1] - starts[g])
        if n == 0 or not moving[g]:
            continue
        low = high = many = nonzero = 0.0
        for chunk in range(starts[g] // _CHUNK, (starts[g + 1] - 1) // _CHUNK + 1):
            low += slots[g + chunk, _LOW]
            high += slots[g + chunk, _HIGH]
            many += slots[g + chunk, _ABOVE]
            nonzero += slots[g + chunk, _NONZERO]
        if t[g] == np.inf and nonzero < n:
            # With the threshold 0 the same entries would have been summed, in the same order.
            zeros[g], t[g] = True, 0.0
            low, high, many = 0.0, low, nonzero
        b = high / many if many else low / n
        a = 0.0 if zeros[g] else low / (n - many) if many < n else b
        levels[g, 0], levels[g, 1] = a, b
        middle = (a + b) / 2
        moving[g] = again > 0 and (t[g] == np.inf or abs(middle - t[g]) > _STILL * t[g])
        if moving[g]:
            t[g], moved = middle, True
    return moved


@kernel
def _assign(
    v: Array, starts: Array, t: Array, zeros: Array, low: Number, high: Number, packed: Array
) -> None:
    scratch = np.empty(_BLOCK, np.uint16)
    g = group_of(starts, low)
    for first in range(low, high, _BLOCK):
        m = min(_BLOCK, high - first)
        at = 0
        while at < m:
            while starts[g + 1] <= first + at:
                g += 1
            upto = min(m, starts[g + 1] - first)
            x, codes, limit = v[first + at : first + upto], scratch[at:upto], _rounded_down(t[g])
            positive = -limit if zeros[g] else np.float32(0)
            for j in range(x.size):
                sign = np.uint16(2) if x[j] >= positive else np.uint16(0)
                codes[j] = sign | (np.uint16(1) if abs(x[j]) > limit else np.uint16(0))
            at = upto
        begin = first // 8 * 2
        put_block(scratch[:m], 2, packed[begin : begin + block_bytes(m, 2)])


def two_levels(v: torch.Tensor, starts: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Agrees bit for bit with `reference.two_levels`."""
    conventions.check_vector(v, starts)
    n, groups = v.numel(), starts.numel() - 1
    a, raw, cuts = array(v), bits(v), array(starts)
    t, levels = np.full(groups, np.inf), np.zeros((groups, 2))
    moving, zeros = np.ones(groups, np.bool_), np.zeros(groups, np.bool_)
    slots = np.empty((groups + n // _CHUNK + 1, 4), np.float64)
    for again in range(_ROUNDS - 1, -1, -1):
        parallel_for(n, lambda low, high: _split_range(raw, cuts, t, moving, low, high, slots))
        if not _move(slots, cuts, t, moving, zeros, levels, again):
            break
    packed = host.empty(conventions.packed_bytes(n, 2), torch.uint8)
    out = packed.numpy()
    parallel_for(n, lambda low, high: _assign(a, cuts, t, zeros, low, high, out))
    return packed, torch.from_numpy(levels).to(torch.float32)


@kernel
def _look_up(
    packed: Array, width: Number, starts: Array, books: Array, low: Number, high: Number,
    out: Array,
) -> None:  # fmt: skip
    scratch = np.empty(_BLOCK, np.uint16)
    g = group_of(starts, low)
    for first in range(low, high, _BLOCK):
        m = min(_BLOCK, high - first)
        at = first // 8 * width
        get_block(packed[at : at + block_bytes(m, width)], width, scratch[:m])
        at = 0
        while at < m:
            while starts[g + 1] <= first + at:
                g += 1
            upto = min(m, starts[g + 1] - first)
            book, codes, values = books[g], scratch[at:upto], out[first + at : first + upto]
            at = upto
            if width != 2:
                for j in range(codes.size):
                    values[j] = book[codes[j]]
                continue
            # Choices between four numbers vectorise, and loads from a table do not.
            a, b, c, d = book[0], book[1], book[2], book[3]
            for j in range(codes.size):
                odd = codes[j] & 1
                values[j] = (d if odd else c) if codes[j] > 1 else (b if odd else a)


def look_up(
    packed: torch.Tensor, width: int, starts: torch.Tensor, books: torch.Tensor
) -> torch.Tensor:
    """Agrees with `reference.look_up`."""
    conventions.check_books(packed, width, starts, books)
    out = host.empty(int(starts[-1]))
    given = array(packed), width, array(starts), array(books)
    values = out.numpy()
    parallel_for(out.numel(), lambda low, high: _look_up(*given, low, high, values))
    return out
