"""Presents a ZeRO-3 model in FSDP2's layout, where each rank holds whole rows of each tensor.

ZeRO-3 flattens a tensor and splits it into equal partitions. If the number of rows is divisible by
the number of ranks, both layouts share the same memory. For any other tensor each rank keeps a copy
of its rows, and exchanges the few elements at their ends with its neighbours.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh

from thinwire.base.private_apis import deepspeed
from thinwire.local_steps.worker.site import local
from thinwire.local_steps.worker.whole import Mirror


class RowShard:
    """This rank's rows of one parameter. Every call is a collective, which all ranks must make.

    Args:
        p: the ZeRO-3 parameter.
        mesh: the ranks that share the parameter, on the device of its partition.
        device: the device whose tensors these ranks' backend can send.

    Attributes:
        sharded_param: a parameter of the full shape, whose local shard is these rows.
    """

    def __init__(self, p: Tensor, mesh: DeviceMesh, device: torch.device) -> None:
        self._p = p
        self._mesh = mesh
        self._device = device
        ranks = mesh.size()
        shape = deepspeed.layout_of(p)[0]
        partition = deepspeed.partition_of(p)
        numel = math.prod(shape)
        row_size = math.prod(shape[1:])
        # The elements of the flattened tensor that each rank holds, in each of the two layouts.
        self._partition_ranges = _split_range(numel, len(partition), ranks)
        if shape:
            rows_per_rank = (shape[0] + ranks - 1) // ranks
            self._row_ranges = _split_range(numel, rows_per_rank * row_size, ranks)
        else:
            self._row_ranges = [range(1)] * ranks  # A scalar has no rows, so it is replicated.
        local_numel = len(self._row_ranges[mesh.get_local_rank()])
        if self._row_ranges == self._partition_ranges:
            shard = partition[:local_numel]
        else:
            shard = partition.new_empty(local_numel)
        shard = shard.view((local_numel // max(row_size, 1), *shape[1:]) if shape else ())
        if shape and ranks > 1:
            full = torch.empty(shape, device="meta")
            import torch.distributed.tensor as dtensor  # The import takes a second.

            shard = dtensor.DTensor.from_local(
                shard, mesh, [dtensor.Shard(0)], shape=full.shape, stride=full.stride()
            )
        self.sharded_param = nn.Parameter(shard, p.requires_grad)
        self.read()

    def read(self) -> None:
        """Copies the partitions into the rows."""
        partition = deepspeed.partition_of(self._p)
        self._reshard(partition, self._partition_ranges, self._flat_rows(), self._row_ranges)

    def write(self) -> None:
        """Copies the rows into the partitions."""
        rows = self._flat_rows()
        partition = deepspeed.partition_of(self._p)
        self._reshard(rows, self._row_ranges, partition, self._partition_ranges)

    def _flat_rows(self) -> Tensor:
        return local(self.sharded_param).data.view(-1)

    def _reshard(
        self,
        source: Tensor,
        source_ranges: Sequence[range],
        target: Tensor,
        target_ranges: Sequence[range],
    ) -> None:
        """Copies from one layout to another, given the elements that each rank holds in each."""
        same_layout = source_ranges == target_ranges
        if same_layout and source.data_ptr() == target.data_ptr():
            return
        rank = self._mesh.get_local_rank()
        to_send = [
            _overlap(source, source_ranges[rank], peer_range) for peer_range in target_ranges
        ]
        to_fill = [
            _overlap(target, target_ranges[rank], peer_range) for peer_range in source_ranges
        ]
        to_fill[rank].copy_(to_send[rank])
        if same_layout:
            return
        # What stays on this rank has been copied, so it is left out of the collective.
        to_send[rank] = source[:0]
        to_fill[rank] = target[:0]
        send_sizes = list(map(len, to_send))
        receive_sizes = list(map(len, to_fill))
        sent = torch.cat(to_send).to(self._device)
        received = sent.new_empty(sum(receive_sizes))
        dist.all_to_all_single(received, sent, receive_sizes, send_sizes, self._mesh.get_group())
        for view, values in zip(to_fill, received.split_with_sizes(receive_sizes), strict=True):
            view.copy_(values)


class Zero3ModelView:
    """A ZeRO-3 engine's model, sharded by rows. All ranks must make each call together.

    Args:
        engine: the DeepSpeed engine.

    Attributes:
        model: a module with the parameter names of the engine's model, and a `RowShard`'s tensor
            for each name.
    """

    def __init__(self, engine: Any) -> None:
        self._engine = engine
        self._params = list(engine.module.parameters())
        # There is a mesh for each device type, since a DTensor moves to its mesh's device, and with
        # `offload_param` partitions are on the CPU.
        group = deepspeed.layout_of(self._params[0])[1]
        device_types = {id(p): deepspeed.partition_of(p).device.type for p in self._params}
        meshes = {kind: DeviceMesh.from_group(group, kind) for kind in set(device_types.values())}
        self._shards = {
            id(p): RowShard(p, meshes[device_types[id(p)]], engine.device) for p in self._params
        }
        self._trained = [s for s in self._shards.values() if s.sharded_param.requires_grad]
        self.model = Mirror(engine.module, self.counterpart)

    def counterpart(self, tensor: Tensor) -> Tensor:
        """Returns the tensor of `model` that corresponds to a tensor of the engine's model."""
        shard = self._shards.get(id(tensor))
        return tensor if shard is None else shard.sharded_param

    def read(self) -> None:
        """Copies the engine's weights into `model`."""
        for shard in self._trained:
            shard.read()

    def write(self, changed: bool) -> bool:
        """Copies the weights of `model` into the engine, if any rank has changed them.

        Args:
            changed: whether this rank has changed the weights.

        Returns:
            Whether any rank has changed the weights.
        """
        changed_ranks = torch.tensor([int(changed)], device=self._engine.device)
        dist.all_reduce(changed_ranks)
        if not changed_ranks:
            return False
        with torch.inference_mode(False), torch.no_grad():
            for shard in self._trained:
                shard.write()
            deepspeed.gather_anew(self._engine.optimizer, self._params)
        return True


def _split_range(numel: int, per_rank: int, ranks: int) -> list[range]:
    """Splits `range(numel)` into one chunk for each rank; the last ones may be short or empty."""
    return [range(numel)[rank * per_rank : (rank + 1) * per_rank] for rank in range(ranks)]


def _overlap(shard: Tensor, shard_range: range, wanted_range: range) -> Tensor:
    """Returns a view of the elements in `wanted_range`, of a shard that holds `shard_range`.

    Example:
        >>> _overlap(torch.arange(4, 8), range(4, 8), range(6, 12)).tolist()
        [6, 7]
    """
    start = max(0, wanted_range.start - shard_range.start)
    stop = max(0, wanted_range.stop - shard_range.start)
    return shard[: len(shard_range)][start:stop]  # A partition may end with padding.
