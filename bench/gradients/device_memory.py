"""The GPU memory that synchronous steps take at each width, as torch's allocator counts it.

    python -m tests.integration.cuda.mock python -m bench.gradients.device_memory

That command uses the mock, in the environment of `make cuda`. On a GPU, leave out its first half.
"""

from __future__ import annotations

import gc

import torch

from bench import stored
from bench.gradients.gradients_page import NAME
from tests.sync.in_memory import Exchange
from thinwire.sync.gradients.widths import WIDTHS
from thinwire.sync.reducer.mean import GradientMean

COMMAND = "python -m bench.gradients.device_memory"
LAYER = (*[(576, 576), (192, 576), (1536, 576), (576,)] * 2, (576, 1536))
SHAPES = ((49_152, 576), *LAYER * 30, (576,))
"""The trained tensors of SmolLM2-135M."""


def parameters(device: str) -> list[torch.Tensor]:
    """Returns tensors that have gradients, but take no memory themselves."""
    params = [torch.empty(1, device=device).expand(shape) for shape in SHAPES]
    for p in params:
        p.grad = torch.randn(p.shape).to(device)
    return params


def measure(machines: list[list[torch.Tensor]], bits: float) -> dict[str, float]:
    """Returns the bytes per parameter that the first machine keeps, and takes at its peak."""
    gc.collect()
    before = torch.cuda.memory_allocated()
    torch.cuda.reset_peak_memory_stats()
    means = [GradientMean(params) for params in machines]
    Exchange(means, bits, range(len(means)) if len(means) > 2 else ()).run()
    gc.collect()
    entries = sum(p.numel() for p in machines[0])
    used = {"kept": torch.cuda.memory_allocated(), "peak": torch.cuda.max_memory_allocated()}
    return {name: round((size - before) / entries, 2) for name, size in used.items()}


def main() -> None:
    torch.set_num_threads(1)
    machines = [parameters(device) for device in ("cuda", "cpu", "cpu")]
    for count in (2, 3):
        for bits in WIDTHS:
            key = {"kind": "device memory", "machines": count, "bits": bits}
            stored.store(NAME, COMMAND, key, measure(machines[:count], bits))
    print("`python -m bench.pages` writes the page")


if __name__ == "__main__":
    main()
