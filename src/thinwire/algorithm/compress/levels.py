"""Levels and Rotated: stochastic rounding to evenly spaced levels between minimum and maximum."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar, Literal

import torch
from torch import Tensor

from thinwire import kernels
from thinwire.algorithm.compress.base import ROTATION, ROUNDING, Quantizer, decoded
from thinwire.algorithm.compress.layout import SCALES, Codes, Coding, Layout, Scope, Steps
from thinwire.base import host
from thinwire.base.arguments import one_of, whole
from thinwire.base.rng import Key


@dataclass(frozen=True, repr=False)
class Levels(Quantizer):
    """Rounds each value stochastically to one of s + 1 evenly spaced levels in its block's range.

    Q(v)_i = lo + (hi - lo) xi_i / s, where xi_i stochastically rounds s (v_i - lo) / (hi - lo).
    With scale "none", Q is unbiased, with beta = n/(2 s^2) and contraction 1 - beta. With the other
    scales, the contraction is 1/(1 + beta).
    Bytes: at most ceil(log2(s + 1)) bits per element, and 8 bytes per block.

    Args:
        levels: s, the number of steps from a block's minimum to its maximum.
        scale: "fit", "beta" or "none", as in `QSGD`; the factor multiplies both scales.
        scope: "tensor" or "global"; applies only without a sparsifier.
        bucket: the number of elements that share a range; None for the whole group.
        coding: "smallest" or "fixed", as in `QSGD`.

    Example:
        >>> import torch
        >>> from thinwire import Key
        >>> C = Levels(levels=2, scale="none")
        >>> C.decompress(C.compress(torch.tensor([-1., 0., 1.]), Key(0))).tolist()
        [-1.0, 0.0, 1.0]

    Source: Qsparse-local-SGD (arXiv 1906.02367), stochastic s-level quantization.
    Differs: the fitted scale is not in the paper.
    """

    scales: ClassVar[int] = 2
    by_block: ClassVar[bool] = True
    levels: int = 15
    scale: Literal["fit", "beta", "none"] = "fit"
    scope: Scope = "tensor"
    bucket: int | None = None
    coding: Coding = "smallest"

    def __post_init__(self) -> None:
        self.check_cut()
        whole(self, "levels", self.levels, 1, 65535)
        one_of(self, "scale", self.scale, SCALES)

    @property
    def top(self) -> int:
        return self.levels

    @property
    def width(self) -> int:
        return self.levels.bit_length()

    @property
    def rounds_biased(self) -> bool:
        return self.scale != "none"

    def beta(self, n: int) -> float:
        """Returns beta with E||Q(v) - v||^2 <= beta ||v||^2 on a block of n values."""
        return n / (2 * self.levels**2)

    def shrinks_block(self, n: int) -> float:
        return self.scaled(self.scale, self.beta(n))

    def encode(self, v: Tensor, at: Layout, key: Key) -> Codes:
        beta, words = at.per_block(self.beta), at.words(key.draw(ROUNDING))
        return encode_levels(v, at.blocks, self.levels, self.scale, beta, words)

    def steps(self, codes: Codes, at: Layout) -> Steps:
        return steps_of(codes.scales, at.blocks)


@dataclass(frozen=True, repr=False)
class Rotated(Quantizer):
    """Applies a random Hadamard rotation to equalize the magnitudes, then quantizes like `Levels`.

    Q(v) = R^T Levels_s(R v), with R = H D / sqrt(P). D holds random signs that all ranks share, H
    is the Hadamard matrix, and P is the block's length padded to a power of two. With scale "none",
    Q is unbiased, with beta = 2 log2(2n)/s^2.
    Bytes: at most ceil(log2(s + 1)) bits for each of the P elements, and 8 bytes per block.

    Args:
        levels: s, the number of steps from a block's minimum to its maximum.
        scale: "fit", "beta" or "none", as in `QSGD`; the scale is fitted to the rotated values.
        scope: "tensor" or "global"; applies only without a sparsifier.
        bucket: the number of elements that share a rotation; a power of two needs no padding.
        coding: "smallest" or "fixed", as in `QSGD`.

    Example:
        >>> import torch
        >>> from thinwire import Key
        >>> C = Rotated(levels=255, scale="none")
        >>> v = torch.tensor([0., 0., 8., 0.])
        >>> bool((C.decompress(C.compress(v, Key(0))) - v).abs().max() < 0.1)
        True

    Source: Qsparse-local-SGD (arXiv 1906.02367), stochastic rotated quantization.
    Differs: buckets and the fitted scale are not in the paper.
    """

    scales: ClassVar[int] = 2
    levels: int = 15
    scale: Literal["fit", "beta", "none"] = "fit"
    scope: Scope = "tensor"
    bucket: int | None = 1024
    coding: Coding = "smallest"

    def __post_init__(self) -> None:
        self.check_cut()
        whole(self, "levels", self.levels, 1, 65535)
        one_of(self, "scale", self.scale, SCALES)

    @property
    def top(self) -> int:
        return self.levels

    @property
    def width(self) -> int:
        return self.levels.bit_length()

    @property
    def rounds_biased(self) -> bool:
        return self.scale != "none"

    def beta(self, n: int) -> float:
        """Returns beta with E||Q(v) - v||^2 <= beta ||v||^2 on a block of n values."""
        return 2 * math.log2(2 * n) / self.levels**2 if n else 0.0

    def shrinks_block(self, n: int) -> float:
        return self.scaled(self.scale, self.beta(n))

    def padded(self, n: int) -> int:
        return 1 << (n - 1).bit_length() if n else 0

    def encode(self, v: Tensor, at: Layout, key: Key) -> Codes:
        rotated = kernels.active(v.device).hadamard(v, at.blocks, at.codes, self._signs(key), False)
        beta, words = at.per_block(self.beta), key.draw(ROUNDING).words
        return encode_levels(rotated, at.codes, self.levels, self.scale, beta, words)

    def decode(self, values: Tensor | Codes, at: Layout, key: Key) -> Tensor:
        assert isinstance(values, Codes)
        rotated = decoded(values, steps_of(values.scales, at.codes))
        table = kernels.active(rotated.device)
        return table.hadamard(rotated, at.blocks, at.codes, self._signs(key), True)

    def _signs(self, key: Key) -> tuple[int, int]:
        return key.shared().draw(ROTATION).words


def encode_levels(
    v: Tensor, blocks: Tensor, levels: int, scale: str, beta: Tensor, words: kernels.Key
) -> Codes:
    """Returns the stochastic s-level codes of v, with scales (lo, step) per block.

    Args:
        v: (n,) float32.
        blocks: (B + 1,) int64, where each block starts.
        levels: s, the number of steps from a block's minimum to its maximum.
        scale: "fit", "beta" or "none".
        beta: (B,) float32, the variance bound of each block.
        words: the random key for the rounding.
    """
    table, width = kernels.active(v.device), levels.bit_length()
    lo, hi = table.extrema(v, blocks)
    # Use float64, since hi - lo can overflow float32 even if hi and lo are finite.
    step = ((hi.double() - lo.double()) / levels).clamp(max=host.LARGEST).float()
    packed = table.quantize_levels(v, blocks, lo, step, levels, words)
    scales = torch.stack([lo, step], 1)
    if scale == "fit":
        mapping = steps_of(scales, blocks)
        scales *= table.fit(
            v, packed, width, mapping.blocks, mapping.lows, mapping.steps
        ).unsqueeze(1)
    elif scale == "beta":
        scales *= (1 / (1 + beta)).unsqueeze(1)
    return Codes(packed, len(v), width, scales)


def steps_of(scales: Tensor, blocks: Tensor) -> Steps:
    """Returns the mapping from codes to values, given each block's scales (lo, step).

    Args:
        scales: (B, 2) float32.
        blocks: (B + 1,) int64.
    """
    lo, step = scales.double().unbind(1)
    return Steps(blocks, lo.contiguous(), step.contiguous())
