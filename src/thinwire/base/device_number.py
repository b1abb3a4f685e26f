"""Reads GPU scalars without making the host wait for work that was queued after them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, SupportsFloat

import torch
from torch import Tensor

from thinwire.base import host
from thinwire.base.streams import has_streams, mark


class DeviceNumber:
    """A GPU scalar whose copy to the host has started; `tensor` is the float32 value on the GPU."""

    def __init__(self, value: Tensor) -> None:
        self.tensor = value.detach().reshape(()).float()
        self._copy = self.tensor.to(host.CPU, non_blocking=True)
        self._event = mark(value.device)

    def __float__(self) -> float:
        if not self._event.query():
            self._event.synchronize()
        return float(self._copy)


class HostCopies:
    """Copies of some tensors on the host, which have been started."""

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        self._copies = [
            each.to(host.CPU, non_blocking=has_streams(each.device)) for each in tensors
        ]
        devices = {each.device for each in tensors if has_streams(each.device)}
        self._events = [*map(mark, devices)]

    @property
    def have_arrived(self) -> bool:
        """Whether `result` would return at once."""
        return all(event.query() for event in self._events)

    def result(self) -> list[Tensor]:
        """Waits for the copies, and returns them."""
        for event in self._events:
            if not event.query():
                event.synchronize()
        return self._copies


def begin_read(value: float | Tensor) -> SupportsFloat:
    """Starts reading a scalar; `float()` of the result gives the value at the time of this call."""
    if not isinstance(value, Tensor) or value.is_cpu:
        return float(value)
    return DeviceNumber(value) if has_streams(value.device) else value.clone()


def read_together(values: Sequence[float | Tensor]) -> list[float]:
    """Converts scalars to floats with at most one GPU synchronization.

    Example:
        >>> read_together([2, torch.tensor(0.5)])
        [2.0, 0.5]
    """
    on_gpu = [each for each in values if isinstance(each, Tensor) and not each.is_cpu]
    near = dict(zip(map(id, on_gpu), host.together_to_cpu(*on_gpu), strict=True))
    return [float(near.get(id(each), each)) for each in values]


def scale_of(scaler: Any, device: torch.device) -> float | Tensor:
    """Returns the scale of a `GradScaler`, or 1 if the scaler is None or disabled.

    On a GPU the scale stays on the device, because `get_scale` would synchronize.
    """
    if scaler is None or not scaler.is_enabled():
        return 1.0
    if not has_streams(device):
        return float(scaler.get_scale())
    scale: Tensor = scaler.scale(torch.ones((), dtype=torch.float32, device=device))
    return scale


def quotient(dividend: float | Tensor, divisor: float | Tensor) -> float | DeviceNumber:
    """Divides one scalar by another without synchronizing with a GPU."""
    if isinstance(dividend, Tensor) and has_streams(dividend.device):
        return DeviceNumber(dividend.float() / divisor)
    if isinstance(divisor, Tensor) and has_streams(divisor.device):
        return DeviceNumber(torch.full_like(divisor, float(dividend)) / divisor)
    return float(dividend) / float(divisor)
