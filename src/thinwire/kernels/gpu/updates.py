"""Applies decoded updates in Triton: one to a vector, or all of a round to a worker's state.

A round's sum takes the memory of the parameters, which are overwritten anyway. Kernels with the
constant `SPREAD` write to such tensors through their addresses, and the others to one vector.

Places may come from a broken frame, which the host has not heard of yet. So no kernel writes
outside its vector or reads beyond an update's values, whatever index and mask hold.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
import triton.language as tl

from thinwire.base import host
from thinwire.base.private_apis.torch import zero_each
from thinwire.kernels import conventions
from thinwire.kernels.conventions import Entries, PendingUpdate
from thinwire.kernels.gpu.pending import Places, whole_pieces, write_pending
from thinwire.kernels.gpu.support import (
    SPAN,
    TILE,
    Number,
    Pointer,
    group_of,
    kernel,
    launch,
    one_group,
    pieces,
    programs,
)


@kernel
def _add_at_index(
    acc: Pointer, T: Number, n: Number, index: Pointer, first: Number, values: Pointer, k: Number,
    weight: Number, SPREAD: tl.constexpr,
) -> None:  # fmt: skip
    j = tl.program_id(0).to(tl.int64) * TILE + tl.arange(0, TILE)
    i = tl.load(index + j, mask=j < k, other=0) - first
    inside = (j < k) & (i >= 0) & (i < n)
    if SPREAD:
        t = group_of(acc + T, tl.program_id(0) * 0, T - 1, tl.where(inside, i, 0))
        to = tl.load(acc + t).to(tl.pointer_type(tl.float32)) + (i - tl.load(acc + T + t))
    else:
        to = acc + i
    x = tl.load(values + j, mask=inside, other=0.0) * weight
    tl.store(to, tl.load(to, mask=inside, other=0.0) + x, mask=inside)


@kernel
def _bits(mask: Pointer, position: Number, inside: Number) -> Number:
    """Returns these bits of a mask, int32."""
    byte = tl.load(mask + (position >> 3), mask=inside, other=0).to(tl.int32)
    return (byte >> (position & 7).to(tl.int32)) & 1


@kernel
def _count_ones(mask: Pointer, first: Number, cut: Pointer, count: Number, out: Pointer) -> None:
    piece = tl.program_id(0)
    high = tl.load(cut + count + piece)
    ones = tl.full([TILE], 0, tl.int32)
    for at in range(tl.load(cut + piece), high, TILE):
        i = at + tl.arange(0, TILE).to(tl.int64)
        ones += _bits(mask, first + i, i < high)
    tl.store(out + piece, tl.sum(ones, 0).to(tl.int64))


@kernel
def _add_in_order(
    acc: Pointer, T: Number, cut: Pointer, count: Number, mask: Pointer, first: Number,
    ends: Pointer, values: Pointer, k: Number, weight: Number,
    SPREAD: tl.constexpr, MASKED: tl.constexpr,
) -> None:  # fmt: skip
    """Adds to a piece's entries, or to those in the mask; `ends` counts these up to each piece."""
    piece = tl.program_id(0)
    high = tl.load(cut + count + piece)
    if SPREAD:
        t = tl.load(cut + 3 * count + piece)
        to = tl.load(acc + t).to(tl.pointer_type(tl.float32)) - tl.load(acc + T + t)
    else:
        to = acc
    if MASKED:
        done = tl.load(ends + piece - 1, mask=piece > 0, other=0)
    for at in range(tl.load(cut + piece), high, TILE):
        i = at + tl.arange(0, TILE).to(tl.int64)
        j, inside = i, i < high
        if MASKED:
            kept = _bits(mask, first + i, inside)
            j = done + tl.cumsum(kept, 0) - 1
            inside = (kept > 0) & (j < k)
            done += tl.sum(kept, 0)
        x = tl.load(values + j, mask=inside, other=0.0) * weight
        tl.store(to + i, tl.load(to + i, mask=inside, other=0.0) + x, mask=inside)


def _add(acc: torch.Tensor | Places, n: int, update: Entries, weight: float) -> None:
    """Adds weight times an update to n entries: of a vector, or of tensors laid end to end."""
    if not n or not len(update.values):
        return
    spread = isinstance(acc, Places)
    to = (acc.table, len(acc.held)) if isinstance(acc, Places) else (acc, 1)
    values = update.values, len(update.values), float(host.float_(weight))
    if update.index is not None:
        tiles = programs(len(update.index), TILE.value)
        launch(_add_at_index, tiles, *to, n, update.index, update.first, *values, SPREAD=spread)
        return
    if isinstance(acc, Places):
        cut = whole_pieces(acc)
    else:
        cut = host.constant(pieces(one_group(n), SPAN), acc.device)
    P, masked = cut.shape[1], update.mask is not None
    places = cut, 0, cut  # Not read without a mask.
    if update.mask is not None:
        ones = torch.empty(P, dtype=torch.int64, device=cut.device)
        launch(_count_ones, P, update.mask, update.first, cut, P, ones)
        places = update.mask, update.first, ones.cumsum(0)
    launch(_add_in_order, P, *to, cut, P, *places, *values, SPREAD=spread, MASKED=masked)


def add_entries(acc: torch.Tensor, update: Entries, weight: float) -> None:
    """Agrees bit for bit with `reference.add_entries`."""
    conventions.check_plain((acc,))
    conventions.check_entries(update, acc.numel())
    _add(acc, acc.numel(), update, weight)


@kernel
def _step(
    anchor: Pointer, tensors: Pointer, T: Number, cut: Pointer, count: Number, N: Number,
    lr: Number,
) -> None:  # fmt: skip
    """Moves the anchor along the mean of the sums in these tensors, and writes it to them."""
    piece = tl.program_id(0)
    high = tl.load(cut + count + piece)
    t = tl.load(cut + 3 * count + piece)
    sums = tl.load(tensors + t).to(tl.pointer_type(tl.float32))
    begin = tl.load(tensors + T + t)
    for at in range(tl.load(cut + piece), high, TILE):
        i = at + tl.arange(0, TILE)
        total = tl.load(sums + (i - begin), mask=i < high, other=0.0)
        # Adding +0.0 turns -0.0 into +0.0.
        mean = tl.div_rn(total, N) + 0.0
        a = tl.load(anchor + i, mask=i < high, other=0.0) - mean * lr
        tl.store(anchor + i, a, mask=i < high)
        tl.store(sums + (i - begin), a, mask=i < high)


def apply_updates(
    pending: PendingUpdate, sent: Entries, updates: Sequence[Entries], count: int, lr: float
) -> None:
    """Agrees bit for bit with `reference.apply_updates`."""
    conventions.check_applied(pending, (sent, *updates))
    n = len(pending)
    if not n:
        return
    sums = Places.of(pending.params, pending.anchor.device)
    if pending.residual is not None:
        write_pending(pending, sums, pending.residual)
        _add(pending.residual, n, sent, -1.0)
    zero_each(sums.held)
    for update in updates:
        _add(sums, n, update, 1.0)
    cut, numbers = whole_pieces(sums), (float(count), float(host.float_(lr)))
    P = cut.shape[1]
    launch(_step, P, pending.anchor, sums.table, len(sums.held), cut, P, *numbers)
