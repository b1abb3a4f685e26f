"""Keeps the rounding error of one huge gradient from returning in later steps, via the residual.

A script clips such a gradient, skips its step, or discards it, as after an adversarial attack. None
of that reaches the residual, which would then outweigh the gradients of many ordinary steps. So
after a *spike* the residual shrinks to the size that an ordinary gradient would have left. If the
script did apply the spike, that costs only the rounding error of that step.

A spike shows in this machine's gradient, or in the mean: a machine that sums another one's
spike keeps the sum's rounding error. Both are sampled on their device, without waiting for it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager

import torch
from torch import Tensor
from torch.linalg import vector_norm

from thinwire.base.private_apis.torch import multiply_each

SPIKE = 10.0
"""A gradient is a spike if it is this many times as large as usual."""
MAX_RISE = 1.3
MAX_FALL = 2.0
"""The usual size moves to each new size, but by no more than these factors.

It thus stays near the smaller gradients, even if every other one is a spike.
"""
SAMPLED_ELEMENTS = 8192


class SpikeGuard:
    """Follows the usual sizes of one machine's gradient and of the mean, by one tensor of each."""

    def __init__(self) -> None:
        self._usual: Tensor | None = None

    @contextmanager
    def watching(self, gradient: Tensor | None, residuals: Iterable[Tensor]) -> Iterator[None]:
        """Surrounds a block that replaces `gradient` by the mean, and updates all `residuals`."""
        if gradient is None:
            yield
            return
        local_size = _sampled_norm(gradient)
        yield
        # A size of 0, or that of an overflow, gives no scale to follow.
        sizes = torch.stack([local_size, _sampled_norm(gradient)]).nan_to_num(0.0, 0.0)
        usual = sizes if self._usual is None else self._usual.where(self._usual > 0, sizes)
        # One ratio for the local gradient, and one for the mean. A spike makes it small.
        ratios = (usual / sizes).nan_to_num(1.0, 1.0)
        self._usual = usual / ratios.clamp(1 / MAX_RISE, MAX_FALL)
        ratio = ratios.min()
        is_ordinary = ratio >= 1 / SPIKE
        _shrink(list(residuals), ratio.masked_fill(is_ordinary, 1.0))


def _shrink(residuals: list[Tensor], factor: Tensor) -> None:
    factor = factor.to(residuals[0].dtype)
    # Reading the factor would wait for a GPU, which multiplies in less time than that.
    if not (factor.is_cpu and factor == 1):
        multiply_each(residuals, factor)


def _sampled_norm(gradient: Tensor) -> Tensor:
    stride = gradient.numel() // SAMPLED_ELEMENTS | 1  # An odd stride reaches all columns.
    norm: Tensor = vector_norm(gradient.detach().flatten()[::stride].float())
    return norm
