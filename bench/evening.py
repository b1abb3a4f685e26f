"""What evening out an update costs at GPT-2's 124 M parameters, beside local steps.

    python bench/evening.py                   # a minute of one core
    python bench/evening.py --device cuda

One block of the model is timed, since all twelve are alike, and the output layer once.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable

import stored
import torch
from real_size import shapes_of
from torch import nn

import thinwire as tw
from thinwire.algorithm.evening import Gain, Trained, evened
from thinwire.base.flat import Spans, pieces

NAME = "evening"
TOKENS, CONTEXT, WIDTH, BLOCKS, WORDS = 1024, 1024, 768, 12, 50257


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


def outer_steps(device: torch.device) -> dict[str, float]:
    """Returns the seconds that each way takes for all blocks."""
    shapes = {name: shape for name, shape in shapes_of(124).items() if name.startswith("0_")}
    spans = Spans(tuple(shapes), tuple(shapes.values()))
    moved = torch.randn(spans.d, device=device)
    ends = [torch.zeros(shape, device=device) for shape in shapes.values()]
    trained = [
        Trained(anchor, end, Gain(2, end.dim() - 1), 0.01, anchor, 0.5)
        for anchor, end in zip(pieces(moved, ends), ends, strict=True)
    ]
    ways = {
        "Evened": lambda: evened(trained, device),
        "Isotropic": lambda: tw.Isotropic().shape_direction(moved, spans),
    }
    return {name: BLOCKS * seconds(way, device, times=2) for name, way in ways.items()}


def page(rows: list[stored.Row]) -> list[str]:
    """Returns the paragraphs and tables of the page."""
    lines = [
        [f"`{row['outer']}`", row["device"], f"{row['seconds']:.3g}", f"{row['tokens']:,}"]
        for row in rows
    ]
    return [
        "# What evening out an update costs",
        stored.source(rows),
        "GPT-2's shapes, 124 M parameters; on a CPU one thread and float32. The last column says "
        "on how many tokens forward and backward take as long.",
        stored.table(["outer", "device", "seconds a round", "as long as tokens"], lines),
    ]


def main() -> None:
    p = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    p.add_argument("--device", type=torch.device, default="cpu")
    device = p.parse_args().device
    torch.set_num_threads(1)
    a_token = local_step(device) / TOKENS
    for outer, took in outer_steps(device).items():
        found = {"seconds": round(took, 4), "tokens": int(round(took / a_token, -1))}
        command = f"python bench/evening.py --device {device.type}"
        stored.store(NAME, command, {"outer": outer, "device": device.type}, found)
    stored.write_page(NAME, page(stored.rows_of(NAME)))


if __name__ == "__main__":
    main()
