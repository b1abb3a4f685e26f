"""The Numba decoder of the index codec in `thinwire.kernels.reference`: same results and errors.

First come functions for one bitmap, group of fixed width or Golomb-Rice stream, then those for
domains and for whole sections. Most return a status with its two numbers, and the bit after what
they have read. Nothing here checks bounds on its own: the functions read 64-bit words that end in
zeros, and check that a bit is there before they use it.

Several threads read the pieces of long streams, two at a time each, as if every piece were the
first of its domain; the position before a piece is added later. If anything is wrong, everything is
read again in order, so that the error returned is the one at the first wrong bit.
"""

from __future__ import annotations

import numpy as np
import torch

from thinwire.base import host
from thinwire.kernels import conventions
from thinwire.kernels.conventions import check_counts, check_domains, check_typed
from thinwire.kernels.cpu.codes import padded_words, peek, width_of
from thinwire.kernels.cpu.support import (
    Array,
    Number,
    array,
    inlined,
    kernel,
    parallel_for_pieces,
    trailing_zeros,
    word_at,
)

_FINE = conventions.FINE
_ENDS_EARLY = conventions.ENDS_EARLY
_WRONG_ONES = conventions.WRONG_ONES
_OUTSIDE = conventions.OUTSIDE
_GAP_OUTSIDE = conventions.GAP_OUTSIDE
_NOT_ASCENDING = conventions.NOT_ASCENDING
_PADDING = conventions.PADDING
_PIECE_LEFT = conventions.PIECE_LEFT

_HELD = 57
"""The minimum number of bits that a 64-bit load at a bit's byte yields, from that bit on."""

_U64 = np.uint64
_TOP = np.uint64(1 << 63)


@kernel
def _ones(word: Number) -> Number:
    x = word - (word >> _U64(1) & _U64(0x5555555555555555))
    x = (x & _U64(0x3333333333333333)) + (x >> _U64(2) & _U64(0x3333333333333333))
    x = x + (x >> _U64(4)) & _U64(0x0F0F0F0F0F0F0F0F)
    return np.int64(x * _U64(0x0101010101010101) >> _U64(56))


@kernel
def read_bitmap(words: Array, at: Number, end: Number, length: Number, out: Array) -> Number:
    """Reads a bitmap of a domain."""
    if length > end - at:
        return _ENDS_EARLY, 0, 0, 0
    ones = 0
    for p in range(0, length, 64):
        word = peek(words, at + p)
        if length - p < 64:
            word &= (_U64(1) << _U64(length - p)) - _U64(1)
        ones += _ones(word)
    if ones != out.size:
        return _WRONG_ONES, ones, out.size, 0
    m = 0
    for p in range(0, length, 64):
        word = peek(words, at + p)
        if length - p < 64:
            word &= (_U64(1) << _U64(length - p)) - _U64(1)
        while word:
            out[m] = p + np.int64(trailing_zeros(word))
            m += 1
            word &= word - _U64(1)
    return _FINE, 0, 0, at + length


@kernel
def read_fixed(words: Array, at: Number, length: Number, out: Array) -> Number:
    """Reads the positions of one group, whose bits are known to be there."""
    width = width_of(length)
    mask = (_U64(1) << _U64(width)) - _U64(1)
    before = np.int64(-1)
    for m in range(out.size):
        p = np.int64(peek(words, at) & mask)
        at += width
        if p >= length:
            return _OUTSIDE, p, length, 0
        if p <= before:
            return _NOT_ASCENDING, 0, 0, 0
        before = p
        out[m] = p
    return _FINE, 0, 0, at


@inlined
def _two(base: Number, at: Number, p: Number, b: Number, mask: Number) -> Number:
    """Reads two Golomb-Rice-coded positions from the 64-bit word at bit `at`.

    Returns the first, the second, how many ones came before them, and the bit after. With too many
    ones the word does not hold both, and the positions are wrong.
    """
    word = word_at(base + (at >> 3)) >> _U64(at & 7)
    ones = _U64(trailing_zeros(~word | _TOP))
    word = word >> ones >> _U64(1)
    first = p + 1 + np.int64(ones << b | word & mask)
    word >>= b
    more = _U64(trailing_zeros(~word))
    word = word >> more >> _U64(1)
    second = first + 1 + np.int64(more << b | word & mask)
    both = np.int64(ones + more)
    return first, second, both, at + both + 2 + 2 * np.int64(b)


