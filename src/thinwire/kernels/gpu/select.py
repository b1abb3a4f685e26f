"""Exact selection in Triton: first the threshold, then the indices in order, or a mask.

It selects from a vector, random words, or a pending update, which is computed as it is read. If one
program can hold the longest group, it selects from a group in one step. If not, `sift` leaves few
entries, and these are compared digit by digit.

Four kernels count the digits of 8 bits of all keys that begin as the threshold does; whole numbers
are added, so no order matters. A fifth kernel counts what each piece keeps, and after a prefix sum
a sixth writes it, ascending. Ties go to the lower index because pieces know how many came before.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from math import sqrt
from typing import Any

import torch
import triton.language as tl

from thinwire.base import host
from thinwire.kernels import conventions
from thinwire.kernels.conventions import PendingUpdate
from thinwire.kernels.gpu.pending import Places, formed, owners_of, pending_source, tensor_pieces
from thinwire.kernels.gpu.support import TILE, Aligned, Number, Pointer, kernel, launch, only_if
from thinwire.kernels.gpu.vectors import halves, word
from thinwire.kernels.reference.vectors import Key

_BINS: tl.constexpr = tl.constexpr(256)
_MAGNITUDE: tl.constexpr = tl.constexpr(conventions.MAGNITUDE)


@kernel
def _magnitudes(x: Number) -> Number:
    """Returns the bits below the sign, uint32."""
    return x.to(tl.uint32, bitcast=True) & tl.full([], _MAGNITUDE, tl.uint32)


@kernel
def _range(cut: Pointer, count: Number, piece: Number, fine: Pointer, spans: Pointer) -> Number:
    """Returns whether a piece was sifted, the range to compare, its group and its tensor."""
    g = tl.load(cut + 2 * count + piece)
    sifted = tl.load(fine + g)
    if sifted:
        low = tl.load(spans + piece)
        high = tl.load(spans + count + piece)
    else:
        low = tl.load(cut + piece)
        high = tl.load(cut + count + piece)
    return sifted, low, high, g, tl.load(cut + 3 * count + piece)


@kernel
def _compared(
    v: Pointer, k0: Number, k1: Number, tensors: Pointer, T: Number, residual: Pointer,
    decay: Number, t: Number, sifted: Number, rest: Pointer, i: Number, inside: Number,
    SOURCE: tl.constexpr, RESIDUAL: tl.constexpr,
) -> Number:  # fmt: skip
    """Returns keys and values; for a sifted piece, those of the entries that are left."""
    if sifted:
        x = tl.load(rest + i, mask=inside, other=0.0)
        key = _magnitudes(x)
    else:
        key, x = entries(v, k0, k1, tensors, T, residual, decay, t, i, inside, SOURCE, RESIDUAL)
    return key, x


@kernel
def _count_digits(
    v: Pointer, k0: Number, k1: Number, tensors: Pointer, T: Number, residual: Pointer,
    decay: Number, cut: Pointer, count: Number, fine: Pointer, spans: Pointer, rest: Pointer,
    thresholds: Pointer, out: Pointer,
    SHIFT: tl.constexpr, SOURCE: tl.constexpr, RESIDUAL: tl.constexpr,
) -> None:  # fmt: skip
    sifted, low, high, g, t = _range(cut, count, tl.program_id(0), fine, spans)
    threshold = tl.load(thresholds + g).to(tl.uint32)
    bins = tl.arange(0, _BINS)
    found = tl.zeros([_BINS], tl.int32)
    for at in range(low, high, TILE):
        i = at + tl.arange(0, TILE)
        counted = i < high
        key, _ = _compared(
            v, k0, k1, tensors, T, residual, decay, t, sifted, rest, i, counted, SOURCE, RESIDUAL
        )  # fmt: skip
        if SHIFT < 24:
            counted = counted & ((key >> (SHIFT + 8)) == (threshold >> (SHIFT + 8)))
        digit = ((key >> SHIFT) & 255).to(tl.int32)
        found += tl.histogram(digit, _BINS, mask=counted)
    tl.atomic_add(out + g * _BINS + bins, found.to(out.dtype.element_ty), mask=found > 0)


@kernel
def _decide(found: Aligned, asked: Pointer, thresholds: Pointer, SHIFT: tl.constexpr) -> None:
    """Adds a digit to a group's threshold, and clears the counts for the next one."""
    g = tl.program_id(0)
    digit = tl.arange(0, _BINS)
    counts = tl.load(found + g * _BINS + digit).to(tl.int64)
    k = tl.load(asked + g)
    at_least = tl.cumsum(counts, 0, reverse=True)
    chosen = tl.sum((at_least >= k).to(tl.int32), 0) - 1
    above = tl.sum(tl.where(digit > chosen, counts, 0), 0)
    tl.store(asked + g, k - above)
    tl.store(thresholds + g, tl.load(thresholds + g) | (chosen.to(tl.int64) << SHIFT))
    tl.store(found + g * _BINS + digit, tl.zeros([_BINS], found.dtype.element_ty))


