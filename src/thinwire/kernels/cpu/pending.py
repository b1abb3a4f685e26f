"""Pending updates in Numba: u block by block in the cache, the residual in place.

Parameters are read in place, through their addresses and in their own dtypes: no flat copy of them
is made. The tensors are kept while a kernel runs, and their layout is checked before.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import numpy as np
import torch

from thinwire.base import host
from thinwire.kernels import conventions
from thinwire.kernels.conventions import PendingUpdate
from thinwire.kernels.cpu.support import (
    Array,
    Number,
    array,
    carray,
    copy,
    group_of,
    kernel,
    parallel_for,
    pointer,
    prefetch,
)

_BLOCK = 1 << 14  # entries of u at a time: a cache holds them and their sources
FLOAT32, _BFLOAT16, _FLOAT16 = range(3)
_KINDS = {torch.float32: FLOAT32, torch.bfloat16: _BFLOAT16, torch.float16: _FLOAT16}
_SIZES = np.array([4, 2, 2], np.int64)


class PendingArrays(NamedTuple):
    """A `PendingUpdate` as kernels take it: tensor t has addresses[t], kinds[t] and starts[t]."""

    anchor: Array
    addresses: Array
    kinds: Array
    starts: Array
    residual: Array
    decay: np.float32


NOTHING_PENDING = PendingArrays(
    np.empty(0, np.float32),
    np.empty(0, np.int64),
    np.empty(0, np.int64),
    np.zeros(1, np.int64),
    np.empty(0, np.float32),
    np.float32(1),
)


@contextmanager
def pending_arrays(pending: PendingUpdate) -> Iterator[PendingArrays]:
    """Yields a pending update as kernels take it; keeps its tensors until the kernels are done."""
    held = [p.detach().contiguous() for p in pending.params]
    starts = np.zeros(len(held) + 1, np.int64)
    np.cumsum([p.numel() for p in held], out=starts[1:])
    yield PendingArrays(
        array(pending.anchor),
        np.array([p.data_ptr() for p in held], np.int64),
        np.array([_KINDS[p.dtype] for p in held], np.int64),
        starts,
        np.empty(0, np.float32) if pending.residual is None else array(pending.residual),
        np.float32(pending.decay),
    )
    del held


@kernel
def _narrow_bfloat16(bits: Number) -> Number:
    """Returns the bfloat16 bits nearest to these float32 bits, ties to even."""
    if np.uint32(bits & np.uint32(0x7FFFFFFF)) > np.uint32(0x7F800000):
        return np.uint32(0x7FC0)
    odd = np.uint32(np.uint32(bits >> np.uint32(16)) & np.uint32(1))
    return np.uint32(np.uint32(bits + np.uint32(np.uint32(0x7FFF) + odd)) >> np.uint32(16))


@kernel
def _widen_float16(half: Number) -> Number:
    """Returns the float32 bits of these float16 bits."""
    sign = np.uint32(np.uint32(half & np.uint32(0x8000)) << np.uint32(16))
    exponent = np.uint32(np.uint32(half >> np.uint32(10)) & np.uint32(31))
    fraction = np.uint32(half & np.uint32(0x3FF))
    if exponent == 31:
        return np.uint32(sign | np.uint32(0x7F800000) | np.uint32(fraction << np.uint32(13)))
    if exponent == 0:
        if fraction == 0:
            return sign
        # A subnormal: shifted until its leading bit is the hidden one.
        exponent = np.uint32(113)
        while fraction < 1024:
            fraction = np.uint32(fraction << np.uint32(1))
            exponent = np.uint32(exponent - np.uint32(1))
        fraction = np.uint32(fraction & np.uint32(0x3FF))
    else:
        exponent = np.uint32(exponent + np.uint32(112))
    shifted = np.uint32(np.uint32(exponent << np.uint32(23)) | np.uint32(fraction << np.uint32(13)))
    return np.uint32(sign | shifted)


@kernel
def _narrow_float16(bits: Number) -> Number:
    """Returns the float16 bits nearest to these float32 bits, ties to even."""
    sign = np.uint32(np.uint32(bits >> np.uint32(16)) & np.uint32(0x8000))
    magnitude = np.uint32(bits & np.uint32(0x7FFFFFFF))
    if magnitude > np.uint32(0x7F800000):
        return np.uint32(sign | np.uint32(0x7E00))
    if magnitude >= np.uint32(0x477FF000):
        return np.uint32(sign | np.uint32(0x7C00))
    if magnitude < np.uint32(0x38800000):
        if magnitude < np.uint32(0x33000000):
            return sign
        # A subnormal: the fraction with its hidden bit, shifted down to units of 2**-24.
        shift = np.uint32(np.uint32(126) - np.uint32(magnitude >> np.uint32(23)))
        fraction = np.uint32(np.uint32(magnitude & np.uint32(0x7FFFFF)) | np.uint32(0x800000))
        half = np.uint32(np.uint32(1) << np.uint32(shift - np.uint32(1)))
        kept = np.uint32(fraction >> shift)
        rest = np.uint32(fraction & np.uint32(np.uint32(half << np.uint32(1)) - np.uint32(1)))
        up = rest > half or (rest == half and kept & np.uint32(1))
        return np.uint32(sign | np.uint32(kept + np.uint32(up)))
    odd = np.uint32(np.uint32(magnitude >> np.uint32(13)) & np.uint32(1))
    rounded = np.uint32(magnitude + np.uint32(np.uint32(0xFFF) + odd))
    return np.uint32(sign | np.uint32(np.uint32(rounded - np.uint32(0x38000000)) >> np.uint32(13)))


@kernel
def _narrow_delta(anchor: Array, params: Array, kind: Number, out: Array) -> None:
    a = anchor.view(np.uint32)
    raw = np.empty(2, np.uint32)
    floats = raw.view(np.float32)
    for j in range(out.size):
        if kind == _BFLOAT16:
            raw[0] = np.uint32(params[j]) << np.uint32(16)
            raw[1] = np.uint32(_narrow_bfloat16(a[j]) << np.uint32(16))
        else:
            raw[0] = _widen_float16(np.uint32(params[j]))
            raw[1] = _widen_float16(_narrow_float16(a[j]))
        moved = np.float32(anchor[j] - np.float32(floats[1] - floats[0]))
        out[j] = anchor[j] - moved


@kernel
def form(pending: Any, low: Number, out: Array) -> None:
    """Writes u[low : low + out.size] to out."""
    t = group_of(pending.starts, low)
    at = 0
    while at < out.size:
        while pending.starts[t + 1] <= low + at:
            t += 1
        upto = min(out.size, pending.starts[t + 1] - low)
        a = pending.anchor[low + at : low + upto]
        u = out[at:upto]
        kind = pending.kinds[t]
        address = pending.addresses[t] + (low + at - pending.starts[t]) * _SIZES[kind]
        if kind != FLOAT32:
            _narrow_delta(a, carray(pointer(address), u.size, np.uint16), kind, u)
        else:
            p = carray(pointer(address), u.size, np.float32)
            if pending.residual.size and pending.decay == 1:
                # The common case in one loop, which reads every stream of memory once.
                m = pending.residual[low + at : low + upto]
                for j in range(u.size):
                    u[j] = np.float32(a[j] - p[j]) + m[j]
                at = upto
                continue
            for j in range(u.size):
                u[j] = a[j] - p[j]
        if pending.residual.size:
            m = pending.residual[low + at : low + upto]
            for j in range(u.size):
                u[j] += m[j] * pending.decay
        at = upto


@kernel
def fetch(pending: Any, low: Number) -> None:
    """Prefetches the memory from which 32 entries of u, from `low` on, are computed."""
    t = group_of(pending.starts, low)
    p = pending.addresses[t] + (low - pending.starts[t]) * _SIZES[pending.kinds[t]]
    for byte in (0, 64, 124):
        prefetch(pending.anchor.ctypes.data + 4 * low + byte)
        prefetch(p + byte)
        if pending.residual.size:
            prefetch(pending.residual.ctypes.data + 4 * low + byte)


@kernel
def _load_all(pending: Any, low: Number, high: Number, out: Array) -> None:
    for first in range(low, high, _BLOCK):
        form(pending, first, out[first : min(high, first + _BLOCK)])


def materialize(pending: PendingUpdate) -> torch.Tensor:
    """Agrees bit for bit with `reference.materialize`."""
    conventions.check_pending(pending)
    out = host.empty(len(pending))
    with pending_arrays(pending) as arrays:
        parallel_for(len(pending), lambda low, high: _load_all(arrays, low, high, out.numpy()))
    return out


@kernel
def _update_residual(pending: Any, low: Number, high: Number) -> None:
    # By way of a block in the cache, since `form` reads the residual after it has written.
    scratch = np.empty(_BLOCK, np.float32)
    for first in range(low, high, _BLOCK):
        m = pending.residual[first : min(high, first + _BLOCK)]
        form(pending, first, scratch[: m.size])
        copy(m, scratch)


def update_residual(pending: PendingUpdate) -> None:
    """Agrees bit for bit with `reference.update_residual`."""
    conventions.check_pending(pending)
    assert pending.residual is not None
    with pending_arrays(pending) as arrays:
        parallel_for(len(pending), lambda low, high: _update_residual(arrays, low, high))
