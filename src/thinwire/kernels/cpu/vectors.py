"""Operations on whole vectors in Numba: norms, extrema, random words and random rotations.

Sums run over lanes of float64 in chunks, so they vectorise, have a fixed order, and chunks may be
summed at the same time: the piece of group g in chunk c has its own slot, g + c.

The order in which a rotation combines its pairs changes no bit, so it handles the distances in
stages, each with a piece of the vector in the cache: blocks of neighbours first, then tiles of rows
far apart. The pieces of a stage have no entries in common, so threads can share the work.
"""

from __future__ import annotations

import math
from functools import partial

import numpy as np
import torch

from thinwire.base import host
from thinwire.kernels import conventions
from thinwire.kernels.cpu.support import (
    Array,
    Number,
    array,
    bits,
    group_of,
    kernel,
    parallel_for,
    parallel_for_pieces,
    prefetch,
)
from thinwire.kernels.reference.vectors import Key

_LANES = conventions.LANES
_CHUNK = conventions.CHUNK
_MAGNITUDE = np.uint32(conventions.MAGNITUDE)
_BELOW_SIGN = np.int32(conventions.MAGNITUDE)
_INFINITY = np.uint32(0x7F800000)
_FLOAT32_MAX = host.LARGEST
L1, _L2, _MAX = range(3)
_AHEAD = 8192


@kernel
def largest_magnitude(bits: Array) -> Number:
    """Returns the largest magnitude as its bits, uint32."""
    largest = np.uint32(0)
    for i in range(bits.size):
        largest = max(largest, np.uint32(bits[i] & _MAGNITUDE))
    return largest


@kernel
def _first_nonfinite(bits: Array, starts: Array) -> Number:
    for g in range(starts.size - 1):
        if largest_magnitude(bits[starts[g] : starts[g + 1]]) >= _INFINITY:
            return g
    return -1


def first_nonfinite(u: torch.Tensor, starts: torch.Tensor) -> int:
    """Agrees with `reference.first_nonfinite`."""
    conventions.check_vector(u, starts)
    return int(_first_nonfinite(bits(u), array(starts)))


@kernel
def _divide(total: Array, count: Number) -> Number:
    broken = np.uint32(0)
    for i in range(total.size):
        x = np.float32(np.float32(total[i] / count) + np.float32(0))
        total[i] = x
        broken |= np.uint32(not abs(x) <= _FLOAT32_MAX)
    return broken


def divide(total: torch.Tensor, count: int, starts: torch.Tensor) -> int:
    """Agrees bit for bit with `reference.divide`."""
    conventions.check_vector(total, starts)
    x, by, broken = array(total), np.float32(count), []
    parallel_for(len(x), lambda low, high: broken.append(_divide(x[low:high], by)))
    return first_nonfinite(total, starts) if any(broken) else -1


_MIX = np.uint64(conventions.MIX[0]), np.uint64(conventions.MIX[1])


@kernel
def _check_up(keys: Array, first: Number) -> Number:
    """Returns the checksum of a piece that begins at flat position `first`."""
    total, place = np.uint64(0), np.uint64(first)
    for j in range(keys.size):
        z = ((place + np.uint64(j)) << np.uint64(32) | np.uint64(keys[j])) * _MIX[0]
        z = (z ^ z >> np.uint64(32)) * _MIX[1]
        z = (z ^ z >> np.uint64(29)) * _MIX[0]
        total += z ^ z >> np.uint64(32)
    return total


@kernel
def _checksums(keys: Array, starts: Array, low: Number, high: Number, out: Array) -> None:
    """Writes the part of each group's checksum that comes from the entries low to high - 1."""
    g = group_of(starts, low)
    while low < high:
        while starts[g + 1] <= low:
            g += 1
        upto = min(high, starts[g + 1])
        out[g] = _check_up(keys[low:upto], low)
        low = upto


