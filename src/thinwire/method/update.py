"""The one pass over a worker's entries, which applies the `Coefficients` of each tensor.

    start       = anchor - lookahead residual    where its local steps began
    start - end = w start + learned              w: what decoupled weight decay has taken
    update      = w start + step_size orthogonalize(learned)

It reads no value on the host. Only the compressed result reaches other workers, so nothing here has
to be bit-identical between devices.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import groupby, product
from typing import NamedTuple

import torch
from torch import Tensor

from thinwire.base import flat, host, piecewise
from thinwire.internals.torch import copy_each, subtract_each
from thinwire.method.lookahead import STABLE_STEP_SIZE
from thinwire.method.orthogonalize import keep_only, orthogonalize

BATCH = {"cpu": 1 << 20, "cuda": 1 << 25}
"""Entries that are computed together: a device needs few, large launches."""
MOVED_TOGETHER = 1 << 20
"""The same for the lookahead, which is taken while a step's gradients still need their memory."""


class LocalSteps(NamedTuple):
    """What has happened to the model in a round, apart from what it has learned.

    Args:
        decays: by the identity of each parameter, the share of it that weight decay has taken.
        written: the identities of the parameters that the program has written to.
    """

    decays: dict[int, float]
    written: frozenset[int]


class Coefficients(NamedTuple):
    """All that the method decides about one tensor in one round. By default it changes nothing.

    Args:
        step_size: the factor on its update.
        orthogonal: how much of the orthogonalization it gets, from 0 to 1.
        lookahead: the fraction of its pending updates by which a worker trains ahead of the anchor.
    """

    step_size: float = 1.0
    orthogonal: float = 0.0
    lookahead: float = 1 / STABLE_STEP_SIZE


class Team(NamedTuple):
    """Ranks that hold the same update, and divide its matrices among them.

    Args:
        size: their number. It decides which matrices are computed together, and so the last bits.
        rank: this one's number.
        take_from: overwrites a tensor with that of a rank; None if this rank computes all itself.
    """

    size: int = 1
    rank: int = 0
    take_from: Callable[[int, Tensor], None] | None = None


ALONE = Team()


