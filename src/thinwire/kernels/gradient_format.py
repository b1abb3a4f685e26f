"""The constants and the layout of a gradient's body, which all kernel implementations share.

`thinwire/algorithm/serialization/FORMAT.md` describes the body, and `reference/gradients.py`
defines its arithmetic. Magnitudes are compared as the integers that hold their float32 bits: these
have the same order, a NaN is above all others, and a difference of them is nearly a logarithm.
"""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor

BITS = (16, 8, 4, 3, 2)
"""The widths of a code."""
FLOAT_BITS = 32
"""The width of a body that holds float32 numbers instead of codes. Its scales only mark the
blocks: where one is 0, the block counts as zeros, and its numbers are not read."""
PRECISE_BITS = 8
"""A *precise* tile has codes of this width, even in a body of fewer bits."""
BLOCK = 128
"""The number of consecutive elements that share a scale. A *lane* is a position in a block."""
SCALE_BYTES = 4
"""The size in bytes of a block's scale, and of the four weight codes that follow it."""
TILE_BLOCKS = 32
"""The maximum number of blocks in a tile. That many blocks carry a weight code for each lane."""
QUARTER_SHIFT = 5
"""A lane's index, shifted right by this number, is the quarter of the block in which it lies."""

OCTAVE = 1 << 23
"""The amount by which a float32's bits, read as an integer, grow when the value is doubled."""
ONE = 127 * OCTAVE
"""The bits of 1.0."""
EXPONENT = 255 * OCTAVE
"""The bits that hold a float32's exponent."""
TINY = ONE - 80 * OCTAVE
"""Smaller magnitudes count as 0. So no result depends on subnormal numbers, which are slow, and
which a process may have told its processor to flush."""
HUGE = ONE + 100 * OCTAVE
"""Magnitudes from here on count as an overflow, so that the sum of all bodies is finite."""

LEAST_SCALE = (ONE - 96 * OCTAVE) >> 16
"""The smallest valid magnitude of a scale above 0, as a word of 16 bits."""
MOST_SCALE = HUGE >> 16
"""The largest valid magnitude of a scale."""
SCALE_MAGNITUDE = 0x7FFF
"""The bits of a scale without its sign."""
OVERFLOW = 0x7FC0
"""The scale of a block in which an element has overflowed: a NaN in bfloat16."""

WEIGHT_SHIFT = 22
"""A weight's bits are `ONE - (code << WEIGHT_SHIFT)`, so each code lowers it by half an octave."""
MAX_WEIGHT_CODE = 15
SUM_OCTAVES = 14
"""A block's magnitudes are summed as integers, of which the largest is 2**14 or more."""
FINE = 128
"""Sums that fit a scale count each element in this many parts of a level."""
MAX_STRETCH = 1.5
"""An unbiased scale is at most this multiple of the least-squares one. From 2 on, the error could
exceed u itself, and the residual would grow."""
MAX_FITTED_BITS = 4
"""Up to this width, a block's scale is fitted to its codes."""


class Levels(NamedTuple):
    """The levels that the codes of one width stand for.

    Args:
        top: a block's largest magnitude, in units of the distance between the levels near 0.
        knee: levels are 1 apart up to this magnitude, and then 2 apart.
    """

    top: float
    knee: int


LEVELS = {
    16: Levels(32767.0, 32768),
    8: Levels(127.0, 128),
    4: Levels(12.5, 4),
    3: Levels(6.0, 2),
    2: Levels(2.4, 2),
    FLOAT_BITS: Levels(0.0, 0),
}


class Sections(NamedTuple):
    """The codes and the scales of some consecutive blocks of a body; each is a uint8 vector."""

    codes: Tensor
    scales: Tensor

    @staticmethod
    def of_floats(numbers: Tensor, marks: Tensor) -> Sections:
        """Returns a body of `FLOAT_BITS`, given its float32 numbers and an int32 for each block."""
        return Sections(numbers.view(torch.uint8), marks.view(torch.uint8))

    def part(self, bits: int, blocks: range) -> Sections:
        """Returns views of some of the blocks."""
        row = BLOCK * bits // 8
        codes = self.codes[row * blocks.start : row * blocks.stop]
        return Sections(codes, self.scales[SCALE_BYTES * blocks.start : SCALE_BYTES * blocks.stop])


def per_top(bits: int) -> float:
    """Returns the unit in which a block is rounded, as a multiple of its largest magnitude."""
    return 1 / (LEVELS[bits].top * (FINE if bits <= MAX_FITTED_BITS else 1))


def max_stretch(is_unbiased: bool) -> float:
    """Returns the largest multiple of the least-squares scale that a block's scale may be."""
    return MAX_STRETCH if is_unbiased else 1.0


def precise_span(bits: int) -> int:
    """Returns how many blocks of a body each block of a precise tile takes.

    Example:
        >>> [precise_span(bits) for bits in BITS]
        [1, 1, 2, 3, 4]
    """
    return -(-PRECISE_BITS // bits)


def blocks_of(entries: int) -> int:
    """Returns the number of blocks; the last one is filled up with zeros."""
    return -(-entries // BLOCK)


def code_bytes(entries: int, bits: int) -> int:
    """Returns the bytes of a body's codes, after which its scales begin."""
    return blocks_of(entries) * BLOCK * bits // 8


def body_bytes(entries: int, bits: int) -> int:
    """Returns the bytes of a body."""
    return code_bytes(entries, bits) + SCALE_BYTES * blocks_of(entries)


def has_overflow(body: Tensor, blocks: int) -> Tensor:
    """Returns whether a body has the mark of an overflow, as one bool on its device."""
    high_bytes = body[len(body) - SCALE_BYTES * blocks + 1 :: SCALE_BYTES]
    return high_bytes.eq(OVERFLOW >> 8).any()


def sections_of(body: Tensor, bits: int) -> Sections:
    """Returns views of the codes and of the scales of a body."""
    row = BLOCK * bits // 8
    end = body.numel() // (row + SCALE_BYTES) * row
    return Sections(body[:end], body[end:])
