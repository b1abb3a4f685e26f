"""The definition of the gradient codec, in plain torch.

The sizes give each entry a weight, and divide a block into two classes, each with its own scale:

    weight  = about sqrt(max(size / the block's largest size, 1 / 64))
    level   = the one nearest to u / weight / scale
    decoded = level * (weight * scale)

A size only estimates the next gradient, so the weight follows it halfway. The major class has the
sizes within 4 times of the largest. If any size is 64 times below, those alone are the minor class.
So an entry without a size, or of a much smaller tensor, is not rounded with the step of its large
neighbours. Nor does it coarsen theirs when it suddenly gets a gradient.

Every reduction is a maximum or a sum of integers, so its order changes no bit.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from thinwire.base import host
from thinwire.kernels import gradient_format as form
from thinwire.kernels.conventions import MAGNITUDE
from thinwire.kernels.gradient_format import BLOCK, Vectors

TILE = 1 << 16
"""Entries that are worked on at a time, so that temporaries stay small."""


def encode_gradient(
    gradient: Tensor, residual: Tensor, sizes: Tensor, bits: int, factor: float
) -> Tensor:
    """Overwrites the gradient with u = factor * gradient + residual, and returns u's body.

    A class of entries with an overflow gets the scale `OVERFLOW`, and codes of 0.

    Args:
        gradient: (n,) float32, of any values.
        residual: (n,) float32.
        sizes: (n,) float32, none negative.
        bits: of a code.
        factor: is rounded to float32.
    """
    form.check_layout((gradient, residual, sizes), (), bits)
    body = host.empty(form.body_bytes(len(gradient), bits), torch.uint8)
    for tile in _tiles(len(gradient)):
        u = _flushed(_blocks(gradient[tile]) * host.float_(factor) + _blocks(residual[tile]))
        _write(gradient[tile], u)
        is_major, weights = _weights(_blocks(sizes[tile]))
        x = u / weights
        major_codes, major_word = _quantize(x, is_major, bits)
        minor_codes, minor_word = _quantize(x, ~is_major, bits)
        codes, scales = _sections(body, len(gradient), bits, tile)
        codes.copy_(_pack(torch.where(is_major, major_codes, minor_codes), bits))
        scales.copy_(_pack(torch.cat([major_word, minor_word], 1), 16))
    return body


def apply_gradients(
    vectors: Vectors, bodies: Sequence[Tensor], bits: int, own: int, factor: float, skip: Tensor
) -> None:
    """Overwrites the gradient with factor * the sum of the bodies; updates residual and sizes.

    Args:
        vectors: the gradient, which holds u, the residual and the sizes.
        bodies: with valid scales unless `skip` is set. If there are none, the gradient holds the
            sum already.
        bits: of their codes.
        own: the place of u's body among them, or -1 to leave the residual as it is.
        factor: is rounded to float32.
        skip: (1,) bool on the vectors' device. If it is set, the gradient becomes NaN and nothing
            else changes. It is a tensor so that the host need not wait for a device to know it.
    """
    form.check_layout(vectors, bodies, bits)
    gradient, residual, sizes = vectors
    if skip.item():
        gradient.fill_(torch.nan)
        return
    for tile in _tiles(len(gradient)):
        old_sizes = _blocks(sizes[tile])
        is_major, weights = _weights(old_sizes)
        total = torch.zeros_like(weights) if bodies else _blocks(gradient[tile])
        for place, body in enumerate(bodies):
            codes, scales = _sections(body, len(gradient), bits, tile)
            decoded = _decode(codes, scales, is_major, weights, bits)
            total += decoded
            if place == own:
                _write(residual[tile], _blocks(gradient[tile]) - decoded)
        _write(gradient[tile], _flushed(total * host.float_(factor)))
        _write(sizes[tile], _next_sizes(old_sizes, _blocks(gradient[tile])))


def _weights(sizes: Tensor) -> tuple[Tensor, Tensor]:
    """Returns which entries are of the major class, and each entry's weight."""
    keys = sizes.view(torch.int32)
    below = keys.amax(1, keepdim=True) - keys
    is_major = below < torch.where(below.amax(1, keepdim=True) < form.FAR, form.NEAR, form.FAR)
    return is_major, (form.ONE - (below.clamp(max=form.FAR) >> 1)).view(torch.float32)


def _quantize(x: Tensor, is_member: Tensor, bits: int) -> tuple[Tensor, Tensor]:
    """Returns the codes of one class of each block, and its scale as a word; both are int32."""
    largest = (_magnitudes(x) * is_member).amax(1, keepdim=True)
    is_finite = largest < form.HUGE
    exact = (largest * is_finite).view(torch.float32) * host.float_(1 / form.top_level(bits))
    # Rounded up, so that no code is above the top one.
    word = (exact.view(torch.int32) + 0xFFFF) >> 16
    scale = (word << 16).view(torch.float32)
    y = torch.where(is_member & (word > 0), x * scale.reciprocal(), 0)
    if bits == 4:
        y = (y + y.clamp(-form.KNEE, form.KNEE)) * 0.5
    codes = y.round().int()
    if bits == 2:
        codes, word = _two_levels(codes, is_member, scale)
    return codes, torch.where(is_finite, word, form.OVERFLOW)


