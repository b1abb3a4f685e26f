"""Index sections in Triton: written and read on the indices' device, with the same bytes.

A row has up to 2048 entries of one domain, and a program handles one row. To write, each row adds
up the bits of its gaps for every parameter; these sums decide the codes of all domains, and each
entry then writes its own bits. A Golomb-Rice stream can be read only from its start, so one thread
reads a whole row: the host finds where rows begin, and the position before a row is added later.

Any bytes are safe to read: nothing outside a vector is written. If they are invalid, a cell on the
device is set, which the host reads only when it needs to.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

import numpy as np
import torch
import triton.language as tl

from thinwire.base import host
from thinwire.base.flat import starts_of
from thinwire.kernels import conventions, cpu
from thinwire.kernels.cpu.codes import padded_words
from thinwire.kernels.cpu.index_decode import ROW, note_rows
from thinwire.kernels.gpu.support import (
    Number,
    Pointer,
    group_of,
    kernel,
    launch,
    only_if,
    programs,
)
from thinwire.kernels.reference.index import index_bytes_bound

_ROW: tl.constexpr = tl.constexpr(ROW)
PIECE: tl.constexpr = tl.constexpr(conventions.PIECE)
READERS: tl.constexpr = tl.constexpr(32)
"""Rows that one program reads, a thread each."""
_ALL_OR_NONE: tl.constexpr = tl.constexpr(conventions.ALL_OR_NONE)
_BITMAP: tl.constexpr = tl.constexpr(conventions.BITMAP)
_FIXED: tl.constexpr = tl.constexpr(conventions.FIXED)
_RICE: tl.constexpr = tl.constexpr(conventions.RICE)
_PIECES: tl.constexpr = tl.constexpr(conventions.RICE_PIECES)
AFTER = 32
"""Bytes that must follow a section on a device, since words are read ahead."""


FIRST, LAST, DOMAIN, ORIGIN, START, LOW, HIGH, TOP = (tl.constexpr(n) for n in range(8))
"""Facts of a row that is written; see `_Cut.rows`."""
BIT, END, ENTRY, UPTO, TAG, BASE, GROUP, LAST_GROUP, HEAD, LENGTH = (
    tl.constexpr(n) for n in range(ROW)
)
"""Facts of a row that is read; see `note_rows`."""


@kernel
def _gaps(index: Pointer, rows: Pointer, count: Number, starts: Pointer) -> Number:
    """Returns a row's positions, the gap before each, its group, and which of them are valid."""
    row = tl.program_id(0)
    first = tl.load(rows + FIRST * count + row)
    last = tl.load(rows + LAST * count + row)
    j = tl.arange(0, PIECE)
    valid = first + j < last
    p = tl.load(index + first + j, mask=valid, other=0)
    # A domain's first gap is counted from its start.
    inner = valid & (first + j > tl.load(rows + ORIGIN * count + row))
    before = tl.load(index + first + j - 1, mask=inner, other=0)
    before = tl.where(inner, before, tl.load(rows + START * count + row) - 1)
    low = tl.load(rows + LOW * count + row)
    g = group_of(starts, low, tl.load(rows + HIGH * count + row), p)
    return p, tl.where(valid, p - before - 1, 0), g, valid


@kernel
def _measure(
    index: Pointer, rows: Pointer, count: Number, starts: Pointer, widths: Pointer,
    parameters: Number, out: Pointer,
) -> None:  # fmt: skip
    """Writes the bits of fixed width, and then the sums of gap >> b for each b."""
    _, gap, g, valid = _gaps(index, rows, count, starts)
    to = out + tl.program_id(0)
    tl.store(to, tl.sum(tl.load(widths + g, mask=valid, other=0), 0))
    for _ in range(parameters):
        to += count
        tl.store(to, tl.sum(gap, 0))
        gap = gap >> 1


@kernel
def _or(words: Pointer, at: Number, value: Number, mask: Number) -> None:
    """Writes up to 32 bits from bit `at` on, into memory that is zero there."""
    lifted = value.to(tl.uint64) << (at & 31).to(tl.uint64)
    low = (lifted & 0xFFFFFFFF).to(tl.uint32).to(tl.int32, bitcast=True)
    high = (lifted >> 32).to(tl.uint32).to(tl.int32, bitcast=True)
    tl.atomic_or(words + (at >> 5), low, mask=mask & (low != 0))
    tl.atomic_or(words + (at >> 5) + 1, high, mask=mask & (high != 0))


