"""Broadcasts values from a machine's first rank to its other ranks."""

from __future__ import annotations

import io
from collections.abc import Iterable, Iterator
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from thinwire.base import host, piecewise, tensor_file
from thinwire.base.private_apis.torch import copy_each


def broadcast_value(value: Any, device: torch.device) -> Any:
    """Returns rank 0's value, made of plain data and tensors; other ranks get it on the host."""
    file = io.BytesIO()
    tensor_file.save(value, file)
    size = torch.tensor([file.tell()], device=device)
    dist.broadcast(size, 0)
    if dist.get_rank() == 0:
        broadcast_tensors([torch.frombuffer(file.getbuffer(), dtype=torch.uint8)], device)
        return value
    data = torch.empty(int(size), dtype=torch.uint8, device=host.CPU)
    broadcast_tensors([data], device)
    return tensor_file.load(io.BytesIO(host.bytes_of(data)))


def broadcast_tensors(tensors: Iterable[Tensor], device: torch.device) -> None:
    """Broadcasts tensors from rank 0 in place, in chunks of a few megabytes on `device`."""
    for pieces in _chunks(tensors):
        flat = torch.cat([piece.reshape(-1).to(device) for piece in pieces])
        dist.broadcast(flat, 0)
        if dist.get_rank():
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