def _two_levels(fine: Tensor, is_member: Tensor, scale: Tensor) -> tuple[Tensor, Tensor]:
    """Turns a class's 16-bit codes into a sign and one of two levels, each its entries' mean."""

    def summed(values: Tensor) -> Tensor:
        return values.sum(1, keepdim=True).float()  # Exact, since it is below 2**24.

    magnitudes = fine.abs()
    nonzero = summed(magnitudes > 0)
    has_zeros = nonzero < summed(is_member)
    split = torch.where(has_zeros, host.float_(form.SPLIT_WITH_ZEROS), host.float_(form.SPLIT))
    threshold = (summed(magnitudes) / nonzero.clamp(min=1) * split).clamp(max=form.HIGHEST_SPLIT)
    is_large = magnitudes > threshold
    large = summed(magnitudes * is_large) / summed(is_large).clamp(min=1)
    small = summed(magnitudes * ~is_large) / (nonzero - summed(is_large)).clamp(min=1)
    level = (small / large.clamp(min=1) * form.LARGE_LEVEL + 0.5).int()
    level = level.clamp(max=form.LARGE_LEVEL - 1) * ~has_zeros
    unit = large * scale * (1 / form.LARGE_LEVEL)
    word = (unit.view(torch.int32) + (1 << 19)) >> 20 << 4 | level
    return is_large.int() + 2 * (fine < 0).int(), word


def _decode(codes: Tensor, scales: Tensor, is_major: Tensor, weights: Tensor, bits: int) -> Tensor:
    words = _unpack(scales, 16)
    word = torch.where(is_major, words[:, :1], words[:, 1:])
    code = _unpack(codes, bits)
    if bits == 2:
        level = torch.where(code & 1 > 0, form.LARGE_LEVEL, word & 15)
        level = torch.where(code & 2 > 0, -level, level)
        word = word & ~15
    else:
        level = code - (code >> bits - 1 << bits)
    if bits == 4:
        level = 2 * level - level.clamp(-form.KNEE, form.KNEE)
    return level.float() * (weights * (word << 16).view(torch.float32))


def _next_sizes(sizes: Tensor, mean: Tensor) -> Tensor:
    """Returns a moving average of the magnitudes; a common factor in it changes no weight."""
    seen = _magnitudes(mean).clamp(max=form.HUGE).view(torch.float32)
    # One sample is a poor estimate, and too small a size does more harm than too large a one.
    first = torch.minimum(seen * form.FIRST_WEIGHT, seen.amax(1, keepdim=True))
    return _flushed(sizes * (1 - form.RATE) + torch.where(sizes > 0, seen, first) * form.RATE)


def _magnitudes(x: Tensor) -> Tensor:
    return x.view(torch.int32) & MAGNITUDE


def _flushed(x: Tensor) -> Tensor:
    return torch.where(_magnitudes(x) < form.TINY, 0, x)


def _pack(codes: Tensor, bits: int) -> Tensor:
    """Returns the bytes of each row of codes."""
    if bits == 16:
        return torch.stack([codes & 255, codes >> 8 & 255], 2).flatten(1).to(torch.uint8)
    parts = (codes & (1 << bits) - 1).chunk(8 // bits, 1)
    shifted = [part << bits * place for place, part in enumerate(parts)]
    return torch.stack(shifted).sum(0).to(torch.uint8)


def _unpack(packed: Tensor, bits: int) -> Tensor:
    """Returns each row's codes as int32, without a sign."""
    wide = packed.int()
    if bits == 16:
        return wide[:, 0::2] | wide[:, 1::2] << 8
    return torch.cat([wide >> shift & (1 << bits) - 1 for shift in range(0, 8, bits)], 1)


def _tiles(entries: int) -> Iterator[slice]:
    return (slice(start, start + TILE) for start in range(0, entries, TILE))


def _blocks(part: Tensor) -> Tensor:
    """Returns a copy with a row for each block."""
    return torch.nn.functional.pad(part, (0, -len(part) % BLOCK)).view(-1, BLOCK)


def _write(part: Tensor, blocks: Tensor) -> None:
    part.copy_(blocks.view(-1)[: len(part)])


def _sections(body: Tensor, entries: int, bits: int, tile: slice) -> tuple[Tensor, Tensor]:
    """Returns views of a tile's codes and scales, with a row for each block."""
    rows = slice(tile.start // BLOCK, tile.stop // BLOCK)
    end = form.code_bytes(entries, bits)
    return body[:end].view(-1, BLOCK * bits // 8)[rows], body[end:].view(-1, form.SCALE_BYTES)[rows]
