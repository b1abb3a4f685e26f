"""How a worker evens out its own update before it compresses it; see `Evened`.

    start       = anchor - lead residual      where its local steps began; see replica/lead.py
    start - end = w start + learned           w: what decoupled weight decay has taken
    update      = w start + gain even(learned)

`even` cuts a hidden matrix into bands of rows. It gives all singular values of a band one size, and
keeps its Frobenius norm. Only the compressed result reaches other workers, so nothing here has to
be bit-identical between devices.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import groupby, product
from typing import NamedTuple

import torch
from torch import Tensor

from thinwire.base import flat, host, piecewise
from thinwire.kernels.polar import orthogonalized
from thinwire.outer import tiles_of

BATCH = {"cpu": 1 << 20, "cuda": 1 << 25}
"""Entries that are computed together: a device needs few, large launches."""
BAND, BANDS = 128, 4
"""A tile is cut into bands of so many rows, but into no more than so many. Four take a quarter of
the work at the same loss; sixteen cost loss (bench/results/evening.md)."""
NON_IID_LEAD = 0.2
"""With strongly non-IID data the lookahead is shorter by this factor: the others' residuals cancel
most of this one's, so the global model never gets where that points."""
MAX_LEAD = 0.8
"""What a worker does not train ahead by, it learns again during an overlapped round. With half, a
model that reaches its optimum within one round swings around it for dozens. It costs some deep
networks loss, so runtime/evened.py decides which runs get it."""
EVENED_REACH = 1.4
"""In those runs, an orthogonalized matrix looks ahead by so many times the length of its own steps.
Only about two thirds of its update point where these steps went."""


class LocalSteps(NamedTuple):
    """What has happened to the model in a round, apart from what it has learned.

    Args:
        decays: by the identity of each parameter, the share of it that weight decay has taken.
        written: the identities of the parameters that the program has written to.
    """

    decays: dict[int, float]
    written: frozenset[int]


