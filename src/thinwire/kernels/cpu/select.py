"""Exact selection in Numba: the k largest of each group, or those with the k smallest words.

A sampled lower bound, just below the k-th largest, leaves few candidates in one loop over the
vector; a radix select among those is exact. Where the sample misled (too few candidates, or too
many), the group is selected by radix as a whole, which is slower, and exact, too. Random words are
uniform, so their bound is known beforehand.

Groups are cut into pieces, at most one for each thread, and each piece has its own room.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable
from typing import Any

import numpy as np
import torch

from thinwire.base import host
from thinwire.kernels import conventions
from thinwire.kernels.conventions import PendingUpdate
from thinwire.kernels.cpu.pending import FLOAT32, NOTHING_PENDING, fetch, form, pending_arrays
from thinwire.kernels.cpu.simd import AVX512, compress, load, ones
from thinwire.kernels.cpu.support import (
    LINE,
    Array,
    Number,
    array,
    bits,
    copy,
    group_of,
    inlined,
    kernel,
    parallel_for,
    pending_reaching,
    reaching,
    thread_ranges,
    trailing_zeros,
)
from thinwire.kernels.cpu.threshold import STEP, among_largest, bin_of_largest, step_at, threshold
from thinwire.kernels.cpu.vectors import fill_words, halves
from thinwire.kernels.reference.vectors import Key

_BLOCK = 32
_TAKEN = 1 << 10


@inlined
def _in_bin(key: Number, edge: Number, last: Number, quota: Number) -> Number:
    """Returns, without a branch, whether a key is in the bin, and more of these are needed."""
    return np.int64(key >= edge) & np.int64(key <= last) & np.int64(quota > 0)


@kernel
def collect(
    bits: Array, mask: Number, k: Number, histogram: Array, first: Number, out: Array
) -> None:
    """Writes the flat indices of the k largest keys, ties by lower index, to out, of size k."""
    if k == bits.size:
        for j in range(k):
            out[j] = first + j
        return
    if k == 0:
        return
    edge, last, quota = bin_of_largest(bits, mask, np.uint32(0), k, histogram)
    m = 0
    for at in range(0, bits.size, _BLOCK):
        block = bits[at : at + _BLOCK]
        largest = np.uint32(0)
        for j in range(block.size):
            largest = max(largest, np.uint32(block[j] & mask))
        if largest < edge:
            continue
        for j in range(block.size):
            if m == k:
                return
            # Without a branch on the key: among candidates it would be guessed wrong.
            key = np.uint32(block[j] & mask)
            level = _in_bin(key, edge, last, quota)
            quota -= level
            out[m] = first + at + j
            m += np.int64(key > last) | level


@kernel
def take(
    index: Array, bits: Array, mask: Number, floor: Number, k: Number, histogram: Array,
    out: Array, kept: Array,
) -> None:  # fmt: skip
    """Writes the entries of the k largest keys, as `collect` chooses: places to out, bits to kept.

    Both are of size k; kept may be empty if it is not needed. No key may be below the floor.
    """
    if k == bits.size:
        copy(out, index)
        copy(kept, bits)
        return
    if k == 0:
        return
    edge, last, quota = bin_of_largest(bits, mask, floor, k, histogram)
    # Places are compressed as uint32, into the histogram's memory, and then widened.
    places, m = histogram.view(np.uint32), 0
    for first in range(0, bits.size, _TAKEN):
        found = 0
        for at in range(first, min(bits.size, first + _TAKEN), STEP):
            inside, line = step_at(bits, at, 0, bits.size)
            hits, quota = among_largest(line & mask, inside, edge, last, quota)
            if kept.size:
                compress(kept, m + found, line, hits)
            found += compress(places, found, step_at(index, at, 0, bits.size)[1], hits)
        copy(out[m : m + found], places)
        m += found


_IN_ORDER = np.arange(STEP, dtype=np.uint32)
CHECKED = 1024
"""Entries that are searched between two checks whether there is room."""


@inlined
def noted(
    hits: Number, block: Array, at: Number, first: Number, to: Number, index: Array, raw: Array
) -> Number:
    """Collects the entries at + j of the block whose bit j is set; returns how many there are now.

    Places are unsigned, since Numba would test whether each signed one is negative.
    """
    one = np.uint64(1)
    if AVX512:
        for first_of_step in range(0, LINE, STEP):
            j, some = at + np.uint64(first_of_step), hits >> np.uint64(first_of_step)
            compress(index, to, load(_IN_ORDER, 0, STEP) + (first + j), some)
            to += np.uint64(compress(raw, to, load(block, j, STEP), some))
        return to
    # The first two without a branch that would be guessed wrong; more are rare.
    for _ in range(2):
        j = at + (trailing_zeros(hits) & np.uint64(LINE - 1))
        index[to] = np.uint32(first + j)
        raw[to] = block[j]
        to += np.uint64(hits != 0)
        hits &= hits - one
    while hits:
        j = at + trailing_zeros(hits)
        index[to] = np.uint32(first + j)
        raw[to] = block[j]
        to += one
        hits &= hits - one
    return to


@kernel
def candidates(
    block: Array, first: Number, mask: Number, limit: Number, m: Number, index: Array, raw: Array
) -> Number:
    """Adds the entries that reach the limit to the m collected ones; returns their new number.

    There must be room for all of the block, and for one more.
    """
    to = np.uint64(m)
    whole = block.size // LINE * LINE
    for at in range(0, whole, LINE):
        hits = reaching(block.ctypes.data + 4 * at, mask, limit)
        to = noted(hits, block, np.uint64(at), np.uint64(first), to, index, raw)
    for j in range(whole, block.size):
        if np.uint32(block[j] & mask) >= limit:
            index[to] = np.uint32(first + j)
            raw[to] = block[j]
            to += np.uint64(1)
    return np.int64(to)


@kernel
def gathered(
    g: Number, p: Number, owner: Array, offsets: Array, index: Array, raw: Array, found: Array
) -> Number:
    """Joins the candidates of a group's pieces, from p on, by moving the later ones up.

    Returns where they begin, how many they are, whether no piece ran out of room, and the next
    group's first piece.
    """
    begin: Number = offsets[p] if p < owner.size else 0
    m: Number = 0
    complete: Number = True
    while p < owner.size and owner[p] == g:
        complete = complete and found[p] >= 0
        if complete:
            to = slice(begin + m, begin + m + found[p])
            if begin + m < offsets[p]:
                copy(index[to], index[offsets[p] :])
                copy(raw[to], raw[offsets[p] :])
            m += found[p]
        p += 1
    return begin, m, complete, p


def parallel_for_groups(cuts: Array, work: Callable[[int, int], None]) -> None:
    """Calls work(first, last) for ranges of the groups, each on a thread of its own.

    Args:
        cuts: (G + 1,) int64 group boundaries.
        work: does the groups first to last - 1.
    """
    groups = cuts.size - 1
    if groups == 1:
        work(0, 1)  # Nothing to share: no thread is woken.
        return

    def begun(low: int) -> int:
        return int(np.searchsorted(cuts[:-1], low)) if low else 0

    n = int(cuts[-1])
    parallel_for(n, lambda low, high: work(begun(low), begun(high) if high < n else groups))


_KEPT = threading.local()


def room_of(size: int, n: int) -> Array:
    """Returns (2, size) uint32 of undefined content; this thread's next call may return it again.

    It is kept between calls if it is small compared with the n entries: new memory in every round
    would cost a page fault for each page, an eighth of the selection's time.
    """
    kept: Array = getattr(_KEPT, "room", np.empty((2, 0), np.uint32))
    if kept.shape[1] >= size:
        return kept
    room = host.large(8 * size).view(np.uint32).reshape(2, size)
    if size <= max(n // 16, 1 << 16):
        _KEPT.room = room
    return room


def pieces_of(
    cuts: Array, kept: Array, most: Array
) -> tuple[Array, Array, Array, Array, Array, Array]:
    """Cuts groups where the threads' ranges end, with room for the candidates of each piece.

    Returns where pieces start, their groups, where the room of each begins, the room for places and
    for bits, and an array for the number of candidates in each piece.
    """
    n = int(cuts[-1])
    edges = np.array([low for low, _ in thread_ranges(n)], np.int64)
    pieces = np.unique(np.concatenate([cuts, edges]))
    owner = np.searchsorted(cuts, pieces[:-1], side="right") - 1
    room = np.where(kept > 0, np.minimum(most, np.diff(cuts)) + CHECKED + LINE, 0)[owner]
    offsets = np.concatenate([np.zeros(1, np.int64), np.cumsum(room)])
    index, raw = room_of(int(offsets[-1]), n)
    return pieces, owner, offsets, index, raw, np.empty(owner.size, np.int64)


_MAGNITUDE = np.uint32(conventions.MAGNITUDE)
_EVERY_BIT = np.uint32(conventions.MASK32)
_DRAWN = 32
_LINES = 2048
_EARLY = 8
_WHOLE = 256


@kernel
def _expect(n: Number, k: Number, drawn: Number, alike: Number) -> Number:
    """Returns which rank in a sample bounds the k largest of n, and the candidates to expect.

    `alike` is how many times more the sample varies than one of independent entries would.
    """
    share = k * (drawn / n)
    rank = np.int64(math.ceil(share + 4 * math.sqrt(alike * share) + 4 * alike))
    most = np.int64(1.5 * (rank + 4 * math.sqrt(alike * rank)) * n / drawn) + 64
    return rank, min(n, max(most, 2 * k))


@kernel
def _alike(drawn: Array, hits: Number, histogram: Array) -> Number:
    """Returns `alike` for `_expect`, from how unevenly a sample's largest lie in its lines.

    The rows of a weight's update differ in size, so its large entries come in crowds.
    """
    limit, _, _ = threshold(drawn, _MAGNITUDE, np.uint32(0), hits, histogram)
    total = squares = 0
    for at in range(0, drawn.size, _DRAWN):
        count = ones((load(drawn, at, _DRAWN) & _MAGNITUDE) >= limit)
        total, squares = total + count, squares + count * count
    return max(1.0, squares / total - total * _DRAWN / drawn.size)


@kernel
def _bounds(
    plain: Array, pending: Any, starts: Array, counts: Array, first: Number, last: Number,
    bounds: Array, most: Array,
) -> None:  # fmt: skip
    """Writes for each group a key that most likely a few more than k reach, and their number."""
    sample = np.empty(_LINES * _DRAWN, np.uint32)
    values = np.empty(_DRAWN, np.float32)
    histogram = np.empty(1 << 16, np.int64)
    for g in range(first, last):
        n, k = starts[g + 1] - starts[g], counts[g]
        bounds[g] = np.uint32(0) if k else _EVERY_BIT
        most[g] = n if k else 0
        # As many as hold about 64 of the k largest, or one entry in 128 if that is more.
        enough = max(64 * n // (_DRAWN * max(k, 1)) + 1, n // (128 * _DRAWN))
        lines = min(_LINES, n // (8 * _DRAWN), enough)
        rank, expected = _expect(max(n, 1), k, max(1, lines * _DRAWN), 1.0)
        if not 0 < k < n or n <= _WHOLE or rank >= lines * _DRAWN:
            continue
        drawn = sample[: lines * _DRAWN]
        stride = n // lines
        for line in range(lines):
            # From where a cache line most likely begins.
            at = max(starts[g], (starts[g] + line * stride) // 16 * 16)
            if not plain.size:
                fetch(pending, at + min(_EARLY, lines - 1 - line) * stride)
            room = drawn[line * _DRAWN : (line + 1) * _DRAWN]
            if not plain.size:
                form(pending, at, values)
            given = plain[at : at + _DRAWN] if plain.size else values.view(np.uint32)
            for j in range(_DRAWN):
                room[j] = given[j]
        if lines >= _DRAWN:
            alike = _alike(drawn, max(1, k * drawn.size // n), histogram)
            rank, expected = _expect(n, k, drawn.size, alike)
            rank = min(rank, drawn.size)
        bounds[g], _, _ = threshold(drawn, _MAGNITUDE, np.uint32(0), rank, histogram)
        most[g] = expected


@kernel
def _drop_equal(bound: Number, k: Number, m: Number, index: Array, raw: Array) -> Number:
    """Keeps the first k of the candidates that equal the bound; returns how many are left."""
    equal, left = np.int64(0), np.int64(0)
    for j in range(m):
        same = np.uint32(raw[j] & _MAGNITUDE) == bound
        index[left], raw[left] = index[j], raw[j]
        left += np.int64(not same or equal < k)
        equal += np.int64(same)
    return left


@kernel
def _pending_candidates(
    pending: Any, low: Number, high: Number, limit: Number, m: Number, index: Array, raw: Array,
    scratch: Array,
) -> Number:  # fmt: skip
    """Does the same as `candidates` for u from low on; returns where it stopped, and their number.

    It stops at high, or before: at the end of a block or tensor, or if there may be no more room.
    """
    t = group_of(pending.starts, low)
    upto = min(high, pending.starts[t + 1])
    block = scratch.view(np.uint32)
    if pending.kinds[t] == FLOAT32 and pending.residual.size and low + LINE <= upto:
        # Computed and searched in one loop, so that memory is not idle during a search.
        a, r = pending.anchor.ctypes.data, pending.residual.ctypes.data
        p = pending.addresses[t] - 4 * pending.starts[t]
        u, to, most = scratch.ctypes.data, np.uint64(m), np.uint64(index.size - CHECKED - LINE)
        while low + LINE <= upto and to <= most:
            at = 4 * low
            hits = pending_reaching(a + at, p + at, r + at, u, pending.decay, _MAGNITUDE, limit)
            to = noted(hits, block, np.uint64(0), np.uint64(low), to, index, raw)
            low += LINE
        return low, np.int64(to)
    upto = min(high, low + CHECKED)
    form(pending, low, scratch[: upto - low])
    return upto, candidates(block[: upto - low], low, _MAGNITUDE, limit, m, index, raw)


@kernel
def _compact(
    plain: Array, pending: Any, pieces: Array, owner: Array, bounds: Array, counts: Array,
    offsets: Array, first: Number, last: Number, index: Array, raw: Array, found: Array,
) -> None:  # fmt: skip
    """Collects each piece's entries that reach the bound; found is -1 where room ran out."""
    scratch = np.empty(CHECKED, np.float32)
    for p in range(first, last):
        g = owner[p]
        m, limit = 0, bounds[g]
        room = slice(offsets[p], offsets[p + 1])
        places, keys = index[room], raw[room]
        at, end = pieces[p], pieces[p + 1] if counts[g] else pieces[p]
        while at < end:
            if m > places.size - CHECKED - LINE:
                # Once k equal ones are there, no later one can be chosen.
                m = _drop_equal(bounds[g], counts[g], m, places, keys)
                if limit > bounds[g] or m > places.size - CHECKED - LINE:
                    m = -1
                    break
                limit = np.uint32(limit + np.uint32(1))
            if plain.size:
                upto = min(at + CHECKED, end)
                m = candidates(plain[at:upto], at, _MAGNITUDE, limit, m, places, keys)
                at = upto
            else:
                at, m = _pending_candidates(pending, at, end, limit, m, places, keys, scratch)
        found[p] = m


