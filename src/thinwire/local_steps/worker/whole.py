"""Whole tensors on a site's first rank, and copies between them and the ranks' parts."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from math import prod
from typing import Any, cast

import torch
from torch import Tensor, nn

from thinwire.algorithm.serialization.frame import BUFFER_PART, HEADER, Address, Kind, seal, unseal
from thinwire.algorithm.serialization.parts import Box
from thinwire.algorithm.serialization.reader import Reader, as_tensor
from thinwire.base import flat, host
from thinwire.base.private_apis.torch import is_sharded, own_parameters, saved_buffers
from thinwire.local_steps.worker.parameters import tensors_of
from thinwire.local_steps.worker.site import (
    Named,
    Site,
    all_in_site,
    cells_of,
    local,
    packed,
    real_shape,
)
from thinwire.transport.ranks.base import CommCoroutine, CommStep, Recv, Send, at_site, sendrecv

Cells = tuple[slice, ...]
"""Some entries of a tensor: a slice for each axis."""
Tensors = Tensor | Sequence[Tensor]
"""Tensors, or a vector that holds them one after another."""
BLOCK, IN_A_FRAME = 1 << 22, 1 << 18
"""The entries of one copy, and of one frame. Both are small, since all ranks of a machine may hold
that much on its host at once."""


class Mirror(nn.Module):
    """Has the names of a model, and other tensors under them. It computes nothing.

    Args:
        model: the model.
        other: returns what takes the place of a parameter or a buffer; it is asked once for each.

    Attributes:
        original: returns the model, which must not count as a part of this module.
    """

    def __init__(self, model: nn.Module, other: Callable[[Tensor], Any]) -> None:
        super().__init__()
        self.original: Callable[[], nn.Module] = lambda: model
        others = {id(t): other(t) for _, t in tensors_of(model)}
        for path, module in model.named_modules(remove_duplicate=False):
            above, _, leaf = path.rpartition(".")
            own = _empty_like(module) if path else self
            if path:
                self.get_submodule(above).add_module(leaf, own)
            for name in {"kernel_size", "track_running_stats"} & vars(module).keys():
                setattr(own, name, getattr(module, name))
            for name, p in module.named_parameters(recurse=False, remove_duplicate=False):
                own.register_parameter(name, others.get(id(p)))
            for name, buffer in module.named_buffers(recurse=False, remove_duplicate=False):
                own.register_buffer(name, others.get(id(buffer)), name in saved_buffers(module))


def _empty_like(module: nn.Module) -> nn.Module:
    """Returns a module without tensors; a table stays one, since rounds do not even those out."""
    if not isinstance(module, nn.Embedding | nn.EmbeddingBag) or "weight" not in own_parameters(
        module
    ):
        return nn.Module()
    return nn.Embedding(0, 0, _weight=host.empty(0).view(0, 0))


def assembled(t: Tensor, site: Site, at: Address) -> CommCoroutine[Tensor | None]:
    """Returns a whole DTensor on the host of a site's first rank; all its ranks must call this.

    `full_tensor` needs the engine of its mesh, and NCCL serves no shards that are on the host.
    """
    if type(local(t)) is not Tensor:  # Only its own class can put a quantized tensor together.
        made: Tensor = cast(Any, t).detach().full_tensor()
        return None if site.rank else made.to(host.CPU)
    parts = yield from Parts.of([("", t)], site, at)
    whole = yield from parts.gathered(site.piece(t).detach().flatten(), at)
    return None if whole is None else whole.view(t.shape)


def whole_parameters(named: Named, site: Site, at: Address) -> CommCoroutine[Named]:
    """Returns whole copies on the host of a site's first rank; all its ranks must call this."""
    copies = []
    for name, p in named:
        whole = (yield from assembled(p, site, at)) if is_sharded(p) else p
        if whole is not None and site.rank == 0:
            copies.append((name, nn.Parameter(whole.detach().to(host.CPU, copy=whole is p))))
    return copies


