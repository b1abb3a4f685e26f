"""Applies decoded updates in Numba: one to a vector, or all of a round to a worker's state.

`apply_updates` reads and writes anchor, residual and parameters once. It sums a block of the mean
in the first cache, and uses it there.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch

from thinwire.base import host
from thinwire.kernels import conventions
from thinwire.kernels.conventions import Entries, PendingUpdate
from thinwire.kernels.cpu.pending import pending_arrays
from thinwire.kernels.cpu.simd import expand, load, ones, store, where
from thinwire.kernels.cpu.support import (
    Array,
    Number,
    array,
    bits_between,
    carray,
    group_of,
    inlined,
    kernel,
    parallel_for,
    pointer,
    word_at,
)

_BLOCK = 1 << 12
_STEP = 16
_ALL, _INDEX, _MASK = range(3)
_FORM, _PLACES, _FIRST, _VALUES, _COUNT, _DONE = range(6)
"""A row for each update: how its places are given, their address, the position of the vector's
first entry among them, the address and number of its values, and how many of these were added."""


@inlined
def _mask_bits(row: Array, position: Number, n: Number) -> Number:
    """Returns the bits of an update's mask for n <= 32 entries, from that position on."""
    at = row[_FIRST] + position
    return word_at(row[_PLACES] + (at >> 3)) >> np.uint64(at & 7) & bits_between(0, n)


@kernel
def _skip(row: Array, position: Number) -> None:
    """Notes in an update's row how many of its values belong to entries before that position."""
    done = position
    if row[_FORM] == _INDEX:
        index = carray(pointer(row[_PLACES]), row[_COUNT], np.int64)
        done = group_of(index, row[_FIRST] + position - 1) + 1
    elif row[_FORM] == _MASK:
        done = 0
        for at in range(0, position, 32):
            done += ones(_mask_bits(row, at, min(32, position - at)))
    row[_DONE] = min(done, row[_COUNT])


@kernel
def _add(acc: Array, position: Number, row: Array, weight: Number) -> None:
    """Adds the next values of an update to acc, which holds the entries from that position on."""
    values, done = carray(pointer(row[_VALUES]), row[_COUNT], np.float32), row[_DONE]
    if row[_FORM] == _ALL:
        own = values[done : done + acc.size]
        for j in range(own.size):
            acc[j] += own[j] * weight
        done += own.size
    elif row[_FORM] == _INDEX:
        index, first = carray(pointer(row[_PLACES]), row[_COUNT], np.int64), row[_FIRST] + position
        while done < index.size:
            offset = np.uint64(index[np.uint64(done)] - first)
            if offset >= np.uint64(acc.size):
                break
            acc[offset] += values[np.uint64(done)] * weight
            done += 1
    else:
        whole = acc.size // _STEP * _STEP
        for at in range(0, whole, _STEP):
            kept = _mask_bits(row, position + at, _STEP)
            if done + ones(kept) > values.size:
                break
            old = load(acc, at, _STEP)
            store(acc, at, where(kept, old + expand(values, done, _STEP, kept) * weight, old))
            done += ones(kept)
        for at in range(whole, acc.size):
            if _mask_bits(row, position + at, 1) and done < values.size:
                acc[at] += values[done] * weight
                done += 1
    row[_DONE] = done


def _rows(updates: Sequence[Entries]) -> Array:
    rows = np.zeros((len(updates), 6), np.int64)
    for row, update in zip(rows, updates, strict=True):
        if update.index is not None:
            row[_FORM], row[_PLACES] = _INDEX, update.index.data_ptr()
        elif update.mask is not None:
            row[_FORM], row[_PLACES] = _MASK, update.mask.data_ptr()
        row[_FIRST:_DONE] = update.first, update.values.data_ptr(), update.values.numel()
    return rows


def add_entries(acc: torch.Tensor, update: Entries, weight: float) -> None:
    """Agrees bit for bit with `reference.add_entries`."""
    conventions.check_plain((acc,))
    conventions.check_entries(update, acc.numel())
    sums, rows = array(acc), _rows([update])

    def work(low: int, high: int) -> None:
        row = rows[0].copy()
        _skip(row, low)
        _add(sums[low:high], low, row, np.float32(weight))

    parallel_for(sums.size, work)


@kernel
def _apply(
    pending: Any, rows: Array, sent: Array, momentum: Array, count: Number, lr: Number,
    mu: Number, low: Number, high: Number,
) -> None:  # fmt: skip
    total = np.empty(_BLOCK, np.float32)
    _skip(sent, low)
    for r in range(rows.shape[0]):
        _skip(rows[r], low)
    t = group_of(pending.starts, low)
    at = low
    while at < high:
        while pending.starts[t + 1] <= at:
            t += 1
        upto = min(high, pending.starts[t + 1], at + _BLOCK)
        sums, a, m = total[: upto - at], pending.anchor[at:upto], pending.residual[at:upto]
        p = carray(pointer(pending.addresses[t] + 4 * (at - pending.starts[t])), a.size, np.float32)
        for j in range(sums.size):
            sums[j] = 0
        for r in range(rows.shape[0]):
            _add(sums, at, rows[r], np.float32(1))
        # One loop over all three vectors keeps more loads from memory under way than three would.
        for j in range(m.size):
            m[j] = np.float32(a[j] - p[j]) + m[j] * pending.decay
        b = momentum[at:upto]
        for j in range(b.size):
            mean = np.float32(np.float32(sums[j] / count) + np.float32(0))
            b[j] = np.float32(b[j] * mu) + mean
            a[j] = a[j] - np.float32(np.float32(mean + np.float32(b[j] * mu)) * lr)
            p[j] = a[j]
        for j in range(0 if b.size else a.size):
            mean = np.float32(np.float32(sums[j] / count) + np.float32(0))
            a[j] = a[j] - np.float32(mean * lr)
            p[j] = a[j]
        if m.size:
            _add(m, at, sent, np.float32(-1))
        at = upto


def apply_updates(
    pending: PendingUpdate, sent: Entries, updates: Sequence[Entries], count: int, lr: float
) -> None:
    """Agrees bit for bit with `reference.apply_updates`."""
    apply_with_momentum(pending, sent, updates, count, lr, host.empty(0), 0.0)


def apply_with_momentum(
    pending: PendingUpdate, sent: Entries, updates: Sequence[Entries], count: int, lr: float,
    momentum: torch.Tensor, mu: float,
) -> None:  # fmt: skip
    """Agrees bit for bit with `reference.apply_with_momentum`."""
    conventions.check_applied(pending, (sent, *updates))
    conventions.check_plain((momentum,))
    if len(momentum) not in (0, len(pending)):
        raise ValueError(f"expected a momentum of {len(pending)} entries, not {len(momentum)}")
    rows, factors = _rows([sent, *updates]), (np.float32(count), np.float32(lr), np.float32(mu))

    with pending_arrays(pending) as arrays:

        def work(low: int, high: int) -> None:
            own = rows.copy()
            _apply(arrays, own[1:], own[0], array(momentum), *factors, low, high)

        parallel_for(len(pending), work)
