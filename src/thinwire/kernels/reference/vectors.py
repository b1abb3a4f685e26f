"""Operations on whole vectors: groups, norms, extrema, random words and random rotations."""

from __future__ import annotations

import math
from itertools import pairwise

import torch

from thinwire.base import host
from thinwire.kernels.conventions import (
    CHUNK,
    LANES,
    MASK32,
    MIX,
    PAIR,
    check_kind,
    check_rotation,
    check_vector,
)


def groups(starts: torch.Tensor) -> list[tuple[int, int]]:
    """Returns where each group begins and ends."""
    return list(pairwise(starts.tolist()))


def spread(values: torch.Tensor, starts: torch.Tensor) -> torch.Tensor:
    """Repeats each group's value for all of its elements, (n,)."""
    return values.repeat_interleave(starts.diff())


def first_nonfinite(u: torch.Tensor, starts: torch.Tensor) -> int:
    """Finds the first group that holds a NaN or an infinity, -1 when there is none.

    Args:
        u: (n,) float32, any values.
        starts: (G + 1,) int64.

    Examples:
        >>> first_nonfinite(torch.tensor([1.0, 2.0, torch.inf]), torch.tensor([0, 2, 3]))
        1
    """
    check_vector(u, starts)
    for g, (lo, hi) in enumerate(groups(starts)):
        if not bool(u[lo:hi].isfinite().all()):
            return g
    return -1


def divide(total: torch.Tensor, count: int, starts: torch.Tensor) -> int:
    """Divides a sum into a mean, in place: total / count + 0, rounded once; no zero stays negative.

    Args:
        total: (n,) float32, any values.
        count: the number of summands.
        starts: (G + 1,) int64.

    Returns:
        `first_nonfinite` of the mean.

    Examples:
        >>> total = torch.tensor([2.0, -1e-45])
        >>> divide(total, 4, torch.tensor([0, 2])), total.tolist()
        (-1, [0.5, 0.0])
    """
    check_vector(total, starts)
    # Given a plain number, CUDA would multiply by 1 / count, and round twice.
    total.div_(total.new_full((), count)).add_(0.0)
    return first_nonfinite(total, starts)