def checksums(v: torch.Tensor, starts: torch.Tensor) -> torch.Tensor:
    """Agrees with `reference.checksums`."""
    conventions.check_vector(v, starts)
    keys, cuts, parts = bits(v), array(starts), []

    def work(low: int, high: int) -> None:
        own = np.zeros(len(cuts) - 1, np.uint64)
        parts.append(own)
        _checksums(keys, cuts, low, high, own)

    parallel_for(len(keys), work)
    sums = np.sum(parts, axis=0, dtype=np.uint64) if parts else np.zeros(len(cuts) - 1, np.uint64)
    return torch.from_numpy(sums.view(np.int64))


@kernel
def total(lanes: Array) -> Number:
    """Adds up the lanes, from 0 on."""
    answer = 0.0
    for j in range(_LANES):
        answer += lanes[j]
    return answer


@kernel
def dot(a: Array, b: Array, first: Number, lanes: Array) -> Number:
    """Returns <a, b> of one piece that begins at flat position `first`, in float64."""
    lanes[:] = 0.0
    head = min(a.size, -first % _LANES)
    for i in range(head):
        lanes[(first + i) % _LANES] += np.float64(a[i]) * np.float64(b[i])
    whole = head + (a.size - head) // _LANES * _LANES
    for i in range(head, whole, _LANES):
        x = a[i : i + _LANES]
        y = b[i : i + _LANES]
        for j in range(_LANES):
            lanes[j] += np.float64(x[j]) * np.float64(y[j])
    for i in range(whole, a.size):
        lanes[i - whole] += np.float64(a[i]) * np.float64(b[i])
    return total(lanes)


@kernel
def add_up(a: Array, first: Number, squared: Number, lanes: Array) -> None:
    """Adds one piece's magnitudes or squares, from flat position `first` on, to the lanes."""
    head = min(a.size, -first % _LANES)
    for i in range(head):
        x = np.float64(a[i])
        lanes[(first + i) % _LANES] += x * x if squared else abs(x)
    # Four rows at a time: the lanes leave memory and come back a quarter as often.
    fours = head + (a.size - head) // (4 * _LANES) * (4 * _LANES)
    ahead = a.ctypes.data + _AHEAD
    for i in range(head, fours, 4 * _LANES):
        for j in range(0, 16 * _LANES, 64):
            prefetch(ahead + 4 * i + j)
        row0 = a[i : i + _LANES]
        row1 = a[i + _LANES : i + 2 * _LANES]
        row2 = a[i + 2 * _LANES : i + 3 * _LANES]
        row3 = a[i + 3 * _LANES : i + 4 * _LANES]
        for j in range(_LANES):
            w, x, y, z = (
                np.float64(row0[j]),
                np.float64(row1[j]),
                np.float64(row2[j]),
                np.float64(row3[j]),
            )
            if squared:
                lanes[j] = (((lanes[j] + w * w) + x * x) + y * y) + z * z
            else:
                lanes[j] = (((lanes[j] + abs(w)) + abs(x)) + abs(y)) + abs(z)
    for i in range(fours, a.size):
        x = np.float64(a[i])
        lanes[(i - fours) % _LANES] += x * x if squared else abs(x)


