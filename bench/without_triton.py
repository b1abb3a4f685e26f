"""What a GPU without Triton, and Apple's MPS, cost: both run rounds on the host.

    python -m bench.without_triton

The bytes and waits are counted on the tests' simulated device, for a narrow GPT-2. The host's time
is measured here, on one thread, for a wider one. No time was measured on a GPU.
"""

from __future__ import annotations

import os
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from math import prod
from statistics import median

os.environ["TRITON_INTERPRET"] = "1"

import torch

import thinwire as tw
from bench.stored_tables import record
from tests.local_steps.runtime.impostor import (
    CUDA,
    MPS,
    Far,
    OneOnDevice,
    impostor,
    language_model,
    without_kernels,
)
from thinwire.kernels import cpu
from thinwire.kernels.gradient_tiles import MeanScaling
from thinwire.local_steps.simulate import lockstep
from thinwire.sync.reducer.bodies import Body
from thinwire.sync.reducer.mean import GradientMean

COMMAND = "python -m bench.without_triton"
BITS = 4
REPEATS = 7
Shapes = Sequence[tuple[int, ...]]


def synchronous_step(shapes: Shapes, far: bool) -> Callable[[], None]:
    """Returns one machine's work in a step of two; the other's frame is its own."""
    put = Far if far else torch.clone
    mean = GradientMean([put(torch.zeros(shape)).requires_grad_() for shape in shapes])
    for p in mean.params:
        p.grad = put(torch.randn(p.shape))

    def step() -> None:
        bodies = [mean.encode(bucket, BITS, 1.0) for bucket in range(len(mean.buckets))]
        mean.begin_writing((), counts=True)
        for bucket, own in enumerate(bodies):
            other = Body.unpacked(own.on_host().packed(), mean.codecs(BITS)[bucket].blocks, BITS)
            mean.apply(bucket, [own, other], BITS, 1.0, MeanScaling(0.5))

    return step


def settled_group(shapes: Shapes, far: bool) -> OneOnDevice:
    method = tw.isoloco(H=1)
    group = OneOnDevice(shapes, 2, method | {"compressor": method["compressor"].settled}, far)
    group.round()
    return group


def copies(counts: Counter[str], shapes: Shapes) -> str:
    size = sum(map(prod, shapes))
    to_host, to_device = counts["to_host"] / size, counts["to_device"] / size
    return f"{to_host:.2f} B to the host, {to_device:.2f} B back, {counts['waits']} waits"


def seconds_of(work: Callable[[], object], before: Callable[[], object] = int) -> float:
    times = []
    for _ in range(REPEATS):
        before()
        began = time.process_time()
        work()
        times.append(time.process_time() - began)
    return median(times)


def copies_table() -> list[str]:
    narrow = language_model(96, 2, 2000)
    lines = ["| | a synchronous step | a round |", "|---|---|---|"]
    for name, device in (("Triton", None), ("CUDA without Triton", CUDA), ("MPS", MPS)):
        with impostor(interpreted=False) if device is None else without_kernels(device):
            step = synchronous_step(narrow, far=True)
            step()  # It leaves on the device what stays there.
            Far.counts.clear()
            step()
            of_step = copies(Far.counts, narrow)
            of_round = copies(settled_group(narrow, far=True).round(), narrow)
        lines.append(f"| {name} | {of_step} | {of_round} |")
    return lines


def times_table() -> list[str]:
    wide = language_model(384, 4, 8000)
    millions = sum(map(prod, wide)) / 1e6
    step_ms = 1e3 * seconds_of(synchronous_step(wide, far=False))
    group = settled_group(wide, far=False)
    lockstep.decoded_once = nullcontext  # Each worker decodes for itself, as on two machines.
    round_ms = 1e3 * seconds_of(group.cluster.sync, group.move) / 2
    return [
        "| parameters | a synchronous step | a round |",
        "|---|---|---|",
        f"| {millions:.1f} M | {step_ms / millions:.1f} ms | {round_ms / millions:.1f} ms |",
    ]


def main() -> None:
    torch.set_num_threads(1)
    cpu.warm()
    record("gpu_model", "copies_without_triton", COMMAND, copies_table())
    record("gpu_model", "times_without_triton", COMMAND, times_table())


if __name__ == "__main__":
    main()
