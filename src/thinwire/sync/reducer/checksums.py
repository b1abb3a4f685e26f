"""Summarizes many tensors on their own device."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence

import torch
from isal.isal_zlib import crc32
from torch import Tensor, nn

from thinwire.base import piecewise

PIECE_ENTRIES = 1 << 18
"""The temporaries of a check stay this small, since the GPU may be full."""


def checksum_of_tensors(tensors: Iterable[Tensor]) -> int:
    """Returns a number that changes with any bit of these tensors. Their device computes it."""
    sums = []
    for piece in small_pieces(tensors):
        kind = {2: torch.int16, 4: torch.int32}.get(piece.element_size(), torch.uint8)
        words = piece.reshape(-1).contiguous().view(kind).int()
        # In a plain sum, one entry that is rounded up would hide one that is rounded down.
        sums.append((2 * words).add_(1).mul_(words).sum(dtype=torch.int32))
    return crc32(repr(entries_of(sums)).encode()) | 1


def are_finite(tensors: Iterable[Tensor]) -> bool:
    """Returns whether these tensors hold neither NaN nor +inf. A weight of -inf is a mask."""
    return all(entries_of([(piece < math.inf).all() for piece in small_pieces(tensors)]))


def is_dense(tensor: Tensor) -> bool:
    """Returns whether a tensor has entries that can be read as they lie."""
    is_strided = type(tensor) in (Tensor, nn.Parameter) and tensor.layout == torch.strided
    return is_strided and tensor.numel() > 0 and not tensor.is_meta


def small_pieces(tensors: Iterable[Tensor]) -> list[Tensor]:
    """Returns views of all entries of the dense tensors."""
    plain = filter(is_dense, tensors)
    return [piece for tensor in plain for piece in piecewise.pieces(tensor, PIECE_ENTRIES)]


def entries_of(tensors: Sequence[Tensor]) -> list[float]:
    """Returns all entries of small tensors, with a single wait for their GPU."""
    if not tensors:
        return []
    return torch.cat([each.reshape(-1).to(tensors[0].device) for each in tensors]).tolist()
