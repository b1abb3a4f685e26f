"""Exact selection in Numba where many entries are kept: a bit for each entry, and no index.

After the threshold of each group is found, one loop sets the bits, and moves the kept values to the
front of the vector.
"""

from __future__ import annotations

import numpy as np
import torch

from thinwire.kernels import conventions
from thinwire.kernels.cpu.select import parallel_for_groups
from thinwire.kernels.cpu.simd import compress
from thinwire.kernels.cpu.support import Array, Number, array, bits, kernel
from thinwire.kernels.cpu.threshold import STEP, among_largest, bin_of_largest, step_at

_MAGNITUDE = np.uint32(conventions.MAGNITUDE)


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
            row[0], row[1], row[2] = bin_of_largest(keys, _MAGNITUDE, np.uint32(0), k, histogram)


@kernel
def _keep(raw: Array, starts: Array, edges: Array, mask: Array) -> None:
    """Sets the kept entries' bits in the uint16 of `mask`, and moves them to the front of raw."""
    m = 0
    for g in range(starts.size - 1):
        begin, end = starts[g], starts[g + 1]
        edge, last, quota = np.uint32(edges[g, 0]), np.uint32(edges[g, 1]), edges[g, 2]
        for at in range(begin // STEP * STEP, end if end > begin else 0, STEP):
            inside, line = step_at(raw, at, begin, end)
            hits, quota = among_largest(line & _MAGNITUDE, inside, edge, last, quota)
            mask[np.uint64(at // STEP)] |= np.uint16(hits)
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
