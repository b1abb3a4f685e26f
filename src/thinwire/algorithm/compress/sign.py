"""Sign and TwoLevel: one sign per element, and one or two magnitudes per block."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from thinwire import kernels
from thinwire.algorithm.compress.base import Quantizer
from thinwire.algorithm.compress.layout import Codes, Coding, Layout, Scope, Steps
from thinwire.base.rng import Key


@dataclass(frozen=True, repr=False)
class Sign(Quantizer):
    """Sends each value as its sign, times the mean magnitude of its block.

    Q(v) = (||v||_1 / n) sign(v), with sign(0) = +1. Q is biased. Its contraction is
    ||v||_1^2 / (n ||v||^2), which is at least 1/n. The 1-norm scale is also the least-squares
    scale. Bytes: one bit per element, and 4 bytes per block.

    Args:
        scope: "tensor" or "global"; applies only without a sparsifier.
        bucket: the number of elements that share a scale; None for the whole group.

    Example:
        >>> import torch
        >>> from thinwire import Key
        >>> Sign().decompress(Sign().compress(torch.tensor([1., -3., 0.]), Key(0))).tolist()
        [1.3333333730697632, -1.3333333730697632, 1.3333333730697632]

    Source: Qsparse-local-SGD (arXiv 1906.02367), Sign and SignComp_k.
    """

    by_block: ClassVar[bool] = True
    top: ClassVar[int] = 1
    width: ClassVar[int] = 1
    coding: ClassVar[Coding] = "fixed"  # type: ignore[misc]
    scope: Scope = "tensor"
    bucket: int | None = None

    def __post_init__(self) -> None:
        self.check_cut()

    @property
    def rounds_biased(self) -> bool:
        return True

    def shrinks_block(self, n: int) -> float:
        return 1 / n

    def encode(self, v: Tensor, at: Layout, key: Key) -> Codes:
        table = kernels.active(v.device)
        packed, sums = table.signs(v, at.blocks)
        units = sums / at.blocks.diff().clamp(min=1)
        return Codes(packed, at.kept, self.width, units.unsqueeze(1))

    def steps(self, codes: Codes, at: Layout) -> Steps:
        units = codes.scales[:, 0].double()
        return Steps(at.blocks, -units, 2 * units)


@dataclass(frozen=True, repr=False)
class TwoLevel(Quantizer):
    """Sends each value as its sign, times the smaller or the larger of its block's two magnitudes.

    Q(v)_i = a sign(v_i) where |v_i| <= t, else b sign(v_i), sign(0) = +1; a and b are the means of
    the magnitudes up to t and above it, and t = (a + b)/2 is found by Lloyd's iteration. Biased.
    The contraction is (n_a a^2 + n_b b^2) / ||v||^2. It is at least the contraction of `Sign`,
    ||v||_1^2 / (n ||v||^2), since the square is convex. It is also at least 1/max(1, n - 1): a part
    with p values retains at least 1/p of its sum of squares, and neither part is empty unless all
    magnitudes are equal, in which case Q is exact.
    Bytes: at most two bits per element, and 8 bytes per block.

    An element that is exactly zero stays zero, because a is 0 in a block that contains a zero. The
    iteration then starts from sign quantization of all other elements and only improves on it, so
    both bounds still hold.

    Args:
        scope: "tensor" or "global"; applies only without a sparsifier.
        bucket: the number of elements that share both magnitudes; None for the whole group.
        coding: "smallest" or "fixed", as in `QSGD`.

    Example:
        >>> from thinwire import Key
        >>> C = TwoLevel()
        >>> C.decompress(C.compress(torch.tensor([1., -3., 9.]), Key(0))).tolist()
        [2.0, -2.0, 9.0]
        >>> C.decompress(C.compress(torch.tensor([1., -7., 9., 0.]), Key(0))).tolist()
        [0.0, -8.0, 8.0, 0.0]

    Source: Lloyd, Least squares quantization in PCM (1982), of the magnitudes; the signs as in
    Qsparse-local-SGD (arXiv 1906.02367), Sign.
    """

    scales: ClassVar[int] = 2
    by_block: ClassVar[bool] = True
    top: ClassVar[int] = 3
    width: ClassVar[int] = 2
    scope: Scope = "tensor"
    bucket: int | None = None
    coding: Coding = "smallest"

    def __post_init__(self) -> None:
        self.check_cut()

    @property
    def rounds_biased(self) -> bool:
        return True

    def shrinks_block(self, n: int) -> float:
        return 1 / max(1, n - 1)

    def encode(self, v: Tensor, at: Layout, key: Key) -> Codes:
        packed, magnitudes = kernels.active(v.device).two_levels(v, at.blocks)
        return Codes(packed, at.kept, self.width, magnitudes)

    def largest(self, codes: Codes, at: Layout) -> float:
        return float(abs(codes.scales.numpy()).max(initial=0.0))

    def decode(self, values: Tensor | Codes, at: Layout, key: Key) -> Tensor:
        assert isinstance(values, Codes)
        # Adding 0 turns -0 into +0.
        codebooks = torch.cat([-values.scales, values.scales], 1) + 0.0
        return kernels.active(values.packed.device).look_up(
            values.packed, self.width, at.blocks, codebooks
        )
