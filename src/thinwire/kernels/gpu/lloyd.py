"""Two magnitudes for each group in Triton, fitted by Lloyd's iteration; and codes looked up.

The thresholds stay on the device, so the host launches all rounds of the iteration without a wait.
A round has three launches: the lanes of each piece, their sums, and the new threshold of each
group. Groups whose threshold stands still are not read again.

The first round splits every group at 0. That counts its zeros, and sums all its magnitudes in the
definition's order, since adding a zero changes no sum.
"""

from __future__ import annotations

import torch
import triton.language as tl

from thinwire.base import host
from thinwire.kernels import conventions
from thinwire.kernels.gpu import vectors
from thinwire.kernels.gpu.quantization import SPLIT, codes_of_tile, put
from thinwire.kernels.gpu.support import (
    LANES,
    TILE,
    Number,
    Pointer,
    bounds,
    kernel,
    launch,
    pieces,
    programs,
)
from thinwire.kernels.gpu.vectors import ROWS, lane_sums

_THRESHOLD, _ZERO, _STILL, _SMALL, _LARGE = (tl.constexpr(n) for n in range(5))
"""Rows of the iteration's state, a column for each group: t, whether it holds a zero, whether t
stands still, and both magnitudes. `put` reads the first two."""
_GROUPS: tl.constexpr = tl.constexpr(128)
"""Groups whose thresholds one program moves."""
_CLOSE: tl.constexpr = tl.constexpr(conventions.LLOYD_STILL)


