"""Lets a small model take the time of a GPU: its kernels are queued, and so is their factoring.

DDP's ranks wait for each layer instead. Their buckets thus leave as early as they would on a GPU.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import wraps
from inspect import signature
from typing import Any

from torch import nn

from thinwire.base import host
from thinwire.coordination.plans import timer
from thinwire.sync.costs import estimates
from thinwire.sync.gradients.layout import NUMBER_BITS
from thinwire.sync.gradients.tiles import POWER_ITERATIONS
from thinwire.sync.gradients.widths import is_low_rank
from thinwire.sync.reducer.mean import GradientMean

GPU_FLOPS = 5e12
TILE_SIDE = 1024
"""Low-rank factors are charged at this rate, for square tiles of this size."""
PRODUCTS = {
    "encode": 2 * POWER_ITERATIONS,
    "apply": 2,
    # An owner decodes about two whole gradients more, and factors at most a third of one.
    "apply_sum": 4 + 2 * POWER_ITERATIONS / 3,
}
"""How often each method of `GradientMean` multiplies a bucket's matrices by a factor."""


class Stream:
    """A queue of kernels, of which only the end is known."""

    def __init__(self) -> None:
        self.busy_until = 0.0

    def queue(self, seconds: float) -> None:
        self.busy_until = max(time.monotonic(), self.busy_until) + seconds

    def synchronize(self) -> None:
        time.sleep(max(0.0, self.busy_until - time.monotonic()))


class Event:
    """Stands for a CUDA event behind the kernels that are queued now."""

    def __init__(self, stream: Stream) -> None:
        self.time = max(time.monotonic(), stream.busy_until)

    def query(self) -> bool:
        return time.monotonic() >= self.time

    def elapsed_time(self, end: Event) -> float:
        return 1e3 * (end.time - self.time)


def emulate(model: nn.Module, scale: float) -> None:
    """Gives a `PacedModel` a GPU, on which each of its parameters costs as much as `scale`."""
    stream = Stream()
    model.compute = stream.queue
    # A script waits for the device when it copies a batch there.
    model.register_forward_pre_hook(lambda *_: stream.synchronize())
    timer.has_streams = lambda _: True
    timer.mark = lambda *_, **__: Event(stream)
    host.begin_to_cpu = lambda data: (data, Event(stream).query)
    # The run must choose its width from the estimate that it would have on that GPU.
    estimates.FACTORING_ON_CPU = scale * estimates.FACTORING_ON_GPU
    for name, products in PRODUCTS.items():
        setattr(GradientMean, name, _charged(getattr(GradientMean, name), scale * products, stream))


def _charged(method: Callable[..., Any], products: float, stream: Stream) -> Callable[..., Any]:
    place_of_bits = [*signature(method).parameters].index("bits")

    @wraps(method)
    def with_sleep(*arguments: Any, **named: Any) -> Any:
        mean, bucket = arguments[:2]
        bits = arguments[place_of_bits]
        if is_low_rank(bits):
            rank = bits * TILE_SIDE / 2 / NUMBER_BITS
            stream.queue(products * 2 * rank * mean.entries[bucket] / GPU_FLOPS)
        return method(*arguments, **named)

    return with_sleep