@kernel
def _read_short(
    words: Array, at: Number, end: Number, length: Number, b: Number, p: Number, out: Array
) -> Number:
    """Reads positions as long as one word holds the next two and nothing is wrong.

    Returns the number of positions read, the last position, and the bit after them.
    """
    base, b, mask = words.ctypes.data, _U64(b), (_U64(1) << _U64(b)) - _U64(1)
    most = _HELD - 2 - 2 * np.int64(b)
    m = np.int64(0)
    while m + 1 < out.size and at + 64 <= end:
        first, second, ones, after = _two(base, at, p, b, mask)
        if (ones > most) | (second >= length):
            break
        out[m], out[m + 1] = first, second
        m, p, at = m + 2, second, after
    return m, p, at


@kernel
def read_both(
    one: Array, other: Array, at: Array, ends: Array, length: Number, b: Array, before: Array,
    out: Array, others: Array,
) -> Number:  # fmt: skip
    """Reads equally many positions of two streams, as long as nothing is wrong.

    A processor knows where a position ends only after it has read it. Instead of waiting, it reads
    the other stream.

    Returns the number read per stream. `at` then holds each stream's next bit, and `before` its
    last position.
    """
    x, y = one.ctypes.data, other.ctypes.data
    b_x, b_y = _U64(b[0]), _U64(b[1])
    mask_x, mask_y = (_U64(1) << b_x) - _U64(1), (_U64(1) << b_y) - _U64(1)
    most_x, most_y = _HELD - 2 - 2 * b[0], _HELD - 2 - 2 * b[1]
    at_x, at_y, p, q = at[0], at[1], before[0], before[1]
    m = np.int64(0)
    while m + 1 < min(out.size, others.size) and at_x + 64 <= ends[0] and at_y + 64 <= ends[1]:
        first_x, second_x, ones_x, after_x = _two(x, at_x, p, b_x, mask_x)
        first_y, second_y, ones_y, after_y = _two(y, at_y, q, b_y, mask_y)
        if (ones_x > most_x) | (second_x >= length) | (ones_y > most_y) | (second_y >= length):
            break
        out[m], out[m + 1] = first_x, second_x
        others[m], others[m + 1] = first_y, second_y
        m, p, q, at_x, at_y = m + 2, second_x, second_y, after_x, after_y
    at[0], at[1], before[0], before[1] = at_x, at_y, p, q
    return m


@kernel
def read_rice(
    words: Array, at: Number, end: Number, length: Number, b: Number, before: Number, out: Array
) -> Number:
    """Reads Golomb-Rice-coded positions in a domain; the first gap is counted from `before`."""
    p = np.int64(before)
    mask = (_U64(1) << _U64(b)) - _U64(1)
    most = length >> b
    done, p, at = _read_short(words, at, end, length, b, p, out)
    for m in range(done, out.size):
        word = peek(words, at)
        ones = np.int64(trailing_zeros(~word))
        held = ones
        while held == 64 and ones <= most:
            word = peek(words, at + ones)
            held = np.int64(trailing_zeros(~word))
            ones += held
        if ones > most:
            # Ones behind the end, which belong to the next piece, may have been counted.
            status = _GAP_OUTSIDE if at + most < end else _ENDS_EARLY
            return status, length if status == _GAP_OUTSIDE else 0, 0, 0
        at += ones + 1
        if at + b > end:
            return _ENDS_EARLY, 0, 0, 0
        low = word >> _U64(held) >> _U64(1) if held + b < 64 else peek(words, at)
        p += 1 + (ones << b) + np.int64(low & mask)
        at += b
        if p >= length:
            return _OUTSIDE, p, length, 0
        out[m] = p
    return _FINE, 0, 0, at


