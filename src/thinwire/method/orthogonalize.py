"""Gives all singular values of each band of a matrix's update one size, and keeps its norm."""

from __future__ import annotations

from collections.abc import Iterator

import torch
from torch import Tensor

from thinwire.kernels.polar import orthogonalized
from thinwire.method.matrices import tiles_of

BAND, BANDS = 128, 4
"""A tile is cut into bands of so many rows, but into no more than so many. Four take a quarter of
the work at the same loss; sixteen cost loss (bench/results/evening.md)."""


def orthogonalize(
    learned: Tensor, moved: Tensor, weights: list[float], device: torch.device
) -> None:
    """Changes the updates of b matrices in place.

    Args:
        learned: (b, r, c) float32, without weight decay.
        moved: a mask of the entries that local steps have moved. The others stay zero.
        weights: `Coefficients.orthogonal` of each matrix.
        device: where to multiply matrices.
    """
    for bands, mask in zip(_bands(learned), _bands(moved), strict=True):
        _even(bands, mask, weights, device)


def _bands(matrices: Tensor) -> Iterator[Tensor]:
    """Yields views of (b, r, c) matrices: for each tile its equal bands, (b, bands, rows, columns).

    Example:
        >>> [tuple(each.shape) for each in _bands(torch.empty(1, 500, 301))]
        [(1, 1, 101, 500), (1, 2, 100, 500)]
    """
    for tile in tiles_of(matrices):
        count = min(BANDS, -(-tile.shape[1] // BAND))
        rows, longer = divmod(tile.shape[1], count)
        if cut := longer * (rows + 1):
            yield torch.unflatten(tile[:, :cut], 1, (longer, rows + 1))
        yield torch.unflatten(tile[:, cut:], 1, (count - longer, rows))


def keep_only(values: Tensor, mask: Tensor) -> Tensor:
    """Sets the float32 values outside a mask to zero, in place, even those that are not finite."""
    values.view(torch.int32).mul_(mask)
    return values


def _even(learned: Tensor, moved: Tensor, evenness: list[float], card: torch.device) -> None:
    """Evens out the bands of b matrices in place, each matrix as far as its evenness says."""
    # A factor that is not finite would spread to the entries that must stay.
    size = _norms(learned).nan_to_num_(1.0, 1.0)
    # The bands of several matrices must be copied anyway, to form one batch.
    scaled = learned.div_(size) if len(learned) == 1 else learned / size
    X = orthogonalized(scaled.flatten(0, 1).to(card))
    X = keep_only(X.to(learned.device).view(learned.shape), moved)
    length = _norms(X).nan_to_num_(1.0, 1.0)
    for n, share in enumerate(evenness):
        if share < 1:
            X[n].lerp_(scaled[n].mul_(length[n]), 1 - share)
    torch.mul(X, size.div_(length), out=learned)


def _norms(X: Tensor) -> Tensor:
    norms: Tensor = torch.linalg.vector_norm(X, dim=(-2, -1), keepdim=True)
    return norms.clamp_(min=1e-30)
