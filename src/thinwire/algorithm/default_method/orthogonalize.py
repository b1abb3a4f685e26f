"""Lengthens the weak directions of a matrix's update M, and preserves its component along M.

    X      = U V^T, where M = U S V^T        for each band of rows, scaled to the band's norm
    c      = the cosine between X and M
    update = M + f (X / c - M)               the bracket is perpendicular to M
    f      = |M| / (LARGE_MOVE |weights|), from MIN_BLEND to 1

Large moves, as in training from scratch, overshoot in their strongest directions, and gain most
from f = 1. The small moves of fine-tuning make their progress in exactly those directions.

Outlier elements are left out of the bracket. Adam shortens the elements with the largest gradients,
so M is a low-rank matrix minus a part of these elements. X magnifies that remainder, and would
point uphill in the very elements that matter most.
"""

from __future__ import annotations

from collections.abc import Iterator
from math import sqrt

import torch
from torch import Tensor

from thinwire.algorithm.default_method.matrices import TILE, split_into_tiles
from thinwire.algorithm.default_method.sample import TINY
from thinwire.base import host
from thinwire.kernels.polar import orthogonalized

LARGE_MOVE = 0.03
"""An update of this fraction of its matrix's norm is orthogonalized fully."""
MIN_BLEND = 0.3
MIN_COSINE = 0.25
"""This keeps an update within about four times its length."""
OUTLIER = 3.0
"""Elements of this many times the root mean square stay unchanged; the mask starts at one less."""
BAND = 128
BANDS = 4
"""A tile is split into bands of BAND rows, but into at most BANDS bands. Four bands take a quarter
of the work for about 1 % of loss; sixteen cost 4 % (bench/results/suite.md)."""


def orthogonalize(
    M: Tensor, start: Tensor, moved: Tensor, weights: list[float], device: torch.device
) -> None:
    """Orthogonalizes the updates of b matrices in place.

    Args:
        M: (b, r, c) float32, without weight decay.
        start: the matrices before the local steps.
        moved: a mask of the elements that local steps have changed. The others stay zero.
        weights: `Coefficients.orthogonal` of each matrix.
        device: the device for the matrix multiplications.
    """
    X = _orthogonal_bands(M, device)
    size = _norms(M)
    blends = (size / _norms(start)).div_(LARGE_MOVE).clamp_(MIN_BLEND, 1.0)
    blends.mul_(broadcast_factors(weights, M.device))
    minus_rms = size.div_(-sqrt(M[0].numel()))
    inlier_mask = torch.abs(M, out=_empty_like(M)).div_(minus_rms).add_(OUTLIER).clamp_(0.0, 1.0)
    X.mul_(inlier_mask)
    inliers = inlier_mask.mul_(M)
    cosines = _dots(X, M).div_(_dots(inliers, M).clamp_(min=TINY))
    X.addcmul_(inliers, cosines, value=-1)
    X.mul_(blends.div_(cosines.clamp_(min=MIN_COSINE)))
    M.add_(keep_only(X, moved))


def _orthogonal_bands(M: Tensor, device: torch.device) -> Tensor:
    """Returns U V^T of each band, with the band's norm."""
    result = _empty_like(M)
    for bands, out in zip(_bands(M), _bands(result), strict=True):
        size = _norms(bands)
        X = orthogonalized((bands / size).flatten(0, 1).to(device)).to(M.device).view(bands.shape)
        torch.mul(X, size.div_(_norms(X)), out=out)
    return result


def _bands(matrices: Tensor) -> Iterator[Tensor]:
    """Yields views of (b, r, c) matrices: for each tile its equal bands, (b, bands, rows, columns).

    Example:
        >>> [tuple(each.shape) for each in _bands(torch.empty(1, 500, 301))]
        [(1, 1, 101, 500), (1, 2, 100, 500)]
    """
    wide = matrices if matrices.shape[1] <= matrices.shape[2] else matrices.mT
    if matrices.device.type != "cpu" and wide.shape[1] % TILE == 0:
        # The same bands, but batched over vertically adjacent tiles, to save kernel launches.
        yield from split_into_tiles(torch.unflatten(wide, 1, (-1, max(BAND, TILE // BANDS))))
        return
    for tile in split_into_tiles(matrices):
        count = min(BANDS, -(-tile.shape[1] // BAND))
        rows, longer = divmod(tile.shape[1], count)
        if cut := longer * (rows + 1):
            yield torch.unflatten(tile[:, :cut], 1, (longer, rows + 1))
        yield torch.unflatten(tile[:, cut:], 1, (count - longer, rows))


def broadcast_factors(numbers: list[float], device: torch.device) -> Tensor:
    """Returns a tensor that broadcasts one factor over each of b matrices."""
    if len(set(numbers)) == 1:
        return host.float_(numbers[0])  # This needs no copy to the device.
    return host.to_device(host.floats(numbers), device).view(-1, 1, 1)


def keep_only(values: Tensor, mask: Tensor) -> Tensor:
    """Sets the float32 values outside a mask to zero, in place, even those that are not finite."""
    values.view(torch.int32).mul_(mask)
    return values


def _empty_like(X: Tensor) -> Tensor:
    return host.shaped_like(X) if X.device.type == "cpu" else torch.empty_like(X)


def _dots(X: Tensor, Y: Tensor) -> Tensor:
    return (X * Y).sum((-2, -1), keepdim=True)


def _norms(X: Tensor) -> Tensor:
    norms: Tensor = torch.linalg.vector_norm(X, dim=(-2, -1), keepdim=True)
    return norms.clamp_(min=TINY)
