"""Reads scalars of a GPU without making the host wait for what it has queued since."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, SupportsFloat

import torch
from torch import Tensor

from thinwire.base import host
from thinwire.base.streams import has_streams, mark


class DeviceNumber:
    """A scalar on a GPU, whose copy to the host has begun; `tensor` is its float32."""

    def __init__(self, value: Tensor) -> None:
        self.tensor = value.detach().reshape(()).float()
        self._copy = self.tensor.to(host.CPU, non_blocking=True)
        self._event = mark(value.device)

    def __float__(self) -> float:
        if not self._event.query():
            self._event.synchronize()
        return float(self._copy)


def begin_read(value: float | Tensor) -> SupportsFloat:
    """Returns what `float` turns into a scalar's present value."""
    if not isinstance(value, Tensor) or value.is_cpu:
        return float(value)
    return DeviceNumber(value) if has_streams(value.device) else value.clone()


def read_together(values: Sequence[float | Tensor]) -> list[float]:
    """Returns some scalars, after at most one wait for their GPU.

    Example:
        >>> read_together([2, torch.tensor(0.5)])
        [2.0, 0.5]
    """
    on_gpu = [each for each in values if isinstance(each, Tensor) and not each.is_cpu]
    near = dict(zip(map(id, on_gpu), host.together_to_cpu(*on_gpu), strict=True))
    return [float(near.get(id(each), each)) for each in values]


def scale_of(scaler: Any, device: torch.device) -> float | Tensor:
    """Returns that of a `GradScaler`, or 1. On a GPU it stays there: `get_scale` would wait."""
    if scaler is None or not scaler.is_enabled():
        return 1.0
    if not has_streams(device):
        return float(scaler.get_scale())
    scale: Tensor = scaler.scale(torch.ones((), dtype=torch.float32, device=device))
    return scale


def quotient(dividend: float | Tensor, divisor: float | Tensor) -> float | DeviceNumber:
    """Returns one scalar over another, without a wait for a GPU."""
    if isinstance(dividend, Tensor) and has_streams(dividend.device):
        return DeviceNumber(dividend.float() / divisor)
    if isinstance(divisor, Tensor) and has_streams(divisor.device):
        return DeviceNumber(torch.full_like(divisor, float(dividend)) / divisor)
    return float(dividend) / float(divisor)
