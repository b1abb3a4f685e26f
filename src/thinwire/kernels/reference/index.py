"""Writes and reads the places of kept entries: domain by domain, each in its shortest code."""

from __future__ import annotations

from itertools import pairwise

import numpy as np
import torch

from thinwire.base import host
from thinwire.kernels.conventions import (
    ALL_OR_NONE,
    BITMAP,
    ENDS_EARLY,
    FIXED,
    GAP_OUTSIDE,
    LONG_PIECE,
    NOT_ALL_OR_NONE,
    NOT_ASCENDING,
    OUTSIDE,
    PIECE,
    PIECE_LEFT,
    RICE,
    RICE_PIECES,
    UNKNOWN_CODE,
    UNUSED_BITS,
    WRONG_CHUNK,
    WRONG_ONES,
    check_counts,
    check_domains,
    check_encoded,
    check_typed,
    widths_of,
)
from thinwire.kernels.reference.codes import Reader, Refused, bits_of, bytes_of
from thinwire.kernels.reference.vectors import groups

_Inside = list[tuple[int, int, int]]
"""The groups inside a domain: where each starts there, its length, its positions."""


def _domains(
    counts: torch.Tensor, starts: torch.Tensor, domains: torch.Tensor | None
) -> list[tuple[int, int, _Inside]]:
    left, out = list(zip(groups(starts), counts.tolist(), strict=True)), []
    for lo, hi in groups(starts if domains is None else domains):
        inside: _Inside = []
        while left and left[0][0][1] <= hi:
            (start, end), k = left.pop(0)
            inside.append((start - lo, end - start, k))
        out.append((lo, hi - lo, inside))
    return out