@kernel
def _write_rows(
    index: Pointer, rows: Pointer, count: Number, starts: Pointer, widths: Pointer,
    domains: Pointer, many: Number, places: Pointer, words: Pointer,
) -> None:  # fmt: skip
    """Writes the stream of a row, and the tag and the size before it."""
    row = tl.program_id(0)
    s = tl.load(rows + DOMAIN * count + row)
    tag = tl.load(domains + s)
    code = tag & 7
    p, gap, g, valid = _gaps(index, rows, count, starts)
    valid = only_if(code != _ALL_OR_NONE, valid)
    if code >= _RICE:
        b = tag >> 3
        ones = gap >> b
        value = gap & ((1 << b) - 1)
        bits = ones + 1 + b
    elif code == _FIXED:
        ones = tl.zeros_like(gap)
        value = p - tl.load(starts + g)
        bits = tl.load(widths + g, mask=valid, other=0)
    else:
        ones = tl.zeros_like(gap)
        value = ones + 1
        bits = ones
    bits = tl.where(valid, bits, 0)
    at = tl.load(places + row) + tl.cumsum(bits, 0) - bits
    if code >= _RICE:
        # After its ones a gap has a zero, which memory holds already.
        low = at + ones + 1
        left = tl.where(valid, ones, 0)
        while tl.max(left, 0) > 0:
            now = tl.minimum(left, 32)
            _or(words, at, (1 << now) - 1, now > 0)
            at += now
            left -= now
        at = low
    elif code == _BITMAP:
        at += p - tl.load(rows + START * count + row)
    _or(words, at, value, valid)
    begin = tl.load(domains + many + s)
    if tl.load(rows + TOP * count + row) == row:
        _or(words, begin, tag, tag > 0)
    if code == _PIECES:
        size = (tl.sum(bits, 0) + 7) // 8
        _or(words, begin + 8 + 32 * (row - tl.load(rows + TOP * count + row)), size, size > 0)


@dataclass(frozen=True, eq=False)
class _Cut:
    """How a section is cut, which is known before any index; all on the host.

    Args:
        rows: (8, R) int64: a row's first entry and the one after its last, its domain, the domain's
            first entry, start, first group, last group and first row.
        domains: (4, S) int64: the first row, the row after the last, the entries and the length.
        widths: (G,) int64, the bits of a position in each group.
        parameters: the Golomb-Rice parameter that takes the fewest bits is below this.
        most: the most bytes of the section.
    """

    rows: torch.Tensor
    domains: torch.Tensor
    widths: torch.Tensor
    parameters: int
    most: int

    @staticmethod
    def of(counts: torch.Tensor, starts: torch.Tensor, domains: torch.Tensor) -> _Cut:
        """Returns how a section of these is cut, made once for each layout."""
        given = counts, starts, domains
        return host.made_of(counts, ("cut", starts, domains), partial(_cut, *given))


