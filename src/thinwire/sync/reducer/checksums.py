"""Computes checksums and finiteness checks of many tensors on their own device."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence

import torch
from isal.isal_zlib import crc32
from torch import Tensor, nn

from thinwire.base import piecewise

PIECE_ENTRIES = 1 << 18
"""The number of elements that a check reads at once on the host, so temporaries stay in cache."""
GPU_PIECE_ENTRIES = 1 << 22
"""The piece size on a GPU, where each piece costs several launches, but memory may be scarce."""


def checksum_of_tensors(tensors: Iterable[Tensor]) -> int:
    """Returns a checksum that changes with any bit of the tensors, computed on their device."""
    dense = [*filter(is_dense, tensors)]
    owners = []  # For each sum, the index of its tensor.
    sums = []
    for index, tensor in enumerate(dense):
        kind = {2: torch.int16, 4: torch.int32}.get(tensor.element_size(), torch.uint8)
        for piece in _pieces_on_device(tensor):
            words = piece.reshape(-1).contiguous().view(kind).int()
            # In a plain sum, one element that is rounded up would hide one that is rounded down.
            # w * (2w + 1) is not linear, and maps different 32-bit words to different ones.
            sums.append((2 * words).add_(1).mul_(words).sum(dtype=torch.int32))
            owners.append(index)
    # The sums of a tensor's pieces add up, so that devices may divide it differently.
    totals = [0] * len(dense)
    for index, value in zip(owners, entries_of(sums), strict=True):
        totals[index] = (totals[index] + int(value)) % (1 << 32)
    return crc32(repr(totals).encode()) | 1  # Never 0, which stands for no checksum.


def are_finite(tensors: Iterable[Tensor]) -> bool:
    """Returns whether these tensors hold neither NaN nor +inf. A weight of -inf is a mask."""
    pieces = (piece for tensor in filter(is_dense, tensors) for piece in _pieces_on_device(tensor))
    return all(entries_of([(piece < math.inf).all() for piece in pieces]))


def _pieces_on_device(tensor: Tensor) -> Iterable[Tensor]:
    return piecewise.pieces(tensor, PIECE_ENTRIES if tensor.is_cpu else GPU_PIECE_ENTRIES)


def is_dense(tensor: Tensor) -> bool:
    """Returns whether a tensor is a plain, non-empty, strided tensor whose data can be read."""
    is_strided = type(tensor) in (Tensor, nn.Parameter) and tensor.layout == torch.strided
    return is_strided and tensor.numel() > 0 and not tensor.is_meta


def small_pieces(tensors: Iterable[Tensor]) -> list[Tensor]:
    """Returns views of at most `PIECE_ENTRIES` elements that cover all dense tensors."""
    plain = filter(is_dense, tensors)
    return [piece for tensor in plain for piece in piecewise.pieces(tensor, PIECE_ENTRIES)]


def entries_of(tensors: Sequence[Tensor]) -> list[float]:
    """Returns all elements of some small tensors as a list, with a single GPU sync."""
    if not tensors:
        return []
    return torch.cat([tensor.reshape(-1).to(tensors[0].device) for tensor in tensors]).tolist()