@kernel
def _finish(
    plain: Array, pending: Any, starts: Array, counts: Array, bounds: Array, owner: Array,
    offsets: Array, first: Number, last: Number, index: Array, raw: Array, found: Array,
    ends: Array, out: Array, values: Array,
) -> None:  # fmt: skip
    histogram = np.empty(1 << 16, np.int64)
    bits = values.view(np.uint32)
    p = group_of(owner, first - 1) + 1
    for g in range(first, last):
        k = counts[g]
        chosen = out[ends[g] - k : ends[g]]
        there = bits[ends[g] - k : ends[g]]
        begin, m, complete, p = gathered(g, p, owner, offsets, index, raw, found)
        if k == 0:
            continue
        if complete and m >= 2 * k:
            # Each piece kept up to k that equal the bound, but only the first k can be chosen.
            m = _drop_equal(bounds[g], k, m, index[begin:], raw[begin:])
        if complete and m >= k:
            where = slice(begin, begin + m)
            take(index[where], raw[where], _MAGNITUDE, bounds[g], k, histogram, chosen, there)
            continue
        if plain.size:
            group = plain[starts[g] : starts[g + 1]]
        else:
            formed = np.empty(starts[g + 1] - starts[g], np.float32)
            form(pending, starts[g], formed)
            group = formed.view(np.uint32)
        collect(group, _MAGNITUDE, k, histogram, 0, chosen)
        for j in range(k):
            there[j] = group[chosen[j]]
            chosen[j] += starts[g]


