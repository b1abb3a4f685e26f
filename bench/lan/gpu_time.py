"""Charges a small model for the time that a GPU would need to factor a large one's gradient."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import wraps
from inspect import signature
from typing import Any

from bench.lan.gpu_jobs_page import GPU_FLOPS, TILE_SIDE
from thinwire.sync.costs import estimates
from thinwire.sync.gradients.layout import NUMBER_BITS
from thinwire.sync.gradients.tiles import POWER_ITERATIONS
from thinwire.sync.gradients.widths import is_low_rank
from thinwire.sync.reducer.mean import GradientMean

PRODUCTS = {
    "encode": 2 * POWER_ITERATIONS,
    "apply": 2,
    # An owner decodes about two whole gradients more, and factors at most a third of one.
    "apply_sum": 4 + 2 * POWER_ITERATIONS / 3,
}
"""How often each method of `GradientMean` multiplies a bucket's matrices by a factor."""


def charge(scale: float) -> None:
    """Lets this process sleep for each product, as if each parameter were `scale` on a GPU."""
    # The run must choose its width from the estimate that it would have on that GPU.
    estimates.FACTORING_ON_CPU = scale * estimates.FACTORING_ON_GPU
    for name, products in PRODUCTS.items():
        setattr(GradientMean, name, _charged(getattr(GradientMean, name), scale * products))


def _charged(method: Callable[..., Any], products: float) -> Callable[..., Any]:
    place_of_bits = [*signature(method).parameters].index("bits")

    @wraps(method)
    def with_sleep(*arguments: Any, **named: Any) -> Any:
        mean, bucket = arguments[:2]
        bits = arguments[place_of_bits]
        if is_low_rank(bits):
            rank = bits * TILE_SIDE / 2 / NUMBER_BITS
            time.sleep(products * 2 * rank * mean.entries[bucket] / GPU_FLOPS)
        return method(*arguments, **named)

    return with_sleep
