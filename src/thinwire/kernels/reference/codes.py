"""Writes and reads codes of 1 to 16 bits: packed in planes, or by rANS where that is shorter."""

from __future__ import annotations

from itertools import accumulate, pairwise

import torch

from thinwire.base import host
from thinwire.kernels.conventions import (
    AS_ENTROPY,
    AS_PACKED,
    BLOCK,
    CODE_ABOVE,
    CODE_PADDING,
    CODES_END_EARLY,
    PADDING,
    SEGMENT,
    SHARES_ABOVE,
    STATE,
    STATE_BYTES,
    STATE_OUTSIDE,
    TABLE_ABOVE,
    TOO_MANY_CODES,
    UNFINISHED,
    UNKNOWN_FORM,
    WORDS_LEFT,
    check_packed,
    check_typed,
    check_width,
    explain,
    packed_bytes,
)


def bits_of(value: int, width: int) -> list[int]:
    """Returns the low bits of a number, lowest first."""
    return [(value >> i) & 1 for i in range(width)]


def bytes_of(bits: list[int]) -> bytes:
    """Puts bits into bytes, lowest first, and zeros after the last."""
    padded = bits + [0] * (-len(bits) % 8)
    return bytes(
        sum(b << i for i, b in enumerate(padded[at : at + 8])) for at in range(0, len(padded), 8)
    )


class Refused(Exception):
    """A stream is invalid; `problem` gives the reason in a few words."""

    def __init__(self, status: int, first: int = 0, second: int = 0) -> None:
        self.problem = explain(status, first, second)


