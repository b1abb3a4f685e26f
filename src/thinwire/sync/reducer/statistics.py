"""Averages the running statistics of normalization layers, which travel in the frames.

Statistics such as BatchNorm's have no gradient, so each machine would otherwise keep its own. The
stepper puts them into its *frame*, which is all that a machine sends beside its gradient.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from thinwire.base import host
from thinwire.base.host import Bytes
from thinwire.base.private_apis.torch import copy_each
from thinwire.sync.reducer.frames import Frames


def read_statistics(tensors: Sequence[Tensor]) -> Bytes:
    """Returns the elements of all tensors as float32 bytes."""
    if not tensors:
        return b""
    device = tensors[0].device
    # A call for each of hundreds of tensors would take longer than the exchange.
    flat = [t if t.ndim == 1 and t.device == device else t.flatten().to(device) for t in tensors]
    with torch.no_grad():
        return host.bytes_of(torch.cat(flat).float())


def write_statistics(tensors: Sequence[Tensor], frames: Frames) -> bool:
    """Overwrites the tensors with the mean of the frames' statistics; False if there is no mean."""
    mean = _mean_in(frames)
    if mean is None:
        return False
    parts = torch.split(host.to_device(mean, tensors[0].device), [t.numel() for t in tensors])
    shaped = [p if t.ndim == 1 else p.view_as(t) for p, t in zip(parts, tensors, strict=True)]
    # Write to `.data`: a later backward pass may have saved these tensors, but does not use them.
    copy_each([t.data for t in tensors], shaped)
    return True


def _mean_in(frames: Frames) -> Tensor | None:
    """Returns the machines' running statistics, weighted by their samples; None without any."""
    counted = [frames[machine] for machine in frames.counted]
    # A forward pass that overflows on one machine must not spoil the statistics of all.
    counted = [f for f in counted if np.isfinite(np.frombuffer(f.statistics, np.float32)).all()]
    if not (counted and counted[0].statistics):
        return None
    total = sum(frame.header.gradient.divisor for frame in counted)
    mean = np.zeros(len(counted[0].statistics) // 4, np.float32)
    for frame in counted:
        share = np.float32(frame.header.gradient.divisor / total)
        mean += share * np.frombuffer(frame.statistics, np.float32)
    return torch.from_numpy(mean)
