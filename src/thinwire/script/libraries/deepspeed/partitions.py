"""Shows a model of ZeRO-3 as FSDP2 would hold it: each rank has whole rows of each tensor.

ZeRO-3 cuts a tensor's entries into equal partitions. If the ranks divide its rows, both are the
same memory. Of any other tensor each rank keeps a copy of its rows, and gets the few entries at
their ends from its neighbours.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh

from thinwire.internals import deepspeed
from thinwire.internals.torch import import_dtensor
from thinwire.replica.site import local
from thinwire.replica.whole import Mirror


class Rows:
    """This rank's rows of one parameter. All ranks must make each call together.

    Args:
        p: the parameter.
        mesh: the ranks that share it, on the device of its partition.
        device: the one whose tensors these ranks can send.

    Attributes:
        shown: a parameter of the real shape that holds these rows.
    """

    def __init__(self, p: Tensor, mesh: DeviceMesh, device: torch.device) -> None:
        self._p, self._mesh, self._device, ranks = p, mesh, device, mesh.size()
        shape, held = deepspeed.layout_of(p)[0], deepspeed.partition_of(p)
        entries, width = math.prod(shape), math.prod(shape[1:])
        self._flat = _cut(entries, len(held), ranks)
        # A scalar has no rows, so each rank holds it.
        self._rows = (
            _cut(entries, -(-shape[0] // ranks) * width, ranks) if shape else [range(1)] * ranks
        )
        n = len(self._rows[mesh.get_local_rank()])
        own = held[:n] if self._rows == self._flat else held.new_empty(n)
        own = own.view((n // max(width, 1), *shape[1:]) if shape else ())
        if shape and ranks > 1:
            like, module = torch.empty(shape, device="meta"), import_dtensor()
            own = module.DTensor.from_local(
                own, mesh, [module.Shard(0)], shape=like.shape, stride=like.stride()
            )
        self.shown = nn.Parameter(own, p.requires_grad)
        self.read()

    def read(self) -> None:
        """Copies the partitions into the rows."""
        self._copy(deepspeed.partition_of(self._p), self._flat, self._own(), self._rows)

    def write(self) -> None:
        """Copies the rows into the partitions."""
        self._copy(self._own(), self._rows, deepspeed.partition_of(self._p), self._flat)

    def _own(self) -> Tensor:
        return local(self.shown).data.view(-1)

    def _copy(
        self, source: Tensor, has: Sequence[range], target: Tensor, wants: Sequence[range]
    ) -> None:
        if has == wants and source.data_ptr() == target.data_ptr():
            return
        rank = self._mesh.get_local_rank()
        sent = [_overlap(source, has[rank], other) for other in wants]
        views = [_overlap(target, wants[rank], other) for other in has]
        views[rank].copy_(sent[rank])
        if has == wants:
            return
        sent[rank], views[rank] = source[:0], target[:0]
        sizes, out = list(map(len, views)), torch.cat(sent).to(self._device)
        received = out.new_empty(sum(sizes))
        dist.all_to_all_single(received, out, sizes, list(map(len, sent)), self._mesh.get_group())
        for view, values in zip(views, received.split_with_sizes(sizes), strict=True):
            view.copy_(values)


class Partitions:
    """The model of an engine with ZeRO-3. All ranks must make each call together.

    Args:
        engine: the engine.

    Attributes:
        model: has the names of the engine's model, and `Rows` in place of its parameters.
    """

    def __init__(self, engine: Any) -> None:
        self._engine, self._params = engine, list(engine.module.parameters())
        # A DTensor moves to its mesh's device, and with `offload_param` partitions are on the host.
        group = deepspeed.layout_of(self._params[0])[1]
        kinds = {id(p): deepspeed.partition_of(p).device.type for p in self._params}
        meshes = {kind: DeviceMesh.from_group(group, kind) for kind in set(kinds.values())}
        self._all = {id(p): Rows(p, meshes[kinds[id(p)]], engine.device) for p in self._params}
        self._trained = [rows for rows in self._all.values() if rows.shown.requires_grad]
        self.model = Mirror(engine.module, self.shown)

    def shown(self, tensor: Tensor) -> Tensor:
        """Returns what `model` holds in place of a tensor."""
        return self._all[id(tensor)].shown if id(tensor) in self._all else tensor

    def read(self) -> None:
        """Gives `model` the engine's weights."""
        for rows in self._trained:
            rows.read()

    def write(self, changed: bool) -> bool:
        """Gives the engine the weights of `model` if any rank has changed them; returns if so."""
        ranks = torch.tensor([int(changed)], device=self._engine.device)
        dist.all_reduce(ranks)
        if changed := bool(ranks):
            with torch.inference_mode(False), torch.no_grad():
                for rows in self._trained:
                    rows.write()
                deepspeed.gather_anew(self._engine.optimizer, self._params)
        return changed


def _cut(entries: int, each: int, ranks: int) -> list[range]:
    return [range(entries)[rank * each : (rank + 1) * each] for rank in range(ranks)]


def _overlap(held: Tensor, own: range, other: range) -> Tensor:
    """Returns a view of those of a rank's own entries that are also in another range.

    Example:
        >>> _overlap(torch.arange(4, 8), range(4, 8), range(6, 12)).tolist()
        [6, 7]
    """
    return held[: len(own)][max(0, other.start - own.start) : max(0, other.stop - own.start)]
