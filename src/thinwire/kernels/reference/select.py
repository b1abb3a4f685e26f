"""Operations that form a pending update, select entries of it, and apply updates to a vector."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import pairwise

import torch

from thinwire.base import host
from thinwire.kernels.conventions import (
    MAGNITUDE,
    BodyShape,
    Entries,
    MarkedVector,
    PendingUpdate,
    check_applied,
    check_bodies,
    check_counts,
    check_entries,
    check_marked,
    check_pending,
    check_steps,
    check_vector,
)
from thinwire.kernels.masks import index_of, mask_of
from thinwire.kernels.reference.codes import largest_code
from thinwire.kernels.reference.index import decode_index
from thinwire.kernels.reference.quantization import decode
from thinwire.kernels.reference.vectors import Key, groups, words


def materialize(pending: PendingUpdate) -> torch.Tensor:
    """Computes the pending update, u = (anchor - params) + decay residual.

    Each operation is rounded to float32.

    If params are not float32, they began as h, the anchor rounded to their dtype. The difference
    is then computed as anchor - (anchor - (h - params)), so that this rounding is no part of u.

    Args:
        pending: anchor, params, residual and decay.

    Returns:
        (d,) float32.

    Examples:
        >>> params = (torch.tensor([1.0]),)
        >>> materialize(PendingUpdate(torch.tensor([3.0]), params, torch.tensor([0.5]))).tolist()
        [2.5]
    """
    check_pending(pending)
    pieces = [host.empty(0)]
    at = 0
    for p in pending.params:
        a = pending.anchor[at : at + p.numel()]
        values = p.detach().reshape(-1).to(torch.float32)
        if p.dtype != torch.float32:
            values = a - (a.to(p.dtype).to(torch.float32) - values)
        pieces.append(a - values)
        at += p.numel()
    u = torch.cat(pieces)
    if pending.residual is None:
        return u
    return u + (
        pending.residual if pending.decay == 1 else pending.residual * host.float_(pending.decay)
    )


def update_residual(pending: PendingUpdate) -> None:
    """Overwrites the residual of a pending update with the update u itself.

    Examples:
        >>> params = (torch.tensor([1.0]),)
        >>> pending = PendingUpdate(torch.tensor([3.0]), params, torch.tensor([0.5]))
        >>> update_residual(pending)
        >>> pending.residual.tolist()
        [2.5]
    """
    assert pending.residual is not None
    pending.residual.copy_(materialize(pending))


def add_entries(acc: torch.Tensor, update: Entries, weight: float) -> None:
    """Adds weight times an update's values to their entries, in place; the others stay as they are.

    Args:
        acc: (n,) float32, contiguous; changed.
        update: values for some of these n entries, or for all.
        weight: the factor of each value, rounded to float32.

    Examples:
        >>> acc = torch.zeros(3)
        >>> add_entries(acc, Entries(torch.ones(2), torch.tensor([5, 7]), first=5), 0.5)
        >>> acc.tolist()
        [0.5, 0.0, 0.5]
    """
    check_entries(update, acc.numel())
    index = None if update.index is None else update.index - update.first
    if update.mask is not None:
        index = index_of(update.mask, update.first, update.first + acc.numel())
    acc[slice(None) if index is None else index] += update.values * host.float_(weight)


def apply_updates(
    pending: PendingUpdate, sent: Entries, updates: Sequence[Entries], count: int, lr: float
) -> None:
    """Ends a round in place: residual = u - sent; anchor -= lr (sum / count); params = anchor.

    The sum begins at +0 and has the order of `updates`. A mean of -0.0 counts as +0.0. Each
    operation is rounded to float32.

    Args:
        pending: the update u; its params are contiguous float32. All its tensors are changed.
        sent: what this worker has sent of u; not read if there is no residual.
        updates: the summands of the mean.
        count: the divisor of their sum.
        lr: the factor of the mean.

    Examples:
        >>> pending = PendingUpdate(torch.tensor([3.0]), (torch.tensor([1.0]),), torch.zeros(1))
        >>> sent = Entries(torch.tensor([1.5]))
        >>> apply_updates(pending, sent, [sent, Entries(torch.tensor([0.5]))], 2, 1.0)
        >>> pending.residual.tolist(), pending.anchor.tolist(), pending.params[0].tolist()
        ([0.5], [2.0], [2.0])
    """
    apply_with_momentum(pending, sent, updates, count, lr, host.empty(0), 0.0)


def apply_with_momentum(
    pending: PendingUpdate, sent: Entries, updates: Sequence[Entries], count: int, lr: float,
    momentum: torch.Tensor, mu: float,
) -> None:  # fmt: skip
    """Does the same as `apply_updates` with Nesterov's step, and overwrites the momentum b, too.

    b = mu b + mean; anchor -= lr (mean + mu b). An empty b stands for the plain step.

    Examples:
        >>> pending, b = PendingUpdate(torch.tensor([3.0]), (torch.tensor([1.0]),)), torch.ones(1)
        >>> sent = Entries(torch.tensor([1.5]))
        >>> apply_with_momentum(pending, sent, [sent], 1, 1.0, b, 0.5)
        >>> b.tolist(), pending.anchor.tolist()
        ([2.0], [0.5])
    """
    check_applied(pending, (sent, *updates))
    if pending.residual is not None:
        pending.residual.copy_(materialize(pending))
        add_entries(pending.residual, sent, -1.0)
    total = host.zeros(len(pending))
    for update in updates:
        add_entries(total, update, 1.0)
    step = total / count + 0.0
    if len(momentum):
        step += momentum.mul_(host.float_(mu)).add_(step) * host.float_(mu)
    pending.anchor.sub_(step * host.float_(lr))
    parts = torch.split(pending.anchor, [p.numel() for p in pending.params])
    for p, part in zip(pending.params, parts, strict=True):
        p.view(-1).copy_(part)


def _first_of(keys: torch.Tensor, starts: torch.Tensor, counts: torch.Tensor) -> torch.Tensor:
    kept = [host.empty(0, torch.int64)]
    for (lo, hi), k in zip(groups(starts), counts.tolist(), strict=True):
        order = torch.sort(keys[lo:hi], stable=True).indices[:k]
        kept.append(order.sort().values + lo)
    return torch.cat(kept)


def topk(u: torch.Tensor, starts: torch.Tensor, counts: torch.Tensor) -> torch.Tensor:
    """Selects in each group the entries largest in magnitude, ties by lower index.

    Magnitudes are compared as the bits below the sign, so a NaN counts as larger than infinity.

    Args:
        u: (n,) float32, any values.
        starts: (G + 1,) int64.
        counts: (G,) int64, entries to keep, each at most its group's length.

    Returns:
        (sum of counts,) int64 flat indices, ascending.

    Examples:
        >>> v = torch.tensor([1.0, -3.0, 3.0, 0.0, 5.0])
        >>> topk(v, torch.tensor([0, 4, 5]), torch.tensor([1, 1])).tolist()
        [1, 4]
    """
    check_vector(u, starts)
    check_counts(counts, starts)
    magnitude = u.contiguous().view(torch.int32).to(torch.int64) & MAGNITUDE
    return _first_of(-magnitude, starts, counts)


def topk_pending(
    pending: PendingUpdate, starts: torch.Tensor, counts: torch.Tensor
) -> tuple[torch.Tensor, torch.Tensor]:
    """Selects the entries of u that are largest in magnitude, as `topk` of `materialize` would.

    Args:
        pending: the update u.
        starts: (G + 1,) int64.
        counts: (G,) int64, entries to keep, each at most its group's length.

    Returns:
        (sum of counts,) int64 flat indices, ascending, and u there, float32.

    Examples:
        >>> pending = PendingUpdate(torch.tensor([3.0, 1.0]), (torch.tensor([1.0, -4.0]),))
        >>> topk_pending(pending, torch.tensor([0, 2]), torch.tensor([1]))
        (tensor([1]), tensor([5.]))
    """
    u = materialize(pending)
    index = topk(u, starts, counts)
    return index, u[index]


def keep_largest(u: torch.Tensor, starts: torch.Tensor, counts: torch.Tensor) -> torch.Tensor:
    """Selects the same entries as `topk`, and moves them to the front of u, in their order.

    Args:
        u: (n,) float32, contiguous, any values; after the kept ones its content is undefined.
        starts: (G + 1,) int64.
        counts: (G,) int64, entries to keep, each at most its group's length.

    Returns:
        (mask_bytes(n),) uint8: a bit for each entry, lowest first, set if it is kept.

    Examples:
        >>> u = torch.tensor([1.0, -3.0, 0.0, 5.0])
        >>> int(keep_largest(u, torch.tensor([0, 4]), torch.tensor([2]))[0]), u[:2].tolist()
        (10, [-3.0, 5.0])
    """
    index = topk(u, starts, counts)
    u[: len(index)] = u[index]
    return mask_of(index, len(u))


def topk_marked(
    marked: MarkedVector, starts: torch.Tensor, counts: torch.Tensor
) -> tuple[torch.Tensor, torch.Tensor]:
    """Selects the entries of a marked vector that are largest in magnitude, as `topk` would.

    It may set new limits and marks; every entry that reaches its group's limit is then marked.

    Args:
        marked: a vector with marks for these groups.
        starts: (G + 1,) int64.
        counts: (G,) int64, entries to keep, each at most its group's length.

    Returns:
        (sum of counts,) int64 flat indices, ascending, and x there, float32.

    Examples:
        >>> cut = torch.tensor([0, 4])
        >>> x = MarkedVector.over(torch.tensor([1.0, -3.0, 3.0, 0.0]), cut)
        >>> topk_marked(x, cut, torch.tensor([1]))
        (tensor([1]), tensor([-3.]))
    """
    check_marked(marked, starts)
    index = topk(marked.x, starts, counts)
    return index, marked.x[index]


def randk(starts: torch.Tensor, counts: torch.Tensor, key: Key) -> torch.Tensor:
    """Selects in each group the entries with the smallest random words, ties by lower index.

    Args:
        starts: (G + 1,) int64.
        counts: (G,) int64, entries to keep, each at most its group's length.
        key: two ints in [0, 2**32).

    Returns:
        (sum of counts,) int64 flat indices, ascending.

    Examples:
        >>> randk(torch.tensor([0, 4]), torch.tensor([2]), (1, 2)).tolist()
        [1, 3]
    """
    check_counts(counts, starts)
    return _first_of(words(int(starts[-1]), key), starts, counts)


def subtract_bodies(
    x: torch.Tensor | MarkedVector,
    data: torch.Tensor,
    ends: torch.Tensor,
    shape: BodyShape,
    divisors: torch.Tensor,
    room: float,
    touched: torch.Tensor | None,
    version: int,
) -> torch.Tensor:
    """Decodes the updates in bodies, divides each by its divisor, and subtracts it from x in place.

    It stops at the first invalid body: one that cannot be read, that has bytes left over, or whose
    scales or values are not finite. It also stops at one that exceeds `room`. That body and all
    after it change nothing.

    Args:
        x: (d,) float32, contiguous; changed. A `MarkedVector` gets its marks, too.
        data: (bytes,) uint8, the bodies end to end.
        ends: (F,) int64, where each ends.
        shape: the layout of each body.
        divisors: (F,) float32.
        room: the most to which the largest magnitudes of the divided updates may add up.
        touched: (d,) int64, gets for each entry the version that changed it last; or None.
        version: the version of the first body; each later one is higher by one.

    Returns:
        float32, the largest magnitude of each divided update that was subtracted.

    Examples:
        >>> data = torch.tensor([3, 6, 0, 0, 128, 63, 1] * 2, dtype=torch.uint8)
        >>> cut = torch.tensor([2]), torch.tensor([0, 9]), torch.tensor([0, 9])
        >>> units = torch.tensor([[-1.0, 2.0]]).double()
        >>> shape = BodyShape(*cut, 3, units, 1, 1, torch.tensor([0, 2]))
        >>> x, divisors = torch.zeros(9), torch.tensor([1.0, 2.0])
        >>> subtract_bodies(x, data, torch.tensor([7, 14]), shape, divisors, 9.0, None, 0)
        tensor([1.0000, 0.5000])
        >>> x.tolist()
        [-1.5, 0.0, 0.0, 1.5, 0.0, 0.0, 0.0, 0.0, 0.0]
    """
    check_bodies(data, ends)
    check_steps(x, shape, divisors, len(ends), touched)
    sizes: list[float] = []
    for f, (low, high) in enumerate(pairwise([0, *ends.tolist()])):
        read = _read_body(data[low:high], shape)
        if read is None:
            break
        at, lows, steps, packed = read
        values = decode(packed, shape.width, shape.blocks, lows, steps) / divisors[f]
        size = float(values.abs().max()) if len(values) else 0.0
        if not (math.isfinite(size) and sum(sizes) + size <= room):
            break
        sizes.append(size)
        add_entries(x.x if isinstance(x, MarkedVector) else x, Entries(values, at), -1.0)
        if isinstance(x, MarkedVector):
            limits = x.limits[torch.searchsorted(x.starts, at, right=True) - 1]
            for i in at[~(x.x[at].abs() < limits)].tolist():
                x.marks[i // 8] |= 1 << i % 8
        if touched is not None:
            touched[at] = version + f
    return host.floats(sizes)


def _read_body(body: torch.Tensor, shape: BodyShape) -> tuple[torch.Tensor, ...] | None:
    """Returns indices, lows, steps and codes of a valid body, or None."""
    cut, size = (shape.counts, shape.starts, shape.domains), shape.code_bytes
    index, used, _ = decode_index(body[: shape.index_bytes], *cut)
    if index is None or used + shape.scale_bytes + size != len(body):
        return None
    sent = body[used : used + shape.scale_bytes].clone().view(torch.float32)
    packed = body[len(body) - size :]
    if (
        not sent.isfinite().all()
        or not 0 <= largest_code(packed, shape.n, shape.width) <= shape.top
    ):
        return None
    lows, steps = (sent.view(-1, len(shape.units)).double() @ shape.units).unbind(1)
    return index, lows.contiguous(), steps.contiguous(), packed
