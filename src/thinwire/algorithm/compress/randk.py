"""RandK: k elements chosen at random by a key that all ranks share."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from thinwire import kernels
from thinwire.algorithm.compress.base import SELECTION, Quantizer, Sparsifier
from thinwire.algorithm.compress.layout import Layout, Scope, check_kept, count_kept
from thinwire.base import host
from thinwire.base.rng import Key


@dataclass(frozen=True, repr=False)
class RandK(Sparsifier):
    """Keeps the same k random elements of each group on every rank, so no index is sent.

    C(u)_i = u_i on the support, else 0. C is biased, with contraction k/d. With `rescale`,
    C(u)_i = (d/k) u_i, which is unbiased, but a contraction only if d < 2k. Bytes: exactly 4 per
    kept element.

    Args:
        k: the number of elements to keep in each group. A smaller group is kept whole.
        density: the fraction to keep, as an alternative to `k`. A group of d_t elements keeps
            round(density d_t), and at least 1.
        scope: "tensor", "chunk" (of `chunk` elements inside a tensor) or "global".
        chunk: the number of elements per chunk.
        rescale: whether values are multiplied by d/k, which makes the message unbiased.
        thinning: the exponent of the sparsity warm-up. Above 0, round r keeps the fraction
            (r + 1)^-thinning, down to `density`; see `TopK`.

    Raises:
        ConfigError: neither or both of k and density are given, thinning is combined with k, or an
            argument is out of range.

    Example:
        >>> from thinwire import Key
        >>> import torch
        >>> C = RandK(density=0.5)
        >>> int(C.decompress(C.compress(torch.ones(8), Key(0, rank=1))).sum())
        4

    Source: Qsparse-local-SGD (arXiv 1906.02367), Rand_k.
    Differs: in the paper, each worker selects its own elements. With a shared selection, no index
        is sent, and payloads can be summed.
    """

    sends_index: ClassVar[bool] = False
    k: int | None = None
    density: float | None = None
    scope: Scope = "tensor"
    chunk: int = 4096
    rescale: bool = False
    thinning: float = 0.0

    def __post_init__(self) -> None:
        check_kept(self, self.k, self.density, self.scope, self.chunk, self.thinning)

    @property
    def drops_biased(self) -> bool:
        return not self.rescale

    def count(self, length: int, width: int) -> int:
        # Without index bytes a sparse group is never larger than a dense one.
        return count_kept(length, self.k, self.density, None)

    def select(self, u: Tensor, at: Layout, key: Key) -> Tensor:
        words = key.shared().draw(SELECTION).words
        return kernels.active(u.device).randk(at.groups, at.counts, words)

    def shrinks_group(self, kept: int, length: int, quantizer: Quantizer) -> float:
        if not self.rescale:
            return super().shrinks_group(kept, length, quantizer)
        # E||C||^2 = r (1 + beta) ||u||^2 and E<u, C> = ||u||^2 with r = length/kept, Q unbiased.
        r, shrinks = length / kept, quantizer.shrinks(kept)
        if not quantizer.rounds_biased:
            return 2 - r * (2 - shrinks)
        return max(0.0, 2 - r) * max(0.0, shrinks)

    def weigh(self, v: Tensor, at: Layout) -> Tensor:
        if not self.rescale:
            return v
        factors = (at.groups.diff().double() / at.counts.clamp(min=1).double()).float()
        return v * host.to_device(factors, v.device).repeat_interleave(
            host.to_device(at.counts, v.device), output_size=len(v)
        )
