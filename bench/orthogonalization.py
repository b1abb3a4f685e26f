"""What orthogonalizing an update costs at GPT-2's 124 M parameters, and the loss of its bands.

    python -m bench.orthogonalization                   # a minute of one core
    python -m bench.orthogonalization --device cuda     # only prints
    python -m bench.orthogonalization --bands           # the loss; eight minutes

One block of the model is timed, since all twelve are alike, and the output layer once.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable
from dataclasses import replace
from unittest.mock import patch

import torch
from torch import nn

import thinwire as tw
from bench import stored
from bench.real_size import shapes_of
from bench.stored_tables import record
from thinwire.algorithm.default_method import orthogonalize
from thinwire.algorithm.default_method.matrices import TILE
from thinwire.algorithm.default_method.update import Coefficients, Trained, shaped_update
from thinwire.base.flat import Spans, pieces

COMMAND = "python -m bench.orthogonalization"
PRODUCT = "one plain matrix product"
BANDS = (0, 32, 128, 1024)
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
        Trained(anchor, end, Coefficients(2, end.dim() - 1), 0.01, anchor, 0.5)
        for anchor, end in zip(pieces(moved, ends), ends, strict=True)
    ]
    square, wide = moved[: WIDTH**2].view(WIDTH, -1), moved[: 12 * WIDTH**2].view(WIDTH, -1)
    if device.type != "cpu":
        square, wide = square.bfloat16(), wide.bfloat16()

    def even() -> None:
        shaped_update(trained, device)

    ways = {
        PRODUCT: lambda: square @ wide,
        "`Evened`, in bands": even,
        "the same with whole matrices": patch.object(orthogonalize, "BAND", TILE)(even),
        "`Isotropic`": lambda: tw.Isotropic().shape_direction(moved, spans),
    }
    return {name: BLOCKS * seconds(way, device) for name, way in ways.items()}


def loss_with(band: int, seed: int) -> float:
    """Returns the held-out loss of a wide GPT with such bands; with 0 nothing is evened out."""
    from bench.suite.run import Run, train
    from bench.suite.suite_tasks import GPT, SHAPE, code, language

    task = replace(
        language(code, 1e-3, 320),
        model=lambda seed: GPT(replace(SHAPE, layers=1, heads=8, width=512), seed),
        batch=lambda draws: code().batch(0, 1, 16, SHAPE.context, draws),
    )
    outer = tw.Evened(without=() if band else ("orthogonalization",))
    with patch.multiple(orthogonalize, BAND=band, BANDS=TILE):
        return train(task, Run("isoloco", 2), seed, outer=outer)["loss"]


def table_of_times(device: torch.device) -> list[str]:
    a_token = local_step(device) / TOKENS
    ways = outer_steps(device)
    lines = [
        [way, f"{took:.3g}", f"{took / ways[PRODUCT]:.1f}", f"{round(took / a_token, -1):,.0f}"]
        for way, took in ways.items()
    ]
    head = ["", "seconds a round", "products", "as long as tokens"]
    return stored.table(head, lines).splitlines()


def table_of_losses() -> list[str]:
    lines = [
        [str(band or "none, the same step sizes"), f"{loss_with(band, seed=0):.3f}"]
        for band in BANDS
    ]
    return stored.table(["rows of a band", "held-out loss"], lines).splitlines()


def main() -> None:
    p = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    p.add_argument("--device", type=torch.device, default="cpu")
    p.add_argument("--bands", action="store_true", help="train with bands of several sizes")
    asked = p.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    stored.origin()
    if asked.bands:
        record("suite", "bands", f"{COMMAND} --bands", table_of_losses())
    elif asked.device.type == "cpu":
        record("kernels", "orthogonalization", COMMAND, table_of_times(asked.device))
    else:
        print("\n".join(table_of_times(asked.device)))


if __name__ == "__main__":
    main()
