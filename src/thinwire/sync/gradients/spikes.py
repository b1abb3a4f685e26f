"""Keeps the rounding error of one huge gradient from returning in later steps.

A script clips such a gradient, skips its step, or discards it, as after an adversarial attack. None
of that reaches the residual, which would then outweigh the gradients of many ordinary steps. So
after a *spike* the residual shrinks to the size that an ordinary gradient would have left. If the
script did apply the spike, that costs only the rounding error of that step.

A spike shows in this machine's gradient, or in its residual if it has summed another machine's.
Both are sampled on their device, without waiting for it.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor
from torch.linalg import vector_norm

from thinwire.base.private_apis.torch import multiply_each
from thinwire.kernels.gradient_tiles import Factor
from thinwire.sync.gradients.partition import Piece

SPIKE = 10.0
"""A gradient or a residual is a spike if it is this many times as large as usual."""
MAX_RISE = 1.3
MAX_FALL = 2.0
"""The usual size moves to each new size, but by no more than these factors.

It thus stays near the smaller gradients, even if every other one is a spike.
"""
SAMPLED_ELEMENTS = 2048


class SpikeGuard:
    """Follows the sizes of one bucket's gradients and residuals, by a sample of its largest piece.

    Args:
        pieces: the bucket's pieces.
        residuals: the residual of each piece.
    """

    def __init__(self, pieces: Sequence[Piece], residuals: Sequence[Tensor]) -> None:
        shapes = [piece.shape for piece in pieces]
        self._index = max(
            range(len(shapes)), key=lambda n: (not shapes[n].is_table, shapes[n].entries)
        )
        shape = shapes[self._index]
        # A sample would miss the few rows of a table. An odd stride reaches all columns.
        self._stride = 1 if shape.is_table else shape.entries // SAMPLED_ELEMENTS | 1
        self._residuals = residuals
        self._sampled_residual = residuals[self._index][:: self._stride]
        self._usual: Tensor | None = None

    def gradient_size(self, gradients: Sequence[Tensor | None], factor: Factor) -> Tensor | None:
        """Returns the size of a gradient that is about to be replaced by the mean."""
        gradient = gradients[self._index]
        if gradient is None:
            return None
        norm: Tensor = vector_norm(gradient.view(-1)[:: self._stride], dtype=torch.float32)
        return (norm * factor).reshape(())

    def exchange_ends(self, gradient_size: Tensor) -> None:
        """Runs when the residuals have received the rounding error of a gradient of this size."""
        residual_size = vector_norm(self._sampled_residual, dtype=torch.float32)
        sizes = torch.stack([gradient_size, residual_size])
        # A size of 0, or that of an overflow, gives no scale to follow.
        sizes = sizes.nan_to_num(0.0, 0.0)
        usual = sizes if self._usual is None else self._usual.where(self._usual > 0, sizes)
        ratios = (usual / sizes).nan_to_num(1.0, 1.0)
        self._usual = usual / ratios.clamp(1 / MAX_RISE, MAX_FALL)
        ratio = ratios.min()
        is_spike = ratio < 1 / SPIKE
        if not is_spike.is_cpu or is_spike:
            multiply_each(self._residuals, ratio.where(is_spike, 1.0))
