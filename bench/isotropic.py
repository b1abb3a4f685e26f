"""What the isotropic outer step costs at GPT-2's 124 M parameters, beside its local steps.

    python bench/isotropic.py                   # three minutes of one core
    python bench/isotropic.py --device cuda

One block of the model is timed, since all twelve are alike, and the output layer once.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable
from datetime import datetime, timezone
from pathlib import Path

import torch
from published import publish
from real_size import shapes_of, watch_peak
from torch import nn

import thinwire as tw
from thinwire.base.flat import Spans
from thinwire.runs import ran_on

H, TOKENS, CONTEXT, WIDTH, BLOCKS, WORDS = 8, 4096, 1024, 768, 12, 50257


def seconds(act: Callable[[], object], device: torch.device, times: int = 3) -> float:
    """Returns the fastest of some calls; on a CPU the process's own time, whatever else runs."""
    clock, took = time.process_time if device.type == "cpu" else time.perf_counter, []
    for _ in range(times):
        began = clock()
        act()
        if device.type == "cuda":
            torch.cuda.synchronize(device)
        took.append(clock() - began)
    return min(took)


def local_step(device: torch.device) -> float:
    """Returns the seconds of forward and backward for `TOKENS`: in bfloat16 on a GPU."""
    block = nn.TransformerEncoderLayer(WIDTH, 12, 4 * WIDTH, 0.0, "gelu", batch_first=True)
    head = nn.Linear(WIDTH, WORDS, bias=False)
    x = torch.randn(TOKENS // CONTEXT, CONTEXT, WIDTH, device=device, requires_grad=True)
    mask = nn.Transformer.generate_square_subsequent_mask(CONTEXT, device)
    block, head = block.to(device), head.to(device)

    def timed(forward: Callable[[], torch.Tensor]) -> float:
        def step() -> None:
            with torch.autocast(device.type, torch.bfloat16, enabled=device.type == "cuda"):
                loss = forward().mean()
            loss.backward()

        return seconds(step, device, times=2)

    words = timed(lambda: head(x[0]).logsumexp(-1)) * len(x)
    return BLOCKS * timed(lambda: block(x, mask, is_causal=True)) + words


def outer_step(tile: int, device: torch.device) -> tuple[float, float]:
    """Returns the seconds for all blocks, and the peak of temporaries in largest matrices."""
    shapes = {name: shape for name, shape in shapes_of(124).items() if name.startswith("0_")}
    spans, outer = Spans(tuple(shapes), tuple(shapes.values())), tw.Isotropic(tile=tile)
    direction = torch.randn(spans.d, device=device)
    outer.shape_direction(torch.ones(32 * 32, device=device), Spans(("warm",), ((32, 32),)))
    if device.type == "cuda":
        torch.cuda.reset_peak_memory_stats(device)
        before, peak = torch.cuda.memory_allocated(device), torch.cuda.max_memory_allocated
    else:
        before, peak = 0, watch_peak()
    took = seconds(lambda: outer.shape_direction(direction, spans), device)
    return BLOCKS * took, (peak() - before) / (4 * max(spans.sizes))


def main() -> None:
    p = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    p.add_argument("--device", type=torch.device, default="cpu")
    p.add_argument("--out", type=Path, default=Path(__file__).with_name("RESULTS-isotropic.md"))
    c = p.parse_args()
    torch.set_num_threads(1)
    # Small tiles first: memory that the allocator keeps would hide their peak.
    found = {tile: outer_step(tile, c.device) for tile in (128, 256, 1024)}
    step = local_step(c.device)
    rows = [
        f"| {tile}{' (default)' * (tile == tw.Isotropic().tile)} | {took:.3g} | "
        f"{100 * took / (H * step):.1f} % | {copies:.1f} |"
        for tile, (took, copies) in found.items()
    ]
    lines = [
        "# What the isotropic outer step costs",
        "",
        f"{datetime.now(timezone.utc):%Y-%m-%d}, `python bench/isotropic.py --device {c.device}`. "
        f"{ran_on()}.",
        "",
        f"GPT-2's shapes, 124 M parameters, one thread. Forward and backward of {TOKENS:,} tokens "
        f"take {step:.3g} s in {'bfloat16' if c.device.type == 'cuda' else 'float32'}. One block "
        f"is timed, and its time is multiplied by {BLOCKS}. Memory is the peak of temporaries, in "
        f"copies of the largest hidden matrix ({WIDTH} x {4 * WIDTH}).",
        "",
        f"| `tile` | seconds a round | relative to {H} local steps | memory, matrix copies |",
        "|---|---|---|---|",
        *rows,
        "",
    ]
    publish("\n".join(lines), c.out)


if __name__ == "__main__":
    main()