class Gain(NamedTuple):
    """What a worker does to the update of one tensor.

    Args:
        factor: by which it lengthens it.
        evenness: how far it evens it out, from 0 to 1.
        boost: the part of the factor that makes up for a low learning rate.
        is_non_iid: whether this worker's updates say little of the mean: the skew is strong.
        may_swing: whether the tensor is likely to swing around its optimum; see `MAX_LEAD`.
    """

    factor: float = 1.0
    evenness: float = 0.0
    boost: float = 1.0
    is_non_iid: bool = False
    may_swing: bool = True

    @staticmethod
    def of(braked: float, risen: float, hidden: bool, boost: float = 1.0) -> Gain:
        """Returns the gain that the brake and the first rounds allow.

        Evening lengthens the weak directions, so it fades out as the brake takes the gain to 1.

        Example:
            >>> Gain.of(3.0, 2.0, hidden=True)[:2], Gain.of(0.5, 2.0, hidden=True)[:2]
            ((2.0, 1.0), (0.5, 0.0))
        """
        return Gain(min(braked, risen), hidden * min(1.0, max(0.0, (braked - 1) / 0.75)), boost)

    @property
    def lead(self) -> float:
        """The share of its pending updates by which a worker trains ahead of the anchor."""
        # Never further than its own steps have gone: else workers would swing against each other.
        # The boost counts as steps, or a late round would add them again before it shows them.
        factor = self.factor / self.boost
        share = 1 / max(2.0, factor)
        if self.may_swing:
            share = max(share, MAX_LEAD / max(1.0, factor))
            if self.evenness:
                share = min(MAX_LEAD, EVENED_REACH / factor)
        if self.is_non_iid:
            # A boost shows that the mean keeps one direction, so the residuals have more in common.
            share *= min(1.0, NON_IID_LEAD * self.boost)
        return share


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
        gain: what to do to its update.
        decay: the share of it that weight decay has taken.
        residual: what the worker has not sent of it yet.
        lead: the share of that by which the local steps began ahead of the anchor.
        rows: if this rank sends only some rows, returns those of a tensor of this shape.
        stacked: whether it holds a matrix for each index of its leading axes, as experts do.
        written: whether the program has written to it; no lead may take that back.
    """

    anchor: Tensor
    end: Tensor
    gain: Gain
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


def evened(
    tensors: Sequence[Trained], device: torch.device, leads: bool = False, team: Team = ALONE
) -> Tensor:
    """Returns the evened update of these tensors as one vector.

    It is in bfloat16, which is precise enough for the two bits an entry that are sent.
    Memory: 2 bytes an entry, and while it runs some six float32 copies of a batch.

    Args:
        tensors: a worker's, after its local steps.
        device: where their anchors are.
        leads: also moves each `end` to where the worker trains on while this update travels: from
            its start, by the gain's lead times the update.
        team: the ranks that make this call together.
    """
    shapes = [t.end if t.rows is None else t.rows(t.end) for t in tensors]
    d = sum(t.numel() for t in shapes)
    # Evening and compressing free temporaries of different sizes, which would add up.
    if is_large := device == host.CPU and d > 16 * BATCH["cpu"]:
        host.make_room()
    update = host.empty_bfloat16(d, device)
    places = dict(zip(tensors, flat.pieces(update, shapes), strict=True))
    matrices = {}
    for t, own in places.items():
        evens = t.gain.evenness and t.end.numel()
        if evens and not t.stacked:
            matrices[t] = own
            continue
        whole = own if t.rows is None else torch.empty_like(t.anchor, dtype=update.dtype)
        if evens:
            _even_all(dict(t.matrices(whole)), device, leads, team)
        else:
            for piece, place in zip(
                t.pieces(), piecewise.pieces(whole, _at_once(device)), strict=True
            ):
                start = piece.start()
                learned, moved = _learned(start, piece.end.to(device), t.decay)
                place.copy_(_lengthened(piece, start, learned, moved, leads))
        if t.rows is not None:
            own.copy_(t.rows(whole))
    _even_all(matrices, device, leads, team)
    if is_large:
        host.make_room()
    return update


def _even_all(places: dict[Trained, Tensor], device: torch.device, leads: bool, team: Team) -> None:
    """Writes the evened update of each matrix to its place."""
    batches = list(_batches(list(places), device, team.size))
    size, rank = (team.size, team.rank) if team.take_from else (1, 0)
    for first in range(0, len(batches), size):
        # Each rank evens out one batch before any of them waits for another's.
        turn = batches[first : first + size]
        own = [_stacked(batch, device, evens=True) for batch in turn[rank : rank + 1]]
        for owner, batch in enumerate(turn):
            start, learned, moved = own.pop() if owner == rank else _stacked(batch, device)
            if team.take_from:
                team.take_from(owner, learned)
            for n, t in enumerate(batch):
                whole = _lengthened(t, start[n], learned[n], moved[n], leads)
                places[t].copy_(whole if t.rows is None else t.rows(whole))
            del start, learned, moved, whole


def _stacked(
    batch: list[Trained], device: torch.device, evens: bool = False
) -> tuple[Tensor, Tensor, Tensor]:
    """Returns the start of these matrices and what `_learned` does, each (b, r, c)."""
    rows = len(batch[0].end)

    def stack(tensors: list[Tensor]) -> Tensor:
        matrices = [t.reshape(rows, -1) for t in tensors]
        return matrices[0][None] if len(batch) == 1 else torch.stack(matrices)

    start = stack([t.start() for t in batch])
    learned, moved = _learned(start, stack([t.end.to(device) for t in batch]), batch[0].decay)
    # State on the host goes through the model's card, which needs room for one tile only.
    card = batch[0].end.device if batch[0].end.device.type == "cuda" else device
    for tile, mask in zip(_bands(learned), _bands(moved), strict=True) if evens else ():
        _even(tile, mask, [t.gain.evenness for t in batch], card)
    return start, learned, moved


def _bands(matrices: Tensor) -> Iterator[Tensor]:
    """Yields views of (b, r, c) matrices: for each tile its equal bands, (b, bands, rows, columns).

    Example:
        >>> [tuple(each.shape) for each in _bands(torch.empty(1, 500, 301))]
        [(1, 1, 101, 500), (1, 2, 100, 500)]
    """
    for tile in tiles_of(matrices):
        count = min(BANDS, -(-tile.shape[1] // BAND))
        rows, longer = divmod(tile.shape[1], count)
        if cut := longer * (rows + 1):
            yield torch.unflatten(tile[:, :cut], 1, (longer, rows + 1))
        yield torch.unflatten(tile[:, cut:], 1, (count - longer, rows))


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
    return _only(learned.sub_(start, alpha=decay), moved) if decay else learned, moved


def _only(values: Tensor, mask: Tensor) -> Tensor:
    """Sets the float32 values outside a mask to zero, in place, even those that are not finite."""
    values.view(torch.int32).mul_(mask)
    return values


def _even(learned: Tensor, moved: Tensor, evenness: list[float], card: torch.device) -> None:
    """Evens out the bands of b matrices in place, each matrix as far as its evenness says."""
    # A factor that is not finite would spread to the entries that must stay.
    size = _norms(learned).nan_to_num_(1.0, 1.0)
    # The bands of several matrices must be copied anyway, to form one batch.
    scaled = learned.div_(size) if len(learned) == 1 else learned / size
    X = orthogonalized(scaled.flatten(0, 1).to(card))
    X = _only(X.to(learned.device).view(learned.shape), moved)
    length = _norms(X).nan_to_num_(1.0, 1.0)
    for n, share in enumerate(evenness):
        if share < 1:
            X[n].lerp_(scaled[n].mul_(length[n]), 1 - share)
    torch.mul(X, size.div_(length), out=learned)


def _lengthened(t: Trained, start: Tensor, learned: Tensor, moved: Tensor, leads: bool) -> Tensor:
    """Returns decay start + gain learned, in the tensor's shape; overwrites `learned`."""
    update = learned.mul_(host.float_(t.gain.factor))
    if t.decay:
        # A gain under 1 shortens the decay, too, which would else pull the optimum towards zero.
        _only(update.add_(start, alpha=t.decay * min(1.0, t.gain.factor)), moved)
    if leads and not t.written:
        ahead = start.sub(update, alpha=t.gain.lead).view(t.end.shape)
        flat.once_each(t.end).copy_(flat.once_each(ahead, like=t.end))
    return update.view(t.end.shape)


def _norms(X: Tensor) -> Tensor:
    norms: Tensor = torch.linalg.vector_norm(X, dim=(-2, -1), keepdim=True)
    return norms.clamp_(min=1e-30)