Candidates = tuple[Array, Array, Array, Array, Array, Array]
Made = tuple[Array, Array, Array]


def sifted(plain: Array, pending: Any, cuts: Array, kept: Array) -> Candidates:
    """Collects candidates for the largest of each group: a few more than are kept, most likely.

    Returns the least key of each group's candidates; and for the pieces into which groups are cut,
    their groups, where the room of each begins, the candidates' places and bits, and their number.
    """
    bounds, most = np.empty(kept.size, np.uint32), np.empty(kept.size, np.int64)
    parallel_for_groups(
        cuts, lambda g, end: _bounds(plain, pending, cuts, kept, g, end, bounds, most)
    )
    pieces, owner, offsets, index, raw, found = pieces_of(cuts, kept, most)

    def compact(low: int, high: int) -> None:
        first, last = np.searchsorted(pieces[:-1], (low, high))
        given = plain, pending, pieces, owner, bounds, kept, offsets
        _compact(*given, first, last, index, raw, found)

    parallel_for(int(cuts[-1]), compact)
    return bounds, owner, offsets, index, raw, found


def finish(
    plain: Array, pending: Any, cuts: Array, kept: Array, candidates: Candidates, made: Made
) -> None:
    """Selects the entries to keep of each group among the candidates.

    `made` has the places where each group ends, and takes the indices and values of all groups.
    """
    bounds, owner, offsets, index, raw, found = candidates
    given = plain, pending, cuts, kept, bounds, owner, offsets
    parallel_for_groups(cuts, lambda g, end: _finish(*given, g, end, index, raw, found, *made))


