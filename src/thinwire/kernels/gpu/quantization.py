"""Quantization in Triton: rounds values into packed bit planes, and decodes them from there.

One program takes a block of 4096 codes. It makes each plane's bytes from their codes in registers,
so nothing but the packed bytes is written; a code of several planes is rounded again for each,
which costs less than a vector of codes in memory. Decoded values are added where they belong,
without a vector in between.
"""

from __future__ import annotations

import torch
import triton.language as tl

from thinwire.base import host
from thinwire.kernels import conventions
from thinwire.kernels.cpu import codes
from thinwire.kernels.gpu.support import (
    BLOCK,
    LANES,
    TILE,
    Aligned,
    Number,
    Pointer,
    bounds,
    group_of,
    kernel,
    launch,
    one_group,
    pieces,
    programs,
)
from thinwire.kernels.gpu.vectors import ROWS, halves, norms, summed, uniform
from thinwire.kernels.reference.vectors import Key

GIVEN: tl.constexpr = tl.constexpr(0)
"""Where a code comes from: given as int32, the sign, rounded around zero, rounded upwards, or
the sign and the side of a threshold."""
SIGN: tl.constexpr = tl.constexpr(1)
SIGNED: tl.constexpr = tl.constexpr(2)
UPWARDS: tl.constexpr = tl.constexpr(3)
SPLIT: tl.constexpr = tl.constexpr(4)


@kernel
def _code(
    v: Pointer, position: Number, inside: Number, starts: Pointer, low: Number, high: Number,
    scales: Pointer, groups: Number, top: Number, k0: Number, k1: Number, KIND: tl.constexpr,
) -> Number:  # fmt: skip
    """Returns the codes of the elements at these positions, int32."""
    x = tl.load(v + position, mask=inside, other=0)
    if KIND == GIVEN:
        code = x
    elif KIND == SIGN:
        code = (x >= 0).to(tl.int32)
    elif KIND == SPLIT:
        g = group_of(starts, low, high, position)
        above = tl.abs(x).to(tl.float64) > tl.load(scales + g)
        positive = (x >= 0) | (~above & (tl.load(scales + groups + g) != 0))
        code = 2 * positive.to(tl.int32) + above.to(tl.int32)
    else:
        g = group_of(starts, low, high, position)
        r = uniform(position, k0, k1)
        a = tl.load(scales + g)
        b = tl.load(scales + groups + g)
        most = top.to(tl.float32)
        # A compiled floor takes subnormal numbers for 0, but none occur: r is a positive multiple
        # of 2**-17, so a sum with it is either 0 or at least 2**-42.
        if KIND == SIGNED:
            q = tl.floor(x * a * b + r)
            q = tl.minimum(tl.maximum(q, -most), most)
            code = q.to(tl.int32) + top
        else:
            width = tl.load(scales + 2 * groups + g)
            y = tl.div_rn(x * a - b, tl.where(width == 0, 1.0, width))
            y = tl.minimum(tl.maximum(y, 0.0), most)
            y = tl.minimum(tl.floor(y + r), most)
            code = tl.where(width == 0, 0, y.to(tl.int32))
    return code


