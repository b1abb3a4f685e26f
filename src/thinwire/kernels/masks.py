"""Masks on the host: a bit for each entry, lowest first, where an index would take far more memory.

NumPy does this at the speed of memory, so all tables of kernels share these functions.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from torch import Tensor

from thinwire.kernels.conventions import mask_bytes

Flags = np.ndarray[Any, np.dtype[np.bool_]]


def flags_of(mask: Tensor, low: int, high: int) -> Flags:
    """Returns the bits low to high - 1 of a mask as booleans."""
    bits = np.unpackbits(mask.numpy()[low // 8 : (high + 7) // 8], bitorder="little")
    return bits[low % 8 :][: high - low].view(np.bool_)


def packed(flags: Flags) -> Tensor:
    """Returns the mask of these booleans, (mask_bytes(n),) uint8."""
    mask = np.zeros(mask_bytes(flags.size), np.uint8)
    mask[: (flags.size + 7) // 8] = np.packbits(flags, bitorder="little")
    return torch.from_numpy(mask)


def index_of(mask: Tensor, low: int, high: int) -> Tensor:
    """Returns which of the bits low to high - 1 are set, counted from low: (k,) int64.

    Example:
        >>> index_of(mask_of(torch.tensor([1, 3, 9]), 10), 2, 10).tolist()
        [1, 7]
    """
    return torch.from_numpy(np.flatnonzero(flags_of(mask, low, high)))


def mask_of(index: Tensor, n: int) -> Tensor:
    """Returns the mask of n entries in which these positions are set."""
    flags = np.zeros(n, np.bool_)
    flags[index.numpy()] = True
    return packed(flags)


def count_ones(mask: Tensor, low: int, high: int) -> int:
    """Returns how many of the bits low to high - 1 are set."""
    return int(np.count_nonzero(flags_of(mask, low, high)))
