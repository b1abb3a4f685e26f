"""TopK: the k elements of largest magnitude."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from thinwire import kernels
from thinwire.algorithm.compress.base import Sparsifier
from thinwire.algorithm.compress.layout import Layout, Scope, check_kept, count_kept
from thinwire.base.rng import Key
from thinwire.kernels import MarkedVector, PendingUpdate


@dataclass(frozen=True, repr=False)
class TopK(Sparsifier):
    """Keeps exactly the k elements of largest magnitude in each group; the lower index wins ties.

    C(u)_i = u_i if |u_i| is among the k largest, else 0. C is biased, with contraction k/d. Bytes:
    4 per kept element, plus the encoded index of at most ceil(log2 d) bits per kept element.

    Args:
        k: the number of elements to keep in each group. A smaller group is kept whole.
        density: the fraction to keep, as an alternative to `k`. A group of d_t elements keeps
            round(density d_t), and at least 1.
        scope: "tensor", "chunk" (of `chunk` elements inside a tensor) or "global".
        chunk: the number of elements per chunk.
        small_dense: whether to send all elements of a group if that takes no more bytes.
        thinning: the exponent of the sparsity warm-up, which lets short runs learn, too. 0 keeps
            the same density in all rounds. Above 0, the first round keeps every element, and round
            r keeps the fraction (r + 1)^-thinning, down to `density`.

    Raises:
        ConfigError: neither or both of k and density are given, thinning is combined with k, or an
            argument is out of range.

    Example:
        >>> import torch
        >>> from thinwire import Key
        >>> C = TopK(k=2)
        >>> C.decompress(C.compress(torch.tensor([1., -3., 2., 2.]), Key(0))).tolist()
        [0.0, -3.0, 2.0, 0.0]

    Source: Qsparse-local-SGD (arXiv 1906.02367), Top_k.
    Differs: `scope` and `small_dense` are not in the paper. The paper's gamma is also k/d.
    """

    sees_nonfinite: ClassVar[bool] = True
    by_marks: ClassVar[bool] = True
    by_group: ClassVar[bool] = True
    k: int | None = None
    density: float | None = None
    scope: Scope = "tensor"
    chunk: int = 4096
    small_dense: bool = False
    thinning: float = 0.0

    def __post_init__(self) -> None:
        check_kept(self, self.k, self.density, self.scope, self.chunk, self.thinning)

    @property
    def drops_biased(self) -> bool:
        return True

    def count(self, length: int, width: int) -> int:
        return count_kept(length, self.k, self.density, width if self.small_dense else None)

    def select(self, u: Tensor, at: Layout, key: Key) -> Tensor:
        return kernels.active(u.device).topk(u, at.groups, at.counts)

    def take(
        self, u: Tensor | PendingUpdate | MarkedVector, at: Layout, key: Key
    ) -> tuple[Tensor | None, Tensor]:
        if isinstance(u, MarkedVector):
            return kernels.active(u.x.device).topk_marked(u, at.groups, at.counts)
        if isinstance(u, PendingUpdate):
            return kernels.active(u.anchor.device).topk_pending(u, at.groups, at.counts)
        return super().take(u, at, key)
