"""A fixed sample of each tensor's entries, by which a worker follows how the agreed model moves."""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from thinwire.base.flat import Spans

Values = NDArray[np.float32]
"""One value for each entry of a sample, along the last axis."""
PerTensor = NDArray[np.float64]
"""One number for each tensor, along the last axis."""
TINY = 1e-30
"""Keeps a divisor above zero."""
EACH, TOTAL, FEWEST = 1024, 1 << 19, 64
"""Entries of each tensor. A model of many tensors gets fewer of each, to stay near the total."""


@dataclass(frozen=True, eq=False)
class Sample:
    """Which entries are followed. They are the same on all workers.

    Args:
        sizes: the entries of each whole tensor.
        counts: how many of them the sample has; an empty tensor has one, which stays 0.
        own: the places in the sample of those entries that this rank's anchor holds.
        index: their places in that anchor.

    Example:
        >>> sample = Sample.of(Spans(("weight", "bias"), ((100, 100), (3,))))
        >>> sample.counts.tolist(), sample.index[-3:].tolist()
        ([1024, 3], [10000, 10001, 10002])
    """

    sizes: NDArray[np.int64]
    counts: NDArray[np.int64]
    own: NDArray[np.int64]
    index: Tensor

    @staticmethod
    @lru_cache(maxsize=16)
    def of(spans: Spans) -> Sample:
        """Returns the sample of these tensors, or of the whole ones that they are parts of."""
        shares = spans.shares or [(0, size, size) for size in spans.sizes]
        low, high, sizes = np.array(shares, dtype=np.int64).reshape(-1, 3).T
        counts = sizes.clip(1, max(FEWEST, min(EACH, TOTAL // max(1, len(sizes)))))
        t = np.repeat(np.arange(len(sizes)), counts)
        k = np.arange(len(t)) - (counts.cumsum() - counts)[t]
        first, end = (n * sizes[t] // counts[t] for n in (k, k + 1))
        # One entry of each stretch, at a scattered place: an even stride may hit one column alone.
        place = first + (k * 2654435761 >> 7) % np.maximum(1, end - first)
        own = np.flatnonzero((low[t] <= place) & (place < high[t]))
        index = (np.array(spans.offsets)[t] + place - low[t])[own]
        narrow = index.astype(np.int32) if spans.d < 1 << 31 else index
        return Sample(sizes, counts, own, torch.from_numpy(narrow))

    def __len__(self) -> int:
        return int(self.counts.sum())

    def dots(self, a: Values, b: Values) -> PerTensor:
        """Returns each tensor's inner product; the sums have one order on every machine."""
        starts = self.counts.cumsum() - self.counts
        return np.add.reduceat(np.multiply(a, b, dtype=np.float64), starts, axis=-1)

    def unit_dots(self, a: Values, b: Values) -> PerTensor:
        """Like `dots`, but faster; float32 suffices if each tensor has a norm of at most 1."""
        starts = self.counts.cumsum() - self.counts
        return np.add.reduceat(a * b, starts, axis=-1).astype(np.float64)

    def rms(self, values: Values) -> PerTensor:
        """Returns the root mean square of each tensor's values."""
        return np.sqrt(self.dots(values, values) / self.counts)

    def spread(self, numbers: PerTensor) -> Values:
        """Returns each tensor's number once for each of its entries."""
        return np.repeat(numbers.astype(np.float32), self.counts)
