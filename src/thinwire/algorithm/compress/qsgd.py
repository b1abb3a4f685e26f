"""QSGD and Ternary: stochastic levels between 0 and the norm, with a sign."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar, Literal

import torch
from torch import Tensor

from thinwire import kernels
from thinwire.algorithm.compress.base import ROUNDING, Quantizer
from thinwire.algorithm.compress.layout import SCALES, Codes, Coding, Layout, Scope, Steps
from thinwire.base.arguments import one_of, whole
from thinwire.base.rng import Key
from thinwire.errors import ConfigError


@dataclass(frozen=True, repr=False)
class QSGD(Quantizer):
    """Rounds each value stochastically to one of s levels of its block's norm, keeping the sign.

    Q(v)_i = norm sign(v_i) xi_i / s, where xi_i is s |v_i| / norm, rounded up with a probability
    equal to its fractional part, and down otherwise. With scale "none", Q is unbiased, and
    E||Q(v) - v||^2 <= beta ||v||^2, where beta = min(n/s^2, sqrt(n)/s) for the l2 norm and
    min(n/4s^2, sqrt(n)/2s) for the max norm. The contraction is 1 - beta, or 1/(1 + beta) with
    scale "beta" or "fit". Bytes: at most ceil(log2(2s + 1)) bits per element, close to the codes'
    entropy, and 4 bytes per block.

    Args:
        levels: s, the number of levels above zero.
        bits: the number of bits per code, as an alternative to `levels`: s = 2^(bits - 1) - 1.
        norm: "l2" or "max".
        scale: "fit" sends the least-squares scale, <v,Q>/||Q||^2; "beta" divides by 1 + beta, as
            the paper does; "none" leaves Q unbiased.
        scope: "tensor" or "global"; applies only without a sparsifier.
        bucket: the number of elements that share a norm; None for the whole group.
        coding: "smallest" uses entropy coding whenever that is shorter; "fixed" never does.

    Raises:
        ConfigError: neither or both of levels and bits are given, or an argument is out of range.

    Example:
        >>> QSGD(bits=4).s, QSGD(bits=4).width, QSGD(levels=1).width
        (7, 4, 2)
        >>> QSGD(bits=2).biased, QSGD(bits=2, scale="none").biased
        (True, False)

    Source: Qsparse-local-SGD (arXiv 1906.02367), Q_s; QSGD (arXiv 1610.02132).
    Differs: "fit" and the max norm are not in the paper. Their bounds above were derived for
        thinwire, and are tested.
    """

    by_block: ClassVar[bool] = True
    levels: int | None = None
    bits: int | None = None
    norm: Literal["l2", "max"] = "l2"
    scale: Literal["fit", "beta", "none"] = "fit"
    scope: Scope = "tensor"
    bucket: int | None = None
    coding: Coding = "smallest"

    def __post_init__(self) -> None:
        self.check_cut()
        if (self.levels is None) == (self.bits is None):
            raise ConfigError(
                "QSGD: give levels (s) or bits (the width of a code), one of the two; "
                f"got levels={self.levels!r}, bits={self.bits!r}"
            )
        if self.levels is not None:
            whole(self, "levels", self.levels, 1, 32767)
        if self.bits is not None:
            whole(self, "bits", self.bits, 2, 16)
        one_of(self, "norm", self.norm, ("l2", "max"))
        one_of(self, "scale", self.scale, SCALES)

    @property
    def s(self) -> int:
        """The number of levels above zero."""
        return self.levels if self.levels is not None else (1 << ((self.bits or 2) - 1)) - 1

    @property
    def top(self) -> int:
        return 2 * self.s

    @property
    def width(self) -> int:
        return (2 * self.s).bit_length()

    @property
    def rounds_biased(self) -> bool:
        return self.scale != "none"

    def beta(self, n: int) -> float:
        """Returns beta with E||Q(v) - v||^2 <= beta ||v||^2 on a block of n values."""
        s = self.s
        if self.norm == "l2":
            return min(n / s**2, math.sqrt(n) / s)
        return min(n / (4 * s**2), math.sqrt(n) / (2 * s))

    def shrinks_block(self, n: int) -> float:
        return self.scaled(self.scale, self.beta(n))

    def encode(self, v: Tensor, at: Layout, key: Key) -> Codes:
        table = kernels.active(v.device)
        norms = table.norms(v, at.blocks, self.norm)
        packed = table.quantize(v, at.blocks, norms, self.s, at.words(key.draw(ROUNDING)))
        units = norms / self.s
        if self.scale == "fit":
            unit_steps = Steps.around_zero(at.blocks, torch.ones_like(norms), self.s)
            units = table.fit(
                v, packed, self.width, unit_steps.blocks, unit_steps.lows, unit_steps.steps
            )
        elif self.scale == "beta":
            units = norms / (self.s * (1 + at.per_block(self.beta)))
        return Codes(packed, at.kept, self.width, units.unsqueeze(1))

    def steps(self, codes: Codes, at: Layout) -> Steps:
        return Steps.around_zero(at.blocks, codes.scales[:, 0], self.s)


@dataclass(frozen=True, repr=False)
class Ternary(Quantizer):
    """Rounds each value stochastically to -1, 0 or +1 times the largest magnitude of its block.

    Q(v)_i = max|v| sign(v_i) b_i, where b_i = 1 with probability |v_i| / max|v|. This is QSGD with
    one level and the max norm. With scale "none", Q is unbiased, with beta = min(n/4, sqrt(n)/2).
    Bytes: at most two bits per element, and 4 bytes per block.

    Args:
        scale: "fit", "beta" or "none", as in `QSGD`.
        scope: "tensor" or "global"; applies only without a sparsifier.
        bucket: the number of elements that share a scale; None for the whole group.
        coding: "smallest" or "fixed", as in `QSGD`.

    Example:
        >>> import torch
        >>> from thinwire import Key
        >>> C = Ternary(scale="none")
        >>> C.decompress(C.compress(torch.tensor([0., -2., 2.]), Key(0))).tolist()
        [0.0, -2.0, 2.0]

    Source: TernGrad (arXiv 1705.07878).
    Differs: there is no gradient clipping, which belongs in the training loop.
    """

    by_block: ClassVar[bool] = True
    top: ClassVar[int] = 2
    width: ClassVar[int] = 2
    scale: Literal["fit", "beta", "none"] = "fit"
    scope: Scope = "tensor"
    bucket: int | None = None
    coding: Coding = "smallest"

    def __post_init__(self) -> None:
        self._qsgd()

    @property
    def rounds_biased(self) -> bool:
        return self.scale != "none"

    def shrinks_block(self, n: int) -> float:
        return self._qsgd().shrinks_block(n)

    def encode(self, v: Tensor, at: Layout, key: Key) -> Codes:
        return self._qsgd().encode(v, at, key)

    def steps(self, codes: Codes, at: Layout) -> Steps:
        return self._qsgd().steps(codes, at)

    def _qsgd(self) -> QSGD:
        settings = self.scale, self.scope, self.bucket, self.coding
        return QSGD(1, None, "max", *settings)
