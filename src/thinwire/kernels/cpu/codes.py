"""Codes as bytes in Numba: packed in planes, or entropy-coded by rANS on eight states in turn.

Codes are packed in planes of 8, 4, 2 and 1 bits, so that every inner loop vectorises. A block's
codes pass through a uint16 scratch that stays in the first cache. Shifts are by constants, since
Numba widens them to 64 bits and only constants are narrowed again.

Numbers of a few bits are in words of 64 bits, lowest bits first. Nothing here checks bounds on its
own: code that writes has room for one more word; code that reads has zeros after the end
(`padded_words`), and checks that a bit is there before it uses it. An entropy-coded stream is read
from a copy with room for all words that a block can take; its end is checked after each block.
"""

from __future__ import annotations

import numpy as np
import torch

from thinwire.base import host
from thinwire.kernels import conventions
from thinwire.kernels.cpu.support import (
    Array,
    Number,
    array,
    kernel,
    parallel_for,
    parallel_for_pieces,
    trailing_zeros,
)
from thinwire.kernels.cpu.two_bits import (
    count_two_bits,
    decode_two_bits,
    encode_two_bits,
    is_fast,
    pack_two_bits,
    unpack_two_bits,
)
from thinwire.kernels.reference.codes import entropy_shape, entropy_shares

_U64 = np.uint64


@kernel
def width_of(length: Number) -> Number:
    """Returns the bits that a position in a group of this length needs."""
    width = np.int64(0)
    while (length - 1) >> width > 0:
        width += 1
    return width


@kernel
def put(words: Array, at: Number, value: Number, width: Number) -> Number:
    """Writes `width` < 64 bits at bit `at`; returns the bit after them."""
    shift = _U64(at & 63)
    words[at >> 6] |= _U64(value) << shift
    words[(at >> 6) + 1] |= (_U64(value) >> _U64(1)) >> (_U64(63) - shift)
    return at + width


@kernel
def peek(words: Array, at: Number) -> Number:
    """Returns the 64 bits from bit `at` on."""
    shift = _U64(at & 63)
    low = words[at >> 6] >> shift
    return low | (words[(at >> 6) + 1] << _U64(1)) << (_U64(63) - shift)