@kernel
def _split(
    v: Pointer, cut: Pointer, count: Number, state: Pointer, G: Number, begin: Number,
    some: Number, lanes: Pointer, counts: Pointer,
) -> None:  # fmt: skip
    """Writes a piece's lanes of the magnitudes up to t and above it, and how many are above."""
    piece = begin + tl.program_id(0)
    own = state + tl.load(cut + 2 * count + piece)
    if tl.load(own + _STILL * G) == 0:
        t = tl.load(own + _THRESHOLD * G)
        start = tl.load(cut + piece)
        end = tl.load(cut + count + piece)
        lane = tl.arange(0, LANES)
        low = tl.full([LANES], 0, tl.float64)
        high = tl.full([LANES], 0, tl.float64)
        many = tl.full([LANES], 0, tl.int64)
        for row in tl.range(start // LANES * LANES, end, LANES, loop_unroll_factor=ROWS):
            i = row + lane.to(tl.int64)
            m = tl.abs(tl.load(v + i, mask=(i >= start) & (i < end), other=0.0)).to(tl.float64)
            # A NaN counts as above, so that it shows in the larger magnitude.
            below = m <= t
            low = tl.where(below, low + m, low)
            high = tl.where(below, high, high + m)
            many += (~below).to(tl.int64)
        to = lanes + 2 * (lane.to(tl.int64) * some + tl.program_id(0))
        tl.store(to, low)
        tl.store(to + 1, high)
        tl.store(counts + piece, tl.sum(many, 0))


@kernel
def _join(
    lanes: Pointer, cut: Pointer, count: Number, state: Pointer, G: Number, begin: Number,
    some: Number, sums: Pointer,
) -> None:  # fmt: skip
    """Adds the lanes that `_split` has written, to two sums for each piece."""
    j = tl.program_id(0).to(tl.int64) * TILE + tl.arange(0, TILE)
    g = tl.load(cut + 2 * count + (begin + j // 2), mask=j < 2 * some, other=0)
    moving = tl.load(state + _STILL * G + g, mask=j < 2 * some, other=1.0) == 0
    if tl.max(moving.to(tl.int32), 0) > 0:
        tl.store(sums + (2 * begin + j), lane_sums(lanes, 2 * some, j), mask=moving)


@kernel
def _move(
    sums: Pointer, counts: Pointer, firsts: Pointer, starts: Pointer, state: Pointer, G: Number,
    round: Number, last: Number,
) -> None:  # fmt: skip
    """Writes both magnitudes of some groups and, before the last round, moves their thresholds."""
    g = tl.program_id(0).to(tl.int64) * _GROUPS + tl.arange(0, _GROUPS)
    moving = tl.load(state + _STILL * G + g, mask=g < G, other=1.0) == 0
    first = tl.load(firsts + g, mask=moving, other=0)
    own = tl.load(firsts + g + 1, mask=moving, other=0) - first
    longest = tl.max(own, 0)
    if longest > 0:
        low = tl.full([_GROUPS], 0, tl.float64)
        high = tl.full([_GROUPS], 0, tl.float64)
        many = tl.full([_GROUPS], 0, tl.int64)
        for j in tl.range(0, longest, loop_unroll_factor=ROWS):
            piece, there = first + j, own > j
            low += tl.load(sums + 2 * piece, mask=there, other=0.0)
            high += tl.load(sums + 2 * piece + 1, mask=there, other=0.0)
            many += tl.load(counts + piece, mask=there, other=0)
        moving = own > 0
        n = tl.load(starts + g + 1, mask=moving, other=1) - tl.load(starts + g, moving, other=0)
        t = tl.load(state + _THRESHOLD * G + g, mask=moving, other=0.0)
        zero = tl.load(state + _ZERO * G + g, mask=moving, other=0.0) != 0
        zero = zero | ((round == 0) & (many < n))
        smaller = low / tl.maximum(n - many, 1).to(tl.float64)
        b = tl.where(many > 0, high / tl.maximum(many, 1).to(tl.float64), smaller)
        a = tl.where(zero, 0.0, tl.where(many < n, smaller, b))
        middle = (a + b) * 0.5
        still = (round == last) | ((t < float("inf")) & (tl.abs(middle - t) <= t * _CLOSE))
        tl.store(state + _THRESHOLD * G + g, tl.where(still, t, middle), mask=moving)
        tl.store(state + _ZERO * G + g, zero.to(tl.float64), mask=moving)
        tl.store(state + _STILL * G + g, still.to(tl.float64), mask=moving)
        tl.store(state + _SMALL * G + g, a, mask=moving)
        tl.store(state + _LARGE * G + g, b, mask=moving)


def two_levels(v: torch.Tensor, starts: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Agrees bit for bit with `reference.two_levels`; the magnitudes are on the host."""
    conventions.check_vector(v, starts)
    v, device, G = v.contiguous(), v.device, len(starts) - 1
    near = pieces(starts, conventions.CHUNK)
    first_pieces = host.made_of(
        near, "firsts", lambda: torch.searchsorted(near[2], torch.arange(G + 1, device=host.CPU))
    )
    cut, firsts, cuts = (host.constant(t, device) for t in (near, first_pieces, starts))
    P, batch, last = cut.shape[1], vectors.BATCH, conventions.LLOYD_ROUNDS - 1
    state = torch.zeros(5, G, dtype=torch.float64, device=device)
    lanes = torch.empty(2 * LANES.value * min(P, batch), dtype=torch.float64, device=device)
    sums = torch.empty(2 * P, dtype=torch.float64, device=device)
    counts = torch.empty(P, dtype=torch.int64, device=device)
    for round in range(last + 1):
        for begin in range(0, P, batch):
            some = min(batch, P - begin)
            given = cut, P, state, G, begin, some
            launch(_split, some, v, *given, lanes, counts, warps=2)
            launch(_join, programs(2 * some, TILE.value), lanes, *given, sums)
        launch(_move, programs(G, _GROUPS.value), sums, counts, firsts, cuts, state, G, round, last)
    packed = put(v, starts, state, 3, 2, (0, 0), SPLIT)
    return packed, host.to_cpu(state[_SMALL.value :].to(torch.float32)).T.contiguous()


@kernel
def _look_up(
    packed: Pointer, n: Number, starts: Pointer, bounds: Pointer, books: Pointer, out: Pointer,
    WIDTH: tl.constexpr,
) -> None:  # fmt: skip
    place, code, g = codes_of_tile(packed, n, starts, bounds, WIDTH)
    tl.store(out + place, tl.load(books + (g << WIDTH) + code), mask=place < n)


def look_up(
    packed: torch.Tensor, width: int, starts: torch.Tensor, books: torch.Tensor
) -> torch.Tensor:
    """Agrees bit for bit with `reference.look_up`; the books are on the host."""
    conventions.check_books(packed, width, starts, books)
    n, device = int(starts[-1]), packed.device
    out = host.empty(n, device=device)
    if n:
        cuts, sent = host.constant(starts, device), host.to_device(books.contiguous(), device)
        given = packed.contiguous(), n, cuts, bounds(cuts, n), sent, out
        launch(_look_up, programs(n, TILE.value), *given, WIDTH=width)
    return out
