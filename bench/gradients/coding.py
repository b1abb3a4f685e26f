"""The gradient codec's time, beside a copy of the gradients.

python -m bench.gradients.coding      # a minute; run nothing beside it
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import product
from statistics import median

import torch
from torch import nn

from bench import stored
from bench.gradients.gradients_page import NAME
from tests.sync.in_memory import Exchange
from thinwire.kernels import cpu
from thinwire.kernels.gradient_format import BITS
from thinwire.kernels.gradient_tiles import MeanScaling
from thinwire.sync.gradients.widths import LOW_RANK_WIDTHS
from thinwire.sync.reducer.mean import GradientMean

COMMAND = "python -m bench.gradients.coding"
TENSORS = 448
LENGTHS = (5_376, 57_088)
"""The entries of a tensor: all together have those of a small LoRA, and of ResNet-50."""
REPEATS = 21
FACTORING_REPEATS = 7


def measure(length: int, bits: int) -> dict[str, float]:
    """Returns the milliseconds of each part of a step."""
    times = defaultdict(list)

    @contextmanager
    def timed(name: str) -> Iterator[None]:
        began = time.thread_time()
        yield
        times[name].append(1e3 * (time.thread_time() - began))

    source = torch.randn(TENSORS * length, generator=torch.Generator().manual_seed(0))
    mean = GradientMean([torch.empty(length) for _ in range(TENSORS)])
    buckets = range(len(mean.buckets))
    for p, part in zip(mean.params, source.flip(0).split(length), strict=True):
        p.grad = part.clone()
    others = [mean.encode(bucket, bits, 1.0).on_host() for bucket in buckets]
    target = torch.zeros_like(source)
    for _ in range(REPEATS):
        with timed("copy"):
            target.copy_(source)
    for shift in range(REPEATS):
        for p, part in zip(mean.params, source.roll(shift).split(length), strict=True):
            p.grad.copy_(part)
        with timed("step"):
            with timed("encode"):
                bodies = [mean.encode(bucket, bits, 1.0) for bucket in buckets]
            for other in others:
                other.check()
            with timed("apply"):
                mean.begin_writing((), counts=True)
                for bucket, pair in enumerate(zip(bodies, others, strict=True)):
                    mean.apply(bucket, pair, bits, 1.0, MeanScaling(0.5))
    return {name: round(median(each), 3) for name, each in times.items()}


def measure_factoring(bits: float) -> dict[str, float]:
    """Returns the milliseconds and the bytes of one machine's exchange, for MiniLM's shapes."""
    means = []
    for _ in range(2):
        block = [(384, 384)] * 4 + [(384, 1536), (1536, 384)]
        layers = [nn.Linear(*shape) for shape in block * 6]
        model = nn.ModuleList([nn.Embedding(30_522, 384), nn.Embedding(512, 384), *layers])
        means.append(GradientMean(list(model.parameters()), modules=[model]))
    times = []
    for _ in range(FACTORING_REPEATS):
        for mean in means:
            for p in mean.params:
                p.grad = torch.randn_like(p)
            mean.params[0].grad[150:] = 0
        exchange = Exchange(means, bits)
        began = time.thread_time()
        exchange.run()
        times.append(1e3 * (time.thread_time() - began) / len(means))
    return {"step": round(median(times), 1), "bytes": exchange.sent[0]}


def main() -> None:
    torch.set_num_threads(1)
    cpu.warm()
    for length, bits in product(LENGTHS, BITS):
        key = {"kind": "coding", "entries": TENSORS * length, "bits": bits}
        stored.store(NAME, COMMAND, key, measure(length, bits))
    for bits in (4, *LOW_RANK_WIDTHS):
        stored.store(NAME, COMMAND, {"kind": "factoring", "bits": bits}, measure_factoring(bits))
    print("`python -m bench.pages` writes the page")


if __name__ == "__main__":
    main()
