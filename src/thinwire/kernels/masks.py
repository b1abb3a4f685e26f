"""Masks on the host: a bit for each entry, lowest first, where an index would take far more memory.

NumPy works on their bytes and words fast enough, so all tables of kernels share these functions.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from torch import Tensor

from thinwire.kernels.conventions import mask_bytes

Array = np.ndarray[Any, Any]


def empty_mask(n: int) -> Tensor:
    """Returns a mask of n entries, none of them set: (mask_bytes(n),) uint8."""
    return torch.from_numpy(np.zeros(mask_bytes(n), np.uint8))


def mask_of(index: Tensor, n: int) -> Tensor:
    """Returns the mask of n entries in which these positions are set."""
    flags = np.zeros(8 * mask_bytes(n), np.bool_)
    flags[index.numpy()] = True
    return torch.from_numpy(np.packbits(flags, bitorder="little"))


def index_of(mask: Tensor, low: int, high: int) -> Tensor:
    """Returns which of the bits low to high - 1 are set, counted from low: (k,) int64.

    Example:
        >>> index_of(mask_of(torch.tensor([1, 3, 9]), 10), 2, 10).tolist()
        [1, 7]
    """
    bits = np.unpackbits(mask.numpy()[low // 8 : (high + 7) // 8], bitorder="little")
    return torch.from_numpy(np.flatnonzero(bits[low % 8 :][: high - low].view(np.bool_)))


def bitmap_of(mask: Tensor, low: int, high: int) -> Array:
    """Returns the bits low to high - 1 as bytes of their own, the last one filled with zeros.

    Example:
        >>> bitmap_of(mask_of(torch.tensor([1, 3, 9]), 10), 3, 10).tolist()
        [65]
    """
    size, shift = (high - low + 7) // 8, low % 8
    data = mask.numpy()[low // 8 :]
    bitmap: Array = (
        data[:size] >> shift | data[1 : size + 1] << 8 - shift if shift else data[:size].copy()
    )
    bitmap[-1:] &= 0xFF >> (low - high) % 8
    return bitmap


def set_bits(mask: Tensor, low: int, bitmap: Array) -> None:
    """Sets the bits from `low` on that are set in these bytes."""
    data, shift = mask.numpy()[low // 8 :], low % 8
    data[: bitmap.size] |= bitmap << shift if shift else bitmap
    if shift:
        data[1 : bitmap.size + 1] |= bitmap >> 8 - shift


def ones_before(mask: Tensor, cuts: Array) -> Array:
    """Returns how many bits are set before each of these positions, int64.

    Example:
        >>> ones_before(mask_of(torch.tensor([1, 3, 70]), 80), np.array([0, 3, 80])).tolist()
        [0, 1, 3]
    """
    words = mask.numpy().view(np.uint64)
    before = np.concatenate([[0], _ones(words).cumsum()])
    below = (np.uint64(1) << (cuts % 64).astype(np.uint64)) - np.uint64(1)
    counts: Array = before[cuts // 64] + _ones(words[cuts // 64] & below)
    return counts


def _ones(words: Array) -> Array:
    """Returns the set bits of each uint64, as int64; NumPy has such a function only from 2.0 on."""
    u = np.uint64
    x = words - (words >> u(1) & u(0x5555555555555555))
    x = (x & u(0x3333333333333333)) + (x >> u(2) & u(0x3333333333333333))
    x = x + (x >> u(4)) & u(0x0F0F0F0F0F0F0F0F)
    counts: Array = (x * u(0x0101010101010101) >> u(56)).view(np.int64)
    return counts
