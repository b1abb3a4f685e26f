"""The constants and the layout of a gradient's body, which all kernel implementations share.

`thinwire/algorithm/serialization/FORMAT.md` describes the body, and `reference/gradients.py`
defines its arithmetic. Magnitudes are compared as the integers that hold their float32 bits: these
have the same order, a NaN is above all others, and a difference of them is nearly a logarithm.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

BITS = (16, 8, 4, 2)
"""The widths of a code."""
BLOCK = 128
"""The number of elements that share two scales."""
SCALE_BYTES = 4
"""The size in bytes of a block's two scales."""

OCTAVE = 1 << 23
"""The amount by which a float32's bits, read as an integer, grow when the value is doubled."""
ONE = 127 * OCTAVE
"""The bits of 1.0."""
NEAR = 2 * OCTAVE
"""A block's major class holds the elements whose sizes are less than this below the largest."""
FAR = 6 * OCTAVE
"""Replaces `NEAR` in a block that has a size at least this far below its largest. Sizes that are
still lower get no lower weights."""
TINY = ONE - 80 * OCTAVE
"""Smaller magnitudes count as 0. So no result depends on subnormal numbers, which are slow, and
which a process may have told its processor to flush."""
HUGE = ONE + 100 * OCTAVE
"""Magnitudes from here on count as an overflow, so that the sum of all bodies is finite."""

LEAST_SCALE = (ONE - 96 * OCTAVE) >> 16
"""The smallest valid scale above 0, as a word of 16 bits."""
MOST_SCALE = HUGE >> 16
"""The largest valid scale."""
OVERFLOW = 0x7FC0
"""The scale of a class in which an element has overflowed: a NaN in bfloat16."""

KNEE = 4
"""4-bit levels are 1 apart up to this level, and then 2 apart, since most elements are small."""
LARGE_LEVEL = 16
"""The larger of the two levels of 2-bit codes. A scale's four lowest bits hold the smaller."""
SPLIT = 1.2
"""With 2-bit codes, magnitudes above this multiple of their mean take the larger level."""
SPLIT_WITH_ZEROS = 0.75
"""Replaces `SPLIT` if the smaller level is 0. Both are optimal for normally distributed values."""
HIGHEST_SPLIT = 32000.0
"""A threshold stays below the largest 16-bit code of its class, which is at least 32511."""

RATE = 1 / 64
"""The weight of a step's gradient in the sizes."""
FIRST_WEIGHT = 8.0
"""An element's first gradient gets up to this weight, capped at its block's largest magnitude."""

Vectors = tuple[Tensor, Tensor, Tensor]
"""A gradient, its residual and its sizes: each (n,) float32, contiguous, on one device."""


def blocks_of(entries: int) -> int:
    """Returns the number of blocks; the last one is filled up with zeros."""
    return -(-entries // BLOCK)


def code_bytes(entries: int, bits: int) -> int:
    """Returns the bytes of a body's codes, after which its scales begin."""
    return blocks_of(entries) * BLOCK * bits // 8


def body_bytes(entries: int, bits: int) -> int:
    """Returns the bytes of a body."""
    return code_bytes(entries, bits) + SCALE_BYTES * blocks_of(entries)


def top_level(bits: int) -> float:
    """Returns the magnitude of a class's largest element, in units of the class's scale.

    4-bit codes round it down to 10: that takes from Adam's second moment about what the rounding of
    the other elements adds. 2-bit codes are derived from 16-bit codes.
    """
    return {16: 32767, 8: 127, 4: 10.99, 2: 32767}[bits]


def scales_of(body: Tensor, entries: int) -> Tensor:
    """Returns a body's scales as (2 blocks,) int16; they are copied only from an odd address."""
    section = body[len(body) - SCALE_BYTES * blocks_of(entries) :]
    if section.storage_offset() % 2 or section.data_ptr() % 2:
        section = section.clone()
    return section.view(torch.int16)


def has_overflow(body: Tensor, blocks: int) -> Tensor:
    """Returns whether a body has the mark of an overflow, as one bool on its device."""
    return scales_of(body, BLOCK * blocks).max() > MOST_SCALE


def sections_of(body: Tensor, bits: int, blocks: range | None = None) -> tuple[Tensor, Tensor]:
    """Returns views of the codes and of the scales of some blocks of a body; by default of all."""
    row = BLOCK * bits // 8
    count = len(body) // (row + SCALE_BYTES)
    first, last = (0, count) if blocks is None else (blocks.start, blocks.stop)
    scales = body[row * count :]
    return body[row * first : row * last], scales[SCALE_BYTES * first : SCALE_BYTES * last]


def check_layout(vectors: Sequence[Tensor], bodies: Sequence[Tensor], bits: int) -> None:
    """Raises a ValueError unless a kernel can read these vectors and bodies within their bounds."""
    if bits not in BITS:
        raise ValueError(f"bits is {bits!r}: choose from {BITS}")
    entries = vectors[0].numel()
    expected = [(vector, torch.float32, entries) for vector in vectors]
    expected += [(body, torch.uint8, body_bytes(entries, bits)) for body in bodies]
    for tensor, dtype, length in expected:
        if tensor.dtype != dtype or tensor.shape != (length,) or not tensor.is_contiguous():
            raise ValueError(
                f"expected ({length},) {dtype}, contiguous, but got {tuple(tensor.shape)} "
                f"{tensor.dtype} with strides {tensor.stride()}"
            )
