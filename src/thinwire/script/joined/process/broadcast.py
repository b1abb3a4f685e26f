"""Gives all ranks of a machine a value of its first one."""

from __future__ import annotations

import io
from typing import Any

import torch
import torch.distributed as dist

from thinwire.base import host, tensor_file


def broadcast_value(value: Any, device: torch.device) -> Any:
    """Returns the first rank's plain data and tensors, on the host."""
    file = io.BytesIO()
    tensor_file.save(value, file)
    size = torch.tensor([file.tell()], device=device)
    dist.broadcast(size, 0)
    if dist.get_rank() == 0:
        dist.broadcast(torch.frombuffer(file.getbuffer(), dtype=torch.uint8).to(device), 0)
        return value
    data = torch.empty(int(size), dtype=torch.uint8, device=device)
    dist.broadcast(data, 0)
    return tensor_file.load(io.BytesIO(host.bytes_of(data.cpu())))