@kernel
def read_piece(
    words: Array, at: Number, end: Number, length: Number, b: Number, before: Number, out: Array
) -> Number:
    """Reads a piece of a long stream, which must end at `end`; returns only status and numbers."""
    status, x, y, at = read_rice(words, at, end, length, b, before, out)
    if status != _FINE:
        return status, x, y
    if at & 7 and peek(words, at) & ((_U64(1) << _U64(8 - (at & 7))) - _U64(1)):
        return _PADDING, 0, 0
    return (_FINE if (at + 7) >> 3 << 3 == end else _PIECE_LEFT), 0, 0


@kernel
def read_pieces_both(
    one: Array, other: Array, at: Array, ends: Array, length: Number, b: Array, before: Array,
    out: Array, others: Array,
) -> Number:  # fmt: skip
    """Reads a piece of each of two streams; returns whether both are valid."""
    m = read_both(one, other, at, ends, length, b, before, out, others)
    first, _, _ = read_piece(one, at[0], ends[0], length, b[0], before[0], out[m:])
    second, _, _ = read_piece(other, at[1], ends[1], length, b[1], before[1], others[m:])
    return first == _FINE and second == _FINE


# Numba freezes module globals into the compiled code, so these names cost nothing.
_ALL_OR_NONE = conventions.ALL_OR_NONE
_BITMAP = conventions.BITMAP
_FIXED = conventions.FIXED
_RICE = conventions.RICE
_RICE_PIECES = conventions.RICE_PIECES
_UNKNOWN_CODE = conventions.UNKNOWN_CODE
_UNUSED_BITS = conventions.UNUSED_BITS
_NOT_ALL_OR_NONE = conventions.NOT_ALL_OR_NONE
_WRONG_CHUNK = conventions.WRONG_CHUNK
_PIECE = conventions.PIECE
_LONG_PIECE = conventions.LONG_PIECE


@kernel
def add(index: Array, base: Number) -> None:
    """Adds `base` to all indices."""
    # By hand: Numba cannot add a number to an unsigned array in place.
    if base:
        for j in range(index.size):
            index[j] += base


@kernel
def outside(index: Array, low: Number, high: Number) -> Number:
    """Returns the offset of the first of the ascending indices outside [low, high), or -1."""
    if index.size and (index[0] < low or index[-1] >= high):
        for j in range(index.size):
            if not low <= index[j] < high:
                return j
    return -1


@kernel
def _read_long(
    words: Array, at: Number, end: Number, length: Number, b: Number, s: Number, first: Number,
    defer: Number, pieces: Array, size: Number, room: Array,
) -> Number:  # fmt: skip
    """Reads a Golomb-Rice stream in pieces of `size`, in order; `defer` only records the pieces.

    Returns the status, its two numbers, the bit after the stream, and the recorded pieces' count.
    """
    many = (room.size + size - 1) // size
    if 32 * many > end - at:
        return _ENDS_EARLY, 0, 0, 0, 0
    place = at + 32 * many
    total = np.int64(0)
    for q in range(many):
        total += 8 * np.int64(peek(words, at + 32 * q) & _U64(0xFFFFFFFF))
    if total > end - place:
        return _ENDS_EARLY, 0, 0, 0, 0
    before = np.int64(-1)
    for q in range(many):
        upto = place + 8 * np.int64(peek(words, at + 32 * q) & _U64(0xFFFFFFFF))
        low, high = q * size, min(room.size, (q + 1) * size)
        if defer:
            pieces[q, 0], pieces[q, 1] = place, upto
            pieces[q, 2], pieces[q, 3] = first + low, first + high
            pieces[q, 4], pieces[q, 5] = b, s
        else:
            own = room[low:high]
            status, x, y = read_piece(words, place, upto, length, b, before, own)
            if status != _FINE:
                return status, q if status == _PIECE_LEFT else x, y, 0, 0
            before = own[-1]
        place = upto
    return _FINE, 0, 0, place, many if defer else 0