@kernel
def _count_kept(
    v: Pointer, k0: Number, k1: Number, tensors: Pointer, T: Number, residual: Pointer,
    decay: Number, cut: Pointer, count: Number, fine: Pointer, spans: Pointer, rest: Pointer,
    thresholds: Pointer, out: Pointer, SOURCE: tl.constexpr, RESIDUAL: tl.constexpr,
) -> None:  # fmt: skip
    """Writes how many entries of a piece are above the threshold, and how many equal it."""
    piece = tl.program_id(0)
    sifted, low, high, g, t = _range(cut, count, piece, fine, spans)
    threshold = tl.load(thresholds + g).to(tl.uint32)
    over = tl.zeros([TILE], tl.int32)
    ties = tl.zeros([TILE], tl.int32)
    for at in range(low, high, TILE):
        i = at + tl.arange(0, TILE)
        key, _ = _compared(
            v, k0, k1, tensors, T, residual, decay, t, sifted, rest, i, i < high, SOURCE, RESIDUAL
        )  # fmt: skip
        over += ((key > threshold) & (i < high)).to(tl.int32)
        ties += ((key == threshold) & (i < high)).to(tl.int32)
    tl.store(out + piece, tl.sum(over, 0).to(tl.int64))
    tl.store(out + count + piece, tl.sum(ties, 0).to(tl.int64))


@kernel
def _write(
    v: Pointer, k0: Number, k1: Number, tensors: Pointer, T: Number, residual: Pointer,
    decay: Number, cut: Pointer, count: Number, fine: Pointer, spans: Pointer, rest: Pointer,
    thresholds: Pointer, ties_taken: Pointer, offsets: Pointer, index: Pointer, starts: Pointer,
    out: Pointer, values: Pointer, SOURCE: tl.constexpr, RESIDUAL: tl.constexpr,
) -> None:  # fmt: skip
    """Writes the places of a piece's kept entries and, for a pending update, their values."""
    piece = tl.program_id(0)
    sifted, low, high, g, t = _range(cut, count, piece, fine, spans)
    threshold = tl.load(thresholds + g).to(tl.uint32)
    take = tl.load(ties_taken + piece)
    to = tl.load(offsets + piece)
    for at in range(low, high, TILE):
        i = at + tl.arange(0, TILE)
        key, x = _compared(
            v, k0, k1, tensors, T, residual, decay, t, sifted, rest, i, i < high, SOURCE, RESIDUAL
        )  # fmt: skip
        tie = (key == threshold) & (i < high)
        rank = tl.cumsum(tie.to(tl.int32), 0)
        kept = ((key > threshold) & (i < high)) | (tie & (rank <= take))
        order = tl.cumsum(kept.to(tl.int32), 0)
        if sifted:
            # Its place in its group, below 2**32, in 32 bits.
            local = tl.load(index + i, mask=kept, other=0).to(tl.uint32, bitcast=True)
            i = tl.load(starts + g) + local.to(tl.int64)
        tl.store(out + to + order - 1, i, mask=kept)
        if SOURCE == PENDING:
            tl.store(values + to + order - 1, x, mask=kept)
        take -= tl.sum(tie.to(tl.int32), 0)
        to += tl.sum(kept.to(tl.int32), 0)


