"""The whole model of a site on its first rank, and vectors between it and the ranks' parts.

What that rank sends for its site does not depend on how many ranks share the model, or how.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, cast

from torch import Tensor, nn

from thinwire.base import flat, host
from thinwire.internals.torch import own_parameters, saved_buffers
from thinwire.replica.parameters import Given, tensors_of
from thinwire.replica.site import (
    BLOCK,
    Named,
    Site,
    all_in_site,
    axis,
    cells_of,
    is_sharded,
    local,
    real_shape,
)
from thinwire.transport.base import CommCoroutine, Recv, Send, at_site, sendrecv
from thinwire.wire.body import Reader
from thinwire.wire.frame import BUFFER_PART, HEADER, Address, Kind, seal, unseal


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


def whole_model(given: Given, site: Site) -> Given:
    """Returns the whole model on a site's first rank; all its ranks must call this.

    Memory: on that rank's host, a copy of all tensors but the frozen ones that are not sharded.
    """

    def whole(t: Tensor) -> Tensor | None:
        held: Tensor = cast(Any, t).detach().full_tensor() if is_sharded(t) else t
        if site.rank:
            return None
        if held is t and isinstance(t, nn.Parameter) and not t.requires_grad:
            return t
        held = held.detach().to(host.CPU, copy=True)
        is_weight = isinstance(t, nn.Parameter) or t.requires_grad
        return nn.Parameter(held, t.requires_grad) if is_weight else held

    if isinstance(given, nn.Module):
        return Mirror(given, whole)
    return [(name, held) for name, t in tensors_of(given) if (held := whole(t)) is not None]


class Parts:
    """Knows which entries of the whole model each rank of a site is responsible for.

    Args:
        named: the tensors.
        site: this rank's.
        cells: for each rank and tensor, the first and the end of its entries along each axis.
    """

    def __init__(self, named: Named, site: Site, cells: Sequence[Any]) -> None:
        self._site, self._d = site, site.spans(named).d
        self._whole = flat.Spans(*zip(*((n, real_shape(p)) for n, p in named), strict=True))
        self._cells = [[tuple(slice(*ends) for ends in each) for each in own] for own in cells]

    @staticmethod
    def of(named: Named, site: Site, at: Address) -> CommCoroutine[Parts]:
        """Asks all ranks of the site for their parts."""
        infos = yield from all_in_site({"cells": [_cells(p, site) for _, p in named]}, site, at)
        return Parts(named, site, [info["cells"] for info in infos])

    def gather(self, own: Tensor, at: Address) -> CommCoroutine[Tensor | None]:
        """Returns on the first rank the whole vector of which each rank gives its part."""
        if self._site.rank:
            yield from at_site(_send(host.to_cpu(own), 0, at))
            return None
        whole = host.empty(self._whole.d)
        for rank in range(self._site.size):
            views = self._views(whole, rank)
            if rank:
                own = yield from at_site(_receive(sum(map(Tensor.numel, views)), rank, at))
            flat.write(own, views)
        return whole

    def scatter(self, whole: Tensor | None, at: Address) -> CommCoroutine[Tensor]:
        """Returns this rank's part of a vector that the first rank gives, on the host."""
        if whole is None:
            return (yield from at_site(_receive(self._d, 0, at)))
        for rank in range(1, self._site.size):
            yield from at_site(_send(flat.read(self._views(whole, rank)), rank, at))
        return flat.read(self._views(whole, 0))

    def _views(self, whole: Tensor, rank: int) -> list[Tensor]:
        pieces = whole.split_with_sizes(self._whole.sizes)
        each = zip(pieces, self._whole.shapes, self._cells[rank], strict=True)
        return [piece.view(shape or (1,))[cells] for piece, shape, cells in each]


def _cells(p: Tensor, site: Site) -> list[list[int]]:
    shape, part = local(p).shape or (1,), site.part(p)
    cells = [[cell.start, cell.stop] for cell in cells_of(p)] or [[0, n] for n in shape]
    rows, number = cells[axis(shape)], part.copies.index(site.rank)
    rows[:] = [rows[0] + cut for cut in part.cuts[number : number + 2]]
    return cells


def _send(vector: Tensor, to: int, at: Address) -> CommCoroutine[None]:
    for low in range(0, len(vector), BLOCK):
        body = host.bytes_of(vector[low : low + BLOCK])
        frame = seal(Kind.VECTOR, replace(at, part=BUFFER_PART), body)
        yield from sendrecv((Send(to, frame, len(frame)),))


def _receive(entries: int, rank: int, at: Address) -> CommCoroutine[Tensor]:
    vector = host.empty(entries)
    for low in range(0, entries, BLOCK):
        block = vector[low : low + BLOCK]
        (frame,) = yield from sendrecv(recvs=(Recv(rank, HEADER + block.nbytes),))
        _, body = unseal(frame, replace(at, rank=rank, part=BUFFER_PART), Kind.VECTOR)
        reader = Reader(body, f"frame from rank {rank} of this site, round {at.round}")
        block.copy_(reader.floats(len(block), "its part"))
    return vector