def _select(
    plain: Array, pending: Any, starts: torch.Tensor, counts: torch.Tensor
) -> tuple[torch.Tensor, torch.Tensor]:
    cuts, kept = array(starts), array(counts)
    out = host.empty(int(kept.sum()), torch.int64)
    values = host.empty(out.numel())
    candidates = sifted(plain, pending, cuts, kept)
    finish(plain, pending, cuts, kept, candidates, (np.cumsum(kept), out.numpy(), values.numpy()))
    return out, values


def topk(u: torch.Tensor, starts: torch.Tensor, counts: torch.Tensor) -> torch.Tensor:
    """Agrees bit for bit with `reference.topk`."""
    conventions.check_vector(u, starts)
    conventions.check_counts(counts, starts)
    return _select(bits(u), NOTHING_PENDING, starts, counts)[0]


def topk_pending(
    pending: PendingUpdate, starts: torch.Tensor, counts: torch.Tensor
) -> tuple[torch.Tensor, torch.Tensor]:
    """Agrees bit for bit with `reference.topk_pending`."""
    conventions.check_pending(pending)
    conventions.check_starts(starts, len(pending))
    conventions.check_counts(counts, starts)
    with pending_arrays(pending) as arrays:
        return _select(NOTHING_PENDING.anchor.view(np.uint32), arrays, starts, counts)