@kernel
def _select_group(
    v: Pointer, k0: Number, k1: Number, tensors: Pointer, T: Number, residual: Pointer,
    decay: Number, groups: Pointer, count: Number, out: Pointer, values: Pointer,
    SIZE: tl.constexpr, SOURCE: tl.constexpr, RESIDUAL: tl.constexpr,
) -> None:  # fmt: skip
    """Selects in one group, which the program holds as a whole."""
    g = tl.program_id(0)
    low = tl.load(groups + g)
    k = tl.load(groups + 2 * count + g)
    i = low + tl.arange(0, SIZE)
    inside = i < tl.load(groups + count + g)
    t = tl.load(groups + 4 * count + g)
    key, x = entries(v, k0, k1, tensors, T, residual, decay, t, i, inside, SOURCE, RESIDUAL)
    threshold = reached_by(key, inside, k)
    over = inside & (key > threshold)
    tie = inside & (key == threshold)
    take = k - tl.sum(over.to(tl.int32), 0)
    kept = over | (tie & (tl.cumsum(tie.to(tl.int32), 0) <= take))
    to = tl.load(groups + 3 * count + g) + tl.cumsum(kept.to(tl.int32), 0) - 1
    tl.store(out + to, i, mask=kept)
    if SOURCE == PENDING:
        tl.store(values + to, x, mask=kept)


LONGEST_HELD = conventions.HELD[-1]
"""Entries of the longest group that a program holds at once."""
Source = tuple[torch.Tensor, int, int, torch.Tensor, int, torch.Tensor, float]
"""The first arguments of `entries`: a vector or an anchor, a key, and the rest of what is pending.
"""


def _select(
    given: Source,
    starts: torch.Tensor,
    counts: torch.Tensor,
    tensors: torch.Tensor | None,
    **source: Any,
) -> tuple[torch.Tensor, torch.Tensor]:
    """Returns the places of kept entries and, for a pending update, their values.

    Args:
        given: see `Source`.
        starts: (G + 1,) int64, on the host.
        counts: (G,) int64, on the host.
        tensors: (T + 1,) int64 on the host, where each of a pending update's tensors starts.
        **source: the constants `SOURCE` and `RESIDUAL`.
    """
    device, n = given[0].device, int(counts.sum())
    out = host.empty(n, torch.int64, device)
    values = host.empty(0 if tensors is None else n, device=device)
    longest = int(starts.diff().max()) if len(counts) else 0
    # A program reads a group from one tensor.
    held = longest <= LONGEST_HELD and (tensors is None or bool(torch.isin(tensors, starts).all()))
    if held:
        _select_held(given, starts, counts, tensors, longest, (out, values), source)
    else:
        _select_by_digits(given, starts, counts, tensors, (out, values), source)
    return out, values


def _select_held(
    given: Source, starts: torch.Tensor, counts: torch.Tensor, tensors: torch.Tensor | None,
    longest: int, to: tuple[torch.Tensor, torch.Tensor], source: dict[str, Any],
) -> None:  # fmt: skip
    def groups() -> torch.Tensor:
        first = starts[:-1]
        owners = 0 if tensors is None else owners_of(tensors, first)
        offsets = counts.cumsum(0) - counts
        return torch.stack([first, starts[1:], counts, offsets, torch.zeros_like(first) + owners])

    table = host.constant(host.made_of(counts, (starts, tensors), groups), to[0].device)
    launch(_select_group, len(counts), *given, table, len(counts), *to, **_held(longest), **source)


