"""Checks and checksums of tensors, computed piece by piece.

Torch's own operations make temporaries of a tensor's size, and one embedding can be a third of a
model.
"""

from __future__ import annotations

from collections.abc import Iterator

import torch
from isal.isal_zlib import crc32
from torch import Tensor

from thinwire.base import host

ENTRIES = 1 << 20
"""The most entries of a piece."""


def pieces(tensor: Tensor, most: int = 0) -> Iterator[Tensor]:
    """Yields views that hold a tensor's entries in row-major order; equal shapes are cut alike.

    Args:
        tensor: of any strides.
        most: the most entries of a piece; by default `ENTRIES`.

    Example:
        >>> [len(piece) for piece in pieces(torch.empty(3, ENTRIES // 2, device="meta"))]
        [2, 1]
    """
    tensor, most = tensor.detach(), most or ENTRIES
    if tensor.numel() <= most:
        yield tensor
    elif rows := most // (tensor.numel() // len(tensor)):
        yield from tensor.split(rows)  # type: ignore[no-untyped-call]
    else:
        for row in tensor.unbind():
            yield from pieces(row, most)


def is_finite(tensor: Tensor) -> bool:
    """Returns whether a tensor holds neither a NaN nor an infinity."""
    # A subclass, such as a quantized weight, may not know how to split itself.
    plain = type(tensor) in (Tensor, torch.nn.Parameter)
    return all(bool(piece.isfinite().all()) for piece in (pieces(tensor) if plain else [tensor]))


def equal(values: Tensor, tensor: Tensor) -> bool:
    """Returns whether a tensor holds these values of its shape, rounded to its dtype."""
    if (values.device, values.dtype) == (tensor.device, tensor.dtype) == (host.CPU, torch.float32):
        return torch.equal(values, tensor.detach())
    pairs = zip(pieces(values), pieces(tensor), strict=True)
    return all(torch.equal(given.to(held.device, held.dtype), held) for given, held in pairs)


def bytes_of(tensor: Tensor) -> Iterator[memoryview]:
    """Yields the bytes of a tensor of any dtype and device, in row-major order."""
    return map(host.bytes_of, pieces(tensor))


def checksum(tensor: Tensor) -> int:
    """Returns the CRC-32 of a tensor's bytes."""
    total = 0
    for piece in bytes_of(tensor):
        total = crc32(piece, total)
    return total
