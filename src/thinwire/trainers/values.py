"""Collectives of plain values. torch's own for objects would unpickle what other ranks send."""

from __future__ import annotations

import io
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from thinwire.base import host, tensor_file
from thinwire.base.private_apis.torch import device_for_objects


def _encoded(value: Any, device: torch.device) -> Tensor:
    file = io.BytesIO()
    tensor_file.save(value, file)
    return torch.frombuffer(bytearray(file.getbuffer()), dtype=torch.uint8).to(device)


def _decoded(data: Tensor, with_classes: bool = False) -> Any:
    file = io.BytesIO(host.bytes_of(data.to(host.CPU)))
    return tensor_file.load(file, with_classes=with_classes)


def all_gather_values(own: Any, group: Any = None) -> list[Any]:
    """Returns the value of each rank of a group, by default of all ranks."""
    device = device_for_objects(group)
    data = _encoded(own, device)
    size = host.ints([len(data)]).to(device)
    sizes = [torch.empty_like(size) for _ in range(dist.get_world_size(group))]
    dist.all_gather(sizes, size, group)
    lengths = [int(each) for each in sizes]
    padded = torch.cat([data, data.new_zeros(max(lengths) - len(data))])
    found = [torch.empty_like(padded) for _ in lengths]
    dist.all_gather(found, padded, group)
    return [_decoded(each[:length]) for each, length in zip(found, lengths, strict=True)]


def broadcast_value(value: Any, source: int, group: Any, device: torch.device) -> Any:
    """Returns the value of the global rank `source`; tensors arrive on the host."""
    sends = dist.get_rank() == source
    data = _encoded(value if sends else None, device)
    size = host.ints([len(data)]).to(device)
    dist.broadcast(size, source, group)
    data = data if sends else data.new_empty(int(size))
    dist.broadcast(data, source, group)
    return value if sends else _decoded(data, with_classes=True)