def lane_sum(x: torch.Tensor, first: int) -> float:
    """Adds up a group that begins at flat position `first`, chunk by chunk, each by lanes."""
    total, at = 0.0, 0
    while at < x.numel():
        upto = min(x.numel(), (first + at) // CHUNK * CHUNK + CHUNK - first)
        before = (first + at) % LANES
        after = -(first + upto) % LANES
        piece = torch.cat([x.new_zeros(before), x[at:upto], x.new_zeros(after)])
        # A cumulative sum down the rows is the one torch sum whose order is fixed.
        part = 0.0
        for lane in piece.view(-1, LANES).cumsum(0)[-1].tolist():
            part += lane
        total += part
        at = upto
    return total


def float32(wide: torch.Tensor) -> torch.Tensor:
    """Rounds float64 norms to float32; finite ones stay finite."""
    # torch makes a float64 beyond the range infinite, but a norm of finite values stays finite.
    return torch.where(wide.isinf(), wide, wide.clamp(max=host.LARGEST)).to(torch.float32)


def norms(v: torch.Tensor, starts: torch.Tensor, kind: str) -> torch.Tensor:
    """Measures each group by its l1, l2 or max norm, 0 for an empty group.

    Sums are in float64. In each chunk of 65536 flat positions lane j of 64 adds the group's
    elements at positions j, j + 64, ... in order; the lanes are added from 0 to 63, and then the
    chunks in order. Results above the float32 range become its maximum.

    Args:
        v: (n,) float32.
        starts: (G + 1,) int64.
        kind: "l1", "l2" or "max".

    Returns:
        (G,) float32, in units of v.

    Examples:
        >>> norms(torch.tensor([3.0, -4.0, 2.0]), torch.tensor([0, 2, 3]), "l2").tolist()
        [5.0, 2.0]
    """
    check_vector(v, starts)
    check_kind(kind)
    answers = []
    for lo, hi in groups(starts):
        x = v[lo:hi].to(torch.float64)
        if kind == "max":
            answers.append(float(x.abs().max()) if hi > lo else 0.0)
        elif kind == "l1":
            answers.append(lane_sum(x.abs(), lo))
        else:
            answers.append(math.sqrt(lane_sum(x * x, lo)))
    return float32(torch.tensor(answers, dtype=torch.float64, device=host.CPU))


def extrema(v: torch.Tensor, starts: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Finds the smallest and largest element of each group, 0 and 0 for an empty group.

    A zero is always returned as +0.0, whatever zeros the group holds.

    Args:
        v: (n,) float32.
        starts: (G + 1,) int64.

    Returns:
        Two (G,) float32 vectors, smallest and largest.

    Examples:
        >>> lo, hi = extrema(torch.tensor([3.0, -4.0, 2.0]), torch.tensor([0, 2, 3]))
        >>> lo.tolist(), hi.tolist()
        ([-4.0, 2.0], [3.0, 2.0])
    """
    check_vector(v, starts)
    empty = host.zeros(1)
    pairs = [torch.aminmax(v[lo:hi] if hi > lo else empty) for lo, hi in groups(starts)]
    lows = host.floats([float(lo) for lo, _ in pairs])
    highs = host.floats([float(hi) for _, hi in pairs])
    return lows + 0.0, highs + 0.0


Key = tuple[int, int]


def _times(x: torch.Tensor, constant: int) -> torch.Tensor:
    # Two half products, because the full one leaves int64.
    high = (x * (constant >> 16)) & 0xFFFF
    return (x * (constant & 0xFFFF) + (high << 16)) & MASK32


def words(n: int, key: Key) -> torch.Tensor:
    """Returns a random 32-bit word for every index below n; the same key gives the same words.

    Keys have to look unrelated: if the second numbers of two keys are neighbours, their words are
    strongly correlated. So hash a step or a rank into a key, and never use it as one.

    Args:
        n: number of words.
        key: two ints in [0, 2**32).

    Returns:
        (n,) int64 in [0, 2**32).

    Examples:
        >>> words(3, (1, 2)).tolist()
        [1605432451, 594247184, 1149146761]
    """
    x = torch.arange(n, dtype=torch.int64, device=host.CPU) & MASK32
    x = (_times(x, 0x9E3779B1) + key[0]) & MASK32
    x ^= x >> 16
    x = (_times(x, 0x7FEB352D) + key[1]) & MASK32
    x ^= x >> 15
    x = _times(x, 0x846CA68B)
    x ^= x >> 16
    return x


def checksums(v: torch.Tensor, starts: torch.Tensor) -> torch.Tensor:
    """Returns a 64-bit checksum for each group, made of its elements' bits and positions.

    It is a sum of integers, so it does not depend on their order or on the device. Different values
    at one position give different summands, so if a single element differs, so does the sum.

    Args:
        v: (n,) float32, any values.
        starts: (G + 1,) int64.

    Returns:
        (G,) int64.

    Examples:
        >>> one, other = torch.tensor([1.0, 0.0]), torch.tensor([1.0, -0.0])
        >>> cut = torch.tensor([0, 1, 2])
        >>> (checksums(one, cut) == checksums(other, cut)).tolist()
        [True, False]
    """
    check_vector(v, starts)
    first, second = (m - (m >> 63 << 64) for m in MIX)
    z = torch.arange(len(v), device=host.CPU) << 32
    z = (z | (v.contiguous().view(torch.int32).long() & MASK32)) * first
    z = (z ^ (z >> 32 & MASK32)) * second
    z = (z ^ (z >> 29 & ((1 << 35) - 1))) * first
    z ^= z >> 32 & MASK32
    upto = torch.cat([z.new_zeros(1), z.cumsum(0)])
    return upto[starts[1:]] - upto[starts[:-1]]


def uniforms(n: int, key: Key) -> torch.Tensor:
    """Returns a number in (0, 1) for every index below n, an odd multiple of 2**-17.

    In each 128 elements, element j of the first 64 takes the low half of a word and element 64 + j
    the high half of the same word.
    """
    i = torch.arange(n, dtype=torch.int64, device=host.CPU)
    own = words((n + 2 * PAIR - 1) // (2 * PAIR) * PAIR, key)[i // (2 * PAIR) * PAIR + i % PAIR]
    half = torch.where(i // PAIR % 2 == 0, own & 0xFFFF, own >> 16)
    return (half.to(torch.float32) + 0.5) / 65536.0


def words_from(first: int, key: Key) -> Key:
    """Returns a key whose `words` equal the `words` of `key` from index `first` on.

    Examples:
        >>> torch.equal(words(5, words_from(3, (1, 2))), words(8, (1, 2))[3:])
        True
    """
    return (key[0] + first * 0x9E3779B1) & MASK32, key[1]


def _butterflies(x: torch.Tensor) -> torch.Tensor:
    h = 1
    while h < x.numel():
        a, b = x.view(-1, 2, h).unbind(1)
        x = torch.stack([a + b, a - b], 1).view(-1)
        h *= 2
    return x


def hadamard(
    v: torch.Tensor, starts: torch.Tensor, out_starts: torch.Tensor, key: Key, inverse: bool
) -> torch.Tensor:
    """Rotates each group at random by a Walsh-Hadamard transform, or reverses the rotation.

    Forward: a group is padded with zeros to the power of two P, elements whose padded flat
    position has an odd random word change sign, all are multiplied by float32(1 / sqrt(P)), and
    the butterflies (a + b, a - b) run at distances 1, 2, 4, ... Inverse: factor, butterflies,
    signs, and the padding is cut. A rotation whose elements exceed float32 overflows.

    Args:
        v: float32, laid out by `starts`, or by `out_starts` when `inverse`.
        starts: (G + 1,) int64.
        out_starts: (G + 1,) int64, padded groups: powers of two, 0 for an empty group.
        key: two ints in [0, 2**32).
        inverse: whether to reverse the rotation.

    Returns:
        float32, laid out by `out_starts`, or by `starts` when `inverse`.

    Examples:
        >>> starts, padded = torch.tensor([0, 3]), torch.tensor([0, 4])
        >>> turned = hadamard(torch.tensor([1.0, 2.0, 3.0]), starts, padded, (1, 2), False)
        >>> hadamard(turned, starts, padded, (1, 2), True).tolist()
        [1.0, 2.0, 3.0]
    """
    check_rotation(starts, out_starts, v.numel(), inverse)
    flips = 1.0 - 2.0 * (words(int(out_starts[-1]), key) & 1).to(torch.float32)
    parts = [host.empty(0)]
    for (lo, hi), (start, end) in zip(groups(starts), groups(out_starts), strict=True):
        if hi == lo:
            continue
        flip = flips[start:end]
        factor = host.float_(1.0 / math.sqrt(end - start))
        if inverse:
            parts.append((_butterflies(v[start:end] * factor) * flip)[: hi - lo])
        else:
            padded = torch.cat([v[lo:hi], host.zeros(end - start - (hi - lo))])
            parts.append(_butterflies(padded * flip * factor))
    return torch.cat(parts)
