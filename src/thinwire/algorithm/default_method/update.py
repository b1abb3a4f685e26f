"""The single loop over a worker's elements, which applies the `Coefficients` of each tensor.

    start       = anchor - lookahead residual    where the local steps began
    start - end = w start + learned              w: the fraction removed by decoupled weight decay
    update      = w start + step_size orthogonalize(learned)

The result is called the *shaped* update. The loop reads no value on the host. Only the compressed
result reaches other workers, so nothing here has to be bit-identical between devices.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import product
from typing import NamedTuple

import torch
from torch import Tensor

from thinwire.algorithm.default_method.lookahead import STABLE_STEP_SIZE
from thinwire.algorithm.default_method.orthogonalize import (
    broadcast_factors,
    keep_only,
    orthogonalize,
)
from thinwire.base import flat, host, piecewise
from thinwire.base.batches import batches_of, change_each
from thinwire.base.private_apis.torch import copy_each

BATCH = {"cpu": 1 << 20, "cuda": 1 << 25}
"""The number of elements that are processed together. A GPU needs few, large kernel launches."""


class LocalSteps(NamedTuple):
    """The changes to the model during a round that did not come from gradients.

    Args:
        decays: the fraction of each parameter that weight decay has removed, by `id`.
        written: the `id` of each parameter that the program has written to.
    """

    decays: dict[int, float]
    written: frozenset[int]


class Coefficients(NamedTuple):
    """The method's decisions for one tensor in one round. The defaults leave the update unchanged.

    Args:
        step_size: the factor on the tensor's update.
        orthogonal: the strength of the orthogonalization, from 0 to 1.
        lookahead: the fraction of the pending update by which a worker trains ahead of the anchor.
    """

    step_size: float = 1.0
    orthogonal: float = 0.0
    lookahead: float = 1 / STABLE_STEP_SIZE


class Team(NamedTuple):
    """Ranks that hold the same update, and divide its matrices among them.

    Args:
        size: the number of ranks. It decides how matrices are batched, which affects the last bits.
        rank: this rank's number in the team.
        take_from: overwrites a tensor with the given rank's values; None if this rank computes all
            matrices itself.
    """

    size: int = 1
    rank: int = 0
    take_from: Callable[[int, Tensor], None] | None = None


ALONE = Team()


@dataclass(frozen=True, eq=False)
class Trained:
    """A tensor after a worker's local steps; all its fields have the shape that this rank holds.

    Args:
        anchor: the tensor's values in the global model.
        end: the tensor's current values.
        coefficients: how to shape the tensor's update.
        decay: the fraction of the tensor that weight decay has removed.
        residual: the tensor's part of the worker's residual.
        lead: the fraction of the residual by which the local steps began ahead of the anchor.
        rows: if this rank sends only some rows, selects them from a tensor of this shape.
        stacked: whether the tensor holds one matrix per index of its leading axes, as experts do.
        written: whether the program has written to the tensor; the lookahead must not undo that.
    """

    anchor: Tensor
    end: Tensor
    coefficients: Coefficients
    decay: float = 0.0
    residual: Tensor | None = None
    lead: float = 0.0
    rows: Callable[[Tensor], Tensor] | None = None
    stacked: bool = False
    written: bool = False

    def start(self) -> Tensor:
        """Returns where the local steps began, in float32, rounded as the model was then."""
        if self.residual is None or not self.lead:
            return self.anchor.to(self.end.dtype).float()
        if self.anchor.device.type == "cpu" and self.end.dtype == torch.float32:
            start = host.shaped_like(self.anchor).copy_(self.anchor)
        else:
            start = self.anchor.to(self.end.dtype, copy=True)
        move_ahead(start, self.residual, self.lead)
        return start.float()

    def pieces(self) -> Iterator[Trained]:
        """Yields the tensor in pieces that are small enough for temporaries."""
        cut = partial(piecewise.pieces, most=_batch_elements(self.anchor.device))
        residuals = iter(()) if self.residual is None else cut(self.residual)
        for anchor, end in zip(cut(self.anchor), cut(self.end), strict=True):
            yield replace(self, anchor=anchor, end=end, residual=next(residuals, None), rows=None)

    def matrices(self, out: Tensor) -> Iterator[tuple[Trained, Tensor]]:
        """Yields each matrix of a stack, with the corresponding matrix of `out`."""
        for index in product(*map(range, self.end.shape[:-2])):
            residual = None if self.residual is None else self.residual[index]
            matrix = replace(
                self, anchor=self.anchor[index], end=self.end[index], residual=residual, rows=None
            )
            yield matrix, out[index]


class _Stacks(NamedTuple):
    """A batch of tensors, each field (b, r, c).

    Args:
        start: the values at which the local steps began.
        learned: start - end, without weight decay.
        moved: a mask of the elements that the steps have changed.
    """

    start: Tensor
    learned: Tensor
    moved: Tensor


def move_ahead(tensor: Tensor, pending: Tensor, share: float) -> None:
    """Subtracts a share of a pending update from a tensor, in place."""
    max_elements = _batch_elements(pending.device)
    views = (
        piecewise.pieces(flat.once_each(t, like=tensor), max_elements) for t in (tensor, pending)
    )
    for piece, pending_piece in zip(*views, strict=True):
        # Two separate operations round identically on all devices. An element that no step changes
        # must end exactly at `Trained.start`.
        piece.sub_(pending_piece.to(piece.device).float() * host.float_(share))


def move_all_ahead(moves: Sequence[tuple[Tensor, Tensor, float]]) -> None:
    """Like `move_ahead` with each of these arguments; small tensors of one kind move together."""
    by_share = defaultdict(list)
    for tensor, pending, share in moves:
        by_share[share, pending.dtype].append((tensor, pending))
    for (share, _), pairs in by_share.items():
        change_each(partial(move_ahead, share=share), *zip(*pairs, strict=True))


def shaped_update(
    tensors: Sequence[Trained], device: torch.device, leads: bool = False, team: Team = ALONE
) -> Tensor:
    """Returns the shaped update of these tensors as one vector.

    The vector is bfloat16, which is precise enough for the two bits per element that are sent.
    Memory: 2 bytes per element, plus about six temporary float32 copies of a batch.

    Args:
        tensors: a worker's tensors after its local steps.
        device: the device of the tensors' anchors.
        leads: whether to also set each `end` to start - lookahead * update, where the worker
            continues training while this update is in flight.
        team: the ranks that make this call together.
    """
    shapes = [t.end if t.rows is None else t.rows(t.end) for t in tensors]
    d = sum(t.numel() for t in shapes)
    # Orthogonalizing and compressing free temporaries of different sizes, which would add up.
    if is_large := device == host.CPU and d > 16 * BATCH["cpu"]:
        host.make_room()
    update = host.empty_bfloat16(d, device)
    outputs = dict(zip(tensors, flat.pieces(update, shapes), strict=True))
    max_elements = _batch_elements(device)
    matrices = {}
    plain = []
    for t, out in outputs.items():
        if not t.end.numel():
            continue
        if t.coefficients.orthogonal and not t.stacked:
            matrices[t] = out
        elif not t.coefficients.orthogonal and t.end.numel() <= max_elements:
            plain.append(t)
        else:
            _shape_in_parts(t, out, leads, team)
    for indices in batches_of([t.end for t in plain], [t.decay for t in plain]):
        batch = [plain[n] for n in indices]
        _write_batch(batch, _stacked(batch, device), leads, outputs)
    _shape_matrices(matrices, device, leads, team)
    if is_large:
        host.make_room()
    return update


def _shape_in_parts(t: Trained, out: Tensor, leads: bool, team: Team) -> None:
    """Writes the shaped update of a stack of matrices, or of a large plain tensor, to `out`."""
    device = out.device
    whole = out if t.rows is None else torch.empty_like(t.anchor, dtype=out.dtype)
    if t.coefficients.orthogonal:
        _shape_matrices(dict(t.matrices(whole)), device, leads, team)
    else:
        for piece, piece_out in zip(
            t.pieces(), piecewise.pieces(whole, _batch_elements(device)), strict=True
        ):
            _shape_piece(piece, piece_out, leads)
    if t.rows is not None:
        out.copy_(t.rows(whole))


def _shape_piece(t: Trained, out: Tensor, leads: bool) -> None:
    used = _used_rows(t)
    if used is None:
        _write_batch([t], _stacked([t], out.device), leads, {t: out})
        return
    out.zero_()
    if not len(used):
        return
    residual = None if t.residual is None else t.residual[used]
    used_part = replace(t, anchor=t.anchor[used], end=t.end[used], residual=residual)
    update = torch.empty_like(used_part.end, dtype=out.dtype)
    _write_batch([used_part], _stacked([used_part], out.device), leads, {used_part: update})
    out[used] = update
    if leads:
        t.end[used] = used_part.end


def _used_rows(t: Trained) -> Tensor | None:
    """Returns the rows of an embedding that may have an update; None to process all rows."""
    # Finding the rows on a GPU would synchronize with the host.
    is_on_cpu = t.end.device == t.anchor.device == host.CPU
    if t.decay or not (is_on_cpu and t.end.dim() == 2 and t.end.is_contiguous()):
        return None
    moved = torch.sub(t.anchor.to(t.end.dtype), t.end, out=host.shaped_like(t.end))
    sizes = moved.abs_().sum(1)
    if t.residual is not None and t.lead:
        sizes += torch.linalg.vector_norm(t.residual, dim=1)
    used = sizes.nonzero()[:, 0]
    return used if 2 * len(used) < len(sizes) else None


def _shape_matrices(
    outputs: dict[Trained, Tensor], device: torch.device, leads: bool, team: Team
) -> None:
    """Writes the shaped update of each matrix to its output tensor."""
    batches = list(_batches(list(outputs), device, team.size))
    size, rank = (team.size, team.rank) if team.take_from else (1, 0)
    for first in range(0, len(batches), size):
        # Each rank orthogonalizes one batch before any of them waits for another's.
        turn = batches[first : first + size]
        local_stacks = [
            _stacked(batch, device, orthogonalizes=True) for batch in turn[rank : rank + 1]
        ]
        for owner, batch in enumerate(turn):
            stacks = local_stacks.pop() if owner == rank else _stacked(batch, device)
            if team.take_from:
                team.take_from(owner, stacks.learned)
            _write_batch(batch, stacks, leads, outputs)
            del stacks


def _write_batch(
    batch: list[Trained], stacks: _Stacks, leads: bool, outputs: dict[Trained, Tensor]
) -> None:
    """Scales the updates and writes them to `outputs`; with `leads`, moves each tensor ahead."""
    start, learned, moved = stacks
    step_sizes = [t.coefficients.step_size for t in batch]
    update = learned.mul_(broadcast_factors(step_sizes, start.device))
    if decay := batch[0].decay:
        # A step size under 1 also shortens the decay, which would otherwise pull the optimum
        # towards zero.
        decays = [decay * min(1.0, size) for size in step_sizes]
        keep_only(update.add_(start * broadcast_factors(decays, start.device)), moved)
    shape = (len(batch), *batch[0].end.shape)
    pairs = zip(batch, update.view(shape).unbind(), strict=True)
    copy_each([outputs[t] for t in batch], [u if t.rows is None else t.rows(u) for t, u in pairs])
    if leads:
        lookaheads = broadcast_factors([-t.coefficients.lookahead for t in batch], start.device)
        ahead = update.mul_(lookaheads).add_(start).view(shape)
        _write_ends(batch, ahead)


def _write_ends(batch: list[Trained], values: Tensor) -> None:
    pairs = [
        (t.end, new_end) for t, new_end in zip(batch, values.unbind(), strict=True) if not t.written
    ]
    ends = [flat.once_each(end) for end, _ in pairs]
    flat.copy_all(ends, [flat.once_each(new_end, like=end) for end, new_end in pairs])


def _stacked(batch: list[Trained], device: torch.device, orthogonalizes: bool = False) -> _Stacks:
    """Stacks a batch of tensors, and computes the change that the local steps have learned.

    Args:
        batch: tensors with the same shape, dtype and weight decay.
        device: the device of the tensors' anchors, and of the result.
        orthogonalizes: whether to also orthogonalize `learned`.
    """
    first = batch[0]
    rows = len(first.end) if first.end.dim() else 1

    def stack(tensors: list[Tensor]) -> Tensor:
        whole = tensors[0] if len(batch) == 1 else torch.stack(tensors)
        return whole.reshape(len(batch), rows, -1)

    leads = {0.0 if t.residual is None else t.lead for t in batch}
    if len(batch) > 1 and len(leads) == 1:
        # As in `Trained.start`.
        start = stack([t.anchor for t in batch]).to(first.end.dtype)
        if lead := leads.pop():
            move_ahead(start, stack([t.residual for t in batch if t.residual is not None]), lead)
        start = start.float()
    else:
        start = stack([t.start() for t in batch])
    # State on the host is processed on the model's GPU, which needs room for only one tile.
    end = stack([first.end.to(device)] if len(batch) == 1 else [t.end for t in batch]).to(device)
    learned, moved = _learned(start, end, first.decay)
    del end
    compute_device = first.end.device if first.end.device.type == "cuda" else device
    if orthogonalizes:
        orthogonalize(
            learned, start, moved, [t.coefficients.orthogonal for t in batch], compute_device
        )
    return _Stacks(start, learned, moved)


def _batch_elements(device: torch.device) -> int:
    return BATCH.get(device.type, BATCH["cuda"])


def _batches(matrices: list[Trained], device: torch.device, ranks: int) -> Iterator[list[Trained]]:
    by_kind = defaultdict(list)
    for t in matrices:
        by_kind[t.end.shape, t.end.dtype, t.end.device, t.decay].append(t)
    for group in by_kind.values():
        count = max(1, _batch_elements(device) // group[0].end.numel())
        count = min(count, -(-len(group) // ranks))
        yield from (group[first : first + count] for first in range(0, len(group), count))


def _learned(start: Tensor, end: Tensor, decay: float) -> tuple[Tensor, Tensor]:
    """Returns start - end without weight decay, and a mask of the elements that steps changed."""
    # Unchanged elements get no update: a program may hold them at zero, and an optimizer does not
    # decay a tensor that has no gradient.
    if start.device.type == "cpu":
        learned = torch.sub(start, end.float(), out=host.shaped_like(start))
        # A CPU makes and applies a mask of numbers five times as fast as one of bools.
        moved = torch.ne(learned, 0, out=host.shaped_like(learned)).view(torch.int32).clamp_(max=1)
    else:
        learned = (start - end.float()).contiguous()  # Other ranks may receive it.
        moved = learned != 0
    return keep_only(learned.sub_(start, alpha=decay), moved) if decay else learned, moved
