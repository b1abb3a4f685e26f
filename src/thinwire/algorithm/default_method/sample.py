"""A fixed sample of each tensor's elements, with which a worker tracks the global model."""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from thinwire.base.flat import Spans

Values = NDArray[np.float32]
"""One value for each element of a sample, along the last axis."""
PerTensor = NDArray[np.float64]
"""One number for each tensor, along the last axis."""
TINY = 1e-30
"""Keeps a divisor above zero."""
ELEMENTS_PER_TENSOR, TOTAL_ELEMENTS, MIN_ELEMENTS = 1024, 1 << 19, 64
"""The number of sampled elements per tensor is ELEMENTS_PER_TENSOR. In a model with many
tensors it is smaller, to stay near TOTAL_ELEMENTS, but at least MIN_ELEMENTS."""


@dataclass(frozen=True, eq=False)
class Sample:
    """The sampled elements, which are the same on all workers.

    Args:
        sizes: the number of elements in each whole tensor.
        counts: the number of sampled elements per tensor; an empty tensor has one, which stays 0.
        own: the positions in the sample of the elements that this rank's anchor holds.
        index: the positions of these elements in that anchor.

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
        """Returns the sample of these tensors; for shards, the sample of the whole tensors."""
        shares = spans.shares or [(0, size, size) for size in spans.sizes]
        low, high, sizes = np.array(shares, dtype=np.int64).reshape(-1, 3).T
        counts = sizes.clip(
            1, max(MIN_ELEMENTS, min(ELEMENTS_PER_TENSOR, TOTAL_ELEMENTS // max(1, len(sizes))))
        )
        t = np.repeat(np.arange(len(sizes)), counts)
        k = np.arange(len(t)) - (counts.cumsum() - counts)[t]
        first, end = (n * sizes[t] // counts[t] for n in (k, k + 1))
        # Pick a pseudo-random element of each interval, since a fixed stride may hit one column.
        position = first + (k * 2654435761 >> 7) % np.maximum(1, end - first)
        local_samples = np.flatnonzero((low[t] <= position) & (position < high[t]))
        index = (np.array(spans.offsets)[t] + position - low[t])[local_samples]
        narrow = index.astype(np.int32) if spans.d < 1 << 31 else index
        return Sample(sizes, counts, local_samples, torch.from_numpy(narrow))

    def __len__(self) -> int:
        return int(self.counts.sum())

    def dots(self, a: Values, b: Values) -> PerTensor:
        """Returns each tensor's inner product, summed in the same order on every machine."""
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
        """Repeats each tensor's number for each of its sampled elements."""
        return np.repeat(numbers.astype(np.float32), self.counts)
