"""Turns values into codes, and codes back into values."""

from __future__ import annotations

import math

import torch

from thinwire.base import host
from thinwire.kernels.conventions import (
    LLOYD_ROUNDS,
    LLOYD_STILL,
    check_books,
    check_coded,
    check_levels,
    check_per_group,
    check_unsigned_levels,
    check_vector,
)
from thinwire.kernels.reference.codes import pack, unpack
from thinwire.kernels.reference.vectors import Key, groups, lane_sum, norms, spread, uniforms


def quantize(
    v: torch.Tensor, starts: torch.Tensor, norms: torch.Tensor, levels: int, key: Key
) -> torch.Tensor:
    """Rounds each element stochastically, without bias, to a signed multiple of norm / levels.

    In float32, with p = 1 for norms of at least 2**-100 and 2**100 below (so that nothing
    underflows), q = floor((v * p) * (levels / (norm * p)) + r), clamped to [-levels, levels],
    r the element's uniform number of 16 bits; its code is q + levels. A group of norm 0 has q = 0.

    Args:
        v: (n,) float32.
        starts: (G + 1,) int64.
        norms: (G,) float32, each at least its group's largest magnitude for an unbiased result.
        levels: 1..32767, magnitude of the largest q.
        key: two ints in [0, 2**32).

    Returns:
        Codes in [0, 2 levels], packed in the bits that 2 levels needs.

    Examples:
        >>> v = torch.tensor([3.0, -4.0, 0.0])
        >>> packed = quantize(v, torch.tensor([0, 3]), torch.tensor([4.0]), 4, (1, 2))
        >>> unpack(packed, 3, 4).tolist()
        [7, 0, 4]
    """
    check_vector(v, starts)
    check_per_group(starts, norms)
    check_levels(levels)
    top = host.float_(float(levels))
    one, lift = host.float_(1.0), host.float_(2.0**100)
    scale = torch.where(norms >= 2.0**-100, one, lift)
    rate = torch.where(norms == 0, host.float_(0.0), top / (norms * scale))
    z = v * spread(scale, starts) * spread(rate, starts)
    q = (z + uniforms(v.numel(), key)).floor().clamp(-top, top)
    return pack(q.to(torch.int32) + levels, (2 * levels).bit_length())


def quantize_levels(
    v: torch.Tensor,
    starts: torch.Tensor,
    lo: torch.Tensor,
    step: torch.Tensor,
    levels: int,
    key: Key,
) -> torch.Tensor:
    """Rounds each element stochastically, without bias, to lo plus a whole number of steps.

    In float32, y = (v * c - lo * c) / (step * c) clamped to [0, levels], and the code is
    floor(y + r), at most `levels`, r as in `quantize`. c is 0.5 for steps of at least 1, so that
    a difference of huge values with opposite signs stays finite, and 1 below, so that tiny steps
    keep their bits. A step of 0 has codes 0.

    Args:
        v: (n,) float32.
        starts: (G + 1,) int64.
        lo: (G,) float32, value of code 0.
        step: (G,) float32, distance between codes, not negative.
        levels: 1..65535, the largest code.
        key: two ints in [0, 2**32).

    Returns:
        Codes in [0, levels], packed in the bits that `levels` needs.

    Examples:
        >>> v, lo, step = torch.tensor([-1.0, 0.0, 1.0]), torch.tensor([-1.0]), torch.tensor([0.5])
        >>> packed = quantize_levels(v, torch.tensor([0, 3]), lo, step, 4, (1, 2))
        >>> unpack(packed, 3, 3).tolist()
        [0, 2, 4]
    """
    check_vector(v, starts)
    check_per_group(starts, lo, step)
    check_unsigned_levels(levels)
    c = torch.where(step >= 1, host.float_(0.5), host.float_(1.0))
    width = spread(step * c, starts)
    y = (v * spread(c, starts) - spread(lo * c, starts)) / width
    y = torch.where(width == 0, host.float_(0.0), y.clamp(0, levels))
    codes = (y + uniforms(v.numel(), key)).floor().clamp(max=levels)
    codes = torch.where(width == 0, host.float_(0.0), codes)
    return pack(codes.to(torch.int32), levels.bit_length())


