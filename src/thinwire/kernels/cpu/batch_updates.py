"""A hub's work in Numba: many updates subtracted in turn, and the largest of what is left.

The largest are selected among marked entries, without a loop over a vector that has changed little.
If a group's limit is unknown, or too few entries reach it, the whole group is searched once. Then
more entries are marked than are asked for, so that the next selections find enough of them.
"""

from __future__ import annotations

import numpy as np
import torch

from thinwire.base import host
from thinwire.kernels import conventions
from thinwire.kernels.conventions import (
    BodyShape,
    MarkedVector,
    check_bodies,
    check_marked,
    check_steps,
)
from thinwire.kernels.cpu.codes import largest_packed, padding_set
from thinwire.kernels.cpu.index_decode import read_index
from thinwire.kernels.cpu.pending import NOTHING_PENDING
from thinwire.kernels.cpu.quantization import decode_range
from thinwire.kernels.cpu.select import finish, room_of, sifted, take
from thinwire.kernels.cpu.support import (
    EARLY,
    LINE,
    Array,
    Number,
    array,
    copy,
    group_of,
    kernel,
    prefetch,
    reaching,
    trailing_zeros,
)

_MAGNITUDE = np.uint32(conventions.MAGNITUDE)
_INFINITE = np.uint32(0x7F800000)
_WIDE = 3
"""About so many times the number of entries asked for reach a new limit."""
_MOST = 16
"""If more than so many times the number asked for are marked, the whole group is searched."""
_PAYS = 32
"""Marks save time only if a group has at least so many times the number of entries asked for."""

_WORDS = LINE // 2
_EVERY_BIT, _ONE, _EVEN = np.uint32(0xFFFFFFFF), np.uint32(1), np.uint64(0x5555555555555555)
_U64 = np.uint64
_SIXTH, _LAST = np.uint64(6), np.uint64(LINE - 1)
"""An entry's word of marks and its bit in it, as a shift and a mask."""


@kernel
def _inside(word: Number, low: Number, high: Number) -> Number:
    """Returns a mask for a word of marks, with the bits of the entries from low to high - 1."""
    first = max(low - LINE * word, 0)
    last = min(high - LINE * word, LINE)
    below = (_U64(1) << _U64(first)) - _U64(1)
    upto = ~_U64(0) if last == LINE else (_U64(1) << _U64(last)) - _U64(1)
    return upto & ~below


@kernel
def _with_marks(marks: Array, first: Number, end: Number) -> Number:
    """Returns which words from `first` on, 32 at most, have marks: bit 2 j is for word j."""
    if end - first < _WORDS:
        found = _U64(0)
        for j in range(end - first):
            found |= _U64(marks[first + j] != 0) << _U64(2 * j)
        return found
    halves = reaching(marks.ctypes.data + 8 * first, _EVERY_BIT, _ONE)
    return (halves | halves >> _U64(1)) & _EVEN


