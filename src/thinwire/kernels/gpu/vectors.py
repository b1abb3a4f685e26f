"""Operations on whole vectors in Triton: norms, extrema, random words and random rotations.

Sums have the order of `reference.norms`: a program takes the 64 lanes of one chunk, a second kernel
adds the lanes from 0 to 63, and the host adds the few chunks. So they agree bit for bit. A rotation
does ten levels of butterflies in registers, the rest one by one.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import torch
import triton.language as tl

from thinwire.base import host
from thinwire.kernels import conventions
from thinwire.kernels.gpu.support import (
    LANES,
    SPAN,
    TILE,
    Number,
    Pointer,
    kernel,
    launch,
    pieces,
    programs,
)
from thinwire.kernels.reference.vectors import Key, float32

ROWS: tl.constexpr = tl.constexpr(8)
"""Rows of lanes whose loads are under way at the same time."""
_INFINITY: tl.constexpr = tl.constexpr(0x7F800000)
_MAGNITUDE: tl.constexpr = tl.constexpr(conventions.MAGNITUDE)


@kernel
def _first_bad(u: Pointer, n: Number, out: Pointer) -> None:
    i = tl.program_id(0).to(tl.int64) * TILE + tl.arange(0, TILE)
    bits = tl.load(u + i, mask=i < n, other=0.0).to(tl.int32, bitcast=True)
    bad = (bits & _MAGNITUDE) >= _INFINITY
    tl.store(out + tl.program_id(0), tl.min(tl.where(bad, i, n), 0))


def first_nonfinite(u: torch.Tensor, starts: torch.Tensor) -> int:
    """Agrees with `reference.first_nonfinite`."""
    conventions.check_vector(u, starts)
    n = u.numel()
    if not n:
        return -1
    firsts = host.empty(programs(n, TILE.value), torch.int64, u.device)
    launch(_first_bad, firsts.numel(), u.contiguous(), n, firsts)
    first = int(host.to_cpu(firsts.min()))
    return int(torch.searchsorted(starts, first, right=True)) - 1 if first < n else -1


def divide(total: torch.Tensor, count: int, starts: torch.Tensor) -> int:
    """Agrees bit for bit with `reference.divide`."""
    total.div_(total.new_full((), count)).add_(0.0)
    return first_nonfinite(total, starts)


_FIRST: tl.constexpr = tl.constexpr(conventions.MIX[0])
_SECOND: tl.constexpr = tl.constexpr(conventions.MIX[1])


@kernel
def _checksums(v: Pointer, cut: Pointer, count: Number, out: Pointer) -> None:
    piece = tl.program_id(0)
    high = tl.load(cut + count + piece)
    total = tl.zeros([TILE], tl.uint64)
    for at in range(tl.load(cut + piece), high, TILE):
        i = at + tl.arange(0, TILE)
        key = tl.load(v + i, mask=i < high, other=0.0).to(tl.uint32, bitcast=True).to(tl.uint64)
        z = (i.to(tl.uint64) << 32 | key) * tl.full([], _FIRST, tl.uint64)
        z = (z ^ z >> 32) * tl.full([], _SECOND, tl.uint64)
        z = (z ^ z >> 29) * tl.full([], _FIRST, tl.uint64)
        total += tl.where(i < high, z ^ z >> 32, 0)
    # Whole numbers: their order changes nothing.
    tl.atomic_add(
        out + tl.load(cut + 2 * count + piece), tl.sum(total, 0).to(tl.int64, bitcast=True)
    )


def checksums(v: torch.Tensor, starts: torch.Tensor) -> torch.Tensor:
    """Agrees with `reference.checksums`; answers on the host."""
    conventions.check_vector(v, starts)
    cut = pieces(starts, SPAN)
    out = torch.zeros(starts.numel() - 1, dtype=torch.int64, device=v.device)
    launch(
        _checksums, cut.shape[1], v.contiguous(), host.constant(cut, v.device), cut.shape[1], out
    )
    return host.to_cpu(out)


@kernel
def _lanes(
    v: Pointer, cut: Pointer, count: Number, begin: Number, room: Number, out: Pointer,
    SQUARED: tl.constexpr,
) -> None:  # fmt: skip
    piece = begin + tl.program_id(0)
    low = tl.load(cut + piece)
    high = tl.load(cut + count + piece)
    lane = tl.arange(0, LANES)
    total = tl.zeros([LANES], tl.float64)
    for row in range(low // LANES * LANES, high, LANES * ROWS):
        for r in tl.static_range(ROWS):
            i = row + r * LANES + lane
            x = tl.load(v + i, mask=(i >= low) & (i < high), other=0.0).to(tl.float64)
            total += x * x if SQUARED else tl.abs(x)
    tl.store(out + lane.to(tl.int64) * room + tl.program_id(0), total)


@kernel
def lane_sums(lanes: Pointer, count: Number, column: Number) -> Number:
    """Adds the rows of (64, count) float64 in order; a column past the end counts as the last."""
    at = lanes + tl.minimum(column, count - 1)
    row = tl.full(column.shape, count, tl.int64)
    total = tl.full(column.shape, 0, tl.float64)
    for _ in range(LANES):
        total += tl.load(at)
        at += row
    return total


@kernel
def _add_lanes(lanes: Pointer, count: Number, out: Pointer) -> None:
    piece = tl.program_id(0).to(tl.int64) * TILE + tl.arange(0, TILE)
    tl.store(out + piece, lane_sums(lanes, count, piece), mask=piece < count)


BATCH = 1 << 15
"""Pieces whose lanes are in memory at a time; with small groups, all would exceed the vector."""


def summed(
    c: int, groups: torch.Tensor, G: int, device: torch.device,
    work: Callable[[int, int, torch.Tensor], None],
) -> torch.Tensor:  # fmt: skip
    """Adds the lanes of each piece in order, then the pieces of each group in order.

    Args:
        c: the number of sums for each piece.
        groups: (P,) int64, the group of each piece, on the host.
        G: the number of groups.
        device: the vector's device.
        work: gets the first of some pieces and their number, and writes their lanes, (c, 64 each)
            float64.

    Returns:
        (c, G) float64, on the host.
    """
    count = groups.numel()
    parts = torch.empty(c, count, dtype=torch.float64, device=device)
    for begin in range(0, count, BATCH):
        some = min(BATCH, count - begin)
        lanes = torch.empty(c, LANES.value * some, dtype=torch.float64, device=device)
        work(begin, some, lanes)
        for one, to in zip(lanes, parts, strict=True):
            launch(_add_lanes, programs(some, TILE.value), one, some, to[begin:])
    # np.bincount adds the weights in their order.
    totals = [np.bincount(groups.numpy(), one.numpy(), minlength=G) for one in host.to_cpu(parts)]
    return torch.from_numpy(np.stack(totals).astype(np.float64))


def norms(v: torch.Tensor, starts: torch.Tensor, kind: str) -> torch.Tensor:
    """Agrees bit for bit with `reference.norms`; answers on the host."""
    conventions.check_vector(v, starts)
    conventions.check_kind(kind)
    if kind == "max":
        low, high = extrema(v, starts)
        return torch.maximum(-low, high) + 0.0
    cut = pieces(starts, conventions.CHUNK)
    count = cut.shape[1]
    sent, v = host.constant(cut, v.device), v.contiguous()

    def work(begin: int, some: int, lanes: torch.Tensor) -> None:
        launch(_lanes, some, v, sent, count, begin, some, lanes, SQUARED=kind == "l2", warps=2)

    (total,) = summed(1, cut[2], starts.numel() - 1, v.device, work)
    return float32(total.sqrt() if kind == "l2" else total)


@kernel
def _extremes(v: Pointer, cut: Pointer, count: Number, lows: Pointer, highs: Pointer) -> None:
    piece = tl.program_id(0)
    low = tl.load(cut + piece)
    high = tl.load(cut + count + piece)
    least = tl.full([TILE], float("inf"), tl.float32)
    greatest = tl.full([TILE], float("-inf"), tl.float32)
    unlike = tl.zeros([TILE], tl.int32)
    for at in range(low, high, TILE):
        i = at + tl.arange(0, TILE)
        x = tl.load(v + i, mask=i < high, other=float("inf"))
        unlike = unlike | (((x >= 0) | (x < 0)) == 0).to(tl.int32)
        least = tl.minimum(least, x)
        greatest = tl.maximum(greatest, tl.where(i < high, x, float("-inf")))
    # A minimum ignores a NaN.
    bad = tl.max(unlike, 0) > 0
    tl.store(lows + piece, tl.where(bad, float("nan"), tl.min(least, 0)))
    tl.store(highs + piece, tl.where(bad, float("nan"), tl.max(greatest, 0)))


def extrema(v: torch.Tensor, starts: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Agrees bit for bit with `reference.extrema`; answers on the host."""
    conventions.check_vector(v, starts)
    cut = pieces(starts, SPAN)
    count = cut.shape[1]
    found = torch.empty(2, count, dtype=torch.float32, device=v.device)
    sent = host.constant(cut, v.device)
    launch(_extremes, count, v.contiguous(), sent, count, found[0], found[1])
    lows, highs = host.to_cpu(found)
    zeros = host.zeros(starts.numel() - 1)
    low = zeros.scatter_reduce(0, cut[2], lows, "amin", include_self=False)
    high = zeros.scatter_reduce(0, cut[2], highs, "amax", include_self=False)
    # Adding +0.0 turns -0.0 into +0.0.
    return low + 0.0, high + 0.0