@kernel
def _read_long_both(
    words: Array, at: Array, ends: Array, length: Number, b: Array, out: Array
) -> Number:
    """Reads a long stream of each of two sections, a piece of both at a time.

    Returns how many positions of each were read: all, or 0 if anything is wrong.
    """
    k = out.shape[1]
    many = (k + _PIECE - 1) // _PIECE
    place, upto, before = at + 32 * many, np.empty(2, np.int64), np.full(2, -1)
    if place[0] > ends[0] or place[1] > ends[1]:
        return 0
    for q in range(many):
        low, high = q * _PIECE, min(k, (q + 1) * _PIECE)
        for i in range(2):
            upto[i] = place[i] + 8 * np.int64(peek(words[i], at[i] + 32 * q) & _U64(0xFFFFFFFF))
            if upto[i] > ends[i]:
                return 0
        rooms = out[0, low:high], out[1, low:high]
        if not read_pieces_both(words[0], words[1], place, upto, length, b, before, *rooms):
            return 0
        for i in range(2):
            place[i], before[i] = upto[i], out[i, high - 1]
    at[:] = place
    return k


@kernel
def _read_groups(
    words: Array, at: Number, counts: Array, starts: Array, begin: Number, end: Number,
    room: Array,
) -> Number:  # fmt: skip
    """Reads the fixed-width positions of a domain's groups, whose bits are known to be there."""
    upto = 0
    for c in range(begin, end):
        inside = room[upto : upto + counts[c]]
        upto += counts[c]
        status, a, b, at = read_fixed(words, at, starts[c + 1] - starts[c], inside)
        if status != _FINE:
            return status, a, b, 0
        add(inside, starts[c] - starts[begin])
    return _FINE, 0, 0, at


@kernel
def _read_domain(
    words: Array, at: Number, end: Number, counts: Array, starts: Array, begin: Number, g: Number,
    s: Number, tag: Number, defer: Number, pieces: Array, first: Number, had: Number, p: Number,
    room: Array,
) -> Number:  # fmt: skip
    """Reads domain s, of groups begin to g - 1, whose tag and first `had` positions are read.

    Returns the status, its two numbers, the bit after the domain, and the recorded pieces' count.
    """
    low, length, code, b, more = starts[begin], starts[g] - starts[begin], tag & 7, tag >> 3, 0
    status, x, y = np.int64(_FINE), np.int64(0), np.int64(0)
    if code > _RICE_PIECES:
        return _UNKNOWN_CODE, code, 0, 0, 0
    if code < _RICE and b:
        return _UNUSED_BITS, tag, 0, 0, 0
    if code == _ALL_OR_NONE:
        if room.size and room.size != length:
            return _NOT_ALL_OR_NONE, room.size, length, 0, 0
        for j in range(room.size):
            room[j] = j
    elif code == _BITMAP:
        status, x, y, at = read_bitmap(words, at, end, length, room)
    elif code == _FIXED:
        fixed = 0
        for c in range(begin, g):
            fixed += counts[c] * width_of(starts[c + 1] - starts[c])
        if fixed > end - at:
            return _ENDS_EARLY, 0, 0, 0, 0
        status, x, y, at = _read_groups(words, at, counts, starts, begin, g, room)
    elif code == _RICE and room.size <= _LONG_PIECE:
        status, x, y, at = read_rice(words, at, end, length, b, p, room[had:])
    elif not had:
        size = _PIECE if code == _RICE_PIECES else _LONG_PIECE
        given = end, length, b, s, first, defer, pieces, size, room
        status, x, y, at, more = _read_long(words, at, *given)
        if defer and status == _FINE:
            return status, x, y, at, more
    if status != _FINE:
        return status, x, y, 0, 0
    add(room, low)
    if at & 7:
        if peek(words, at) & ((_U64(1) << _U64(8 - (at & 7))) - _U64(1)):
            return _PADDING, 0, 0, 0, 0
        at = (at + 7) >> 3 << 3
    upto = 0
    for c in range(begin, g):
        inside = room[upto : upto + counts[c]]
        j = outside(inside, starts[c], starts[c + 1])
        if j >= 0:
            return _WRONG_CHUNK, inside[j] - low, 0, 0, 0
        upto += counts[c]
    return _FINE, 0, 0, at, more