@kernel
def _marked(marks: Array, low: Number, high: Number, most: Number, index: Array) -> Number:
    """Writes the marked entries from low to high - 1; returns how many, or -1 if too many."""
    m, end = _U64(0), (high + LINE - 1) // LINE
    for first in range(low // LINE, end, _WORDS):
        found = _with_marks(marks, first, min(first + _WORDS, end))
        while found:
            word = first + (np.int64(trailing_zeros(found)) >> 1)
            found &= found - _U64(1)
            left = marks[word] & _inside(word, low, high)
            if np.int64(m) > most - LINE:
                return -1
            while left:
                index[m] = LINE * word + np.int64(trailing_zeros(left))
                m += _U64(1)
                left &= left - _U64(1)
    return np.int64(m)


@kernel
def _look(
    keys: Array, starts: Array, limits: Array, marks: Array, counts: Array, index: Array,
    raw: Array, ends: Array, out: Array, values: Array, left: Array,
) -> None:  # fmt: skip
    """Selects in each group with enough marked entries that reach the limit; sets `left` to 0."""
    histogram = np.empty(1 << 16, np.int64)
    chosen = values.view(np.uint32)
    for g in range(counts.size):
        k, limit = counts[g], limits[g]
        left[g] = k
        if k == 0 or limit >= _INFINITE:
            continue
        most = min(index.size - EARLY, _MOST * k + LINE)
        m, n = _marked(marks, starts[g], starts[g + 1], most, index), _U64(0)
        for j in range(_U64(max(m, 0))):
            # Behind the last index there may be any number, and a prefetch of it does no harm.
            prefetch(keys.ctypes.data + 4 * np.int64(index[j + _U64(EARLY)]))
            i = _U64(index[j])
            key = keys[i]
            reached = np.uint32(key & _MAGNITUDE) >= limit
            index[n], raw[n] = i, key
            n += _U64(reached)
            marks[i >> _SIXTH] &= ~(_U64(not reached) << (i & _LAST))
        if n < _U64(k):
            continue
        to = slice(ends[g] - k, ends[g])
        take(index[:n], raw[:n], _MAGNITUDE, limit, k, histogram, out[to], chosen[to])
        left[g] = 0


@kernel
def _renew(
    starts: Array, limits: Array, marks: Array, left: Array, wide: Array,
    bounds: Array, owner: Array, offsets: Array, index: Array, raw: Array, found: Array,
) -> None:  # fmt: skip
    """Marks the candidates of each group that is left, and no other entries, if they are enough."""
    p = 0
    for g in range(left.size):
        first, m, equal, complete = p, 0, np.int64(0), True
        while p < owner.size and owner[p] == g:
            complete = complete and found[p] >= 0
            m += found[p]
            for j in range(offsets[p], offsets[p] + found[p]):
                equal += np.int64(np.uint32(raw[j] & _MAGNITUDE) == bounds[g])
            p += 1
        if left[g] == 0:
            continue
        limits[g] = _INFINITE
        few = left[g] <= m <= _MOST * left[g] and wide[g] > left[g]
        # If so many equal the bound, some may have been left out for lack of room.
        if not (complete and few and equal < wide[g] and 0 < bounds[g] < _INFINITE):
            continue
        limits[g] = bounds[g]
        for word in range(starts[g] // LINE, (starts[g + 1] + LINE - 1) // LINE):
            marks[word] &= ~_inside(word, starts[g], starts[g + 1])
        for q in range(first, p):
            for i in index[offsets[q] : offsets[q] + found[q]]:
                marks[np.int64(i) // LINE] |= _U64(1) << _U64(np.int64(i) % LINE)


def topk_marked(
    marked: MarkedVector, starts: torch.Tensor, counts: torch.Tensor
) -> tuple[torch.Tensor, torch.Tensor]:
    """Agrees bit for bit with `reference.topk_marked`, and renews limits and marks."""
    check_marked(marked, starts)
    conventions.check_counts(counts, starts)
    vector, cuts, reached, marks = marked.arrays
    keys, limits, kept = vector.view(np.uint32), reached.view(np.uint32), array(counts)
    out = host.empty(int(kept.sum()), torch.int64)
    values, left, ends = host.empty(out.numel()), np.empty_like(kept), np.cumsum(kept)
    made = ends, out.numpy(), values.numpy()
    most = int(kept.max(initial=0))
    index, raw = room_of(min(keys.size, _MOST * most) + 2 * LINE + EARLY, keys.size)
    _look(keys, cuts, limits, marks, kept, index, raw, *made, left)
    if left.any():
        wide = np.where(_PAYS * left <= np.diff(cuts), _WIDE * left, left)
        candidates = sifted(keys, NOTHING_PENDING, cuts, wide)
        _renew(cuts, limits, marks, left, wide, *candidates)
        finish(keys, NOTHING_PENDING, cuts, left, candidates, made)
    return out, values


_FINE = conventions.FINE
_NONE = np.empty(0, np.int64), np.empty(0, np.float32), np.empty(0, np.uint64)


@kernel
def _read_indices(
    data: Array, ends: Array, first: Number, cut: Array, starts: Array, domains: Array,
    most: Number, words: Array, index: Array, used: Array,
) -> Number:  # fmt: skip
    """Reads the index sections of bodies from `first` on, a row each; returns if all are valid."""
    sizes, none = np.empty(used.size, np.int64), np.empty((0, 6), np.int64)
    for i in range(used.size):
        f, row = first + i, words[i]
        body = data[ends[f - 1] if f else 0 : ends[f]]
        sizes[i] = size = min(body.size, most)
        row[size >> 3 : (size >> 3) + 4] = 0
        copy(row.view(np.uint8)[:size], body)
    given = words[: used.size], sizes, cut, starts, domains, False, none, index[: used.size], used
    return read_index(*given)[0] == _FINE


@kernel
def _read_rest(
    rest: Array, n: Number, width: Number, top: Number, scales: Array, packed: Array
) -> Number:
    """Reads the scales and codes after an index section; returns whether they are valid."""
    if 4 * scales.size + packed.size != rest.size:
        return False
    copy(scales.view(np.uint8), rest)
    copy(packed, rest[4 * scales.size :])
    for bits in scales.view(np.uint32):
        if np.uint32(bits & _MAGNITUDE) >= _INFINITE:
            return False
    if top == (1 << width) - 1:
        return not padding_set(packed, n, width)
    return 0 <= largest_packed(packed, n, width) <= top


@kernel
def _spread(scales: Array, units: Array, lows: Array, steps: Array) -> None:
    """Writes the low and the step of each block's codes, from its scales."""
    c = len(units)
    for b in range(lows.size):
        low = step = 0.0
        for i in range(c):
            low += np.float64(scales[b * c + i]) * units[i, 0]
            step += np.float64(scales[b * c + i]) * units[i, 1]
        lows[b], steps[b] = low, step


@kernel
def _divide(values: Array, divisor: Number) -> Number:
    """Divides in place; returns the bits of the largest magnitude."""
    keys, largest = values.view(np.uint32), np.uint32(0)
    for j in range(values.size):
        values[j] = values[j] / divisor
        key = np.uint32(keys[j] & _MAGNITUDE)
        largest = key if key > largest else largest
    return largest


@kernel
def _subtract(x: Array, index: Array, values: Array) -> None:
    for j in range(_U64(values.size)):
        prefetch(x.ctypes.data + 4 * np.int64(index[j + _U64(EARLY)]))
        x[index[j]] -= values[j]


@kernel
def _subtract_marked(
    x: Array, index: Array, values: Array, starts: Array, limits: Array, marks: Array
) -> None:
    n, low = np.int64(values.size), np.int64(0)
    g = group_of(starts, index[0])
    while low < n:
        while index[low] >= starts[g + 1]:
            g += 1
        high, limit = n, limits[g]
        if index[n - 1] >= starts[g + 1]:
            high = low + 1
            while index[high] < starts[g + 1]:
                high += 1
        for j in range(_U64(low), _U64(high)):
            prefetch(x.ctypes.data + 4 * np.int64(index[j + _U64(EARLY)]))
            i = _U64(index[j])
            left = x[i] - values[j]
            x[i] = left
            if not abs(left) < limit:
                marks[i >> _U64(6)] |= _U64(1) << (i & _U64(63))
        low = high


@kernel
def _touch(touched: Array, index: Array, n: Number, version: Number) -> None:
    for j in range(_U64(n)):
        prefetch(touched.ctypes.data + 8 * np.int64(index[j + _U64(EARLY)]))
        touched[index[j]] = version


@kernel
def _subtract_bodies(
    x: Array, data: Array, ends: Array, cut: Array, starts: Array, domains: Array, most: Number,
    units: Array, code_bytes: Number, width: Number, top: Number, blocks: Array, divisors: Array,
    room: Number, touched: Array, version: Number, groups: Array, limits: Array, marks: Array,
    sizes: Array,
) -> Number:  # fmt: skip
    n, many, total = blocks[-1], blocks.size - 1, 0.0
    words, used = np.empty((2, most // 8 + 5), np.uint64), np.empty(2, np.int64)
    # Unsigned, since Numba tests whether signed ones count from the end; and longer, since entries
    # are prefetched ahead.
    index, values = np.zeros((2, n + EARLY), np.uint32), np.empty(n, np.float32)
    scales, packed = np.empty(many * len(units), np.float32), np.empty(code_bytes, np.uint8)
    lows, steps = np.empty(many, np.float64), np.empty(many, np.float64)
    read = 0
    for f in range(sizes.size):
        if f == read:
            read = min(f + 2, sizes.size)
            given = data, ends, f, cut, starts, domains, most, words, index[:, :n]
            if not _read_indices(*given, used[: read - f]):
                read = f + 1
                if not _read_indices(*given, used[:1]):
                    return f
            first = f
        body = data[ends[f - 1] if f else 0 : ends[f]]
        if not _read_rest(body[used[f - first] :], n, width, top, scales, packed):
            return f
        _spread(scales, units, lows, steps)
        decode_range(packed, width, blocks, lows, steps, 0, n, values)
        sizes.view(np.uint32)[f] = _divide(values, divisors[f])
        if not (sizes[f] < np.inf and total + sizes[f] <= room):
            return f
        total += sizes[f]
        if n == 0:
            continue
        if limits.size:
            _subtract_marked(x, index[f - first], values, groups, limits, marks)
        else:
            _subtract(x, index[f - first], values)
        if touched.size:
            _touch(touched, index[f - first], n, version + f)
    return sizes.size


def subtract_bodies(
    x: torch.Tensor | MarkedVector,
    data: torch.Tensor,
    ends: torch.Tensor,
    shape: BodyShape,
    divisors: torch.Tensor,
    room: float,
    touched: torch.Tensor | None,
    version: int,
) -> torch.Tensor:
    """Agrees bit for bit with `reference.subtract_bodies`."""
    check_bodies(data, ends)
    check_steps(x, shape, divisors, len(ends), touched)
    vector, groups, limits, marks = x.arrays if isinstance(x, MarkedVector) else (array(x), *_NONE)
    sizes = np.empty(len(divisors), np.float32)
    counts, starts, domains, units, blocks = shape.arrays
    done = _subtract_bodies(
        vector, array(data), array(ends), counts, starts, domains, shape.index_bytes, units,
        shape.code_bytes, shape.width, shape.top, blocks, array(divisors), room,
        _NONE[0] if touched is None else array(touched), version, groups, limits, marks, sizes,
    )  # fmt: skip
    return torch.from_numpy(sizes[:done])
