"""Gradient widths: the number of bits that each gradient element may take on the link.

A *body* is an encoded bucket of gradients. It has a code for each value, and a scale for every 128.
"""

from __future__ import annotations

from functools import lru_cache

from thinwire.base.text import brief
from thinwire.errors import ConfigError
from thinwire.kernels import gradient_format as form

DENSE_WIDTHS = form.BITS
"""At these widths each element is rounded by itself. The scales add a quarter of a bit."""
LOW_RANK_WIDTHS = (1, 0.5, 0.25)
"""At these widths matrices are sent as low-rank factors. The scales are included."""
WIDTHS = (*DENSE_WIDTHS, *LOW_RANK_WIDTHS)
"""All widths, in descending order."""
LADDER = (16, 8, 4, 3, 1, 0.5)
"""The widths of a run without `--min-bits`. At 2 bits, most of the harm cannot be measured."""
SAFE_BITS = 4
"""The width of a training about which nothing is known."""
FACTOR_BITS = 4
"""The number of bits per value in a low-rank body."""
DENSE_STEPS = 4
"""The number of initial steps in which the DDP hook uses `FACTOR_BITS` instead of a low-rank
width. These steps initialize Adam's state."""


def is_low_rank(bits: float) -> bool:
    """Returns whether matrices are sent as low-rank factors at a width."""
    return bits < min(DENSE_WIDTHS)


def code_bits(bits: float) -> int:
    """Returns the number of bits per encoded value in a body of the given width."""
    return FACTOR_BITS if is_low_rank(bits) else int(bits)


def width_of_step(bits: float, step: int) -> float:
    """Returns the width of the step with this index, in a training whose chosen width is `bits`."""
    return FACTOR_BITS if step < DENSE_STEPS and is_low_rank(bits) else bits


@lru_cache(256)
def gradient_bytes(entries: int, bits: float) -> int:
    """Returns the size of a gradient's bodies in bytes; for a low-rank width, their budget.

    Example:
        >>> gradient_bytes(1280, 4), gradient_bytes(1280, 0.5)
        (680, 80)
    """
    if is_low_rank(bits):
        return max(1, round(entries * bits / 8))
    return form.body_bytes(entries, int(bits))


def checked_width(name: str, bits: object) -> float:
    """Returns the member of `WIDTHS` that equals `bits`. `name` names the argument in an error.

    Raises:
        ConfigError: `bits` is not a supported width.
    """
    if isinstance(bits, int | float) and not isinstance(bits, bool) and bits in WIDTHS:
        return WIDTHS[WIDTHS.index(bits)]
    raise ConfigError(f"{name} is {brief(bits)}; choose one of {', '.join(map(str, WIDTHS))}")


def format_width(bits: float) -> str:
    """Returns a width with its unit.

    Example:
        >>> format_width(4), format_width(1), format_width(0.5)
        ('4 bits', '1 bit', '0.5 bits')
    """
    return f"{bits:g} bit{'' if bits == 1 else 's'}"