def signs(v: torch.Tensor, starts: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Codes each element as 1 when it is at least 0 (either zero included) and as 0 otherwise.

    Args:
        v: (n,) float32.
        starts: (G + 1,) int64.

    Returns:
        Codes of one bit, packed, and the l1 norms of the groups, (G,) float32.

    Examples:
        >>> codes, sums = signs(torch.tensor([2.0, -0.0, -1.0]), torch.tensor([0, 3]))
        >>> unpack(codes, 3, 1).tolist(), sums.tolist()
        ([1, 1, 0], [3.0])
    """
    return pack((v >= 0).to(torch.int32), 1), norms(v, starts, "l1")


def two_levels(v: torch.Tensor, starts: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Splits each group's magnitudes in two and codes each by the mean of its part (Lloyd, Max).

    With m = |v| and t at first the mean of m: a is the mean of the m <= t, b of the m > t, and t
    becomes (a + b) / 2, until it converges, at most `LLOYD_ROUNDS` times in all. A part that is
    empty has the other's mean. Everything is in float64, sums over lanes as in `norms`.

    In a group that holds a zero, a is 0 and t begins at 0, so that a zero stays zero. Its elements
    up to t all count as positive: one code for 0 is shorter than two once it is entropy-coded.

    Args:
        v: (n,) float32.
        starts: (G + 1,) int64.

    Returns:
        The codes 2 (v >= 0) + (m > t), packed in 2 bits, and (G, 2) float32, a and b of each
        group, 0 and 0 of an empty one.

    Examples:
        >>> packed, levels = two_levels(torch.tensor([1.0, -3.0, 1.5]), torch.tensor([0, 3]))
        >>> unpack(packed, 3, 2).tolist(), levels.tolist()
        ([2, 1, 2], [[1.25, 3.0]])
    """
    check_vector(v, starts)
    codes, levels = [host.empty(0, torch.int32)], []
    for lo, hi in groups(starts):
        m, zero = v[lo:hi].to(torch.float64).abs(), bool((v[lo:hi] == 0).any())
        t, a, b = 0.0 if zero else math.inf, 0.0, 0.0
        for again in range(LLOYD_ROUNDS - 1, -1, -1):
            above = ~(m <= t)  # With a NaN, which so shows in b even if a is 0.
            many, n = int(above.sum()), hi - lo
            low = lane_sum(m.where(~above, 0.0), lo)
            high = lane_sum(m.where(above, 0.0), lo)
            if n:
                b = high / many if many else low / n
                a = 0.0 if zero else low / (n - many) if many < n else b
            middle = (a + b) / 2
            if not again or (t < math.inf and abs(middle - t) <= LLOYD_STILL * t):
                break
            t = middle
        positive = (v[lo:hi] >= 0) | ((m <= t) & zero)
        codes.append(2 * positive.to(torch.int32) + (m > t).to(torch.int32))
        levels.append([a, b])
    table = torch.tensor(levels, dtype=torch.float64, device=host.CPU).view(-1, 2)
    return pack(torch.cat(codes), 2), table.to(torch.float32)


def look_up(
    packed: torch.Tensor, width: int, starts: torch.Tensor, books: torch.Tensor
) -> torch.Tensor:
    """Looks up the value of each code in its group's codebook.

    Args:
        packed: n codes, n = starts[-1].
        width: bits per code, 1..8.
        starts: (G + 1,) int64.
        books: (G, 2**width) float32, the value of each code.

    Returns:
        (n,) float32.

    Examples:
        >>> packed = pack(torch.tensor([3, 0], dtype=torch.int32), 2)
        >>> look_up(packed, 2, torch.tensor([0, 2]), torch.tensor([[-1.0, 0.0, 1.0, 9.0]])).tolist()
        [9.0, -1.0]
    """
    check_books(packed, width, starts, books)
    codes = unpack(packed, int(starts[-1]), width).to(torch.int64)
    groups = torch.arange(len(books), device=host.CPU)
    return books.flatten()[codes + (spread(groups, starts) << width)]


def decode(
    packed: torch.Tensor,
    width: int,
    starts: torch.Tensor,
    lows: torch.Tensor,
    steps: torch.Tensor,
) -> torch.Tensor:
    """Decodes each code to float32(low + code * step), computed in float64.

    Args:
        packed: n codes, n = starts[-1].
        width: bits per code, 1..16.
        starts: (G + 1,) int64.
        lows: (G,) float64, value of code 0.
        steps: (G,) float64, distance between codes.

    Returns:
        (n,) float32.

    Examples:
        >>> from thinwire.kernels.reference.codes import pack
        >>> packed = pack(torch.tensor([3, 0], dtype=torch.int32), 2)
        >>> low, step = torch.tensor([-1.0]).double(), torch.tensor([0.5]).double()
        >>> decode(packed, 2, torch.tensor([0, 2]), low, step).tolist()
        [0.5, -1.0]
    """
    check_coded(packed, width, starts, lows, steps)
    codes = unpack(packed, int(starts[-1]), width).to(torch.float64)
    return (spread(lows, starts) + codes * spread(steps, starts)).to(torch.float32)


def fit(
    v: torch.Tensor,
    packed: torch.Tensor,
    width: int,
    starts: torch.Tensor,
    lows: torch.Tensor,
    steps: torch.Tensor,
) -> torch.Tensor:
    """Finds for each group the factor that brings the decoded codes closest to v.

    That is <v, x> / <x, x> in float64, x the result of `decode`, both summed over lanes as in
    `norms`; 0 where all of x is 0.

    Args:
        v: (n,) float32.
        packed: n codes.
        width: bits per code, 1..16.
        starts: (G + 1,) int64.
        lows: (G,) float64, value of code 0.
        steps: (G,) float64, distance between codes.

    Returns:
        (G,) float32, without unit.

    Examples:
        >>> from thinwire.kernels.reference.codes import pack
        >>> packed = pack(torch.tensor([2, 0], dtype=torch.int32), 2)
        >>> low, step = torch.tensor([-1.0]).double(), torch.tensor([1.0]).double()
        >>> fit(torch.tensor([2.0, -4.0]), packed, 2, torch.tensor([0, 2]), low, step).tolist()
        [3.0]
    """
    check_vector(v, starts)
    sent = decode(packed, width, starts, lows, steps)
    factors = []
    for lo, hi in groups(starts):
        a, x = v[lo:hi].to(torch.float64), sent[lo:hi].to(torch.float64)
        below = lane_sum(x * x, lo)
        factors.append(lane_sum(a * x, lo) / below if below else 0.0)
    return torch.tensor(factors, dtype=torch.float64, device=host.CPU).to(torch.float32)