@kernel
def read_index(
    words: Array, sizes: Array, counts: Array, starts: Array, domains: Array, defer: Number,
    pieces: Array, out: Array, used: Array,
) -> Number:  # fmt: skip
    """Reads index sections of the same shape, domain by domain; two sections are interleaved.

    With `defer`, which is for one section alone, Golomb-Rice streams of several pieces are not
    read, but recorded. A row of `pieces` has the bits where a piece begins and ends, the range of
    its indices, its parameter and its domain.

    Args:
        words: (L, w), a section in each row, and zeros after it.
        sizes: (L,), the size of each section in bytes.
        counts: (G,), how many indices each group has.
        starts: (G + 1,), the group boundaries.
        domains: (S + 1,), the boundaries of the runs of groups that are coded together.
        defer: whether long streams are only recorded in `pieces`.
        pieces: receives a row for each deferred piece.
        out: (L, n), receives the indices.
        used: (L,), receives the number of bytes that were read.

    Returns:
        The status with its two numbers, of the first problem if any, and how many pieces were
        recorded.
    """
    many, ends, done, g, left = sizes.size, 8 * sizes, 0, 0, 0
    at, tags, before = np.zeros(many, np.int64), np.empty(many, np.int64), np.empty(many, np.int64)
    for s in range(domains.size - 1):
        first, begin, had = done, g, np.int64(0)
        while g < counts.size and starts[g + 1] <= domains[s + 1]:
            done += counts[g]
            g += 1
        for i in range(many):
            if at[i] >= ends[i]:
                return _ENDS_EARLY, 0, 0, 0
            tags[i], before[i] = np.int64(peek(words[i], at[i]) & _U64(0xFF)), -1
            at[i] += 8
        if many == 2 and tags[0] & 7 == tags[1] & 7:
            length, b, rooms = domains[s + 1] - domains[s], tags >> 3, out[:, first:done]
            if tags[0] & 7 == _RICE and done - first <= _LONG_PIECE:
                given = words[0], words[1], at, ends, length, b, before
                had = read_both(*given, rooms[0], rooms[1])
            elif tags[0] & 7 == _RICE_PIECES:
                had = _read_long_both(words, at, ends, length, b, rooms)
        for i in range(many):
            room, noted = out[i, first:done], pieces[left:]
            shape = counts, starts, begin, g, s, tags[i], defer, noted, first, had, before[i]
            status, x, y, at[i], more = _read_domain(words[i], at[i], ends[i], *shape, room)
            if status != _FINE:
                return status, x, y, 0
            left += more
    used[:] = at >> 3
    return _FINE, 0, 0, left


@kernel
def _read_pieces(
    words: Array, domains: Array, pieces: Array, first: Number, last: Number, out: Array,
    fine: Array,
) -> None:  # fmt: skip
    at, ends, b = np.empty(2, np.int64), np.empty(2, np.int64), np.empty(2, np.int64)
    before = np.empty(2, np.int64)
    for p in range(first, last, 2):
        low, high, s = pieces[p, 2], pieces[p, 3], pieces[p, 5]
        length = domains[s + 1] - domains[s]
        if p + 1 < last and pieces[p + 1, 5] == s:
            for i in range(2):
                at[i], ends[i], b[i] = pieces[p + i, 0], pieces[p + i, 1], pieces[p + i, 4]
                before[i] = -1
            rooms = out[low:high], out[high : pieces[p + 1, 3]]
            both = read_pieces_both(words, words, at, ends, length, b, before, *rooms)
            fine[p] = fine[p + 1] = both
            continue
        for q in range(p, min(p + 2, last)):
            at_q, end, low, high, b_q, s = pieces[q]
            length = domains[s + 1] - domains[s]
            status, _, _ = read_piece(words, at_q, end, length, b_q, np.int64(-1), out[low:high])
            fine[q] = status == _FINE


@kernel
def _find_bases(domains: Array, pieces: Array, out: Array, bases: Array) -> Number:
    """Finds the base of each piece's positions; returns whether all stay inside their domain."""
    inside = True
    for p in range(bases.size):
        s = pieces[p, 5]
        if p == 0 or pieces[p - 1, 5] != s:
            bases[p] = domains[s]
        else:
            bases[p] = bases[p - 1] + out[pieces[p - 1, 3] - 1] + 1
        inside &= bases[p] + out[pieces[p, 3] - 1] < domains[s + 1]
    return inside


