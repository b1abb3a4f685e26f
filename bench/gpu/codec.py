"""Times the codec of a step on two machines, without a link."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from statistics import median

import torch

from bench.gpu.models import DEVICE, IS_TINY, MODELS
from bench.stored import Row
from thinwire.kernels.gradient_tiles import MeanScaling
from thinwire.sync.gradients.widths import code_bits
from thinwire.sync.reducer.bodies import Body
from thinwire.sync.reducer.mean import GradientMean

WIDTHS = (16, 8, 4, 3, 1, 0.5)
FIRST_CALLS = 4
"""These calls compile kernels and capture graphs."""
TIMED_CALLS = 9


def _host_seconds(call: Callable[[], object]) -> float:
    """Returns the time in which the host queues a call's work."""
    seconds = []
    for _ in range(FIRST_CALLS + TIMED_CALLS):
        torch.cuda.synchronize()
        began = time.perf_counter()
        call()
        seconds.append(time.perf_counter() - began)
    return median(seconds[FIRST_CALLS:])


def _card_seconds(call: Callable[[], object]) -> Counter[str]:
    """Returns the time that the card spends on a call, by kernel."""
    if IS_TINY:  # The mock of CUDA has no profiler.
        return Counter()
    torch.cuda.synchronize()
    with torch.profiler.profile() as profile:
        for _ in range(TIMED_CALLS):
            call()
        torch.cuda.synchronize()
    seconds: Counter[str] = Counter()
    for event in profile.events():
        if event.device_type == torch.autograd.DeviceType.CUDA:
            seconds[event.name[:60]] += event.device_time / 1e6 / TIMED_CALLS
    return seconds


def _step(mean: GradientMean, bits: float, received: list[Body]) -> None:
    own = [mean.encode(bucket, bits, 1.0) for bucket in range(len(received))]
    mean.begin_writing(set(), counts=True)
    with mean.watching_spikes():
        for bucket, bodies in enumerate(zip(received, own, strict=True)):
            mean.apply(bucket, bodies, bits, 1.0, MeanScaling(0.5))


def codec_times(model_name: str, data: Path) -> Iterator[Row]:
    """Yields a row for each width.

    The other machine's bodies are on the card already, as in a run they cross the bus beside the
    backward pass. `copies` is the kernels' time over that of one copy of the gradient.
    """
    model = MODELS[model_name](data).model.to(DEVICE)
    params = [p for p in model.parameters() if p.requires_grad]
    entries = sum(p.numel() for p in params)
    copy_seconds = _card_seconds(torch.randn(entries, device=DEVICE).clone).total()
    mean = GradientMean(params, modules=[model])
    for bits in WIDTHS:
        for p in params:
            p.grad = torch.randn_like(p)
        encoded = (mean.encode(bucket, bits, 1.0) for bucket in range(len(mean.buckets)))
        received = [Body(each.tensor.cpu().numpy(), code_bits(bits)) for each in encoded]
        for body in received:
            mean.upload(body)
        step = partial(_step, mean, bits, received)
        host_seconds = _host_seconds(step)
        kernels = _card_seconds(step)
        print(bits, {name: round(1e3 * seconds, 3) for name, seconds in kernels.most_common(8)})
        yield {
            "model": model_name,
            "parameters": entries,
            "bits": bits,
            "host_milliseconds": round(1e3 * host_seconds, 2),
            "card_milliseconds": round(1e3 * kernels.total(), 2),
            "copies": round(kernels.total() / copy_seconds, 1) if copy_seconds else None,
        }
