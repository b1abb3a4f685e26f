"""Finds the k-th largest of many keys exactly, in Numba, and the entries that reach it.

Few keys are counted once for each bit of the answer. Of many, a sample gives two keys between which
the answer most likely lies, and one loop collects the few keys between them. If the sample misled,
two histograms of all keys find it.
"""

from __future__ import annotations

import math

import numpy as np

from thinwire.kernels.cpu.simd import compress, load, load_where, ones
from thinwire.kernels.cpu.support import Array, Number, bits_between, inlined, kernel

STEP = 16
"""Keys that are compressed at a time."""
_LINE = 64
_BLOCK = 32
_CACHED = 1 << 19
_SAMPLED = 1 << 15
"""So many keys or more are sampled."""
_LINES = 1 << 11
"""The most places from which a sample takes `STEP` keys each."""


@kernel
def _count_reaching(bits: Array, mask: Number, limit: Number) -> Number:
    """Returns how many keys reach a limit above 0."""
    count, whole = 0, bits.size // _LINE * _LINE
    for at in range(0, whole, _LINE):
        count += ones((load(bits, at, _LINE) & mask) >= limit)
    if whole < bits.size:
        rest = load_where(bits, whole, _LINE, bits_between(0, bits.size - whole))
        count += ones((rest & mask) >= limit)
    return count


@kernel
def _holds(bits: Array, mask: Number, shift: Number, prefix: Number) -> Number:
    found = False
    for j in range(bits.size):
        found |= np.uint32(np.uint32(bits[j] & mask) >> shift) == prefix
    return found


@kernel
def threshold(bits: Array, mask: Number, floor: Number, k: Number, histogram: Array) -> Number:
    """Finds the bin of keys that holds the k-th largest, for 0 < k <= bits.size.

    No key may be below the floor.

    Returns:
        The bin's lowest key, how many low bits its keys may differ in, and how many of the k
        largest lie in it: all of its keys, or the first so many of keys that are equal.
    """
    if bits.size > _CACHED:
        return _by_histogram(bits, mask, k, histogram)
    # Bit by bit from the top: a bit is set where k keys are still as large.
    edge = np.uint32(0)
    above = 0
    shift = 32
    largest = np.uint32(0)
    for j in range(bits.size):
        largest = max(largest, np.uint32(bits[j] & mask))
    while shift > 0:
        shift -= 1
        tried = np.uint32(edge | np.uint32(np.uint32(1) << np.uint32(shift)))
        if tried <= floor:
            edge = tried
            continue
        if tried > largest:
            continue
        count = _count_reaching(bits, mask, tried)
        if count >= k:
            edge = tried
        else:
            above = count
        if count == k:
            return edge, shift, k - above
    return edge, 0, k - above


@kernel
def _by_histogram(bits: Array, mask: Number, k: Number, histogram: Array) -> Number:
    """Finds the same as `threshold`, for keys that do not fit in a cache: in two loops at most."""
    prefix = np.uint32(0)
    shift = 32
    need = k
    while shift > 0:
        step = 16
        below = np.uint32(shift - step)
        bins = 1 << step
        low = np.uint32(bins - 1)
        histogram[:bins] = 0
        if shift == 32:
            for j in range(bits.size):
                histogram[np.uint32(bits[j] & mask) >> below] += 1
        else:
            above = np.uint32(shift)
            for at in range(0, bits.size, _BLOCK):
                block = bits[at : at + _BLOCK]
                if _holds(block, mask, above, prefix):
                    for j in range(block.size):
                        key = np.uint32(block[j] & mask)
                        if np.uint32(key >> above) == prefix:
                            histogram[np.uint32(key >> below) & low] += 1
        chosen = bins - 1
        while histogram[chosen] < need:
            need -= histogram[chosen]
            chosen -= 1
        prefix = np.uint32(np.uint32(prefix << np.uint32(step)) | np.uint32(chosen))
        shift -= step
        if histogram[chosen] == need:
            break
    return np.uint32(prefix << np.uint32(shift)), shift, need


@kernel
def _bin(bits: Array, mask: Number, floor: Number, k: Number, histogram: Array) -> Number:
    """Returns the bin's lowest and highest key, and how many of the k largest lie in it."""
    edge, shift, quota = threshold(bits, mask, floor, k, histogram)
    return edge, np.uint32(edge + np.uint32((np.int64(1) << shift) - 1)), quota


@kernel
def _between(bits: Array, mask: Number, least: Number, most: Number, band: Array) -> Number:
    """Collects the keys from least to most; returns how many are above, and how many between.

    It stops collecting when `band` is full, and goes on counting.
    """
    above = between = 0
    for at in range(0, bits.size, STEP):
        inside, line = step_at(bits, at, 0, bits.size)
        keys = line & mask
        higher = keys > most
        hits = (keys >= least) & ~higher & inside
        if between + STEP <= band.size:
            compress(band, between, keys, hits)
        above, between = above + ones(higher), between + ones(hits)
    return above, between


@kernel
def bin_of_largest(bits: Array, mask: Number, floor: Number, k: Number, histogram: Array) -> Number:
    """Returns a range of keys, and how many of the k largest lie in it; the others lie above it.

    These are all keys in the range, or the first so many of keys that are equal. No key may be
    below the floor, and 0 < k <= bits.size.
    """
    n = bits.size
    if n < _SAMPLED:
        return _bin(bits, mask, floor, k, histogram)
    lines = min(_LINES, n // (16 * STEP))
    sample = np.empty(lines * STEP, np.uint32)
    for line in range(lines):
        for j in range(STEP):
            sample[line * STEP + j] = bits[n // lines * line + j]
    # Neighbours are often alike, so a sample varies more than one of independent entries would.
    rank, spread = k * sample.size // n, np.int64(4 * math.sqrt(sample.size))
    least, most = floor, mask
    if rank + spread < sample.size:
        least, _, _ = threshold(sample, mask, floor, rank + spread, histogram)
    if rank - spread > 0:
        most, _, _ = threshold(sample, mask, floor, rank - spread, histogram)
    band = np.empty(min(n, int(4 * spread * (n // sample.size + 1))), np.uint32)
    above, between = _between(bits, mask, least, most, band)
    if above < k <= above + between:
        if least == most:
            return least, most, k - above
        if between + STEP <= band.size:
            edge, last, quota = _bin(band[:between], mask, least, k - above, histogram)
            # The bin may reach past the band, whose keys alone were counted.
            return max(edge, least), min(last, most), quota
    return _bin(bits, mask, floor, k, histogram)


@inlined
def step_at(bits: Array, at: Number, begin: Number, end: Number) -> Number:
    """Returns which of the `STEP` entries from `at` on lie in begin:end, and these entries."""
    inside = bits_between(begin - at, min(STEP, end - at))
    whole = begin <= at and at + STEP <= end
    return inside, load(bits, at, STEP) if whole else load_where(bits, at, STEP, inside)


@inlined
def among_largest(
    keys: Number, inside: Number, edge: Number, last: Number, quota: Number
) -> Number:
    """Returns which keys of a register are kept, given `bin_of_largest`, and the quota left."""
    higher = keys > last
    level = (keys >= edge) & ~higher & inside
    if ones(level) > quota:
        # Of equal keys the first are kept.
        later = level
        for _ in range(quota):
            later &= later - np.uint64(1)
        level &= ~later
    return higher | level, quota - ones(level)
