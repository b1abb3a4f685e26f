"""Adds up the losses that a script passes to `backward()`, without waiting for a GPU."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from thinwire.base.private_apis.torch import is_capturing
from thinwire.base.streams import has_streams, mark
from thinwire.local_steps.worker.site import local

WITHOUT_STREAMS = ("cpu", "mps")
"""The devices that have no stream on which a loss could be copied in the background."""
MPS_STEPS = 8
"""The number of steps whose losses are read from MPS together. Each read waits for the device."""


class LossSum:
    """Adds up the losses of steps. A loss on a GPU is read only once its copy has arrived."""

    def __init__(self) -> None:
        self._sum = 0.0
        self._steps = 0
        # This step's loss: as the script passed it, and divided by a `GradScaler`'s scale.
        self._step_loss: Tensor | None = None
        self._unscaled: Tensor | None = None
        # A sum that is still on the GPU, and its number of steps.
        self._on_device: tuple[Tensor, int] | None = None
        # A sum that is being copied to the host, its number of steps, and the copy's event.
        self._in_transit: tuple[Tensor, int, Any] | None = None

    def add(self, losses: Any) -> None:
        """Adds the losses that were passed to a backward pass. Only scalars count as losses."""
        for loss in losses if isinstance(losses, (list, tuple)) else (losses,):
            if not (isinstance(loss, Tensor) and loss.numel() == 1) or is_capturing():
                continue
            value = loss.data if type(loss) is Tensor else local(loss.detach())
            if type(value) is not Tensor or value.numel() != 1 or not value.is_floating_point():
                continue
            if value.device.type in WITHOUT_STREAMS or has_streams(value.device):
                # A copy, since a CUDA graph overwrites its outputs.
                value = value.reshape(()).to(torch.float32, copy=True)
                previous = self._step_loss
                self._step_loss = (
                    value
                    if previous is None or previous.device != value.device
                    else value + previous
                )

    def unscale(self, scale: Callable[[Tensor], Tensor]) -> None:
        """Divides this step's loss by the factor that `scale` multiplies with."""
        if (loss := self._step_loss) is not None and not is_capturing():
            self._unscaled = loss / scale(torch.ones_like(loss))
            self._step_loss = None

    def drop_step(self) -> None:
        """Leaves out this step's loss."""
        self._step_loss = None
        self._unscaled = None

    def step_ends(self) -> tuple[float, int]:
        """Returns the sum of all finite losses that are known, and the number of their steps."""
        loss = self._step_loss if self._unscaled is None else self._unscaled
        self._step_loss = self._unscaled = None
        if loss is not None and loss.device.type == "cpu":
            self._count(float(loss), 1)
        elif loss is not None and not is_capturing():
            device_sum, steps = self._on_device or (None, 0)
            self._on_device = loss, 1
            if device_sum is not None and device_sum.device == loss.device:
                self._on_device = loss + device_sum, steps + 1
            if loss.device.type == "mps":
                if self._on_device[1] >= MPS_STEPS:
                    self._count(float(self._on_device[0]), self._on_device[1])
                    self._on_device = None
                return self._sum, self._steps
            if self._in_transit is not None and self._in_transit[2].query():
                self._count(float(self._in_transit[0]), self._in_transit[1])
                self._in_transit = None
            if self._in_transit is None:
                total, steps = self._on_device
                self._on_device = None
                self._in_transit = total.to("cpu", non_blocking=True), steps, mark(total.device)
        return self._sum, self._steps

    def _count(self, total: float, steps: int) -> None:
        if math.isfinite(total):
            self._sum += total
            self._steps += steps
