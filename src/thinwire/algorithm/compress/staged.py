"""Limits a compressor's density by the current stage, so that updates fit a slow link.

A `Stage` holds the settings that `H="auto"` has chosen from some round on; see pacing.py.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache

from thinwire.algorithm.compress.base import Chain, Compressor
from thinwire.algorithm.compress.by_tensor import ByTensor
from thinwire.algorithm.compress.layout import count_kept
from thinwire.algorithm.compress.topk import TopK
from thinwire.base.schedules import FLUSH_SMALL, SHORT_WARM_UP

MIN_ENTRIES = 256
"""The density limit never reduces a tensor below this many kept elements. Biases, norms and small
heads cost almost no bandwidth, and the whole model suffers if their updates arrive late."""


@dataclass(frozen=True, repr=False)
class LimitedTopK(TopK):
    """`TopK` whose density a stage has lowered, except in small tensors.

    Args:
        unlimited: the density without the limit.
    """

    unlimited: float = 1.0

    def count(self, length: int, width: int) -> int:
        protected = min(MIN_ENTRIES, count_kept(length, None, self.unlimited, None))
        return max(super().count(length, width), protected)


@dataclass(frozen=True, repr=False)
class FlushingTopK(TopK):
    """`TopK` that keeps all elements of a small tensor."""

    def count(self, length: int, width: int) -> int:
        return length if length <= MIN_ENTRIES else super().count(length, width)


def in_stage(compressor: Compressor, round: int, sparsity: int) -> Compressor:
    """Returns the compressor of one round, given the `Stage.sparsity` of that round.

    The limit shortens the sparsity warm-up of a per-tensor `TopK`, such as the presets use, and
    never goes below the final density. Any other compressor stays as the user has set it.

    Example:
        >>> from thinwire.base.flat import Spans
        >>> from thinwire.algorithm.compress import SPARSE
        >>> spans = Spans(("weight", "bias"), ((100, 100), (100,)))
        >>> [in_stage(SPARSE, 0, n).layout(spans).counts.tolist() for n in (0, 10, 100)]
        [[10000, 100], [1000, 100], [500, 100]]
        >>> [in_stage(SPARSE, 999, n).layout(spans).counts.tolist() for n in (0, FLUSH_SMALL)]
        [[500, 5], [500, 100]]
    """
    if sparsity == SHORT_WARM_UP:
        return compressor.in_round(round * (round + 2))
    current = compressor.in_round(round)
    return _limited(compressor, current, sparsity) if sparsity else current


@lru_cache(maxsize=1024)
def _limited(configured: Compressor, current: Compressor, sparsity: int) -> Compressor:
    if isinstance(configured, ByTensor):
        assert isinstance(current, ByTensor)
        pairs = zip(dict(configured.rules).items(), dict(current.rules).values(), strict=True)
        return ByTensor(tuple((name, _limited(C, now, sparsity)) for (name, C), now in pairs))
    sparsifier = current.sparsifier
    if not (configured.thins and isinstance(sparsifier, TopK) and sparsifier.scope == "tensor"):
        return current
    assert sparsifier.density is not None
    density = max(1 / sparsity, configured.sparsifier.density or 0.0)
    top_k: TopK
    if sparsity == FLUSH_SMALL:
        top_k = FlushingTopK(density=sparsifier.density, small_dense=sparsifier.small_dense)
    elif sparsifier.density > density:
        top_k = LimitedTopK(
            density=density, small_dense=sparsifier.small_dense, unlimited=sparsifier.density
        )
    else:
        return current
    return top_k >> current.quantizer if isinstance(current, Chain) else top_k
