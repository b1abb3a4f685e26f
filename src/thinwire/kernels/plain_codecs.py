"""Codecs for indices and entropy codes in NumPy, used until the fast kernels are compiled.

`reference` reads and writes bit by bit, which takes seconds for a million entries. These functions
give the same bytes and results. They pass invalid input on to `reference`, which gives the reason.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from thinwire.base import host
from thinwire.kernels import reference
from thinwire.kernels.conventions import (
    ALL_OR_NONE,
    AS_ENTROPY,
    BITMAP,
    CODES_END_EARLY,
    FIXED,
    PIECE,
    RICE,
    RICE_PIECES,
    SEGMENT,
    STATE,
    STATE_BYTES,
    check_encoded,
)
from thinwire.kernels.reference.codes import Reader, Refused, _read_shares, entropy_shape
from thinwire.kernels.reference.index import _domains, _Inside

Array = npt.NDArray[Any]


class Unsound(Exception):
    """The bytes are not what a sender writes: `reference` reads them again to give the reason."""


def encode_index(
    index: Tensor, counts: Tensor, starts: Tensor, domains: Tensor | None = None
) -> Tensor:
    """Writes ascending indices as `reference.encode_index` does."""
    check_encoded(index, counts, starts, domains)
    out, at, places = bytearray(), 0, index.numpy()
    for lo, length, inside in _domains(counts, starts, domains):
        low, size = _groups(inside)
        positions = places[at : at + len(low)] - lo
        at += len(low)
        gaps = np.diff(positions, prepend=-1) - 1
        if (gaps < 0).any() or (positions < low).any() or (positions >= low + size).any():
            return reference.encode_index(index, counts, starts, domains)
        out += _shortest(positions, gaps, length, low, size)
    return torch.frombuffer(out, dtype=torch.uint8).clone() if out else host.empty(0, torch.uint8)


def _groups(inside: _Inside) -> tuple[Array, Array]:
    """Returns, for each kept entry, where its group starts and how long it is."""
    start, size, many = np.array(inside, dtype=np.int64).reshape(-1, 3).T
    return np.repeat(start, many), np.repeat(size, many)


def _widths(size: Array) -> Array:
    """Returns the bits that the positions of groups of these lengths need."""
    return np.frexp((size - 1).astype(np.float64))[1].astype(np.int64)


def _shortest(positions: Array, gaps: Array, length: int, low: Array, size: Array) -> bytes:
    k = len(positions)
    if k in (0, length):
        return bytes([ALL_OR_NONE])
    widths = _widths(size)
    _, b = min((int((gaps >> b).sum()) + k * (1 + b), b) for b in range(32))
    lengths = (gaps >> b) + 1 + b
    tag, header, at, total = RICE, b"", np.cumsum(lengths) - lengths, int(lengths.sum())
    if k > PIECE:
        first = np.arange(0, k, PIECE)
        padded = -(-np.add.reduceat(lengths, first) // 8) * 8
        shift = np.cumsum(padded) - padded - at[first]
        tag, header = RICE_PIECES, (padded // 8).astype("<u4").tobytes()
        at, total = at + np.repeat(shift, PIECE)[:k], int(padded.sum())
    _, code, b = min(
        (length, BITMAP, 0), (int(widths.sum()), FIXED, 0), (total + 8 * len(header), tag, b)
    )
    if code == BITMAP:
        bits = np.zeros(length, np.uint8)
        bits[positions] = 1
        return bytes([BITMAP]) + np.packbits(bits, bitorder="little").tobytes()
    if code == FIXED:
        bits, at = np.zeros(int(widths.sum()), np.uint8), np.cumsum(widths) - widths
        for j in range(int(widths.max())):
            wide = widths > j
            bits[at[wide] + j] = (positions - low)[wide] >> j & 1
        return bytes([FIXED]) + np.packbits(bits, bitorder="little").tobytes()
    # Ones begin where a gap does, and end at its zero.
    steps, zero = np.zeros(total, np.int8), at + (gaps >> b)
    steps[at] += 1
    steps[zero] -= 1
    bits = np.cumsum(steps, dtype=np.int8).astype(np.uint8)
    for j in range(b):
        bits[zero + 1 + j] = gaps >> j & 1
    return bytes([code | b << 3]) + header + np.packbits(bits, bitorder="little").tobytes()


def decode_index(
    data: Tensor, counts: Tensor, starts: Tensor, domains: Tensor | None = None
) -> tuple[Tensor | None, int, str]:
    """Reads indices back as `reference.decode_index` does."""
    try:
        raw, at, found = data.contiguous().numpy(), 0, [np.empty(0, np.int64)]
        for lo, length, inside in _domains(counts, starts, domains):
            low, size = _groups(inside)
            positions, at = _read_domain(raw, at, length, low, size)
            if (positions < low).any() or (positions >= low + size).any():
                raise Unsound
            if (np.diff(positions) <= 0).any():
                raise Unsound
            found.append(positions + lo)
    except (Unsound, IndexError, ValueError, TypeError):
        return reference.decode_index(data, counts, starts, domains)
    return torch.from_numpy(np.concatenate(found)), at, ""


def _read_domain(raw: Array, at: int, length: int, low: Array, size: Array) -> tuple[Array, int]:
    """Returns the positions in a domain, and where the next one begins."""
    k, tag = len(low), int(raw[at])
    code, b, at = tag & 7, tag >> 3, at + 1
    if code == ALL_OR_NONE and not b and k in (0, length):
        return np.arange(k), at
    if code == BITMAP and not b:
        bits, at = _bits(raw, at, length)
        positions = np.flatnonzero(bits)
        if len(positions) != k:
            raise Unsound
        return positions, at
    if code == FIXED and not b:
        widths = _widths(size)
        bits, at = _bits(raw, at, int(widths.sum()))
        first, positions = np.cumsum(widths) - widths, low.copy()
        for j in range(int(widths.max(initial=0))):
            wide = widths > j
            positions[wide] += bits[first[wide] + j].astype(np.int64) << j
        return positions, at
    if code == RICE and k <= PIECE:
        # No sender writes more than a bitmap would take.
        gaps, used = _read_gaps(raw[at : at + length // 8 + 1], k, b)
        return np.cumsum(gaps + 1) - 1, at + used
    if code == RICE_PIECES:
        many, pieces = -(-k // PIECE), []
        sizes: list[int] = np.frombuffer(raw[at : at + 4 * many].tobytes(), "<u4", many).tolist()
        at += 4 * many
        for q, own in enumerate(sizes):
            gaps, used = _read_gaps(raw[at : at + own], min(PIECE, k - q * PIECE), b)
            if used != own:
                raise Unsound
            pieces.append(gaps)
            at += own
        return np.cumsum(np.concatenate(pieces) + 1) - 1, at
    raise Unsound


def _bits(raw: Array, at: int, n: int) -> tuple[Array, int]:
    """Returns n bits from byte `at` on, and the place of the first byte after them."""
    end = at + (n + 7) // 8
    bits = np.unpackbits(raw[at:end], bitorder="little")
    if end > len(raw) or bits[n:].any():
        raise Unsound
    return bits[:n], end


def _read_gaps(raw: Array, k: int, b: int) -> tuple[Array, int]:
    """Returns k gaps, and the bytes that they take."""
    bits = np.unpackbits(raw, bitorder="little")
    places = np.where(bits == 0, np.arange(len(bits)), len(bits))
    following = np.minimum.accumulate(places[::-1])[::-1].tolist()
    at, zeros = 0, []
    for _ in range(k):
        zero = following[at]
        zeros.append(zero)
        at = zero + 1 + b
    used = (at + 7) // 8
    if at > len(bits) or bits[at : 8 * used].any():
        raise Unsound
    zero = np.array(zeros, dtype=np.int64)
    gaps = zero - np.concatenate([[0], zero[:-1] + 1 + b]) << b
    for j in range(b):
        gaps += bits[zero + 1 + j].astype(np.int64) << j
    return gaps, used


def decode_codes(data: Tensor, n: int, width: int, top: int) -> tuple[Tensor | None, int, str]:
    """Reads packed codes back as `reference.decode_codes` does."""
    if data.dtype == torch.uint8 and len(data) and int(data[0]) == AS_ENTROPY and 0 < n <= SEGMENT:
        try:
            codes, used = _read_codes(data[1:].contiguous().numpy().tobytes(), n, top)
        except (Unsound, Refused, IndexError, ValueError):
            pass
        else:
            return reference.pack(codes, width), 1 + used, ""
    return reference.decode_codes(data, n, width, top)


def _read_codes(data: bytes, n: int, top: int) -> tuple[Tensor, int]:
    R, lanes = entropy_shape(n)
    reader = Reader(data, CODES_END_EARLY)
    code, share = np.array(_read_shares(reader, R, top), dtype=np.int64).T
    # At most 256 codes occur. Small tables stay in the processor's cache.
    owner = np.repeat(np.arange(len(code)), share).astype(np.uint8).tobytes()
    shares, below = share.tolist(), (np.cumsum(share) - share).tolist()
    at = reader.at // 8 + lanes * STATE_BYTES
    x = [
        int.from_bytes(data[end - STATE_BYTES : end], "little")
        for end in range(at - (lanes - 1) * STATE_BYTES, at + 1, STATE_BYTES)
    ]
    if at > len(data) or min(x) < STATE or max(x) >= STATE << 16:
        raise Unsound
    words = np.frombuffer(data, "<u2", (len(data) - at) // 2, at).tolist()
    found, taken, low = bytearray(), 0, (1 << R) - 1
    for first in range(0, n, lanes):
        for lane, state in enumerate(x[: n - first]):
            slot = state & low
            which = owner[slot]
            found.append(which)
            after = shares[which] * (state >> R) + slot - below[which]
            if after < STATE:
                after = after << 16 | words[taken]
                taken += 1
            x[lane] = after
    if x != [STATE] * lanes:
        raise Unsound
    codes = code.astype(np.int32)[np.frombuffer(found, np.uint8)]
    return torch.from_numpy(codes), at + 2 * taken