@dataclass(frozen=True, eq=False)
class Trained:
    """A tensor after a worker's local steps; all its fields have the shape that this rank holds.

    Args:
        anchor: its agreed values.
        end: its values now.
        coefficients: what to do to its update.
        decay: the share of it that weight decay has taken.
        residual: what the worker has not sent of it yet.
        lead: the share of that by which the local steps began ahead of the anchor.
        rows: if this rank sends only some rows, returns those of a tensor of this shape.
        stacked: whether it holds a matrix for each index of its leading axes, as experts do.
        written: whether the program has written to it; no lead may take that back.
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
        """Yields it in pieces that are small enough for temporaries."""
        cut = partial(piecewise.pieces, most=_at_once(self.anchor.device))
        residuals = iter(()) if self.residual is None else cut(self.residual)
        for anchor, end in zip(cut(self.anchor), cut(self.end), strict=True):
            yield replace(self, anchor=anchor, end=end, residual=next(residuals, None))

    def matrices(self, place: Tensor) -> Iterator[tuple[Trained, Tensor]]:
        """Yields each matrix of a stack, with its part of a tensor of this shape."""
        for at in product(*map(range, self.end.shape[:-2])):
            residual = None if self.residual is None else self.residual[at]
            one = replace(
                self, anchor=self.anchor[at], end=self.end[at], residual=residual, rows=None
            )
            yield one, place[at]


def move_ahead(tensor: Tensor, pending: Tensor, share: float) -> None:
    """Subtracts a share of a pending update from a tensor, in place."""
    most = _at_once(pending.device)
    views = (piecewise.pieces(flat.once_each(t, like=tensor), most) for t in (tensor, pending))
    for own, part in zip(*views, strict=True):
        # Two operations, which round alike everywhere: an entry that no step moves must end
        # exactly at `Trained.start`.
        own.sub_(part.to(own.device).float() * host.float_(share))


def move_all_ahead(moves: Sequence[tuple[Tensor, Tensor, float]]) -> None:
    """Like `move_ahead` with each of these arguments; small tensors of one kind move together."""
    alike: dict[tuple[object, float, int], list[tuple[Tensor, Tensor]]] = defaultdict(list)
    for tensor, pending, share in moves:
        count = min(_at_once(pending.device), MOVED_TOGETHER) // max(1, tensor.numel())
        if count > 1 and tensor.is_contiguous() and tensor.device == pending.device:
            kind = (tensor.shape, tensor.device, pending.dtype)
            alike[kind, share, count].append((tensor.detach(), pending))
        else:
            move_ahead(tensor, pending, share)
    for (_, share, count), pairs in alike.items():
        for first in range(0, len(pairs), count):
            tensors, pendings = zip(*pairs[first : first + count], strict=True)
            subtract_each(tensors, torch.stack(pendings).float().mul_(host.float_(share)).unbind())


def shaped_update(
    tensors: Sequence[Trained], device: torch.device, leads: bool = False, team: Team = ALONE
) -> Tensor:
    """Returns the shaped update of these tensors as one vector.

    It is in bfloat16, which is precise enough for the two bits an entry that are sent.
    Memory: 2 bytes an entry, and while it runs some six float32 copies of a batch.

    Args:
        tensors: a worker's, after its local steps.
        device: where their anchors are.
        leads: also moves each `end` to where the worker trains on while this update travels: from
            its start, by its lookahead times the update.
        team: the ranks that make this call together.
    """
    shapes = [t.end if t.rows is None else t.rows(t.end) for t in tensors]
    d = sum(t.numel() for t in shapes)
    # Orthogonalizing and compressing free temporaries of different sizes, which would add up.
    if is_large := device == host.CPU and d > 16 * BATCH["cpu"]:
        host.make_room()
    update = host.empty_bfloat16(d, device)
    places = dict(zip(tensors, flat.pieces(update, shapes), strict=True))
    matrices = {}
    for t, own in places.items():
        orthogonalizes = t.coefficients.orthogonal and t.end.numel()
        if orthogonalizes and not t.stacked:
            matrices[t] = own
            continue
        whole = own if t.rows is None else torch.empty_like(t.anchor, dtype=update.dtype)
        if orthogonalizes:
            _shape_matrices(dict(t.matrices(whole)), device, leads, team)
        else:
            for piece, place in zip(
                t.pieces(), piecewise.pieces(whole, _at_once(device)), strict=True
            ):
                start = piece.start()
                learned, moved = _learned(start, piece.end.to(device), t.decay)
                place.copy_(_scaled(piece, start, learned, moved, leads))
        if t.rows is not None:
            own.copy_(t.rows(whole))
    _shape_matrices(matrices, device, leads, team)
    if is_large:
        host.make_room()
    return update


def _shape_matrices(
    places: dict[Trained, Tensor], device: torch.device, leads: bool, team: Team
) -> None:
    """Writes the shaped update of each matrix to its place."""
    batches = list(_batches(list(places), device, team.size))
    size, rank = (team.size, team.rank) if team.take_from else (1, 0)
    for first in range(0, len(batches), size):
        # Each rank orthogonalizes one batch before any of them waits for another's.
        turn = batches[first : first + size]
        own = [_stacked(batch, device, orthogonalizes=True) for batch in turn[rank : rank + 1]]
        for owner, batch in enumerate(turn):
            start, learned, moved = own.pop() if owner == rank else _stacked(batch, device)
            if team.take_from:
                team.take_from(owner, learned)
            _write_batch(batch, start, learned, moved, leads, places)
            del start, learned, moved


def _write_batch(
    batch: list[Trained],
    start: Tensor,
    learned: Tensor,
    moved: Tensor,
    leads: bool,
    places: dict[Trained, Tensor],
) -> None:
    """Scales the updates that `_stacked` has returned, and writes each to its place."""
    first = batch[0]
    if leads or any(t.coefficients.step_size != first.coefficients.step_size for t in batch):
        wholes = [_scaled(t, start[n], learned[n], moved[n], leads) for n, t in enumerate(batch)]
    else:
        wholes = list(_with_decay(first, start, learned, moved).view(-1, *first.end.shape))
    pairs = zip(batch, wholes, strict=True)
    copy_each([places[t] for t in batch], [w if t.rows is None else t.rows(w) for t, w in pairs])


def _stacked(
    batch: list[Trained], device: torch.device, orthogonalizes: bool = False
) -> tuple[Tensor, Tensor, Tensor]:
    """Returns the start of these matrices and what `_learned` does, each (b, r, c)."""
    rows = len(batch[0].end)

    def stack(tensors: list[Tensor]) -> Tensor:
        matrices = [t if t.dim() == 2 else t.reshape(rows, -1) for t in tensors]
        return matrices[0][None] if len(batch) == 1 else torch.stack(matrices)

    first = batch[0]
    residuals = [t.residual for t in batch if t.residual is not None]
    kinds = {(t.lead, t.end.dtype) for t in batch}
    if len(residuals) == len(batch) > 1 and len(kinds) == 1 and first.lead:
        # As in `Trained.start`.
        start = stack([t.anchor for t in batch]).to(first.end.dtype)
        move_ahead(start, stack(residuals), first.lead)
        start = start.float()
    else:
        start = stack([t.start() for t in batch])
    learned, moved = _learned(start, stack([t.end.to(device) for t in batch]), batch[0].decay)
    # State on the host goes through the model's card, which needs room for one tile only.
    card = batch[0].end.device if batch[0].end.device.type == "cuda" else device
    if orthogonalizes:
        orthogonalize(learned, start, moved, [t.coefficients.orthogonal for t in batch], card)
    return start, learned, moved


def _at_once(device: torch.device) -> int:
    return BATCH.get(device.type, BATCH["cuda"])


def _batches(matrices: list[Trained], device: torch.device, ranks: int) -> Iterator[list[Trained]]:
    def kind(t: Trained) -> tuple[torch.Size, float]:
        return t.end.shape, t.decay

    for (shape, _), group in groupby(sorted(matrices, key=kind), kind):
        same, count = list(group), max(1, _at_once(device) // shape.numel())
        count = min(count, -(-len(same) // ranks))
        yield from (same[at : at + count] for at in range(0, len(same), count))


def _learned(start: Tensor, end: Tensor, decay: float) -> tuple[Tensor, Tensor]:
    """Returns start - end without weight decay, and a mask of the entries that steps have moved."""
    # The others stay as they are: a program may hold them at zero, and an optimizer does not decay
    # a tensor that has no gradient.
    if start.device.type == "cpu":
        learned = torch.sub(start, end.float(), out=host.shaped_like(start))
        # A CPU makes and applies a mask of numbers five times as fast as one of bools.
        moved = torch.ne(learned, 0, out=host.shaped_like(learned)).view(torch.int32).clamp_(max=1)
    else:
        learned = (start - end.float()).contiguous()  # Other ranks may receive it.
        moved = learned != 0
    return keep_only(learned.sub_(start, alpha=decay), moved) if decay else learned, moved


def _with_decay(t: Trained, start: Tensor, learned: Tensor, moved: Tensor) -> Tensor:
    """Returns decay start + step size learned; overwrites `learned`."""
    update = learned.mul_(host.float_(t.coefficients.step_size))
    if t.decay:
        # A step size under 1 shortens the decay, too, which would else pull the optimum towards
        # zero.
        keep_only(update.add_(start, alpha=t.decay * min(1.0, t.coefficients.step_size)), moved)
    return update


def _scaled(t: Trained, start: Tensor, learned: Tensor, moved: Tensor, leads: bool) -> Tensor:
    """Returns the update in the tensor's shape, and moves the tensor ahead if it `leads`."""
    update = _with_decay(t, start, learned, moved)
    if leads and not t.written:
        ahead = start.sub(update, alpha=t.coefficients.lookahead).view(t.end.shape)
        flat.once_each(t.end).copy_(flat.once_each(ahead, like=t.end))
    return update.view(t.end.shape)
