"""Exact selection in Numba where many entries are kept: a bit for each entry, and no index.

A sample gives two keys between which the k-th largest most likely lies. One pass counts the keys
above both and collects the few between them, among which the threshold is then found exactly. If
the sample misled, it is searched in the whole group. A second pass sets the bits, and moves the
kept values to the front of the vector.
"""

from __future__ import annotations

import math

import numpy as np
import torch

from thinwire.kernels import conventions
from thinwire.kernels.cpu.select import bin_of_largest, parallel_for_groups, threshold
from thinwire.kernels.cpu.simd import compress, load, load_where, ones
from thinwire.kernels.cpu.support import Array, Number, array, bits, bits_between, kernel

_MAGNITUDE = np.uint32(conventions.MAGNITUDE)
_STEP = 16
"""Entries that are read at a time."""
_SAMPLED = 1 << 15
"""A group of at least so many entries is sampled."""
_LINES = 1 << 11
"""The most places from which a sample takes `_STEP` entries each."""


@kernel
def _between(keys: Array, least: Number, most: Number, band: Array) -> Number:
    """Collects the keys from least to most; returns how many are above, and how many between.

    It stops collecting when `band` is full, and goes on counting.
    """
    above = between = 0
    for at in range(0, keys.size, _STEP):
        inside = bits_between(0, min(_STEP, keys.size - at))
        whole = at + _STEP <= keys.size
        line = (
            load(keys, at, _STEP) if whole else load_where(keys, at, _STEP, inside)
        ) & _MAGNITUDE
        higher = line > most
        hits = (line >= least) & ~higher & inside
        if between + _STEP <= band.size:
            compress(band, between, line, hits)
        above, between = above + ones(higher), between + ones(hits)
    return above, between


@kernel
def _edge(keys: Array, k: Number, histogram: Array) -> Number:
    """Returns the same entries' bounds as `bin_of_largest` does, for 0 < k < keys.size."""
    n, zero = keys.size, np.uint32(0)
    if n < _SAMPLED:
        return bin_of_largest(keys, _MAGNITUDE, zero, k, histogram)
    lines = min(_LINES, n // (16 * _STEP))
    sample = np.empty(lines * _STEP, np.uint32)
    for line in range(lines):
        for j in range(_STEP):
            sample[line * _STEP + j] = keys[n // lines * line + j]
    # Neighbours are often alike, so a sample varies more than one of independent entries would.
    rank, spread = k * sample.size // n, np.int64(4 * math.sqrt(sample.size))
    least, most = zero, _MAGNITUDE
    if rank + spread < sample.size:
        least, _, _ = threshold(sample, _MAGNITUDE, zero, rank + spread, histogram)
    if rank - spread > 0:
        most, _, _ = threshold(sample, _MAGNITUDE, zero, rank - spread, histogram)
    band = np.empty(min(n, 4 * spread * (n // sample.size + 1)), np.uint32)
    above, between = _between(keys, least, most, band)
    if above < k <= above + between:
        if least == most:
            return least, most, k - above
        if between + _STEP <= band.size:
            edge, last, quota = bin_of_largest(
                band[:between], _MAGNITUDE, least, k - above, histogram
            )
            # The bin may reach past the band, whose keys alone were counted.
            return max(edge, least), min(last, most), quota
    return bin_of_largest(keys, _MAGNITUDE, zero, k, histogram)


@kernel
def _edges(
    raw: Array, starts: Array, counts: Array, first: Number, last: Number, edges: Array
) -> None:
    """Writes for each group a range of keys, and how many in it are kept; all above it are."""
    histogram = np.empty(1 << 16, np.int64)
    for g in range(first, last):
        keys, k, row = raw[starts[g] : starts[g + 1]], counts[g], edges[g]
        row[0], row[1], row[2] = 0, _MAGNITUDE, k
        if 0 < k < keys.size:
            row[0], row[1], row[2] = _edge(keys, k, histogram)


@kernel
def _keep(raw: Array, starts: Array, edges: Array, mask: Array) -> None:
    """Sets the kept entries' bits in the uint16 of `mask`, and moves them to the front of raw."""
    m = 0
    for g in range(starts.size - 1):
        begin, end = starts[g], starts[g + 1]
        edge, last, quota = np.uint32(edges[g, 0]), np.uint32(edges[g, 1]), edges[g, 2]
        for at in range(begin // _STEP * _STEP, end, _STEP):
            if begin <= at and at + _STEP <= end:
                inside, line = np.uint64(0xFFFF), load(raw, at, _STEP)
            else:
                inside = bits_between(begin - at, min(_STEP, end - at))
                line = load_where(raw, at, _STEP, inside)
            keys = line & _MAGNITUDE
            hits = keys > last
            level = (keys >= edge) & ~hits & inside
            if ones(level) > quota:
                # Of equal keys the first are kept.
                later = level
                for _ in range(quota):
                    later &= later - np.uint64(1)
                level &= ~later
            quota -= ones(level)
            hits |= level
            mask[np.uint64(at // _STEP)] |= np.uint16(hits)
            m += compress(raw, m, line, hits)


def keep_largest(u: torch.Tensor, starts: torch.Tensor, counts: torch.Tensor) -> torch.Tensor:
    """Agrees bit for bit with `reference.keep_largest`."""
    conventions.check_vector(u, starts)
    conventions.check_plain((u,))
    conventions.check_counts(counts, starts)
    raw, cuts, kept = bits(u), array(starts), array(counts)
    edges = np.empty((kept.size, 3), np.int64)
    parallel_for_groups(cuts, lambda first, last: _edges(raw, cuts, kept, first, last, edges))
    mask = np.zeros(conventions.mask_bytes(raw.size), np.uint8)
    _keep(raw, cuts, edges, mask.view(np.uint16))
    return torch.from_numpy(mask)