@kernel
def _put_plane(
    v: Pointer, first: Number, m: Number, starts: Pointer, low: Number, high: Number,
    scales: Pointer, groups: Number, top: Number, k0: Number, k1: Number, to: Pointer,
    KIND: tl.constexpr, P: tl.constexpr, SHIFT: tl.constexpr,
) -> Number:  # fmt: skip
    """Writes one plane of a block and returns where the next one goes."""
    S = (m * P + 7) // 8
    j = tl.arange(0, BLOCK // 8 * P)
    byte = tl.zeros([BLOCK // 8 * P], tl.int32)
    for row in tl.static_range(8 // P):
        i = row * S + j
        inside = (j < S) & (i < m)
        # Positions beyond the block look up the group of one inside.
        position = first + tl.minimum(i, m - 1)
        code = _code(
            v, position, inside, starts, low, high, scales, groups, top, k0, k1, KIND
        )  # fmt: skip
        plane = tl.where(inside, (code >> SHIFT) & ((1 << P) - 1), 0)
        byte = byte | (plane << (P * row))
    tl.store(to + j, byte.to(tl.uint8), mask=j < S)
    return to + S


@kernel
def _put(
    v: Pointer, n: Number, starts: Pointer, bounds: Pointer, scales: Pointer, groups: Number,
    top: Number, k0: Number, k1: Number, out: Pointer, KIND: tl.constexpr, WIDTH: tl.constexpr,
) -> None:  # fmt: skip
    block = tl.program_id(0)
    first = block.to(tl.int64) * BLOCK
    m = tl.minimum(n - first, BLOCK).to(tl.int32)
    low = tl.load(bounds + block)
    high = tl.load(bounds + block + 1)
    to = out + first // 8 * WIDTH
    for whole in tl.static_range(WIDTH // 8):
        to = _put_plane(
            v, first, m, starts, low, high, scales, groups, top, k0, k1, to, KIND, 8, 8 * whole
        )  # fmt: skip
    if WIDTH & 4:
        to = _put_plane(
            v, first, m, starts, low, high, scales, groups, top, k0, k1, to, KIND, 4,
            WIDTH // 8 * 8,
        )  # fmt: skip
    if WIDTH & 2:
        to = _put_plane(
            v, first, m, starts, low, high, scales, groups, top, k0, k1, to, KIND, 2,
            WIDTH // 4 * 4,
        )  # fmt: skip
    if WIDTH & 1:
        to = _put_plane(
            v, first, m, starts, low, high, scales, groups, top, k0, k1, to, KIND, 1,
            WIDTH // 2 * 2,
        )  # fmt: skip


def put(
    v: torch.Tensor,
    starts: torch.Tensor,
    scales: torch.Tensor,
    top: int,
    width: int,
    keys: tuple[int, int],
    kind: tl.constexpr,
) -> torch.Tensor:
    """Packs the codes of v.

    Args:
        v: (n,) float32, or int32 where the codes are given.
        starts: (G + 1,) int64, on the host.
        scales: (c, G) on the host or the device: the per-group numbers that `kind` needs.
        top: the largest level.
        width: bits per code.
        keys: the key of the rounding, from `halves`.
        kind: where codes come from.

    Returns:
        (packed_bytes(n, width),) uint8, on the device.
    """
    n = v.numel()
    out = host.empty(conventions.packed_bytes(n, width), torch.uint8, v.device)
    if n:
        cuts = host.constant(starts, v.device)
        given = cuts, bounds(cuts, n), host.to_device(scales, v.device), starts.numel() - 1, top
        launch(
            _put, programs(n, BLOCK.value), v.contiguous(), n, *given, *keys, out,
            KIND=kind.value, WIDTH=width, warps=16,
        )  # fmt: skip
    return out


def pack(codes: torch.Tensor, width: int) -> torch.Tensor:
    """Agrees bit for bit with `reference.pack`."""
    conventions.check_width(width)
    return put(codes, one_group(codes.numel()), host.zeros(1), 0, width, (0, 0), GIVEN)


@kernel
def _plane(at: Pointer, i: Number, m: Number, P: tl.constexpr, SHIFT: tl.constexpr) -> Number:
    S = (m * P + 7) // 8
    byte = tl.load(at + i % S, mask=i < m, other=0).to(tl.int32)
    return ((byte >> (i // S * P & 7)) & ((1 << P) - 1)) << SHIFT


@kernel
def get(packed: Pointer, first: Number, i: Number, m: Number, WIDTH: tl.constexpr) -> Number:
    """Returns codes of one block, int32.

    Args:
        packed: a pointer to all packed codes.
        first: flat position of the block's first code.
        i: which codes of the block, int32; from m on the result is 0.
        m: the number of codes in the block, int32.
        WIDTH: bits per code.
    """
    at = packed + first // 8 * WIDTH
    code = tl.zeros_like(i)
    for whole in tl.static_range(WIDTH // 8):
        code = code | _plane(at, i, m, 8, 8 * whole)
        at = at + m
    if WIDTH & 4:
        code = code | _plane(at, i, m, 4, WIDTH // 8 * 8)
        at = at + (m * 4 + 7) // 8
    if WIDTH & 2:
        code = code | _plane(at, i, m, 2, WIDTH // 4 * 4)
        at = at + (m * 2 + 7) // 8
    if WIDTH & 1:
        code = code | _plane(at, i, m, 1, WIDTH // 2 * 2)
    return code


@kernel
def _unpack(packed: Pointer, n: Number, out: Pointer, WIDTH: tl.constexpr) -> None:
    first = tl.program_id(0).to(tl.int64) * BLOCK
    m = tl.minimum(n - first, BLOCK).to(tl.int32)
    i = tl.arange(0, BLOCK)
    tl.store(out + first + i, get(packed, first, i, m, WIDTH), mask=i < m)


def unpack(data: torch.Tensor, n: int, width: int) -> torch.Tensor:
    """Agrees bit for bit with `reference.unpack`."""
    conventions.check_packed(data, n, width)
    out = host.empty(n, torch.int32, data.device)
    launch(_unpack, programs(n, BLOCK.value), data.contiguous(), n, out, WIDTH=width)
    return out


@kernel
def _largest(packed: Aligned, n: Number, out: Pointer, WIDTH: tl.constexpr) -> None:
    block = tl.program_id(0)
    code = get(packed, block.to(tl.int64) * BLOCK, tl.arange(0, BLOCK), BLOCK, WIDTH)
    tl.store(out + block, tl.max(code, 0))


def largest_code(data: torch.Tensor, n: int, width: int) -> int:
    """Agrees with `reference.largest_code`."""
    conventions.check_packed(data, n, width)
    blocks, rest = divmod(n, BLOCK.value)
    # Only the last, shorter block has padding; the host checks its few bytes.
    tail = host.to_cpu(data[conventions.packed_bytes(n - rest, width) :])
    last = codes.largest_code(tail, rest, width)
    if not blocks or last < 0:
        return last
    tops = host.empty(blocks, torch.int32, data.device)
    launch(_largest, blocks, data.contiguous(), n, tops, WIDTH=width)
    return max(last, int(host.to_cpu(tops.max())))


@kernel
def _above(packed: Pointer, n: Number, top: Number, broken: Pointer, WIDTH: tl.constexpr) -> None:
    first = tl.program_id(0).to(tl.int64) * BLOCK
    m = tl.minimum(n - first, BLOCK).to(tl.int32)
    if tl.max(get(packed, first, tl.arange(0, BLOCK), m, WIDTH), 0) > top:
        tl.atomic_or(broken, 1)


def mark_codes_above(
    packed: torch.Tensor, n: int, width: int, top: int, broken: torch.Tensor
) -> None:
    """Sets `broken` to 1 if a code is above `top`, without waiting for the device.

    Args:
        packed: (packed_bytes(n, width),) uint8, on a device.
        n: number of codes.
        width: bits per code, 1..16.
        top: the greatest code.
        broken: (1,) int32, on the same device.
    """
    conventions.check_packed(packed, n, width)
    launch(_above, programs(n, BLOCK.value), packed, n, top, broken, WIDTH=width)


def quantize(
    v: torch.Tensor, starts: torch.Tensor, norms: torch.Tensor, levels: int, key: Key
) -> torch.Tensor:
    """Agrees bit for bit with `reference.quantize`; the norms are on the host."""
    conventions.check_vector(v, starts)
    conventions.check_per_group(starts, norms)
    conventions.check_levels(levels)
    lift = torch.where(norms >= 2.0**-100, host.float_(1.0), host.float_(2.0**100))
    rate = torch.where(norms == 0, host.float_(0.0), host.float_(float(levels)) / (norms * lift))
    width = (2 * levels).bit_length()
    return put(v, starts, torch.stack([lift, rate]), levels, width, halves(key), SIGNED)


def quantize_levels(
    v: torch.Tensor,
    starts: torch.Tensor,
    lo: torch.Tensor,
    step: torch.Tensor,
    levels: int,
    key: Key,
) -> torch.Tensor:
    """Agrees bit for bit with `reference.quantize_levels`; lo and step are on the host."""
    conventions.check_vector(v, starts)
    conventions.check_per_group(starts, lo, step)
    conventions.check_unsigned_levels(levels)
    c = torch.where(step >= 1, host.float_(0.5), host.float_(1.0))
    scales = torch.stack([c, lo * c, step * c])
    return put(v, starts, scales, levels, levels.bit_length(), halves(key), UPWARDS)


def signs(v: torch.Tensor, starts: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Agrees bit for bit with `reference.signs`; the norms are on the host."""
    packed = put(v, one_group(v.numel()), host.zeros(1), 1, 1, (0, 0), SIGN)
    return packed, norms(v, starts, "l1")


@kernel
def _values(code: Number, g: Number, steps: Pointer, groups: Number) -> Number:
    """Returns float32(low + code step), g the groups of the codes."""
    return (tl.load(steps + g) + code.to(tl.float64) * tl.load(steps + groups + g)).to(tl.float32)


@kernel
def codes_of_tile(
    packed: Pointer, n: Number, starts: Pointer, bounds: Pointer, WIDTH: tl.constexpr
) -> Number:
    """Returns the positions of this program's tile, with their codes and their groups.

    Positions from n on get code 0 and the group of the last valid position.
    """
    part = tl.program_id(0).to(tl.int64) * TILE
    first = part // BLOCK * BLOCK
    m = tl.minimum(n - first, BLOCK).to(tl.int32)
    i = (part - first).to(tl.int32) + tl.arange(0, TILE)
    low = tl.load(bounds + first // BLOCK)
    high = tl.load(bounds + first // BLOCK + 1)
    g = group_of(starts, low, high, first + tl.minimum(i, m - 1))
    return first + i, get(packed, first, i, m, WIDTH), g


@kernel
def _decode(
    packed: Pointer, n: Number, starts: Pointer, bounds: Pointer, steps: Pointer, groups: Number,
    out: Pointer, WIDTH: tl.constexpr,
) -> None:  # fmt: skip
    place, code, g = codes_of_tile(packed, n, starts, bounds, WIDTH)
    tl.store(out + place, _values(code, g, steps, groups), mask=place < n)


def decode(
    packed: torch.Tensor,
    width: int,
    starts: torch.Tensor,
    lows: torch.Tensor,
    steps: torch.Tensor,
) -> torch.Tensor:
    """Agrees bit for bit with `reference.decode`; lows and steps are on the host."""
    conventions.check_coded(packed, width, starts, lows, steps)
    n = int(starts[-1])
    out = host.empty(n, torch.float32, packed.device)
    if n:
        cuts = host.constant(starts, out.device)
        scales = host.to_device(torch.stack([lows, steps]), out.device)
        given = packed.contiguous(), n, cuts, bounds(cuts, n), scales, starts.numel() - 1, out
        launch(_decode, programs(n, TILE.value), *given, WIDTH=width)
    return out


@kernel
def _products(
    v: Pointer, packed: Pointer, n: Number, cut: Pointer, count: Number, steps: Pointer,
    groups: Number, begin: Number, room: Number, above: Pointer, below: Pointer,
    WIDTH: tl.constexpr,
) -> None:  # fmt: skip
    piece = begin + tl.program_id(0)
    low = tl.load(cut + piece)
    high = tl.load(cut + count + piece)
    g = tl.load(cut + 2 * count + piece)
    lane = tl.arange(0, LANES)
    vx = tl.zeros([LANES], tl.float64)
    xx = tl.zeros([LANES], tl.float64)
    for rows in range(low // LANES * LANES, high, LANES * ROWS):
        for r in tl.static_range(ROWS):
            row = rows + r * LANES
            inside = (row + lane >= low) & (row + lane < high)
            first = row // BLOCK * BLOCK
            m = tl.maximum(tl.minimum(n - first, BLOCK), 1).to(tl.int32)
            # A row beyond the piece reads nothing: it may lie beyond the codes.
            i = tl.where(row < high, (row - first).to(tl.int32) + lane, BLOCK)
            x = _values(get(packed, first, i, m, WIDTH), g, steps, groups)
            x = tl.where(inside, x, 0.0).to(tl.float64)
            a = tl.load(v + row + lane, mask=inside, other=0.0).to(tl.float64)
            vx += a * x
            xx += x * x
    tl.store(above + lane.to(tl.int64) * room + tl.program_id(0), vx)
    tl.store(below + lane.to(tl.int64) * room + tl.program_id(0), xx)


def fit(
    v: torch.Tensor,
    packed: torch.Tensor,
    width: int,
    starts: torch.Tensor,
    lows: torch.Tensor,
    steps: torch.Tensor,
) -> torch.Tensor:
    """Agrees bit for bit with `reference.fit`; lows, steps and the result are on the host."""
    conventions.check_vector(v, starts)
    conventions.check_coded(packed, width, starts, lows, steps)
    cut, G = pieces(starts, conventions.CHUNK), starts.numel() - 1
    count = cut.shape[1]
    sent = (
        host.constant(cut, v.device),
        count,
        host.to_device(torch.stack([lows, steps]), v.device),
        G,
    )
    v, packed = v.contiguous(), packed.contiguous()

    def work(begin: int, some: int, lanes: torch.Tensor) -> None:
        launch(
            _products, some, v, packed, v.numel(), *sent, begin, some, lanes[0], lanes[1],
            WIDTH=width, warps=2,
        )  # fmt: skip

    above, below = summed(2, cut[2], G, v.device, work)
    # 0 where all codes stand for 0, unless a value is not finite.
    scale: torch.Tensor = above / torch.where(below == 0, 1.0, below)
    return scale.to(torch.float32)