def padded_words(data: torch.Tensor) -> Array:
    """Returns the bytes as uint64 words, with zeros after them, since kernels read ahead."""
    words = np.zeros(data.numel() // 8 + 4, np.uint64)
    words.view(np.uint8)[: data.numel()] = array(data)
    return words


_BLOCK = conventions.BLOCK


@kernel
def _put_plane(codes: Array, p: Number, out: Array) -> None:
    """Packs the low p bits of each code; out has ceil(codes.size p / 8) bytes."""
    m = codes.size
    if p == 8:
        for j in range(m):
            out[j] = np.uint8(codes[j])
        return
    S = out.size
    if p == 4:
        whole = m - S
        low = codes[:S]
        high = codes[S:m]
        for j in range(whole):
            out[j] = np.uint8((low[j] & 15) | high[j] << 4)
        for j in range(whole, S):
            out[j] = np.uint8(low[j] & 15)
        return
    rows = 8 // p
    mask = np.uint8((1 << p) - 1)
    for j in range(S):
        out[j] = np.uint8(codes[j]) & mask
    for row in range(1, rows):
        piece = codes[min(m, row * S) : min(m, (row + 1) * S)]
        times = np.uint8(1 << (p * row))
        for j in range(piece.size):
            out[j] |= np.uint8(np.uint8(np.uint8(piece[j]) & mask) * times)


@kernel
def put_block(codes: Array, width: Number, out: Array) -> None:
    """Packs one block of at most 4096 uint16 codes, and may change them."""
    if width == 2 and codes.size == _BLOCK:
        pack_two_bits(codes, out)
        return
    at = 0
    left = width
    for p in (8, 8, 4, 2, 1):
        if left < p:
            continue
        size = (codes.size * p + 7) // 8
        _put_plane(codes, p, out[at : at + size])
        at += size
        left -= p
        if left == 0:
            return
        if p == 8:
            for j in range(codes.size):
                codes[j] >>= 8
        elif p == 4:
            for j in range(codes.size):
                codes[j] >>= 4
        else:
            for j in range(codes.size):
                codes[j] >>= 2


@kernel
def _or_plane(data: Array, p: Number, place: Number, codes: Array) -> None:
    m = codes.size
    times = np.uint16(1 << place)
    if p == 8:
        for j in range(m):
            codes[j] |= np.uint16(np.uint16(data[j]) * times)
        return
    S = data.size
    if p == 4:
        low = codes[:S]
        high = codes[S:m]
        for j in range(S):
            low[j] |= np.uint16(np.uint16(data[j] & 15) * times)
        for j in range(high.size):
            high[j] |= np.uint16(np.uint16(data[j] >> 4) * times)
        return
    rows = 8 // p
    mask = np.uint8((1 << p) - 1)
    for row in range(rows):
        piece = codes[min(m, row * S) : min(m, (row + 1) * S)]
        # A multiplication moves the wanted bits to the top of 16, where one shift fetches them.
        lift = np.uint16(1 << (8 - p * row))
        for j in range(piece.size):
            code = np.uint8(np.uint16(np.uint16(data[j]) * lift) >> 8) & mask
            piece[j] |= np.uint16(np.uint16(code) * times)


@kernel
def get_block(data: Array, width: Number, codes: Array) -> None:
    """Reads one block of at most 4096 codes into uint16."""
    if width == 8:
        for j in range(codes.size):
            codes[j] = data[j]
        return
    if width == 2 and codes.size == _BLOCK:
        unpack_two_bits(data, codes)
        return
    if width == 4:
        S = data.size
        low = codes[:S]
        high = codes[S : codes.size]
        for j in range(S):
            low[j] = data[j] & 15
        for j in range(high.size):
            high[j] = data[j] >> 4
        return
    codes[:] = 0
    at = 0
    place = 0
    left = width
    for p in (8, 8, 4, 2, 1):
        if left < p:
            continue
        size = (codes.size * p + 7) // 8
        _or_plane(data[at : at + size], p, place, codes)
        at += size
        place += p
        left -= p


@kernel
def _choose_row(data: Array, bit: Number, zero: Number, one: Number, out: Array) -> None:
    for j in range(out.size):
        out[j] = one if np.int32(data[j]) & bit else zero


@kernel
def choose(data: Array, zero: Number, one: Number, out: Array) -> None:
    """Writes `zero` or `one` for each code of a 1-bit block; byte j of S holds j, j + S, ..."""
    m, S = out.size, data.size
    for row in range(8):
        piece = out[min(m, row * S) : min(m, (row + 1) * S)]
        _choose_row(data, np.int32(1 << row), zero, one, piece)


@kernel
def block_bytes(m: Number, width: Number) -> Number:
    """Returns the bytes of a block of m codes."""
    size = 0
    left = width
    for p in (8, 8, 4, 2, 1):
        if left >= p:
            size += (m * p + 7) // 8
            left -= p
    return size


@kernel
def _pack(codes: Array, width: Number, out: Array) -> None:
    scratch = np.empty(_BLOCK, np.uint16)
    for first in range(0, codes.size, _BLOCK):
        piece = codes[first : first + _BLOCK]
        block = scratch[: piece.size]
        for j in range(piece.size):
            block[j] = np.uint16(piece[j])
        put_block(block, width, out[first // 8 * width :])


def pack(codes: torch.Tensor, width: int) -> torch.Tensor:
    """Agrees bit for bit with `reference.pack`."""
    out = host.empty(conventions.packed_bytes(codes.numel(), width), torch.uint8)
    _pack(array(codes), width, out.numpy())
    return out


@kernel
def _unpack(data: Array, width: Number, out: Array) -> None:
    scratch = np.empty(_BLOCK, np.uint16)
    for first in range(0, out.size, _BLOCK):
        piece = out[first : first + _BLOCK]
        block = scratch[: piece.size]
        at = first // 8 * width
        get_block(data[at : at + block_bytes(block.size, width)], width, block)
        for j in range(piece.size):
            piece[j] = block[j]


def unpack(data: torch.Tensor, n: int, width: int) -> torch.Tensor:
    """Agrees bit for bit with `reference.unpack`."""
    conventions.check_packed(data, n, width)
    out = host.empty(n, torch.int32)
    _unpack(array(data), width, out.numpy())
    return out


@kernel
def _largest(data: Array, n: Number, width: Number) -> Number:
    scratch = np.empty(_BLOCK, np.uint16)
    largest = np.uint16(0)
    for first in range(0, n, _BLOCK):
        block = scratch[: min(_BLOCK, n - first)]
        at = first // 8 * width
        get_block(data[at : at + block_bytes(block.size, width)], width, block)
        for j in range(block.size):
            largest = max(largest, block[j])
    return np.int64(largest)


@kernel
def padding_set(data: Array, n: Number, width: Number) -> Number:
    """Returns whether a padding bit after n codes is set."""
    m = n % _BLOCK
    at = n // _BLOCK * _BLOCK // 8 * width
    left = width
    for p in (8, 8, 4, 2, 1):
        if left < p:
            continue
        size = (m * p + 7) // 8
        plane = data[at : at + size]
        for spare in range(m, size * (8 // p)):
            if plane[spare % size] >> (spare // size * p) & ((1 << p) - 1):
                return True
        at += size
        left -= p
    return False


@kernel
def largest_packed(data: Array, n: Number, width: Number) -> Number:
    """Returns the largest of n codes, -1 where a padding bit is set."""
    return -1 if padding_set(data, n, width) else _largest(data, n, width)


def largest_code(data: torch.Tensor, n: int, width: int) -> int:
    """Agrees with `reference.largest_code`."""
    conventions.check_packed(data, n, width)
    return int(largest_packed(array(data), n, width))


_STATE = conventions.STATE
_STATE_BYTES = conventions.STATE_BYTES
_SEGMENT = conventions.SEGMENT
_MOST_TABLE = 4096
"""More bytes than any table has: 256 codes of at most 33 + 19 bits."""


@kernel
def _histogram(packed: Array, width: Number, low: Number, high: Number, counts: Array) -> None:
    # Rows of counters take turns, since adding to the same counter again waits for the last time.
    scratch = np.empty(_BLOCK, np.uint16)
    step = counts.shape[0] - 1
    for first in range(low, high, _BLOCK):
        block = scratch[: min(_BLOCK, high - first)]
        at = first // 8 * width
        get_block(packed[at : at + block_bytes(block.size, width)], width, block)
        for j in range(block.size):
            counts[j & step, block[j]] += 1


@kernel
def _encode(
    packed: Array, n: Number, width: Number, shares: Array, R: Number, x: Array, words: Array
) -> Number:  # fmt: skip
    """Fills `words` from its end, at most one a code; returns where they begin."""
    M = np.int64(1) << R
    limit = shares << (40 - R)
    inverse = np.empty(shares.size, np.float64)
    below = np.zeros(shares.size, np.int64)
    for i in range(shares.size):
        inverse[i] = 1.0 / max(shares[i], 1)
        if i > 0:
            below[i] = below[i - 1] + shares[i - 1]
    rest = M - shares
    scratch = np.empty(_BLOCK, np.uint16)
    step = x.size - 1
    at = np.int64(words.size)
    for first in range((n - 1) // _BLOCK * _BLOCK, -1, -_BLOCK):
        block = scratch[: min(_BLOCK, n - first)]
        begin = first // 8 * width
        get_block(packed[begin : begin + block_bytes(block.size, width)], width, block)
        for j in range(block.size - 1, -1, -1):
            code = block[j]
            state = x[j & step]
            words[at - 1] = np.uint16(state)
            emit = np.int64(state >= limit[code])
            at -= emit
            state >>= emit << 4
            # Below 2**40 the half keeps the float64 product off the whole numbers: q is exact.
            q = np.int64((np.float64(state) + 0.5) * inverse[code])
            x[j & step] = state + q * rest[code] + below[code]
    return at


@kernel
def _write_table(shares: Array, used: Array, words: Array) -> Number:
    at = put(words, np.int64(0), used.size - 1, 8)
    before = np.int64(-1)
    for m in range(used.size):
        gap = used[m] - before
        before = used[m]
        j = np.int64(0)
        while gap >> (j + 1):
            j += 1
        at = put(words, at, (1 << j) - 1, j + 1)
        at = put(words, at, gap & ((1 << j) - 1), j)
        if m < used.size - 1:
            f = shares[used[m]]
            e = np.int64(0)
            while f >> (e + 1):
                e += 1
            at = put(words, at, e, 4)
            at = put(words, at, f & ((1 << e) - 1), e)
    return (at + 7) >> 3


def _entropy_coded(packed: Array, n: int, width: int) -> list[Array] | None:
    """Returns table, sizes and segments, or None where they are not shorter than `packed`."""
    R, lanes = entropy_shape(n)
    counted: list[Array] = []

    def count(low: int, high: int) -> None:
        counts = np.zeros((4 if width <= 8 else 1, 1 << width), np.int64)
        whole = low + (high - low) // _BLOCK * _BLOCK if width == 2 else low
        count_two_bits(packed[low // 4 : whole // 4], counts[0])
        _histogram(packed, width, whole, high, counts)
        counted.append(counts.sum(0))

    parallel_for(n, count)
    total = np.sum(counted, 0)
    used = np.flatnonzero(total)
    if not 0 < used.size <= 1 << R // 2:
        return None
    shares = np.zeros_like(total)
    shares[used] = entropy_shares(total[used].tolist(), R)
    # A code takes at most 2**-7 bits less than its share gives, so a hopeless stream is not tried.
    if (total[used] * (R - np.log2(shares[used]) - 2**-7)).sum() > 8 * packed.size:
        return None
    table = np.zeros(_MOST_TABLE // 8, np.uint64)
    head = table.view(np.uint8)[: _write_table(shares, used, table)]
    segments: list[list[Array]] = [[] for _ in range(0, n, _SEGMENT)]

    def encode(first: int, last: int) -> None:
        for s in range(first, last):
            own = packed[s * _SEGMENT // 8 * width : (s + 1) * _SEGMENT // 8 * width]
            size = min(_SEGMENT, n - s * _SEGMENT)
            words = np.empty(size + 1, np.uint16)
            states = np.full(lanes, _STATE, np.int64)
            # The last codes first: those of a block that is not whole, or all.
            whole = size // _BLOCK * _BLOCK if is_fast(width, lanes) else 0
            at = _encode(own[whole // 4 :], size - whole, width, shares, R, states, words)
            at = encode_two_bits(own[: whole // 4], shares, R, states, words, at) if whole else at
            tails = states.view(np.uint8).reshape(lanes, 8)[:, :_STATE_BYTES]
            segments[s] = [tails.ravel(), words[at:].view(np.uint8).copy()]

    parallel_for_pieces(n, len(segments), encode)
    sizes = np.array([sum(part.size for part in parts) for parts in segments[:-1]], "<u4")
    coded = [head, sizes.view(np.uint8), *(part for parts in segments for part in parts)]
    return coded if sum(part.size for part in coded) < packed.size else None


def encode_codes(packed: torch.Tensor, n: int, width: int) -> torch.Tensor:
    """Agrees bit for bit with `reference.encode_codes`."""
    conventions.check_packed(packed, n, width)
    given = array(packed)
    coded = _entropy_coded(given, n, width)
    form = conventions.AS_PACKED if coded is None else conventions.AS_ENTROPY
    sections = [np.array([form], np.uint8), *([given] if coded is None else coded)]
    return torch.from_numpy(np.concatenate(sections))


_FINE = conventions.FINE
_PADDING = conventions.PADDING
_ENDS_EARLY = conventions.CODES_END_EARLY
_TOO_MANY = conventions.TOO_MANY_CODES
_TABLE_ABOVE = conventions.TABLE_ABOVE
_SHARES_ABOVE = conventions.SHARES_ABOVE
_STATE_OUTSIDE = conventions.STATE_OUTSIDE
_UNFINISHED = conventions.UNFINISHED
_WORDS_LEFT = conventions.WORDS_LEFT


@kernel
def _read_table(
    words: Array, size: Number, top: Number, R: Number, codes: Array, shares: Array
) -> Number:
    """Reads a table; returns status and two numbers, how many codes it has and its bytes."""
    end = 8 * size
    if end < 8:
        return _ENDS_EARLY, 0, 0, 0, 0
    m = np.int64(peek(words, 0) & np.uint64(0xFF)) + 1
    if m > 1 << (R >> 1):
        return _TOO_MANY, m, 1 << (R >> 1), 0, 0
    at = np.int64(8)
    total = np.int64(0)
    code = np.int64(-1)
    for i in range(m):
        word = peek(words, at)
        j = np.int64(trailing_zeros(~word))
        if j > 16:
            return _TABLE_ABOVE, top, 0, 0, 0
        at += j + 1
        if at + j > end:
            return _ENDS_EARLY, 0, 0, 0, 0
        low = np.int64(word >> np.uint64(j + 1))
        code += (1 << j) + (low & ((1 << j) - 1))
        at += j
        if code > top:
            return _TABLE_ABOVE, top, 0, 0, 0
        f = (1 << R) - total
        if i < m - 1:
            if at + 4 > end:
                return _ENDS_EARLY, 0, 0, 0, 0
            word = peek(words, at)
            e = np.int64(word & np.uint64(15))
            at += 4 + e
            if at > end:
                return _ENDS_EARLY, 0, 0, 0, 0
            f = (1 << e) + (np.int64(word >> np.uint64(4)) & ((1 << e) - 1))
        total += f
        if total > (1 << R) - (i < m - 1):
            return _SHARES_ABOVE, 1 << R, 0, 0, 0
        codes[i] = code
        shares[i] = f
    if at & 7 and peek(words, at) & ((np.uint64(1) << np.uint64(8 - (at & 7))) - np.uint64(1)):
        return _PADDING, 0, 0, 0, 0
    return _FINE, 0, 0, m, (at + 7) >> 3


@kernel
def _own(shares: Array, owner: Array) -> None:
    at = 0
    for i in range(shares.size):
        owner[at : at + shares[i]] = i
        at += shares[i]


@kernel
def _decode(
    words: Array, there: Number, n: Number, width: Number, codes: Array, shares: Array,
    owner: Array, R: Number, x: Array, out: Array,
) -> Number:  # fmt: skip
    """Decodes n codes into packed `out`; returns status and the words used."""
    M = np.int64(1) << R
    below = np.zeros(shares.size, np.int64)
    for i in range(1, shares.size):
        below[i] = below[i - 1] + shares[i - 1]
    scratch = np.empty(_BLOCK, np.uint16)
    step = x.size - 1
    at = np.int64(0)
    for first in range(0, n, _BLOCK):
        block = scratch[: min(_BLOCK, n - first)]
        for j in range(block.size):
            state = x[j & step]
            slot = state & (M - 1)
            i = owner[slot]
            block[j] = codes[i]
            state = shares[i] * (state >> R) + slot - below[i]
            low = np.int64(state < _STATE)
            state = state << (low << 4) | np.int64(words[at]) * low
            at += low
            x[j & step] = state
        if at > there:
            return _ENDS_EARLY, 0
        begin = first // 8 * width
        put_block(block, width, out[begin : begin + block_bytes(block.size, width)])
    for lane in range(x.size):
        if x[lane] != _STATE:
            return _UNFINISHED, 0
    return _FINE, at


class _Book:
    """A table of codes and shares, with which segments are read."""

    def __init__(self, codes: Array, shares: Array, R: int, lanes: int) -> None:
        self.codes, self.shares, self.R, self.lanes = codes, shares, R, lanes
        self.owner = np.empty(1 << R, np.uint8)
        _own(shares, self.owner)

    def read(self, data: Array, n: int, width: int, out: Array) -> tuple[int, int]:
        """Decodes a segment of n codes; returns status and the bytes used."""
        head = self.lanes * _STATE_BYTES
        if head > data.size:
            return _ENDS_EARLY, 0
        x = np.zeros(self.lanes, np.int64)
        x.view(np.uint8).reshape(-1, 8)[:, :_STATE_BYTES] = data[:head].reshape(self.lanes, -1)
        if x.min() < _STATE or x.max() >= _STATE << 16:
            return _STATE_OUTSIDE, 0
        # A code takes at most one word, so a block may read as many words past the end.
        there = min((data.size - head) // 2, n)
        words = np.zeros(there + _BLOCK + 1, np.uint16)
        words.view(np.uint8)[: 2 * there] = data[head : head + 2 * there]
        table = self.codes, self.shares, self.owner, self.R
        whole = used = 0
        if is_fast(width, self.lanes) and self.codes.max() < 4:
            shares = np.zeros(4, np.int64)
            shares[self.codes] = self.shares
            whole = n // _BLOCK * _BLOCK
            used = decode_two_bits(words, there, shares, self.R, x, out[: whole // 4])
            if used > there:
                return _ENDS_EARLY, 0
        rest = words[used:], there - used, n - whole, width
        status, more = _decode(*rest, *table, x, out[whole // 4 :])
        return status, head + 2 * (used + more)


def _read_entropy(
    data: Array, n: int, width: int, top: int
) -> tuple[tuple[int, int, int], torch.Tensor, int]:
    R, lanes = entropy_shape(n)
    nothing = host.empty(0, torch.uint8)
    codes, shares = np.empty(256, np.uint16), np.empty(256, np.int64)
    head = torch.from_numpy(data[:_MOST_TABLE])
    status, a, b, m, size = _read_table(padded_words(head), len(head), top, R, codes, shares)
    if status != _FINE:
        return (status, a, b), nothing, 0
    segments = max(1, -(-n // _SEGMENT))
    begin = size + 4 * (segments - 1)
    sizes = data[size:begin].copy()
    if begin > data.size:
        return (_ENDS_EARLY, 0, 0), nothing, 0
    edges = begin + np.concatenate([[0], np.cumsum(sizes.view("<u4"), dtype=np.int64)])
    if edges[-1] > data.size:
        return (_ENDS_EARLY, 0, 0), nothing, 0
    out = host.empty(conventions.packed_bytes(n, width), torch.uint8)
    book = _Book(codes[:m], shares[:m], R, lanes)
    packed, ended = out.numpy(), [(_FINE, 0)] * segments

    def read(first: int, last: int) -> None:
        for s in range(first, last):
            own = data[edges[s] : edges[s + 1] if s + 1 < segments else data.size]
            place = packed[s * _SEGMENT // 8 * width : (s + 1) * _SEGMENT // 8 * width]
            ended[s] = book.read(own, min(_SEGMENT, n - s * _SEGMENT), width, place)

    parallel_for_pieces(max(n, 1), segments, read)
    for s, (status, used) in enumerate(ended):
        if status != _FINE:
            return (status, 0, 0), nothing, 0
        if s + 1 < segments and used != edges[s + 1] - edges[s]:
            return (_WORDS_LEFT, s, 0), nothing, 0
    return (_FINE, 0, 0), out, int(edges[-1]) + ended[-1][1]


def decode_codes(
    data: torch.Tensor, n: int, width: int, top: int
) -> tuple[torch.Tensor | None, int, str]:
    """Agrees with `reference.decode_codes`, problems included."""
    conventions.check_typed(data, torch.uint8)
    size, form = conventions.packed_bytes(n, width), int(data[0]) if data.numel() else None
    if form is None or (form == conventions.AS_PACKED and data.numel() <= size):
        return None, 0, conventions.explain(_ENDS_EARLY, 0, 0)
    if form == conventions.AS_ENTROPY:
        why, packed, used = _read_entropy(array(data)[1:], n, width, top)
    elif form == conventions.AS_PACKED:
        packed, used, why = data[1 : 1 + size], size, (_FINE, 0, 0)
        largest = largest_code(packed, n, width)
        if largest < 0:
            why = conventions.CODE_PADDING, 0, 0
        elif largest > top:
            why = conventions.CODE_ABOVE, largest, top
    else:
        why, packed, used = (conventions.UNKNOWN_FORM, form, 0), data, 0
    if why[0] != _FINE:
        return None, 0, conventions.explain(*map(int, why))
    return packed, 1 + int(used), ""
