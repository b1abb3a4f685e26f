"""Orthogonalizes each sharded matrix of a site as a whole, on one of the site's ranks.

    each rank's shard of start and end --> the matrix's owner, which orthogonalizes it
    its shard of the update            <--'

A shard that is orthogonalized alone does not see the other rows, so more shards would give a higher
loss. Memory: a rank holds only the whole matrices that it owns in one turn.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

import torch
from torch import Tensor

from thinwire.algorithm.default_method.update import Trained, shaped_update
from thinwire.base import flat
from thinwire.local_steps.worker.site import BLOCK, Site, cells_of, packed
from thinwire.local_steps.worker.whole import Cells

TakeFrom = Callable[[int, Tensor], None]


class Sharded(NamedTuple):
    """A matrix of which this rank holds a shard.

    Args:
        p: the parameter.
        trained: this rank's shard after its local steps.
        cells: the elements that each rank of the site is responsible for.
        place: the output tensor for this rank's part of the update.
    """

    p: Tensor
    trained: Trained
    cells: Sequence[Cells]
    place: Tensor


def is_cut(p: Tensor, trained: Trained) -> bool:
    """Returns whether a tensor is orthogonalized, and sharding has split its matrices."""
    sides = slice(-2 if trained.stacked else 0, None)
    cut = bool(cells_of(p)) and p.shape[sides] != trained.end.shape[sides]
    return cut and trained.coefficients.orthogonal > 0


def shape_whole(matrices: Sequence[Sharded], site: Site, take_from: TakeFrom, leads: bool) -> None:
    """Writes each matrix's shaped update to its `place`; all ranks of the site call this.

    Args:
        matrices: the sharded matrices, the same on all ranks.
        site: this rank's site.
        take_from: broadcasts a tensor in place from a given rank.
        leads: passed on to `shaped_update`.
    """
    for turn in _turns(matrices, site.size):
        like, own = turn[0].trained.end, _gathered(turn, site, take_from)
        # Each rank orthogonalizes its matrices before any of them waits for another's.
        made = [shaped_update(own, like.device, leads)] if own else []
        for owner in range(min(site.size, len(turn))):
            owned, sends = turn[owner :: site.size], owner == site.rank
            wholes = [m.p for m in owned]
            update = made.pop() if sends else packed(wholes, torch.bfloat16, like.device, False)
            take_from(owner, update)
            for m, whole in zip(owned, flat.pieces(update, wholes), strict=True):
                m.place.copy_(whole[m.cells[site.rank]])
            if leads:
                given = [t.end for t in own] if sends else wholes
                take_from(owner, ends := packed(given, like.dtype, like.device, sends))
                for m, whole in zip(owned, flat.pieces(ends, wholes), strict=True):
                    m.trained.end.copy_(whole[cells_of(m.p)])


def _turns(matrices: Sequence[Sharded], ranks: int) -> Iterator[list[Sharded]]:
    """Yields batches of matrices of one dtype and similar sizes, equally many for each rank."""
    turn: list[Sharded] = []
    for m in sorted(matrices, key=lambda m: (str(m.p.dtype), m.p.numel())):
        full = not len(turn) % ranks and (len(turn) // ranks + 1) * m.p.numel() > BLOCK
        if turn and (full or m.p.dtype != turn[0].p.dtype):
            yield turn
            turn = []
        turn.append(m)
    if turn:
        yield turn


def _gathered(turn: list[Sharded], site: Site, take_from: TakeFrom) -> list[Trained]:
    """Gathers the shards of a batch, and returns the whole matrices that this rank owns."""
    like, own = turn[0].trained.end, slice(site.rank, None, site.size)
    # Each matrix's start and end. The start has the model's precision, so this loses nothing.
    wholes = [like.new_empty((2, *m.p.shape)) for m in turn[own]]
    for rank in range(site.size):
        shapes = [torch.Size((2, *(c.stop - c.start for c in m.cells[rank]))) for m in turn]
        sizes = [shape.numel() for shape in shapes]
        vector = like.new_empty(sum(sizes))
        pairs = list(map(torch.reshape, vector.split_with_sizes(sizes), shapes))
        for m, pair in zip(turn, pairs, strict=True) if rank == site.rank else ():
            pair[0].copy_(site.piece(m.p, m.trained.start()))
            pair[1].copy_(site.piece(m.p, m.trained.end))
        if len(vector):
            take_from(rank, vector)
        for m, whole, pair in zip(turn[own], wholes, pairs[own], strict=True):
            cells = (flat.ALL, *m.cells[rank])
            whole[cells].copy_(pair)
    return [
        replace(m.trained, anchor=whole[0], end=whole[1], residual=None, lead=0.0, rows=None)
        for m, whole in zip(turn[own], wholes, strict=True)
    ]
