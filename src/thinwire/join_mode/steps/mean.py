"""Turns one optimizer's gradients into a frame, and the frames of all machines into their mean.

    mean = sum of (divisor * gradient) / sum of divisors

It keeps 12 bytes for each parameter: a flat buffer, the residual, and the entries' sizes.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence

import numpy as np
import torch
from isal.isal_zlib import crc32
from torch import Tensor

from thinwire.base import host
from thinwire.base.host import Bytes
from thinwire.gradients.codec import GradientCodec
from thinwire.gradients.padded import PaddedGradients
from thinwire.join_mode.steps.frames import GradientInfo, StepFrame


class GradientMean:
    """The mean gradient of some tensors.

    Args:
        params: those that train, in the same order on all machines.
        optimizer: the number of their optimizer.

    Attributes:
        layout: see `GradientInfo`.
        flat: (entries,) float32; after `apply`, the mean.
    """

    def __init__(self, params: Sequence[Tensor], optimizer: int = 0) -> None:
        self.params = list(params)
        self.layout = crc32(repr((optimizer, [p.numel() for p in params])).encode())
        self._padded = PaddedGradients([p.shape for p in params], params[0].device)
        self.flat = self._padded.vector
        self._body: Tensor | None = None

    @property
    def codec(self) -> GradientCodec:
        """Has the residual, and the entries' sizes."""
        return self._padded.codec

    @torch.no_grad()
    def encode(
        self, info: GradientInfo, bits: int, loss_scale: float
    ) -> tuple[GradientInfo, Bytes]:
        """Returns a frame's `info`, with what the gradients show, and its body.

        The residual is kept without the loss scale, so that may change from step to step.
        """
        self._body = None
        if not info.divisor:
            return info, b""
        grads = [p.grad for p in self.params]
        missing = [index for index, grad in enumerate(grads) if grad is None]
        self._padded.read(grads)
        self._body = self.codec.encode(self.flat, bits, info.divisor / loss_scale)
        if self._body is None:
            return info._replace(overflows=True), b""
        return info._replace(missing=missing), host.bytes_of(host.to_cpu(self._body))

    @torch.no_grad()
    def apply(self, frames: Mapping[int, StepFrame], machine: int, bits: int) -> list[int]:
        """Writes the mean into `flat`, and returns the indices of the tensors without a gradient.

        After an overflow on any machine, the mean is NaN, and no residual changes.

        Raises:
            FrameError: a body is damaged; nothing has changed.
        """
        infos = {m: frame.header.gradient for m, frame in sorted(frames.items())}
        senders = _counted(frames)
        if any(info.overflows for info in infos.values()):
            self.flat.fill_(math.nan)
            return []
        if not senders:
            self.flat.zero_()
            return []
        bodies = []
        for sender in senders:
            body = self._body if sender == machine else None
            if body is None:
                body = torch.from_numpy(np.frombuffer(frames[sender].body, np.uint8).copy())
                self.codec.check(body, bits)
            bodies.append(host.to_device(body, self.flat.device) if body.is_cpu else body)
        own = senders.index(machine) if machine in senders else None
        self.codec.apply(self.flat, bodies, bits, own, 1 / sum(infos[m].divisor for m in senders))
        self._body = None
        return sorted(set.intersection(*({*infos[m].missing} for m in senders)))

    @torch.no_grad()
    def write(self, missing: Collection[int], loss_scale: float) -> None:
        """Gives each tensor its part of `flat` as its gradient."""
        if loss_scale != 1:
            self.flat.mul_(loss_scale)
        for index, p in enumerate(self.params):
            if index in missing:
                p.grad = None
            elif p.grad is None:
                p.grad = torch.empty_like(p)
        self._padded.write([p.grad for p in self.params])


def _counted(frames: Mapping[int, StepFrame]) -> list[int]:
    """Returns the machines whose parts make up the step."""
    infos = {machine: frame.header.gradient for machine, frame in sorted(frames.items())}
    senders = [machine for machine, info in infos.items() if info.divisor]
    # A machine that was alone has read whole batches ahead, which hold the others' parts.
    return [machine for machine in senders if infos[machine].is_whole] or senders


def mean_of_statistics(frames: Mapping[int, StepFrame]) -> Tensor | None:
    """Returns the machines' running statistics, weighted by their samples; None without any."""
    counted = [frames[machine] for machine in _counted(frames)]
    if not (counted and counted[0].statistics):
        return None
    total = sum(frame.header.gradient.divisor for frame in counted)
    mean = np.zeros(len(counted[0].statistics) // 4, np.float32)
    for frame in counted:
        share = np.float32(frame.header.gradient.divisor / total)
        mean += share * np.frombuffer(frame.statistics, np.float32)
    return torch.from_numpy(mean)


def mean_of_losses(frames: Mapping[int, StepFrame]) -> dict[int, float]:
    """Returns the whole step's value of each scalar that all machines have in their losses."""
    infos = [frames[machine].header.gradient for machine in _counted(frames)]
    total = sum(info.divisor for info in infos)
    means: dict[int, float] = {}
    for place, _ in infos[0].losses if infos else ():
        values = [dict(info.losses).get(place) for info in infos]
        terms = [v * info.divisor for v, info in zip(values, infos, strict=True) if v is not None]
        if len(terms) == len(infos):
            means[place] = sum(terms) / total
    return means