_PAIR: tl.constexpr = tl.constexpr(conventions.PAIR)
_A: tl.constexpr = tl.constexpr(0x9E3779B1)
_B: tl.constexpr = tl.constexpr(0x7FEB352D)
_C: tl.constexpr = tl.constexpr(0x846CA68B)


def halves(key: Key) -> tuple[int, int]:
    """Returns a key as kernels take it: two int32 of the same bits, so that no key is a new type.

    Example:
        >>> halves((1, 2**32 - 1))
        (1, -1)
    """
    first, second = (k - (k >> 31 << 32) for k in key)
    return first, second


@kernel
def word(i: Number, k0: Number, k1: Number) -> Number:
    """Returns the words of these entries, uint32."""
    x = i.to(tl.uint32) * tl.full([], _A, tl.uint32) + k0.to(tl.uint32, bitcast=True)
    x = x ^ (x >> 16)
    x = x * tl.full([], _B, tl.uint32) + k1.to(tl.uint32, bitcast=True)
    x = x ^ (x >> 15)
    x = x * tl.full([], _C, tl.uint32)
    return x ^ (x >> 16)


@kernel
def uniform(position: Number, k0: Number, k1: Number) -> Number:
    """Returns the numbers in (0, 1) of the entries at these flat positions, float32."""
    w = word(position // (2 * _PAIR) * _PAIR + position % _PAIR, k0, k1)
    half = tl.where(position // _PAIR % 2 == 0, w & 0xFFFF, w >> 16)
    # Through int32, whose conversion every device has; 17 bits are exact in float32.
    return (half.to(tl.int32).to(tl.float32) + 0.5) * 0.0000152587890625


@kernel
def _words(out: Pointer, n: Number, k0: Number, k1: Number) -> None:
    i = tl.program_id(0).to(tl.int64) * TILE + tl.arange(0, TILE)
    tl.store(out + i, word(i, k0, k1).to(tl.int64), mask=i < n)


def words(n: int, key: Key, device: torch.device = host.CPU) -> torch.Tensor:
    """Agrees bit for bit with `reference.words`, on that device."""
    out = host.empty(n, torch.int64, device)
    launch(_words, programs(n, TILE.value), out, n, *halves(key))
    return out


_LEVELS: tl.constexpr = tl.constexpr(10)


@kernel
def _flip(position: Number, k0: Number, k1: Number) -> Number:
    return 1.0 - 2.0 * (word(position, k0, k1) & 1).to(tl.int32).to(tl.float32)


@kernel
def _turn_tile(
    v: Pointer, tiles: Pointer, count: Number, factors: Pointer, out: Pointer, k0: Number,
    k1: Number, INVERSE: tl.constexpr,
) -> None:  # fmt: skip
    """Scales one tile of a padded group and does the butterflies inside it."""
    tile = tl.program_id(0)
    local = tl.load(tiles + tile)
    start = tl.load(tiles + count + tile)
    P = tl.load(tiles + 2 * count + tile)
    low = tl.load(tiles + 3 * count + tile)
    length = tl.load(tiles + 4 * count + tile)
    j = tl.arange(0, TILE)
    i = local + j
    if INVERSE:
        x = tl.load(v + start + i, mask=i < P, other=0.0)
    else:
        x = tl.load(v + low + i, mask=i < length, other=0.0) * _flip(start + i, k0, k1)
    x = x * tl.load(factors + tile)
    for level in tl.static_range(_LEVELS):
        partner = tl.gather(x, j ^ (1 << level), 0)
        # Of a pair (a, b) the first becomes a + b, the second a - b.
        turned = tl.where((j & (1 << level)) == 0, x + partner, partner - x)
        x = tl.where((1 << level) < P, turned, x)
    tl.store(out + start + i, x, mask=i < P)


@kernel
def _butterfly(x: Pointer, tiles: Pointer, count: Number, h: Number) -> None:
    """Does the butterflies at distance h, a multiple of a tile, in place."""
    tile = tl.program_id(0)
    local = tl.load(tiles + tile)
    start = tl.load(tiles + count + tile)
    P = tl.load(tiles + 2 * count + tile)
    i = local + tl.arange(0, TILE)
    # A tile holds either first halves of pairs, or only second ones, and then does nothing.
    paired = i < tl.where((h < P) & (local // h % 2 == 0), P, 0)
    a = tl.load(x + start + i, mask=paired, other=0.0)
    b = tl.load(x + start + i + h, mask=paired, other=0.0)
    tl.store(x + start + i, a + b, mask=paired)
    tl.store(x + start + i + h, a - b, mask=paired)


@kernel
def _cut(
    x: Pointer, tiles: Pointer, count: Number, out: Pointer, k0: Number, k1: Number
) -> None:  # fmt: skip
    """Reverses the sign changes, and leaves the padding out."""
    tile = tl.program_id(0)
    i = tl.load(tiles + tile) + tl.arange(0, TILE)
    start = tl.load(tiles + count + tile)
    low = tl.load(tiles + 3 * count + tile)
    inside = i < tl.load(tiles + 4 * count + tile)
    y = tl.load(x + start + i, mask=inside, other=0.0) * _flip(start + i, k0, k1)
    tl.store(out + low + i, y, mask=inside)


def _tiles(starts: torch.Tensor, out_starts: torch.Tensor) -> torch.Tensor:
    """Cuts each padded group into tiles.

    Returns:
        (5, T) int64 on the host: a tile's place in its group, then the group's padded start and
        padded length, and its start and length.
    """
    P = out_starts.diff()
    each = (P + TILE.value - 1) // TILE.value
    groups = torch.repeat_interleave(each)
    before = (each.cumsum(0) - each)[groups]
    local = (torch.arange(groups.numel(), device=host.CPU) - before) * TILE.value
    facts = out_starts[:-1], P, starts[:-1], starts.diff()
    return torch.stack([local, *(fact[groups] for fact in facts)])


def hadamard(
    v: torch.Tensor, starts: torch.Tensor, out_starts: torch.Tensor, key: Key, inverse: bool
) -> torch.Tensor:
    """Agrees bit for bit with `reference.hadamard`."""
    conventions.check_rotation(starts, out_starts, v.numel(), inverse)
    tiles, keys = _tiles(starts, out_starts), halves(key)
    count, longest = tiles.shape[1], int(out_starts.diff().max()) if out_starts.numel() > 1 else 0
    factors = (1.0 / tiles[2].double().sqrt()).float()
    given = host.to_device(tiles, v.device), count
    x = host.empty(int(out_starts[-1]), torch.float32, v.device)
    scales = host.to_device(factors, v.device)
    launch(_turn_tile, count, v.contiguous(), *given, scales, x, *keys, INVERSE=inverse)
    h = TILE.value
    while h < longest:
        launch(_butterfly, count, x, *given, h)
        h *= 2
    if not inverse:
        return x
    out = host.empty(int(starts[-1]), torch.float32, v.device)
    launch(_cut, count, x, *given, out, *keys)
    return out
