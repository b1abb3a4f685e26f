"""Collectives of tensors and plain values. torch's own for objects would unpickle them."""

from __future__ import annotations

import io
from collections.abc import Iterable, Iterator
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from thinwire.base import host, piecewise, tensor_file
from thinwire.base.private_apis.torch import copy_each, device_for_objects


def _encoded(value: Any, device: torch.device) -> Tensor:
    file = io.BytesIO()
    tensor_file.save(value, file)
    return torch.frombuffer(file.getbuffer(), dtype=torch.uint8).to(device)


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


def broadcast_value(
    value: Any, device: torch.device, source: int = 0, group: Any = None, with_classes: bool = False
) -> Any:
    """Returns the value of the global rank `source`; tensors arrive on the host."""
    sends = dist.get_rank() == source
    data = _encoded(value if sends else None, host.CPU)
    size = host.ints([len(data)]).to(device)
    dist.broadcast(size, source, group)
    data = data if sends else data.new_empty(int(size))
    broadcast_tensors([data], device, source, group)
    return value if sends else _decoded(data, with_classes)


def broadcast_tensors(
    tensors: Iterable[Tensor], device: torch.device, source: int = 0, group: Any = None
) -> None:
    """Broadcasts tensors in place, in chunks of a few megabytes on `device`."""
    for pieces in _chunks(tensors):
        flat = torch.cat([piece.reshape(-1).to(device) for piece in pieces])
        dist.broadcast(flat, source, group)
        if dist.get_rank() != source:
            parts = torch.split(flat, [piece.numel() for piece in pieces])
            copy_each(pieces, [a.view(b.shape) for a, b in zip(parts, pieces, strict=True)])


def _chunks(tensors: Iterable[Tensor]) -> Iterator[list[Tensor]]:
    """Groups pieces of the tensors into lists of one dtype, each to be sent in one broadcast."""
    chunk: list[Tensor] = []
    entries = 0
    # Write through `data`, since autograd may have saved a tensor for a later backward pass.
    for piece in (piece for tensor in tensors for piece in piecewise.pieces(tensor.data)):
        if chunk and (entries + piece.numel() > piecewise.ENTRIES or piece.dtype != chunk[0].dtype):
            yield chunk
            chunk = []
            entries = 0
        chunk.append(piece)
        entries += piece.numel()
    if chunk:
        yield chunk