class Parts:
    """Copies between whole tensors on a site's first rank and each rank's parts of them.

    They go over the site's engine where it can be used, else in frames; a block at a time.

    Args:
        named: the tensors.
        site: this rank's.
        cells: for each rank and tensor, the entries that the rank is responsible for.
    """

    def __init__(self, named: Named, site: Site, cells: Sequence[Sequence[Cells]]) -> None:
        self._site, self._params, self._cells = site, [p for _, p in named], cells
        self._shapes = [real_shape(p) or (1,) for p in self._params]

    @staticmethod
    def of(named: Named, site: Site, at: Address) -> CommCoroutine[Parts]:
        """Asks all ranks of the site for their parts."""
        return Parts(named, site, (yield from cells_in_site([p for _, p in named], site, at)))

    @property
    def boxes(self) -> list[list[Box]]:
        """For each rank and tensor, the entries that the rank is responsible for."""
        return [[_box_of(cells) for cells in each] for each in self._cells]

    def gather(self, own: Tensors, whole: Tensors | None, at: Address) -> CommCoroutine[None]:
        """Copies each rank's `own` parts into `whole`, which the first rank gives."""
        return self._copy(own, whole, at, gathers=True)

    def gathered(self, own: Tensor, at: Address) -> CommCoroutine[Tensor | None]:
        """Returns on the first rank's host the whole vector of which each rank gives its part."""
        d = sum(map(prod, self._shapes))
        whole = None if self._site.rank else torch.empty(d, dtype=own.dtype, device=host.CPU)
        yield from self.gather(own, whole, at)
        return whole

    def scatter(self, whole: Tensors | None, own: Tensors, at: Address) -> CommCoroutine[None]:
        """Copies `whole`, which the first rank gives, into each rank's `own` parts."""
        return self._copy(own, whole, at, gathers=False)

    def gather_each(
        self, own: Sequence[Tensor], take: Callable[[int, Tensor], None], at: Address
    ) -> CommCoroutine[None]:
        """Calls `take` on the first rank with each tensor's number and all its entries, in turn."""
        whole = [tuple(slice(0, n) for n in shape) for shape in self._shapes]
        for block, entries in _blocks(whole, [t.dtype for t in own]):
            named = [("", p) for p in self._params[block]]
            some = Parts(named, self._site, [cells[block] for cells in self._cells])
            dtype, is_first = own[block.start].dtype, self._site.rank == 0
            vector = torch.empty(entries, dtype=dtype, device=host.CPU) if is_first else None
            yield from some.gather(own[block], vector, at)
            wholes = [] if vector is None else _shaped(vector, self._shapes[block])
            for t, tensor in enumerate(wholes, block.start):
                take(t, tensor)

    def _copy(
        self, own: Tensors, whole: Tensors | None, at: Address, gathers: bool
    ) -> CommCoroutine[None]:
        site = self._site
        mine = _shaped(own, [_shape_of(cells) for cells in self._cells[site.rank]])
        # Parts on the host go in frames: through a card, each rank would keep pinned memory.
        engine = yield from site.all_can_use_engine(mine, at)
        wholes = [] if whole is None else _shaped(whole, self._shapes)
        card = mine[0].device if engine else host.CPU
        for rank, cells in enumerate(self._cells):
            source, target = (rank, 0) if gathers else (0, rank)
            if site.rank not in (0, rank) and not (engine and rank):
                continue
            for block, entries in _blocks(cells, [t.dtype for t in mine]):
                parts, dtype = mine[block], mine[block.start].dtype
                views = [t[each] for t, each in zip(wholes[block], cells[block], strict=False)]
                read, written = (parts, views) if gathers else (views, parts)
                # Joined and divided where they are, since each copy of one tensor would be a wait.
                if site.rank == source:
                    vector = packed(read, dtype, flat.common_device(read))
                else:
                    vector = torch.empty(entries, dtype=dtype, device=card)
                if rank and engine:
                    vector = _on(vector, card)
                    yield from site.take_from(source, vector, True, at.run)
                elif rank and site.rank == source:
                    yield from at_site(_send(vector, target, at))
                elif rank:
                    yield from at_site(_receive(vector, source, at))
                if site.rank == target:
                    flat.write(_on(vector, flat.common_device(written)), written)


def cells_in_site(
    tensors: Sequence[Tensor], site: Site, at: Address
) -> CommCoroutine[list[list[Cells]]]:
    """Returns for each rank of a site and each tensor the entries that it is responsible for."""
    infos = yield from all_in_site({"cells": [_cells(p, site) for p in tensors]}, site, at)
    return [[tuple(slice(*ends) for ends in each) for each in info["cells"]] for info in infos]


def _shape_of(cells: Cells) -> tuple[int, ...]:
    return tuple(each.stop - each.start for each in cells)


def _box_of(cells: Cells) -> Box:
    # Torch gives an empty shard any offset.
    return tuple((each.start, each.stop) if prod(_shape_of(cells)) else (0, 0) for each in cells)


def _shaped(tensors: Tensors, shapes: Sequence[tuple[int, ...]]) -> list[Tensor]:
    if isinstance(tensors, Tensor):
        tensors = tensors.split_with_sizes(list(map(prod, shapes)))
    return [t.detach().view(shape) for t, shape in zip(tensors, shapes, strict=True)]


def _blocks(cells: Sequence[Cells], dtypes: Sequence[torch.dtype]) -> Iterator[tuple[slice, int]]:
    """Yields neighbouring tensors of one dtype, and their entries: about `BLOCK`, and not 0."""
    first = entries = 0
    for end, each in enumerate(cells, 1):
        entries += prod(_shape_of(each))
        if entries >= BLOCK or end == len(cells) or dtypes[end] != dtypes[first]:
            if entries:
                yield slice(first, end), entries
            first, entries = end, 0


def _on(vector: Tensor, device: torch.device) -> Tensor:
    return host.to_cpu(vector) if device == host.CPU else host.to_device(vector, device)


def _cells(p: Tensor, site: Site) -> list[list[int]]:
    shape, part = local(p).shape or (1,), site.part(p)
    cells = [[cell.start, cell.stop] for cell in cells_of(p)] or [[0, n] for n in shape]
    rows, number = cells[flat.row_axis(shape)], part.copies.index(site.rank)
    rows[:] = [rows[0] + cut for cut in part.cuts[number : number + 2]]
    return cells


def _send(vector: Tensor, to: int, at: Address) -> CommCoroutine[None]:
    for low in range(0, len(vector), IN_A_FRAME):
        body = host.bytes_of(vector[low : low + IN_A_FRAME])
        frame = seal(Kind.VECTOR, replace(at, part=BUFFER_PART), body)
        # Else all frames would wait in memory until the receiver asks for them.
        yield CommStep((Send(to, frame, len(frame)),), flush=True)


def _receive(vector: Tensor, rank: int, at: Address) -> CommCoroutine[None]:
    for low in range(0, len(vector), IN_A_FRAME):
        block = vector[low : low + IN_A_FRAME].view(torch.uint8)
        (frame,) = yield from sendrecv(recvs=(Recv(rank, HEADER + len(block)),))
        _, body = unseal(frame, replace(at, rank=rank, part=BUFFER_PART), Kind.VECTOR)
        reader = Reader(body, f"frame from rank {rank} of this site, round {at.round}")
        block.copy_(as_tensor(reader.take(len(block), "its part")))
