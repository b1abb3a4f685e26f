"""Measures the time and the memory that synchronous steps need on the device that trains.

A *width* is the number of bits per gradient entry, and `LADDER` lists those that a run may use. A
*body* is one compressed gradient bucket.
"""

from __future__ import annotations

from collections.abc import Sequence

import psutil
import torch
from torch import Tensor, nn

from thinwire.base.streams import has_streams
from thinwire.base.system import REAL
from thinwire.kernels.gradient_tiles import MeanScaling
from thinwire.local_steps.worker.devices import GpuBudget
from thinwire.sync.common.memory import needed_bytes
from thinwire.sync.gradients.widths import LADDER
from thinwire.sync.reducer.bodies import Body
from thinwire.sync.reducer.mean import GradientMean

REPEATS = 4
SECONDS_OF_WIDTH = 1.0
"""A width is timed up to `REPEATS` times, but only twice once that has taken this long."""


def wait_for_device(device: torch.device) -> None:
    """Returns when a device has run all of its queued kernels."""
    if device.type != "cpu":
        getattr(torch, device.type).synchronize()


def memory_needs(params: Sequence[Tensor]) -> tuple[int, int]:
    """Returns the bytes that synchronous steps add on these weights' device, and the free bytes."""
    needed = needed_bytes(params)
    if not has_streams(params[0].device):
        return needed, psutil.virtual_memory().available
    budget = GpuBudget(params[:1])
    budget.step_ends()
    return needed, budget.free().at_peak


def coding_seconds(
    params: Sequence[Tensor], models: Sequence[nn.Module], on_host: bool
) -> dict[float, float]:
    """Returns, for each width, the seconds in which a machine swaps its gradient with another.

    That covers everything but the link. It overwrites the gradients.
    """
    for p in params:
        if p.grad is None:  # The script has cleared it.
            random = torch.Generator(p.device).manual_seed(p.numel())
            p.grad = torch.empty_like(p).normal_(generator=random)
    mean = GradientMean(params, on_host=on_host, modules=models)
    seconds = {}
    for bits in LADDER:
        # The first time loads the kernels.
        times = [_time_exchange(mean, bits), _time_exchange(mean, bits)]
        while len(times) < REPEATS and sum(times[1:]) < SECONDS_OF_WIDTH:
            times.append(_time_exchange(mean, bits))
        seconds[bits] = min(times)
    return seconds


def _time_exchange(mean: GradientMean, bits: float) -> float:
    """Times one step's coding for two machines. This machine's own body stands for the other's."""
    start_time = REAL.monotonic()
    own_bodies = [mean.encode(bucket, bits, 1.0) for bucket in range(len(mean.buckets))]
    mean.begin_writing((), counts=True)
    for bucket, (own, codec) in enumerate(zip(own_bodies, mean.codecs(bits), strict=True)):
        while (sent := own.on_host()) is None:  # The first call only begins a GPU's copy.
            wait_for_device(mean.params[0].device)
        received = Body.unpacked(sent.packed(), codec.blocks, codec.bits)
        mean.apply(bucket, [own, received], bits, 1.0, MeanScaling(0.5))  # The mean of the two.
    wait_for_device(mean.params[0].device)
    return REAL.monotonic() - start_time