@kernel
def next_piece(starts: Array, g: Number, at: Number, high: Number) -> Number:
    """Returns the group from g on that holds a position, and where its piece of a chunk ends."""
    while starts[g + 1] <= at:
        g += 1
    return g, min(high, starts[g + 1], (at // _CHUNK + 1) * _CHUNK)


@kernel
def _measure(
    v: Array, bits: Array, starts: Array, kind: Number, low: Number, high: Number, slots: Array
) -> None:
    lanes = np.empty(_LANES, np.float64)
    g = group_of(starts, low)
    at = low
    while at < high:
        g, upto = next_piece(starts, g, at, high)
        chunk = at // _CHUNK
        if kind == _MAX:
            slots[g + chunk] = np.float64(largest_magnitude(bits[at:upto]))
        else:
            lanes[:] = 0.0
            add_up(v[at:upto], at, kind == _L2, lanes)
            slots[g + chunk] = total(lanes)
        at = upto


@kernel
def combine(slots: Array, starts: Array, kind: Number, out: Array) -> None:
    """Writes each group's norm, from the values in the slots of its pieces."""
    raw = out.view(np.uint32)
    for g in range(out.size):
        norm = 0.0
        if starts[g + 1] > starts[g]:
            for chunk in range(starts[g] // _CHUNK, (starts[g + 1] - 1) // _CHUNK + 1):
                part = slots[g + chunk]
                norm = max(norm, part) if kind == _MAX else norm + part
        if kind == _MAX:
            raw[g] = np.uint32(norm)
            continue
        norm = norm if kind == L1 else math.sqrt(norm)
        out[g] = _FLOAT32_MAX if _FLOAT32_MAX < norm < np.inf else norm


def norms(v: torch.Tensor, starts: torch.Tensor, kind: str) -> torch.Tensor:
    """Agrees bit for bit with `reference.norms`."""
    conventions.check_vector(v, starts)
    conventions.check_kind(kind)
    out = host.empty(starts.numel() - 1)
    place = conventions.KINDS.index(kind)
    a, raw, cuts = array(v), bits(v), array(starts)
    slots = np.empty(out.numel() + v.numel() // _CHUNK + 1, np.float64)
    parallel_for(v.numel(), lambda low, high: _measure(a, raw, cuts, place, low, high, slots))
    combine(slots, cuts, place, out.numpy())
    return out


@kernel
def _ordered(bits: Number) -> Number:
    """Turns the bits of a float32 into an int32 that has the same order, and back."""
    return np.int32(bits ^ np.int32(np.int32(bits >> np.int32(31)) & _BELOW_SIGN))


@kernel
def _extrema(raw: Array, starts: Array, low: Number, high: Number, slots: Array) -> None:
    g = group_of(starts, low)
    at = low
    while at < high:
        g, upto = next_piece(starts, g, at, high)
        # As whole numbers: without fast math a minimum of floats does not vectorise.
        a = raw[at:upto]
        least = most = _ordered(a[0])
        for i in range(a.size):
            key = _ordered(a[i])
            least = min(least, key)
            most = max(most, key)
        place = g + at // _CHUNK
        slots[place, 0] = least
        slots[place, 1] = most
        at = upto


@kernel
def _widest(slots: Array, starts: Array, lows: Array, highs: Array) -> None:
    """Writes each group's extrema, from those of its pieces."""
    least, most = lows.view(np.int32), highs.view(np.int32)
    for g in range(lows.size):
        low, high = np.int32(0), np.int32(0)
        if starts[g + 1] > starts[g]:
            first = g + starts[g] // _CHUNK
            low, high = slots[first, 0], slots[first, 1]
            for place in range(first + 1, g + (starts[g + 1] - 1) // _CHUNK + 1):
                low = min(low, slots[place, 0])
                high = max(high, slots[place, 1])
        # Adding +0.0 turns -0.0 into +0.0.
        least[g], most[g] = _ordered(low), _ordered(high)
        lows[g] += np.float32(0)
        highs[g] += np.float32(0)


def extrema(v: torch.Tensor, starts: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Agrees bit for bit with `reference.extrema`."""
    conventions.check_vector(v, starts)
    groups, n = starts.numel() - 1, v.numel()
    lows, highs = host.empty(groups), host.empty(groups)
    raw, cuts = bits(v).view(np.int32), array(starts)
    slots = np.empty((groups + n // _CHUNK + 1, 2), np.int32)
    parallel_for(n, lambda low, high: _extrema(raw, cuts, low, high, slots))
    _widest(slots, cuts, lows.numpy(), highs.numpy())
    return lows, highs


def halves(key: Key) -> tuple[np.uint32, np.uint32]:
    """Returns a key as kernels take it."""
    return np.uint32(key[0]), np.uint32(key[1])


@kernel
def word(i: Number, k0: Number, k1: Number) -> Number:
    """Returns entry i's word, uint32."""
    x = np.uint32(np.uint32(i * np.uint32(0x9E3779B1)) + k0)
    x = np.uint32(x ^ np.uint32(x >> np.uint32(16)))
    x = np.uint32(np.uint32(x * np.uint32(0x7FEB352D)) + k1)
    x = np.uint32(x ^ np.uint32(x >> np.uint32(15)))
    x = np.uint32(x * np.uint32(0x846CA68B))
    return np.uint32(x ^ np.uint32(x >> np.uint32(16)))


@kernel
def fill_words(out: Array, first: Number, k0: Number, k1: Number) -> None:
    """Writes the words of out.size entries, from `first` on."""
    for i in range(out.size):
        out[i] = word(np.uint32(first + np.uint32(i)), k0, k1)


def words(n: int, key: Key) -> torch.Tensor:
    """Agrees bit for bit with `reference.words`."""
    out = host.empty(n, torch.int64)
    fill_words(out.numpy(), np.uint32(0), *halves(key))
    return out


_BLOCK = conventions.BLOCK
_ROWS = 128
_TILE = 1 << 17
"""Entries of a tile: half of a second-level cache of 1 MiB."""


@kernel
def _level(x: Array, h: Number) -> None:
    for at in range(0, x.size, 2 * h):
        a = x[at : at + h]
        b = x[at + h : at + 2 * h]
        for j in range(h):
            total = a[j] + b[j]
            b[j] = a[j] - b[j]
            a[j] = total


@kernel
def _two_levels(x: Array, h: Number) -> None:
    """Does the butterflies at distances h and 2 h at once, with half the reads and writes."""
    for at in range(0, x.size, 4 * h):
        a = x[at : at + h]
        b = x[at + h : at + 2 * h]
        c = x[at + 2 * h : at + 3 * h]
        d = x[at + 3 * h : at + 4 * h]
        for j in range(h):
            p, q = a[j] + b[j], a[j] - b[j]
            r, s = c[j] + d[j], c[j] - d[j]
            a[j], b[j] = p + r, q + s
            c[j], d[j] = p - r, q - s


@kernel
def _neighbours(x: Array) -> None:
    """Does the butterflies at distances 1 and 2."""
    for i in range(0, x.size, 4):
        p, q = x[i] + x[i + 1], x[i] - x[i + 1]
        r, s = x[i + 2] + x[i + 3], x[i + 2] - x[i + 3]
        x[i], x[i + 1] = p + r, q + s
        x[i + 2], x[i + 3] = p - r, q - s


@kernel
def _fours(x: Array) -> None:
    """Does the butterflies at distances 4 and 8."""
    for i in range(0, x.size, 16):
        for j in range(i, i + 4):
            p, q = x[j] + x[j + 4], x[j] - x[j + 4]
            r, s = x[j + 8] + x[j + 12], x[j + 8] - x[j + 12]
            x[j], x[j + 4] = p + r, q + s
            x[j + 8], x[j + 12] = p - r, q - s


@kernel
def _butterflies(x: Array, h: Number) -> None:
    """Does the butterflies at distances h, 2 h, ... below x.size; all of x is in the cache."""
    if h == 1 and x.size >= 16:
        _neighbours(x)
        _fours(x)
        h = 16
    while 4 * h <= x.size:
        _two_levels(x, h)
        h *= 4
    if h < x.size:
        _level(x, h)


@kernel
def _flip(x: Number, i: Number, k0: Number, k1: Number) -> Number:
    return -x if word(i, k0, k1) & np.uint32(1) else x


@kernel
def _rotate_blocks(
    v: Array, starts: Array, out_starts: Array, edges: Array, k0: Number, k1: Number,
    inverse: Number, first: Number, last: Number, out: Array,
) -> None:  # fmt: skip
    """Scales, changes signs unless inverse, and does the butterflies inside each block."""
    g = group_of(edges, first)
    for number in range(first, last):
        while edges[g + 1] <= number:
            g += 1
        size = out_starts[g + 1] - out_starts[g]
        factor = np.float32(1.0 / math.sqrt(np.float64(size)))
        inside = (number - edges[g]) * _BLOCK
        at = out_starts[g] + inside
        block = out[at : at + min(_BLOCK, size)]
        if inverse:
            given = v[at : at + block.size]
            for j in range(block.size):
                block[j] = given[j] * factor
        else:
            given = v[starts[g] + inside : min(starts[g + 1], starts[g] + inside + _BLOCK)]
            place = np.uint32(at)
            for j in range(given.size):
                x = np.float32(given[j] * factor)
                block[j] = _flip(x, np.uint32(place + np.uint32(j)), k0, k1)
            for j in range(given.size, block.size):
                block[j] = _flip(np.float32(0), np.uint32(place + np.uint32(j)), k0, k1)
        _butterflies(block, 1)


@kernel
def _shape(size: Number, h: Number) -> Number:
    """Returns a tile's rows, h apart, and columns; 0 rows if all distances are done."""
    rows = min(_ROWS, size // h)
    return (rows if rows > 1 else 0), min(h, _TILE // max(rows, 1))


@kernel
def _count_tiles(out_starts: Array, h: Number, edges: Array) -> None:
    edges[0] = 0
    for g in range(out_starts.size - 1):
        size = out_starts[g + 1] - out_starts[g]
        rows, columns = _shape(size, h)
        edges[g + 1] = edges[g] + (size // (rows * columns) if rows else 0)


@kernel
def _rotate_tiles(
    x: Array, out_starts: Array, edges: Array, h: Number, first: Number, last: Number
) -> None:
    """Does the butterflies at distances h, 2 h, ... between a tile's rows."""
    scratch = np.empty(_TILE, np.float32)
    g = group_of(edges, first)
    for number in range(first, last):
        while edges[g + 1] <= number:
            g += 1
        rows, columns = _shape(out_starts[g + 1] - out_starts[g], h)
        across = h // columns
        which = number - edges[g]
        at = out_starts[g] + which // across * (rows * h) + which % across * columns
        tile = scratch[: rows * columns]
        # Entry by entry: for slices Numba would test whether they overlap, three times slower.
        for r in range(rows):
            there, cached = x[at + r * h :], tile[r * columns :]
            for j in range(columns):
                cached[j] = there[j]
        _butterflies(tile, columns)
        for r in range(rows):
            there, cached = x[at + r * h :], tile[r * columns :]
            for j in range(columns):
                there[j] = cached[j]


@kernel
def _flip_back(
    x: Array, starts: Array, out_starts: Array, k0: Number, k1: Number, low: Number, high: Number,
    out: Array,
) -> None:  # fmt: skip
    g = group_of(starts, low)
    at = low
    while at < high:
        while starts[g + 1] <= at:
            g += 1
        upto = min(high, starts[g + 1])
        begin = out_starts[g] + at - starts[g]
        given, place = x[begin : begin + upto - at], np.uint32(begin)
        for j in range(upto - at):
            out[at + j] = _flip(given[j], np.uint32(place + np.uint32(j)), k0, k1)
        at = upto


def hadamard(
    v: torch.Tensor, starts: torch.Tensor, out_starts: torch.Tensor, key: Key, inverse: bool
) -> torch.Tensor:
    """Agrees bit for bit with `reference.hadamard`."""
    conventions.check_rotation(starts, out_starts, v.numel(), inverse)
    a, cuts, padded, k = array(v), array(starts), array(out_starts), halves(key)
    n, sizes = int(padded[-1]), np.diff(padded)
    turned = host.empty(n)
    x = turned.numpy()
    edges = np.concatenate([np.zeros(1, np.int64), np.cumsum((sizes + _BLOCK - 1) // _BLOCK)])
    given = a, cuts, padded, edges, *k, bool(inverse)
    parallel_for_pieces(
        n, int(edges[-1]), lambda first, last: _rotate_blocks(*given, first, last, x)
    )
    h, tiles = _BLOCK, np.empty_like(edges)
    while n and h < sizes.max():
        _count_tiles(padded, h, tiles)
        parallel_for_pieces(n, int(tiles[-1]), partial(_rotate_tiles, x, padded, tiles, h))
        h *= _ROWS
    if not inverse:
        return turned
    out = host.empty(int(cuts[-1]))
    plain = out.numpy()
    parallel_for(plain.size, lambda i, j: _flip_back(x, cuts, padded, *k, i, j, plain))
    return out