@kernel
def _add_bases(pieces: Array, bases: Array, first: Number, last: Number, out: Array) -> None:
    for p in range(first, last):
        add(out[pieces[p, 2] : pieces[p, 3]], bases[p])


@kernel
def _all_inside(counts: Array, starts: Array, out: Array) -> Number:
    upto = 0
    for c in range(counts.size):
        if outside(out[upto : upto + counts[c]], starts[c], starts[c + 1]) >= 0:
            return False
        upto += counts[c]
    return True


def read_side_by_side(
    words: Array, size: int, counts: Array, starts: Array, domains: Array, out: Array
) -> int:
    """Reads a section with several threads; returns the bytes read, or -1 if it is invalid."""
    pieces = np.empty((out.size // _PIECE + domains.size, 6), np.int64)
    given = words[None], np.array([size]), counts, starts, domains
    used = np.empty(1, np.int64)
    status, _, _, left = read_index(*given, True, pieces, out[None], used)
    if status != _FINE:
        return -1
    fine, bases = np.empty(left, np.bool_), np.empty(left, np.int64)
    parallel_for_pieces(
        out.size, left, lambda i, j: _read_pieces(words, domains, pieces, i, j, out, fine)
    )
    if not fine.all() or not _find_bases(domains, pieces, out, bases):
        return -1
    parallel_for_pieces(out.size, left, lambda i, j: _add_bases(pieces, bases, i, j, out))
    return int(used[0]) if _all_inside(counts, starts, out) else -1


def decode_index(
    data: torch.Tensor,
    counts: torch.Tensor,
    starts: torch.Tensor,
    domains: torch.Tensor | None = None,
) -> tuple[torch.Tensor | None, int, str]:
    """Agrees bit for bit with `reference.decode_index`, problems included."""
    check_counts(counts, starts)
    check_domains(domains, starts)
    check_typed(data, torch.uint8)
    cut = array(counts), array(starts), array(starts if domains is None else domains)
    out = host.empty(int(counts.sum()), torch.int64)
    index, words, size = out.numpy(), padded_words(data), data.numel()
    if index.size > _PIECE:
        side_by_side = read_side_by_side(words, size, *cut, index)
        if side_by_side >= 0:
            return out, side_by_side, ""
    none, used = np.empty((0, 6), np.int64), np.empty(1, np.int64)
    given = words[None], np.array([size]), *cut
    status, a, b, _ = read_index(*given, False, none, index[None], used)
    if status != _FINE:
        return None, 0, conventions.explain(int(status), int(a), int(b))
    return out, int(used[0]), ""


ROW = 10
"""The number of integers that describe a row for a device to decode; see `note_rows`."""


@kernel
def _note(
    rows: Array, r: Number, begin: Number, end: Number, first: Number, last: Number, tag: Number,
    base: Number, groups: Array, length: Number,
) -> Number:  # fmt: skip
    row = rows[r]
    row[0], row[1], row[2], row[3], row[4], row[5] = begin, end, first, last, tag, base
    row[6], row[7], row[8], row[9] = groups[0], groups[1], groups[2], length
    return r + 1


@kernel
def _note_bits(
    words: Array, at: Number, first: Number, done: Number, low: Number, groups: Array,
    length: Number, rows: Array, r: Number,
) -> Number:  # fmt: skip
    """Records the rows of a bitmap, up to 2048 bits each; returns the row after the last, or -1."""
    for p in range(0, length, _PIECE):
        upto, ones = min(length, p + _PIECE), 0
        for q in range(p, upto, 64):
            word = peek(words, at + q)
            if upto - q < 64:
                word &= (_U64(1) << _U64(upto - q)) - _U64(1)
            ones += _ones(word)
        if first + ones > done:
            return -1
        place = at + p, at + upto, first, first + ones, _BITMAP, low + p
        r = _note(rows, r, *place, groups, length)
        first += ones
    return r if first == done else -1


@kernel
def _note_fixed(
    at: Number, counts: Array, starts: Array, first: Number, groups: Array, length: Number,
    rows: Array, r: Number,
) -> Number:  # fmt: skip
    """Records the rows of fixed-width positions; returns the row and the bit after them."""
    done = begin = first
    for c in range(groups[0], groups[1] + 1):
        width = width_of(starts[c + 1] - starts[c])
        while begin < done + counts[c]:
            place = at + (begin - done) * width, 0, begin, begin + _PIECE, _FIXED, 0
            r = _note(rows, r, *place, groups, length)
            begin += _PIECE
        at += counts[c] * width
        done += counts[c]
    if done > first:
        rows[r - 1, 3] = done
    return r, at


@kernel
def note_rows(
    words: Array, size: Number, counts: Array, starts: Array, domains: Array, scratch: Array,
    rows: Array,
) -> Number:  # fmt: skip
    """Finds where the rows of a section begin, so that a device can read them all at once.

    It reads short Golomb-Rice streams, since nothing else shows where they end. Otherwise it does
    not check what is in the rows.

    Args:
        words: the section, with zeros after it.
        size: the section's size in bytes, or more.
        counts: (G,), how many indices each group has.
        starts: (G + 1,), the group boundaries.
        domains: (S + 1,), the boundaries of the runs of groups that are coded together.
        scratch: room for 2048 positions.
        rows: (R, 10), receives for each row the bits where it begins and ends, its first element
            and the one after its last, the tag, the base of its positions, the domain's first
            group, last group and first row, and the domain's length.

    Returns:
        The number of bytes and of rows, or -1 and 0 if no sender writes such a section.
    """
    at, end, done, g, r = np.int64(0), 8 * size, np.int64(0), np.int64(0), np.int64(0)
    groups = np.zeros(3, np.int64)
    for s in range(domains.size - 1):
        first, groups[0], groups[2] = done, g, r
        while g < counts.size and starts[g + 1] <= domains[s + 1]:
            done += counts[g]
            g += 1
        groups[1] = max(g - 1, groups[0])
        if at >= end:
            return -1, 0
        tag = np.int64(peek(words, at) & _U64(0xFF))
        at += 8
        code, b, k, low = tag & 7, tag >> 3, done - first, domains[s]
        length = domains[s + 1] - low
        many = ((length if code == _BITMAP else k) + _PIECE - 1) // _PIECE
        if code > _RICE_PIECES or (code < _RICE and b) or r + many > len(rows):
            return -1, 0
        if code == _ALL_OR_NONE:
            if k and k != length:
                return -1, 0
            for f in range(first, done, _PIECE):
                place = at, at, f, min(done, f + _PIECE), tag, low + f - first
                r = _note(rows, r, *place, groups, length)
        elif code == _BITMAP:
            if length > end - at:
                return -1, 0
            r = _note_bits(words, at, first, done, low, groups, length, rows, r)
            if r < 0:
                return -1, 0
            at += length
        elif code == _FIXED:
            if k:
                r, at = _note_fixed(at, counts, starts, first, groups, length, rows, r)
        elif code == _RICE:
            if k > _PIECE:
                return -1, 0
            begin = at
            status, _, _, at = read_rice(words, at, end, length, b, -1, scratch[:k])
            if status != _FINE:
                return -1, 0
            if k:
                r = _note(rows, r, begin, (at + 7) >> 3 << 3, first, done, tag, low, groups, length)
        else:
            sizes, at = at, at + 32 * many
            for q in range(many):
                if at > end:
                    return -1, 0
                upto = at + 8 * np.int64(peek(words, sizes + 32 * q) & _U64(0xFFFFFFFF))
                low_q, high_q = first + q * _PIECE, min(done, first + (q + 1) * _PIECE)
                # No gaps of this domain take so many bits, and one thread would read them all.
                if upto - at > (high_q - low_q) * (1 + b) + (length >> b) + 7:
                    return -1, 0
                r = _note(rows, r, at, upto, low_q, high_q, tag, low, groups, length)
                at = upto
        if at > end:
            return -1, 0
        if at & 7:
            if peek(words, at) & ((_U64(1) << _U64(8 - (at & 7))) - _U64(1)):
                return -1, 0
            at = (at + 7) >> 3 << 3
    return at >> 3, r