def _held(longest: int) -> dict[str, int]:
    """Returns the size and the warps of a program that holds a group of so many entries."""
    size = next(size for size in conventions.HELD if size >= longest)
    return {"SIZE": size, "warps": max(1, min(16, size // 256))}


def _pieces(
    starts: torch.Tensor, tensors: torch.Tensor | None, device: torch.device
) -> torch.Tensor:
    """Returns (4, P) int64 on the device: pieces of up to 4096 entries, their group and tensor."""
    make = partial(tensor_pieces, tensors, starts, SIFTED.value)
    return host.constant(host.made_of(starts, ("pieces", tensors), make), device)


def _select_by_digits(
    given: Source, starts: torch.Tensor, counts: torch.Tensor, tensors: torch.Tensor | None,
    to: tuple[torch.Tensor, torch.Tensor], source: dict[str, Any],
) -> None:  # fmt: skip
    device = to[0].device
    cut = _pieces(starts, tensors, device)
    rest = sift(given, cut, starts, counts, tensors, source)
    P = cut.shape[1]
    found = _thresholds(given, cut, rest, host.constant(counts, device), int(starts[-1]), source)
    compared = *given, cut, P, rest.fine, rest.spans, rest.values
    launch(_write, P, *compared, *found, rest.index, host.constant(starts, device), *to, **source)


def _thresholds(
    given: Source, cut: torch.Tensor, rest: Sifted, counts: torch.Tensor, n: int,
    source: dict[str, Any],
) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:  # fmt: skip
    """Finds the thresholds of n entries digit by digit; the counts are on the device.

    Returns:
        Each group's threshold; for each piece, how many ties it may keep, and how many entries all
        pieces before it keep. All are int64, on the device.
    """
    device, G, P = cut.device, len(counts), cut.shape[1]
    compared = *given, cut, P, rest.fine, rest.spans, rest.values
    asked = counts.clone()
    thresholds = torch.zeros(G, dtype=torch.int64, device=device)
    wide = torch.int32 if n < 1 << 31 else torch.int64
    found = torch.zeros(G, 256, dtype=wide, device=device)
    for shift in (24, 16, 8, 0):
        launch(_count_digits, P, *compared, thresholds, found, SHIFT=shift, **source)
        launch(_decide, G, found, asked, thresholds, SHIFT=shift)
    kept = torch.empty(2, P, dtype=torch.int64, device=device)
    launch(_count_kept, P, *compared, thresholds, kept, **source)
    groups, (over, ties) = cut[2], kept
    # Ties of the same group in earlier pieces come first.
    earlier = ties.cumsum(0) - ties
    first = torch.searchsorted(groups, groups)
    take = (asked[groups] - (earlier - earlier[first])).clamp(min=0)
    taken = over + torch.minimum(take, ties)
    return thresholds, take, taken.cumsum(0) - taken


def topk(u: torch.Tensor, starts: torch.Tensor, counts: torch.Tensor) -> torch.Tensor:
    """Agrees bit for bit with `reference.topk`."""
    conventions.check_vector(u, starts)
    conventions.check_counts(counts, starts)
    u = u.contiguous()
    given = u, 0, 0, u, 0, u, 0.0
    return _select(given, starts, counts, None, SOURCE=VECTOR.value, RESIDUAL=False)[0]


def topk_pending(
    pending: PendingUpdate, starts: torch.Tensor, counts: torch.Tensor
) -> tuple[torch.Tensor, torch.Tensor]:
    """Agrees bit for bit with `reference.topk_pending`."""
    conventions.check_pending(pending)
    conventions.check_counts(counts, starts)
    places = Places.of(pending.params, pending.anchor.device)
    anchor, table, T, residual, decay = pending_source(pending, places)
    given, left = (anchor, 0, 0, table, T, residual, decay), pending.residual is not None
    return _select(given, starts, counts, places.starts, SOURCE=PENDING.value, RESIDUAL=left)


@kernel
def _threshold_of_group(
    u: Pointer, starts: Pointer, counts: Pointer, thresholds: Pointer, ties_taken: Pointer,
    SIZE: tl.constexpr,
) -> None:  # fmt: skip
    """Writes the threshold of a group that the program holds, and how many ties it keeps."""
    g = tl.program_id(0)
    i = tl.load(starts + g) + tl.arange(0, SIZE)
    inside = i < tl.load(starts + g + 1)
    key = _magnitudes(tl.load(u + i, mask=inside, other=0.0))
    k = tl.load(counts + g)
    threshold = reached_by(key, inside, k)
    tl.store(thresholds + g, threshold.to(tl.int64))
    tl.store(ties_taken + g, k - tl.sum((inside & (key > threshold)).to(tl.int32), 0))


@kernel
def _write_mask(
    u: Pointer, lows: Pointer, highs: Pointer, thresholds: Pointer, ties_taken: Pointer,
    offsets: Pointer, mask: Pointer, values: Pointer,
) -> None:  # fmt: skip
    """Sets the bits of a piece's kept entries in words of 32 bits, and writes their values."""
    piece = tl.program_id(0)
    low = tl.load(lows + piece)
    high = tl.load(highs + piece)
    threshold = tl.load(thresholds + piece).to(tl.uint32)
    take = tl.load(ties_taken + piece)
    to = tl.load(offsets + piece)
    for at in range(low // 32 * 32, high, TILE):
        i = at + tl.arange(0, TILE).to(tl.int64)
        inside = (i >= low) & (i < high)
        x = tl.load(u + i, mask=inside, other=0.0)
        key = _magnitudes(x)
        tie = ((key == threshold) & inside).to(tl.int32)
        kept = ((key > threshold) & inside) | ((tie > 0) & (tl.cumsum(tie, 0) <= take))
        ones = kept.to(tl.int32)
        tl.store(values + to + tl.cumsum(ones, 0) - 1, x, mask=kept)
        words = tl.sum(tl.reshape(ones << (i & 31).to(tl.int32), [TILE // 32, 32]), 1)
        # The first and the last word may hold bits of other pieces.
        tl.atomic_or(mask + at // 32 + tl.arange(0, TILE // 32), words, words != 0, sem="relaxed")
        take -= tl.sum(tie, 0)
        to += tl.sum(ones, 0)


def keep_largest(u: torch.Tensor, starts: torch.Tensor, counts: torch.Tensor) -> torch.Tensor:
    """Agrees bit for bit with `reference.keep_largest`."""
    conventions.check_plain((u,))
    conventions.check_vector(u, starts)
    conventions.check_counts(counts, starts)
    device, n, k, G = u.device, len(u), int(counts.sum()), len(counts)
    mask = torch.zeros(conventions.mask_bytes(n), dtype=torch.uint8, device=device)
    if k == n:
        mask[: n // 8].fill_(255)
        mask[n // 8 : n // 8 + 1].fill_((1 << n % 8) - 1)
        return mask
    asked = host.constant(counts, device).contiguous()
    if (longest := int(starts.diff().max())) <= LONGEST_HELD:
        cuts = host.constant(starts, device)
        thresholds, take = torch.empty(2, G, dtype=torch.int64, device=device)
        launch(_threshold_of_group, G, u, cuts, asked, thresholds, take, **_held(longest))
        where = cuts[:-1], cuts[1:], thresholds, take, asked.cumsum(0) - asked
    else:
        cut, source = _pieces(starts, None, device), {"SOURCE": VECTOR.value, "RESIDUAL": False}
        given, rest = (u, 0, 0, u, 0, u, 0.0), Sifted.nothing(G, cut)
        thresholds, take, offsets = _thresholds(given, cut, rest, asked, n, source)
        where = cut[0], cut[1], thresholds[cut[2]], take, offsets
    # Programs run in any order, so one could overwrite entries of u that another has yet to read.
    values = host.empty(k, device=device)
    launch(_write_mask, len(take), u, *where, mask.view(torch.int32), values)
    u[:k].copy_(values)
    return mask


def randk(
    starts: torch.Tensor, counts: torch.Tensor, key: Key, device: torch.device = host.CPU
) -> torch.Tensor:
    """Agrees bit for bit with `reference.randk`, on that device."""
    conventions.check_counts(counts, starts)
    none, (first, second) = host.empty(0, device=device), halves(key)
    given = none, first, second, none, 0, none, 0.0
    return _select(given, starts, counts, None, SOURCE=RANDOM.value, RESIDUAL=False)[0]


# Leaves few entries of a vector to compare, among which the largest are, in one loop over it.  A
# sample of each group sets a limit that a few more entries reach than are kept; the largest are
# among them. Very rarely too few entries reach the limit, or too many for the room that they have.
# The device notices that, and compares all entries of such a group. So one loop over the vector is
# enough, the host does not wait, and the result is exact whatever the sample holds.

VECTOR: tl.constexpr = tl.constexpr(0)
"""The source of a selection: a vector, random words, or a pending update."""
RANDOM: tl.constexpr = tl.constexpr(1)
PENDING: tl.constexpr = tl.constexpr(2)
EVERY_BIT: tl.constexpr = tl.constexpr(conventions.MASK32)

SAMPLE: tl.constexpr = tl.constexpr(1 << 13)
"""Entries of a sample; a group that has no more is sampled as a whole."""
SIFTED: tl.constexpr = tl.constexpr(1 << 12)
"""Entries that one program sifts."""
SPARSE = 8
"""If more than an eighth of a long group is kept, all of its entries are compared."""
SURE = 6
"""Standard deviations by which a sample may err."""


START, LENGTH, ASKED, TENSOR, BEGIN, ROOM = (tl.constexpr(n) for n in range(6))
"""Rows of a plan, a column for each group; see `_plan`."""


@kernel
def entries(
    v: Pointer, k0: Number, k1: Number, tensors: Pointer, T: Number, residual: Pointer,
    decay: Number, t: Number, i: Number, inside: Number,
    SOURCE: tl.constexpr, RESIDUAL: tl.constexpr,
) -> Number:  # fmt: skip
    """Returns the keys of entries, uint32, of which the largest are kept, and their values."""
    if SOURCE == RANDOM:
        # The smallest words are the largest complements.
        key = word(i, k0, k1) ^ tl.full([], EVERY_BIT, tl.uint32)
        x = tl.zeros(key.shape, tl.float32)
    else:
        if SOURCE == PENDING:
            x = formed(v, tensors, T, residual, decay, t, i, inside, RESIDUAL)
        else:
            x = tl.load(v + i, mask=inside, other=0.0)
        key = _magnitudes(x)
    return key, x


@kernel
def reached_by(key: Number, inside: Number, k: Number) -> Number:
    """Returns the greatest uint32 that k keys reach, from its highest bit down."""
    limit = tl.zeros([], tl.uint32)
    bit = tl.full([], 1 << 31, tl.uint32)
    while bit > 0:
        reached = tl.sum((inside & (key >= (limit | bit))).to(tl.int32), 0)
        limit = tl.where(reached >= k, limit | bit, limit)
        bit = bit >> 1
    return limit


@kernel
def _guess(
    v: Pointer, k0: Number, k1: Number, tensors: Pointer, T: Number, residual: Pointer,
    decay: Number, plan: Pointer, count: Number, limits: Pointer,
    SOURCE: tl.constexpr, RESIDUAL: tl.constexpr,
) -> None:  # fmt: skip
    """Writes the limit of one group."""
    g = tl.program_id(0)
    length = tl.load(plan + LENGTH * count + g)
    j = tl.arange(0, SAMPLE)
    if length > SAMPLE:
        # From all over the group, since large entries may be next to each other.
        place = (word(j, g, count).to(tl.uint64) * length.to(tl.uint64) >> 32).to(tl.int64)
    else:
        place = j.to(tl.int64)
    # A group that is not sifted is not read: it may lie in several tensors.
    none = tl.load(plan + ROOM * count + g) < 0
    inside = only_if(none == 0, place < length)
    i = tl.load(plan + START * count + g) + place
    t = tl.load(plan + TENSOR * count + g)
    key, _ = entries(v, k0, k1, tensors, T, residual, decay, t, i, inside, SOURCE, RESIDUAL)
    limit = reached_by(key, inside, tl.load(plan + ASKED * count + g))
    tl.store(limits + g, tl.where(none, tl.full([], EVERY_BIT, tl.uint32), limit).to(tl.int64))


@kernel
def _sift(
    v: Pointer, k0: Number, k1: Number, tensors: Pointer, T: Number, residual: Pointer,
    decay: Number, cut: Pointer, pieces: Number, plan: Pointer, count: Number, limits: Pointer,
    fill: Pointer, spans: Pointer, index: Pointer, values: Pointer,
    SOURCE: tl.constexpr, RESIDUAL: tl.constexpr,
) -> None:  # fmt: skip
    """Writes a piece's entries that reach the limit to their group's room, next to each other."""
    piece = tl.program_id(0)
    low = tl.load(cut + piece)
    g = tl.load(cut + 2 * pieces + piece)
    room = tl.load(plan + ROOM * count + g)
    i = low + tl.arange(0, SIFTED)
    inside = only_if(room >= 0, i < tl.load(cut + pieces + piece))
    t = tl.load(cut + 3 * pieces + piece)
    key, x = entries(v, k0, k1, tensors, T, residual, decay, t, i, inside, SOURCE, RESIDUAL)
    found = inside & (key >= tl.load(limits + g).to(tl.uint32))
    n = tl.sum(found.to(tl.int64), 0)
    taken = tl.atomic_add(fill + g, n)
    begin = tl.load(plan + BEGIN * count + g) + taken
    to = begin + tl.cumsum(found.to(tl.int64), 0) - 1
    found = only_if(taken + n <= room, found)
    tl.store(
        index + to,
        (i - tl.load(plan + START * count + g)).to(tl.uint32).to(tl.int32, bitcast=True),
        mask=found,
    )
    tl.store(values + to, x, mask=found)
    tl.store(spans + piece, begin)
    tl.store(spans + pieces + piece, begin + n)


@dataclass(frozen=True, eq=False)
class Sifted:
    """The entries that are left to compare, on the device.

    Args:
        fine: (G,) bool, whether a group's largest are among them; if not, compare all of the group.
        spans: (2, P) int64, where the entries that are left of each piece begin and end.
        index: int32, the place of each entry in its group.
        values: float32.
    """

    fine: torch.Tensor
    spans: torch.Tensor
    index: torch.Tensor
    values: torch.Tensor

    @staticmethod
    def nothing(G: int, cut: torch.Tensor) -> Sifted:
        """Returns that none of G groups with these pieces is sifted."""
        fine = torch.zeros(G, dtype=torch.bool, device=cut.device)
        index, values = (host.empty(0, t, cut.device) for t in (torch.int32, torch.float32))
        return Sifted(fine, cut, index, values)


def _plan(
    starts: torch.Tensor, counts: torch.Tensor, tensors: torch.Tensor | None
) -> tuple[torch.Tensor, int]:
    """Returns (6, G) int64 on the host, and the room that all groups take together.

    For each group: its start and length, how many entries of the sample must reach the limit, its
    tensor, where its room begins, and how many entries fit there, or -1 if it is not sifted.
    """
    columns, begin = [], 0
    owners = [0] * len(counts)
    if tensors is not None:
        owners = owners_of(tensors, starts[:-1]).tolist()
        ends = tensors.tolist()
    for low, high, k, t in zip(
        starts[:-1].tolist(), starts[1:].tolist(), counts.tolist(), owners, strict=True
    ):
        length = high - low
        if length <= SAMPLE.value:
            asked, room = k, length
        else:
            mean = SAMPLE.value * k / length
            asked = int(mean + SURE * sqrt(mean)) + SURE
            room = int((asked + SURE * sqrt(asked) + SURE) * length / SAMPLE.value)
            if SPARSE * k > length:
                room = -1
        if tensors is not None and high > ends[t + 1]:
            room = -1  # It lies in several tensors.
        columns.append((low, length, asked, t, begin, room))
        begin += max(0, room)
    plan = torch.tensor(columns, dtype=torch.int64, device=host.CPU).view(-1, 6)
    return plan.T.contiguous(), begin


def sift(
    given: tuple[Any, ...],
    cut: torch.Tensor,
    starts: torch.Tensor,
    counts: torch.Tensor,
    tensors: torch.Tensor | None,
    source: dict[str, Any],
) -> Sifted:
    """Returns the entries left to compare of a vector, or of a pending update, after one kernel.

    Args:
        given: the first arguments of `entries`.
        cut: (4, P) int64 on the device: pieces of up to 4096 entries, their group and tensor.
        starts: (G + 1,) int64, on the host.
        counts: (G,) int64, on the host.
        tensors: (T + 1,) int64 on the host, where each of a pending update's tensors starts.
        source: the constants `SOURCE` and `RESIDUAL`.
    """
    device, G, P = cut.device, len(counts), cut.shape[1]
    if source["SOURCE"] == RANDOM.value:
        return Sifted.nothing(G, cut)
    made, room = host.made_of(
        counts, ("sifted", starts, tensors), partial(_plan, starts, counts, tensors)
    )
    plan = host.constant(made, device)
    limits = torch.empty(G, dtype=torch.int64, device=device)
    launch(_guess, G, *given, plan, G, limits, warps=16, **source)
    fill = torch.zeros(G, dtype=torch.int64, device=device)
    spans = torch.empty(2, P, dtype=torch.int64, device=device)
    index, values = host.empty(room, torch.int32, device), host.empty(room, device=device)
    to = limits, fill, spans, index, values
    launch(_sift, P, *given, cut, P, plan, G, *to, warps=8, **source)
    return Sifted(
        (fill >= host.constant(counts, device)) & (fill <= plan[ROOM.value]), spans, index, values
    )