@kernel
def _fill_keys(out: Array, first: Number, k0: Number, k1: Number) -> None:
    """Writes the complements of words: the smallest words are the largest keys."""
    fill_words(out, np.uint32(first), k0, k1)
    for j in range(out.size):
        out[j] = ~out[j]


@kernel
def _draw(
    pieces: Array, owner: Array, limits: Array, offsets: Array, k0: Number, k1: Number,
    first: Number, last: Number, index: Array, keys: Array, found: Array,
) -> None:  # fmt: skip
    scratch = np.empty(CHECKED, np.uint32)
    for p in range(first, last):
        begin, end = offsets[p], offsets[p + 1]
        m = begin
        for at in range(pieces[p], pieces[p + 1] if end > begin else 0, CHECKED):
            if m > end - CHECKED - 1:
                m = begin - 1
                break
            block = scratch[: min(CHECKED, pieces[p + 1] - at)]
            _fill_keys(block, at, k0, k1)
            m = candidates(block, at, _EVERY_BIT, limits[owner[p]], m, index, keys)
        found[p] = m - begin


@kernel
def _finish_draw(
    starts: Array, counts: Array, limits: Array, owner: Array, offsets: Array, k0: Number,
    k1: Number, first: Number, last: Number, index: Array, keys: Array, found: Array,
    ends: Array, out: Array,
) -> None:  # fmt: skip
    histogram = np.empty(1 << 16, np.int64)
    p = group_of(owner, first - 1) + 1
    for g in range(first, last):
        k = counts[g]
        chosen = out[ends[g] - k : ends[g]]
        begin, m, complete, p = gathered(g, p, owner, offsets, index, keys, found)
        if complete and m >= k:
            there = slice(begin, begin + m)
            given = index[there], keys[there]
            take(*given, _EVERY_BIT, limits[g], k, histogram, chosen, keys[:0])
        else:
            group = np.empty(starts[g + 1] - starts[g], np.uint32)
            _fill_keys(group, starts[g], k0, k1)
            collect(group, _EVERY_BIT, k, histogram, starts[g], chosen)