def _cut(counts: torch.Tensor, starts: torch.Tensor, domains: torch.Tensor) -> _Cut:
    given = counts, starts, domains
    cuts, edges = starts.numpy(), domains.numpy()
    groups = np.searchsorted(cuts, edges)
    firsts = starts_of(counts).numpy()[groups]
    kept = np.diff(firsts)
    each = -(-kept // conventions.PIECE)
    begins = np.concatenate([[0], each.cumsum()])
    domain = np.repeat(np.arange(len(kept)), each)
    first = firsts[domain] + conventions.PIECE * (np.arange(begins[-1]) - begins[domain])
    last = np.minimum(first + conventions.PIECE, firsts[domain + 1])
    rows = np.stack(
        [first, last, domain, firsts[domain], edges[domain], groups[domain],
         np.maximum(groups[domain + 1] - 1, 0), begins[domain]]
    )  # fmt: skip
    widths = conventions.widths_of(cuts)
    lengths = np.diff(edges)
    facts = np.stack([begins[:-1], begins[1:], kept, lengths])
    # From the logarithm of the mean gap on, a larger parameter saves no more than it costs.
    mean = int((-(-lengths // np.maximum(kept, 1))).max(initial=1))
    made = [torch.from_numpy(x.astype(np.int64)) for x in (rows, facts, widths)]
    parameters, most = min(32, 1 + (mean - 1).bit_length()), index_bytes_bound(*given)
    return _Cut(made[0], made[1], made[2], parameters, most)


def write_index(
    index: torch.Tensor,
    counts: torch.Tensor,
    starts: torch.Tensor,
    domains: torch.Tensor | None = None,
) -> tuple[torch.Tensor, torch.Tensor]:
    """Writes the same bytes as `reference.encode_index`, without waiting for the device.

    Returns:
        The bytes, uint8, with zeros after them, since there is room for the longest section; and
        their number, (1,) int64. Both are on the indices' device.
    """
    conventions.check_encoded(index, counts, starts, domains)
    domains, device = starts if domains is None else domains, index.device
    cut = _Cut.of(counts, starts, domains)
    rows = host.constant(cut.rows, device)
    domain = rows[DOMAIN.value]
    begins, ends, kept, lengths = host.constant(cut.domains, device)
    R, S = rows.shape[1], len(domains) - 1
    words = torch.zeros(cut.most // 4 + 3, dtype=torch.int32, device=device)
    given = index.contiguous(), rows, R, host.constant(starts, device)
    widths = host.constant(cut.widths, device)
    sums = torch.empty(cut.parameters + 1, R, dtype=torch.int64, device=device)
    launch(_measure, R, *given, widths, cut.parameters, sums, warps=8)

    def within(each: torch.Tensor) -> torch.Tensor:
        """Returns each domain's sum over its rows."""
        upto = torch.nn.functional.pad(each.cumsum(-1), (1, 0))
        return upto[..., ends] - upto[..., begins]

    def before(each: torch.Tensor) -> torch.Tensor:
        """Returns for each row the sum over the rows before it in its domain."""
        upto = each.cumsum(0) - each
        return upto - upto[rows[TOP.value]]

    order = torch.arange(cut.parameters, device=device)[:, None]
    # The least of numbers that end in b: the lowest b where several take the fewest bits.
    b = ((within(sums[1:]) + kept * (1 + order)) * 32 + order).amin(0) & 31
    entries, own = rows[LAST.value] - rows[FIRST.value], b[domain]
    gaps = sums.gather(0, 1 + own[None])[0] + entries * (1 + own)
    long = kept > conventions.PIECE
    whole = torch.where(long[domain], (gaps + 7) // 8 * 8, gaps)
    rice = within(whole + 32 * long[domain])
    fixed = within(sums[0])
    best = torch.stack(
        [lengths * 8 + conventions.BITMAP, fixed * 8 + conventions.FIXED,
         rice * 8 + conventions.RICE + long]
    ).amin(0)  # fmt: skip
    best = best * ((kept != 0) & (kept != lengths))
    code, nbytes = best & 7, 1 + (best // 8 + 7) // 8
    tags = code + 8 * b * (code >= conventions.RICE)
    at = 8 * (nbytes.cumsum(0) - nbytes)
    mine = code[domain]
    ahead = torch.where(mine >= conventions.RICE, before(whole), before(sums[0]))
    places = at[domain] + 8 + ahead * (mine != conventions.BITMAP)
    places += 32 * (mine == conventions.RICE_PIECES) * (ends - begins)[domain]
    launch(_write_rows, R, *given, widths, torch.stack([tags, at]), S, places, words, warps=8)
    return words.view(torch.uint8), nbytes.sum().view(1)


@kernel
def _peek(words: Pointer, at: Number, mask: Number) -> Number:
    """Returns the 64 bits from bit `at` on."""
    low = tl.load(words + (at >> 6), mask=mask, other=0).to(tl.uint64, bitcast=True)
    high = tl.load(words + (at >> 6) + 1, mask=mask, other=0).to(tl.uint64, bitcast=True)
    shift = (at & 63).to(tl.uint64)
    return (low >> shift) | ((high << 1) << (63 - shift))


@kernel
def _trailing_ones(x: Number) -> Number:
    """Returns how many ones come before the first zero, int64."""
    zero = (x ^ 0xFFFFFFFFFFFFFFFF) & (x + 1)
    # A power of two is exact in float32, and its exponent gives the place.
    place = (zero.to(tl.float32).to(tl.int32, bitcast=True) >> 23) - 127
    return tl.where(zero == 0, 64, place).to(tl.int64)


@kernel
def _read_gaps(
    words: Pointer, shift: Number, rows: Pointer, count: Number, out: Pointer, lasts: Pointer,
    broken: Pointer,
) -> None:  # fmt: skip
    """Reads Golomb-Rice rows, a thread each, as if each were the first of its domain."""
    r = tl.program_id(0) * READERS + tl.arange(0, READERS)
    of = rows + r * _ROW
    tag = tl.load(of + TAG, mask=r < count, other=0)
    valid = (tag & 7) >= _RICE
    b = tag >> 3
    at = shift + tl.load(of + BIT, mask=valid, other=0)
    end = shift + tl.load(of + END, mask=valid, other=0)
    place = tl.load(of + ENTRY, mask=valid, other=0)
    last = tl.load(of + UPTO, mask=valid, other=0)
    length = tl.load(of + LENGTH, mask=valid, other=0)
    p = tl.zeros_like(at) - 1
    held = tl.zeros_like(at)
    wrong = at > end
    going = valid & (place < last) & (at <= end)
    while tl.max(going.to(tl.int32), 0) > 0:
        x = _peek(words, at, going)
        some = _trailing_ones(x)
        ones = held + some
        # A gap that does not end in this word is continued in the next one.
        whole = some + 1 + b <= 64
        low = (x >> (some & 63).to(tl.uint64) >> 1).to(tl.int64) & ((1 << b) - 1)
        at += tl.where(going, tl.where(whole, some + 1 + b, some), 0)
        fine = (ones <= length >> b) & (at <= end)
        ones = tl.where(fine, ones, 0)
        found = p + 1 + (ones << b) + low
        fine = fine & ((found < length) | (whole == 0))
        wrong = wrong | (going & (fine == 0))
        whole = whole & going & fine
        tl.store(out + place, found, mask=whole)
        p = tl.where(whole, found, p)
        held = tl.where(whole, 0, ones)
        place += whole.to(tl.int64)
        going = going & fine & (place < last)
    rest = end - at
    left = _peek(words, at, valid & (wrong == 0)) & ((1 << (rest & 7)) - 1).to(tl.uint64)
    wrong = valid & (wrong | (rest > 7) | (left != 0))
    tl.store(lasts + r, tl.where(valid & (wrong == 0), p + 1, 0), mask=r < count)
    tl.atomic_or(broken + r * 0, 1, mask=wrong)


@kernel
def _place(
    words: Pointer, shift: Number, rows: Pointer, bases: Pointer, upto: Pointer, starts: Pointer,
    widths: Pointer, out: Pointer, broken: Pointer,
) -> None:  # fmt: skip
    """Writes the places of a row's entries in the vector, each inside its group."""
    row = tl.program_id(0)
    of = rows + row * _ROW
    at = shift + tl.load(of + BIT)
    first = tl.load(of + ENTRY)
    last = tl.load(of + UPTO)
    code = tl.load(of + TAG) & 7
    low = tl.load(of + GROUP)
    high = tl.load(of + LAST_GROUP)
    base = tl.load(bases + row)
    j = tl.arange(0, PIECE).to(tl.int64)
    i = first + j
    valid = i < last
    wrong = valid & (i < 0)
    if code == _BITMAP:
        valid = j < tl.load(of + END) + shift - at
        valid = valid & ((_peek(words, at + j, valid) & 1) != 0)
        i = first + tl.cumsum(valid.to(tl.int64), 0) - 1
        p = base + j
    elif code == _ALL_OR_NONE:
        p = base + j
    elif code == _FIXED:
        g = group_of(upto, low, high, i)
        width = tl.load(widths + g, mask=valid, other=0)
        bits = at + tl.cumsum(width, 0) - width
        mask = ((1 << width) - 1).to(tl.uint64)
        own = (_peek(words, bits, valid) & mask).to(tl.int64)
        later = valid & (i > tl.load(upto + g, mask=valid, other=0))
        before = (_peek(words, tl.where(later, bits - width, 0), later) & mask).to(tl.int64)
        wrong = wrong | (later & (own <= before))
        p = tl.load(starts + g, mask=valid, other=0) + own
    else:
        p = base + tl.load(out + i, mask=valid, other=0)
    g = group_of(upto, low, high, i)
    begin = tl.load(starts + g, mask=valid, other=0)
    inside = (p >= begin) & (p < tl.load(starts + g + 1, mask=valid, other=0))
    wrong = wrong | (valid & (inside == 0))
    tl.store(out + i, tl.where(inside, p, begin), mask=valid)
    if tl.max(wrong.to(tl.int32), 0) > 0:
        tl.atomic_or(broken, 1)


def read_index(
    data: torch.Tensor,
    body: torch.Tensor,
    begin: int,
    counts: torch.Tensor,
    starts: torch.Tensor,
    domains: torch.Tensor,
    broken: torch.Tensor,
) -> tuple[torch.Tensor, int] | None:
    """Reads the same indices as `reference.decode_index` on a device, without waiting for it.

    Args:
        data: (bytes,) uint8 on the host, the section and maybe more.
        body: int64, on the device: the same bytes, and `AFTER` or more after them.
        begin: the byte of `body` at which the section begins.
        counts: (G,) int64.
        starts: (G + 1,) int64.
        domains: (S + 1,) int64.
        broken: (1,) int32, on the device: becomes 1 if the bytes turn out to be invalid.

    Returns:
        The indices, which are inside their groups whatever the bytes are, and the bytes used; or
        None if the host must read them: they are invalid, or as only old senders write them.
    """
    conventions.check_counts(counts, starts)
    conventions.check_domains(domains, starts)
    conventions.check_typed(data, torch.uint8)
    n, device, size = int(counts.sum()), body.device, data.numel()
    most = n // PIECE.value + len(domains) + size * 8 // PIECE.value
    rows, scratch = np.empty((most, ROW), np.int64), np.empty(PIECE.value, np.int64)
    words, cut = padded_words(data), (counts.numpy(), starts.numpy(), domains.numpy())
    used, R = note_rows(words, size, *cut, scratch, rows)
    if used < 0:
        return None
    sent = host.to_device(torch.from_numpy(rows[:R]), device)
    out, lasts = host.empty(n, torch.int64, device), host.empty(R, torch.int64, device)
    shift = 8 * begin
    launch(
        _read_gaps, programs(R, READERS.value), body, shift, sent, R, out, lasts, broken, warps=1
    )
    upto = lasts.cumsum(0) - lasts
    bases = sent[:, BASE.value] + upto - upto[sent[:, HEAD.value]]
    firsts = host.made_of(counts, "firsts", partial(starts_of, counts))
    widths = _Cut.of(counts, starts, domains).widths
    cuts = (host.constant(x, device) for x in (firsts, starts, widths))
    launch(_place, R, body, shift, sent, bases, *cuts, out, broken, warps=8)
    return out, int(used)


def encode_index(
    index: torch.Tensor,
    counts: torch.Tensor,
    starts: torch.Tensor,
    domains: torch.Tensor | None = None,
) -> torch.Tensor:
    """Agrees bit for bit with `reference.encode_index`."""
    conventions.check_encoded(index, counts, starts, domains)
    groups = torch.searchsorted(host.constant(starts, index.device), index, right=True) - 1
    right = groups == host.to_device(torch.repeat_interleave(counts), index.device)
    if not bool((right.all() & (index.diff() > 0).all()).cpu()):
        raise ValueError("indices must ascend within their groups")
    room, size = write_index(index, counts, starts, domains)
    return room[: int(host.to_cpu(size))]


def decode_index(
    data: torch.Tensor,
    counts: torch.Tensor,
    starts: torch.Tensor,
    domains: torch.Tensor | None = None,
) -> tuple[torch.Tensor | None, int, str]:
    """Agrees with `reference.decode_index`, problems included."""
    near, broken = host.to_cpu(data), torch.zeros(1, dtype=torch.int32, device=data.device)
    body = torch.nn.functional.pad(data, (0, AFTER + -len(data) % 8)).view(torch.int64)
    cut = counts, starts, starts if domains is None else domains
    found = read_index(near, body, 0, *cut, broken)
    if found is not None and not int(host.to_cpu(broken)):
        return *found, ""
    index, used, problem = cpu.decode_index(near, *cut)
    return None if index is None else host.to_device(index, data.device), used, problem