def _cheapest(positions: list[int], length: int, inside: _Inside) -> tuple[int, list[int]]:
    """Chooses the shortest code of one domain and writes it: its tag and its bits."""
    k = len(positions)
    if k in (0, length):
        return ALL_OR_NONE, []
    starts = [start for start, _, many in inside for _ in range(many)]
    widths = [(size - 1).bit_length() for _, size, many in inside for _ in range(many)]
    gaps = [p - before - 1 for before, p in pairwise([-1, *positions])]
    # The order of the tuple is the rule for ties: lower code, then lower parameter.
    choices = [(length, BITMAP, 0), (sum(widths), FIXED, 0)]
    _, b = min((sum((gap >> b) + 1 + b for gap in gaps), b) for b in range(32))
    coded = [[1] * (gap >> b) + [0] + bits_of(gap, b) for gap in gaps]
    rice = [[bit for bits in coded[at : at + PIECE] for bit in bits] for at in range(0, k, PIECE)]
    tag = RICE
    if k > PIECE:
        tag = RICE_PIECES
        rice = [piece + [0] * (-len(piece) % 8) for piece in rice]
        rice = [bits_of(len(piece) // 8, 32) for piece in rice] + rice
    choices += [(sum(map(len, rice)), tag, b)]
    _, code, b = min(choices)
    if code == BITMAP:
        chosen = set(positions)
        return BITMAP, [int(p in chosen) for p in range(length)]
    if code == FIXED:
        places = zip(positions, starts, widths, strict=True)
        return FIXED, [bit for p, start, width in places for bit in bits_of(p - start, width)]
    return tag | b << 3, [bit for part in rice for bit in part]


def encode_index(
    index: torch.Tensor,
    counts: torch.Tensor,
    starts: torch.Tensor,
    domains: torch.Tensor | None = None,
) -> torch.Tensor:
    """Writes ascending indices domain by domain in whichever code is the shortest.

    Each domain is one tag byte and a bit stream, lowest bits first, padded to a byte with zeros.
    With L the domain's length, k its count, and positions counted from the domain's start, the
    low three bits of the tag say how to read the stream:

    * 0, nothing follows: k is 0 or L (always chosen then).
    * 1, bitmap: L bits.
    * 2, fixed width: each position, counted from its group's start, in the bits that the group's
      length less one needs.
    * 3, Golomb-Rice: for each gap (entries skipped since the last position), gap >> b ones, a
      zero, and the b low bits of the gap, with b from 0 to 31 in the high five bits of the tag.
    * 4, the same in pieces of `PIECE` gaps, each padded to a byte; the bytes of each come before
      the first of them, in 32 bits each. It takes the place of 3 where k is above `PIECE`.

    The fewest bits win; ties go to the lower code. Of the b whose gaps take the fewest bits, with
    no padding counted, it is the lowest.

    Args:
        index: (sum of counts,) int64 flat indices, ascending, without repeats.
        counts: (G,) int64.
        starts: (G + 1,) int64.
        domains: (S + 1,) int64, some of the starts; None where each group is a domain.

    Returns:
        (bytes,) uint8, at most `index_bytes_bound` of them.

    Raises:
        ValueError: when the indices do not ascend within their groups.

    Examples:
        >>> counts, starts = torch.tensor([2]), torch.tensor([0, 9])
        >>> encode_index(torch.tensor([0, 3]), counts, starts).tolist()
        [3, 6]
        >>> counts, starts = torch.tensor([1, 1]), torch.tensor([0, 8, 16])
        >>> encode_index(torch.tensor([5, 9]), counts, starts, torch.tensor([0, 16])).tolist()
        [2, 13]
    """
    check_encoded(index, counts, starts, domains)
    out, at = bytearray(), 0
    for lo, length, inside in _domains(counts, starts, domains):
        positions = []
        for start, size, k in inside:
            chosen = (index[at : at + k] - lo).tolist()
            at += k
            if any(b <= a for a, b in pairwise([start - 1, *chosen, start + size])):
                raise ValueError("indices must ascend within their groups")
            positions += chosen
        tag, bits = _cheapest(positions, length, inside)
        out.append(tag)
        out += bytes_of(bits)
    return torch.tensor(list(out), dtype=torch.uint8, device=host.CPU)


def index_bytes_bound(
    counts: torch.Tensor, starts: torch.Tensor, domains: torch.Tensor | None = None
) -> int:
    """Returns the most bytes that `encode_index` needs for these counts, whatever the indices.

    Args:
        counts: (G,) int64.
        starts: (G + 1,) int64.
        domains: (S + 1,) int64, as in `encode_index`.

    Examples:
        >>> index_bytes_bound(torch.tensor([2, 0]), torch.tensor([0, 9, 12]))
        3
    """
    check_counts(counts, starts)
    check_domains(domains, starts)
    cuts, k = starts.numpy(), counts.numpy()
    widths = widths_of(cuts)
    edges = np.searchsorted(cuts, cuts if domains is None else domains.numpy())
    lengths = np.diff(cuts[edges])
    kept, fixed = (
        np.diff(np.concatenate([[0], per_group.cumsum()])[edges]) for per_group in (k, k * widths)
    )
    bits = np.where((kept == 0) | (kept == lengths), 0, np.minimum(lengths, fixed))
    return int((1 + (bits + 7) // 8).sum())


def _read_domain(reader: Reader, length: int, inside: _Inside) -> list[int]:
    k = sum(many for _, _, many in inside)
    tag = reader.number(8)
    code, b = tag & 7, tag >> 3
    if code > RICE_PIECES:
        raise Refused(UNKNOWN_CODE, code)
    if code < RICE and b:
        raise Refused(UNUSED_BITS, tag)
    positions: list[int] = []
    if code == ALL_OR_NONE:
        if k not in (0, length):
            raise Refused(NOT_ALL_OR_NONE, k, length)
        return list(range(k))
    if code == BITMAP:
        reader.need(length)
        ones = 0
        for p in range(length):
            if reader.number(1):
                ones += 1
                # A garbage bitmap may hold more ones than there is room for.
                if ones <= k:
                    positions.append(p)
        if ones != k:
            raise Refused(WRONG_ONES, ones, k)
    elif code == FIXED:
        reader.need(sum(many * (size - 1).bit_length() for _, size, many in inside if many))
        for start, size, many in inside:
            before = -1
            for _ in range(many):
                p = reader.number((size - 1).bit_length())
                if p >= size:
                    raise Refused(OUTSIDE, p, size)
                if p <= before:
                    raise Refused(NOT_ASCENDING)
                before = p
                positions.append(start + p)
    else:
        size = PIECE if code == RICE_PIECES else LONG_PIECE
        many = (k + size - 1) // size if code == RICE_PIECES or k > size else 0
        sizes = [reader.number(32) for _ in range(many)]
        reader.need(8 * sum(sizes))
        for q in range(max(many, 1)):
            own = reader.part(sizes[q]) if sizes else reader
            _read_gaps(own, min(k, (q + 1) * size), length, b, positions)
            own.align()
            if sizes and not own.done():
                raise Refused(PIECE_LEFT, q)
    reader.align()
    at = 0
    for start, size, many in inside:
        wrong = [p for p in positions[at : at + many] if not start <= p < start + size]
        if wrong:
            raise Refused(WRONG_CHUNK, wrong[0])
        at += many
    return positions


def _read_gaps(reader: Reader, upto: int, length: int, b: int, positions: list[int]) -> None:
    """Reads gaps until there are `upto` positions."""
    p = positions[-1] if positions else -1
    while len(positions) < upto:
        quotient = 0
        while reader.number(1):
            quotient += 1
            if quotient > length >> b:
                raise Refused(GAP_OUTSIDE, length)
        p += 1 + (quotient << b) + reader.number(b)
        if p >= length:
            raise Refused(OUTSIDE, p, length)
        positions.append(p)


def decode_index(
    data: torch.Tensor,
    counts: torch.Tensor,
    starts: torch.Tensor,
    domains: torch.Tensor | None = None,
) -> tuple[torch.Tensor | None, int, str]:
    """Reads back the indices that `encode_index` wrote, or returns why the bytes are invalid.

    Any bytes are safe to give: nothing past the end is read, time is bounded by the bytes and
    the groups, and memory by the counts. Bytes after the last group are ignored. A valid stream
    need not be the shortest one.

    Args:
        data: (bytes,) uint8, possibly longer than needed.
        counts: (G,) int64.
        starts: (G + 1,) int64.
        domains: (S + 1,) int64, as in `encode_index`.

    Returns:
        The (sum of counts,) int64 flat indices, ascending, the bytes used, and ""; or None, 0
        and the problem in a few words.

    Examples:
        >>> counts, starts = torch.tensor([2]), torch.tensor([0, 9])
        >>> decode_index(torch.tensor([3, 6, 77], dtype=torch.uint8), counts, starts)
        (tensor([0, 3]), 2, '')
        >>> decode_index(torch.tensor([6], dtype=torch.uint8), counts, starts)
        (None, 0, 'unknown index code 6')
    """
    check_counts(counts, starts)
    check_domains(domains, starts)
    check_typed(data, torch.uint8)
    reader, index = Reader(data.contiguous().numpy().tobytes(), ENDS_EARLY), []
    try:
        for lo, length, inside in _domains(counts, starts, domains):
            index += [lo + p for p in _read_domain(reader, length, inside)]
    except Refused as refused:
        return None, 0, refused.problem
    return host.ints(index), reader.at // 8, ""