def randk(starts: torch.Tensor, counts: torch.Tensor, key: Key) -> torch.Tensor:
    """Agrees bit for bit with `reference.randk`."""
    conventions.check_counts(counts, starts)
    out = host.empty(int(counts.sum()), torch.int64)
    cuts, kept, k = array(starts), array(counts), halves(key)
    n = np.diff(cuts)
    # Six standard deviations more than are kept: too few in one group of a thousand million.
    expected = kept + 6 * np.sqrt(kept) + 16
    shares = np.minimum(expected / np.maximum(n, 1), 1.0)
    limits = (_EVERY_BIT - np.floor(shares * int(_EVERY_BIT))).astype(np.uint32)
    most = (expected + 6 * np.sqrt(expected)).astype(np.int64)
    pieces, owner, offsets, index, keys, found = pieces_of(cuts, kept, most)

    def draw(low: int, high: int) -> None:
        first, last = np.searchsorted(pieces[:-1], (low, high))
        _draw(pieces, owner, limits, offsets, *k, first, last, index, keys, found)

    parallel_for(int(cuts[-1]), draw)
    given, made = (cuts, kept, limits, owner, offsets, *k), (np.cumsum(kept), out.numpy())
    parallel_for_groups(
        cuts, lambda g, end: _finish_draw(*given, g, end, index, keys, found, *made)
    )
    return out
