"""Lets a small model take the time of a GPU: its kernels are queued, and so are the codec's.

DDP's ranks wait for each layer instead. Their buckets thus leave as early as they would on a GPU.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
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


def emulate(model: nn.Module, scale: float, launches: Sequence[Sequence[float]]) -> None:
    """Gives a `PacedModel` a GPU. See `paced_script.Step` for the arguments."""
    stream = Stream()
    model.compute = stream.queue
    # A script waits for the device when it copies a batch there.
    model.wait_for_device = stream.synchronize
    timer.has_streams = lambda _: True
    timer.mark = lambda *_, **__: Event(stream)
    host.begin_to_cpu = lambda data: (data, Event(stream).query)
    # The run must choose its width from the estimate that it would have on that GPU.
    estimates.FACTORING_ON_CPU = scale * estimates.FACTORING_ON_GPU
    encoding, applying = launches
    for name, products in PRODUCTS.items():
        seconds = encoding if name == "encode" else applying
        method = charged(getattr(GradientMean, name), scale * products, seconds, stream)
        setattr(GradientMean, name, method)


def charged(
    method: Callable[..., Any], products: float, launches: Sequence[float], stream: Stream
) -> Callable[..., Any]:
    """Returns a method of `GradientMean` that also queues its time on a GPU.

    Args:
        method: takes a bucket and `bits`.
        products: how often it multiplies that bucket's matrices by a factor.
        launches: the seconds of its launches for all buckets: at a dense and at a low-rank width.
        stream: is taken to idle during a launch, although a real GPU may have work left.
    """
    place_of_bits = [*signature(method).parameters].index("bits")
    dense_launches, low_rank_launches = launches

    @wraps(method)
    def with_sleep(*arguments: Any, **named: Any) -> Any:
        mean, bucket = arguments[:2]
        bits = arguments[place_of_bits]
        share = mean.entries[bucket] / sum(mean.entries)
        if is_low_rank(bits):
            rank = bits * TILE_SIDE / 2 / NUMBER_BITS
            stream.queue(products * 2 * rank * mean.entries[bucket] / GPU_FLOPS)
            stream.queue(share * low_rank_launches)
        else:
            stream.queue(share * dense_launches)
        return method(*arguments, **named)

    return with_sleep