class Reader:
    """Reads a stream bit by bit and refuses to go past its end."""

    def __init__(self, data: bytes, ends_early: int) -> None:
        self.data = data
        self.ends_early = ends_early
        self.at = 0

    def need(self, bits: int) -> None:
        if self.at + bits > 8 * len(self.data):
            raise Refused(self.ends_early)

    def number(self, width: int) -> int:
        self.need(width)
        value = 0
        for i in range(width):
            value |= (self.data[self.at >> 3] >> (self.at & 7) & 1) << i
            self.at += 1
        return value

    def align(self) -> None:
        if self.number(-self.at % 8):
            raise Refused(PADDING)

    def part(self, size: int) -> Reader:
        """Returns a reader of the next `size` bytes, and moves this one past them."""
        self.need(8 * size)
        self.at += 8 * size
        return Reader(self.data[self.at // 8 - size : self.at // 8], self.ends_early)

    def done(self) -> bool:
        return self.at == 8 * len(self.data)


def planes(width: int) -> tuple[int, ...]:
    """Returns the planes of 8, 4, 2 or 1 bits that hold codes of `width` bits, lowest first.

    Examples:
        >>> planes(13)
        (8, 4, 1)
    """
    check_width(width)
    return (8,) * (width // 8) + tuple(p for p in (4, 2, 1) if width & p)


def pack(codes: torch.Tensor, width: int) -> torch.Tensor:
    """Writes codes in blocks of 4096 and planes of 8, 4, 2 and 1 bits, ending in zero bits.

    A block of m codes holds one plane after the other, lowest bits first. A plane of p bits is
    S = ceil(m p / 8) bytes, and byte j holds code j in its low p bits, then code j + S, then
    j + 2 S, ... (zeros beyond m): a layout that vectorises. Higher bits of a code are dropped.

    Args:
        codes: (n,) int32 in [0, 2**width).
        width: bits per code, 1..16.

    Returns:
        (packed_bytes(n, width),) uint8.

    Examples:
        >>> pack(torch.tensor([1, 2, 3], dtype=torch.int32), 4).tolist()
        [49, 2]
    """
    out = [host.empty(0, torch.uint8)]
    for block in torch.split(codes, BLOCK):
        shift = 0
        for p in planes(width):
            plane = (block >> shift) & ((1 << p) - 1)
            rows = 8 // p
            padded = torch.cat([plane, plane.new_zeros(-plane.numel() % rows)]).view(rows, -1)
            places = p * torch.arange(rows, device=host.CPU)
            out.append((padded << places[:, None]).sum(0).to(torch.uint8))
            shift += p
    return torch.cat(out)


def unpack(data: torch.Tensor, n: int, width: int) -> torch.Tensor:
    """Reads back the n codes that `pack` wrote.

    Args:
        data: (packed_bytes(n, width),) uint8.
        n: number of codes.
        width: bits per code, 1..16.

    Returns:
        (n,) int32 in [0, 2**width).

    Raises:
        ValueError: when `data` has another length.

    Examples:
        >>> unpack(torch.tensor([49, 2], dtype=torch.uint8), 3, 4).tolist()
        [1, 2, 3]
    """
    check_packed(data, n, width)
    return torch.cat([block[:m] for block, m in _blocks(data, n, width)])


def _blocks(data: torch.Tensor, n: int, width: int) -> list[tuple[torch.Tensor, int]]:
    # Each block's codes with what its padding bits hold, in order, and how many of them are codes.
    out = [(host.empty(0, torch.int32), 0)]
    at = 0
    for first in range(0, n, BLOCK):
        m, shift = min(BLOCK, n - first), 0
        codes = torch.zeros(m + 7, dtype=torch.int32, device=host.CPU)
        for p in planes(width):
            rows = 8 // p
            size = (m + rows - 1) // rows
            places = p * torch.arange(rows, device=host.CPU)
            plane = data[at : at + size].to(torch.int32) >> places[:, None] & ((1 << p) - 1)
            codes[: rows * size] |= plane.flatten() << shift
            at += size
            shift += p
        out.append((codes, m))
    return out


def largest_code(data: torch.Tensor, n: int, width: int) -> int:
    """Finds the largest of n packed codes, 0 when there is none, -1 when a padding bit is set.

    Args:
        data: (packed_bytes(n, width),) uint8.
        n: number of codes.
        width: bits per code, 1..16.

    Examples:
        >>> packed = pack(torch.tensor([1, 2, 3], dtype=torch.int32), 4)
        >>> largest_code(packed, 3, 4), largest_code(packed + 128, 3, 4)
        (3, -1)
    """
    check_packed(data, n, width)
    blocks = _blocks(data, n, width)
    if any(bool(block[m:].any()) for block, m in blocks):
        return -1
    return max((int(block.max()) for block, m in blocks if m), default=0)


def entropy_shape(n: int) -> tuple[int, int]:
    """Returns with how many bits and lanes n codes are entropy-coded.

    Args:
        n: number of codes.

    Returns:
        R, where all shares add up to 2**R, and the number of states that take turns.

    Examples:
        >>> entropy_shape(1000), entropy_shape(1 << 20)
        ((10, 1), (16, 8))
    """
    return min(16, max(8, n.bit_length())), 8 if n >= 1 << 16 else 1


def entropy_shares(counts: list[int], R: int) -> list[int]:
    """Turns how often each code occurs into shares of 2**R, at least 1 for a code that occurs.

    Each count is scaled and rounded (halves up); what is left over or missing then goes to, or
    comes from, the most frequent code, the lowest on a tie.

    Args:
        counts: how often each code occurs, of which at most 2**(R // 2) occur.
        R: bits of a share.

    Examples:
        >>> entropy_shares([3, 0, 1, 4], 8)
        [96, 0, 32, 128]
    """
    n, M = sum(counts), 1 << R
    shares = [max(1, (2 * c * M + n) // (2 * n)) if c else 0 for c in counts]
    shares[counts.index(max(counts))] += M - sum(shares)
    return shares


def _gamma(value: int) -> list[int]:
    j = value.bit_length() - 1
    return [1] * j + [0] + bits_of(value, j)


def _table(shares: list[int]) -> bytes:
    used = [code for code, share in enumerate(shares) if share]
    bits = bits_of(len(used) - 1, 8)
    for before, code in pairwise([-1, *used]):
        bits += _gamma(code - before)
        if code != used[-1]:
            e = shares[code].bit_length() - 1
            bits += bits_of(e, 4) + bits_of(shares[code], e)
    return bytes_of(bits)


def _entropy_coded(codes: list[int], width: int) -> bytes | None:
    """Returns the codes entropy-coded, or None if too many different ones occur."""
    R, lanes = entropy_shape(len(codes))
    counts = [0] * (1 << width)
    for code in codes:
        counts[code] += 1
    if not codes or sum(c > 0 for c in counts) > 1 << R // 2:
        return None
    shares = entropy_shares(counts, R)
    below = [0, *accumulate(shares)]
    segments = []
    for first in range(0, len(codes), SEGMENT):
        segment = codes[first : first + SEGMENT]
        x, words = [STATE] * lanes, []
        for i in range(len(segment) - 1, -1, -1):
            lane, f = i % lanes, shares[segment[i]]
            if x[lane] >= f << (40 - R):
                words.append(x[lane] & 0xFFFF)
                x[lane] >>= 16
            x[lane] = (x[lane] // f << R) + below[segment[i]] + x[lane] % f
        states = b"".join(state.to_bytes(STATE_BYTES, "little") for state in x)
        segments.append(states + b"".join(w.to_bytes(2, "little") for w in reversed(words)))
    sizes = [len(segment).to_bytes(4, "little") for segment in segments[:-1]]
    return b"".join([_table(shares), *sizes, *segments])


def encode_codes(packed: torch.Tensor, n: int, width: int) -> torch.Tensor:
    """Writes n packed codes in the shorter of two forms: as they are, or entropy-coded.

    One byte names the form: 0, the packed codes follow; 1, only where that is shorter, and where
    at most 2**(R // 2) different codes occur (R and the lanes from `entropy_shape`):

    * a bit stream, lowest bits first, zero-padded: the number of codes that occur, less one, in 8
      bits; then for each, ascending, its distance to the one before (the first to -1) as an
      Elias gamma number (j ones, a zero, the j low bits of a number of j + 1 bits), and, but for
      the last, e in 4 bits and e bits: its share of 2**R without its highest bit, which is bit e;
    * the bytes of each segment of `SEGMENT` codes but the last, 4 each;
    * the segments: each lane's state in 5 bytes, at least `STATE` and below 2**16 times that, and
      words of 16 bits.

    A reader takes a segment's code i from lane i % lanes: of the state x the low R bits lie in
    the code's share f, which begins at b; x becomes f (x >> R) + (x mod 2**R) - b, and where that
    is below `STATE` the next word enters from below. After a segment's last code every state is
    `STATE`.

    Args:
        packed: (packed_bytes(n, width),) uint8.
        n: number of codes.
        width: bits per code, 1..16.

    Returns:
        (bytes,) uint8, at most 1 + packed_bytes(n, width) of them.

    Examples:
        >>> packed = pack(torch.full((1000,), 7, dtype=torch.int32), 4)
        >>> encode_codes(packed, 1000, 4).tolist()
        [1, 0, 7, 0, 0, 0, 1, 0]
    """
    coded = _entropy_coded(unpack(packed, n, width).tolist(), width)
    if coded is None or len(coded) >= packed.numel():
        return torch.cat([packed.new_full((1,), AS_PACKED), packed])
    return torch.tensor([AS_ENTROPY, *coded], dtype=torch.uint8, device=host.CPU)


def _read_shares(reader: Reader, R: int, top: int) -> list[tuple[int, int]]:
    m, total, code = reader.number(8) + 1, 0, -1
    if m > 1 << R // 2:
        raise Refused(TOO_MANY_CODES, m, 1 << R // 2)
    out = []
    for last in range(m - 1, -1, -1):
        j = 0
        while reader.number(1):
            j += 1
            if j > 16:
                raise Refused(TABLE_ABOVE, top)
        code += (1 << j) + reader.number(j)
        if code > top:
            raise Refused(TABLE_ABOVE, top)
        f = (1 << R) - total
        if last:
            e = reader.number(4)
            f = (1 << e) + reader.number(e)
        total += f
        if total > (1 << R) - (last > 0):
            raise Refused(SHARES_ABOVE, 1 << R)
        out.append((code, f))
    reader.align()
    return out


def _read_codes(reader: Reader, n: int, top: int) -> list[int]:
    R, lanes = entropy_shape(n)
    shares = _read_shares(reader, R, top)
    owner = [(code, f, slot) for code, f in shares for slot in range(f)]
    parts = range(0, max(n, 1), SEGMENT)
    sizes = [reader.number(32) for _ in parts[1:]]
    reader.need(8 * sum(sizes))
    codes: list[int] = []
    for s, first in enumerate(parts):
        own = reader.part(sizes[s]) if s < len(sizes) else reader
        codes += _read_segment(own, min(SEGMENT, n - first), lanes, R, owner)
        if own is not reader and not own.done():
            raise Refused(WORDS_LEFT, s)
    return codes


def _read_segment(
    reader: Reader, n: int, lanes: int, R: int, owner: list[tuple[int, int, int]]
) -> list[int]:
    x = [reader.number(8 * STATE_BYTES) for _ in range(lanes)]
    if min(x) < STATE or max(x) >= STATE << 16:
        raise Refused(STATE_OUTSIDE)
    codes = []
    for i in range(n):
        state = x[i % lanes]
        code, f, within = owner[state & ((1 << R) - 1)]
        state = f * (state >> R) + within
        if state < STATE:
            state = state << 16 | reader.number(16)
        x[i % lanes] = state
        codes.append(code)
    if x != [STATE] * lanes:
        raise Refused(UNFINISHED)
    return codes


def decode_codes(
    data: torch.Tensor, n: int, width: int, top: int
) -> tuple[torch.Tensor | None, int, str]:
    """Reads back the packed codes that `encode_codes` wrote, or returns why the bytes are invalid.

    Any bytes are safe to give: nothing past the end is read, time and memory are bounded by n.
    Bytes after the last word are ignored. The shares need not be those that `encode_codes` takes.

    Args:
        data: (bytes,) uint8, possibly longer than needed.
        n: number of codes.
        width: bits per code, 1..16.
        top: the greatest code, below 2**width.

    Returns:
        The (packed_bytes(n, width),) uint8 packed codes, the bytes used, and ""; or None, 0 and
        the problem in a few words.

    Examples:
        >>> data = torch.tensor([1, 0, 7, 0, 0, 0, 1, 0, 99], dtype=torch.uint8)
        >>> packed, used, problem = decode_codes(data, 1000, 4, 14)
        >>> unpack(packed, 1000, 4).unique().tolist(), used, problem
        ([7], 8, '')
        >>> decode_codes(data, 1000, 4, 6)
        (None, 0, 'a table holds a code above 6')
    """
    check_typed(data, torch.uint8)
    check_width(width)
    size, form = packed_bytes(n, width), int(data[0]) if data.numel() else None
    try:
        if form is None or (form == AS_PACKED and data.numel() <= size):
            raise Refused(CODES_END_EARLY)
        if form == AS_PACKED:
            largest = largest_code(data[1 : 1 + size], n, width)
            if largest < 0:
                raise Refused(CODE_PADDING)
            if largest > top:
                raise Refused(CODE_ABOVE, largest, top)
            return data[1 : 1 + size], 1 + size, ""
        if form != AS_ENTROPY:
            raise Refused(UNKNOWN_FORM, form)
        reader = Reader(data[1:].contiguous().numpy().tobytes(), CODES_END_EARLY)
        codes = torch.tensor(_read_codes(reader, n, top), dtype=torch.int32, device=host.CPU)
    except Refused as refused:
        return None, 0, refused.problem
    return pack(codes, width), 1 + reader.at // 8, ""
