"""What orthogonalizing an update costs at GPT-2's 124 M parameters, and the loss of its bands.

    python -m bench.evening                   # a minute of one core
    python -m bench.evening --device cuda
    python -m bench.evening --bands 0 32 128 1024 --seeds 0 1     # the loss; two minutes a run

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
from thinwire.base.flat import Spans, pieces
from thinwire.method import orthogonalize
from thinwire.method.matrices import TILE
from thinwire.method.update import Coefficients, Trained, shaped_update

NAME, PRODUCT = "evening", "one plain matrix product"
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


def page(rows: list[stored.Row]) -> list[str]:
    """Returns the paragraphs and tables of the page."""
    timed, trained = ([row for row in rows if key in row] for key in ("seconds", "loss"))
    times = [
        [r["way"], r["device"], f"{r['seconds']:.3g}", f"{r['products']:.1f}", f"{r['tokens']:,}"]
        for r in sorted(timed, key=lambda row: (row["device"], row["seconds"]))
    ]
    losses = [
        [str(band or "none, the same step sizes"),
         ", ".join(f"{row['loss']:.3f}" for row in stored.find(trained, band=band))]
        for band in sorted({row["band"] for row in trained})
    ]  # fmt: skip
    return [
        "# What orthogonalizing an update costs",
        "GPT-2's shapes, 124 M parameters; on a CPU one thread and float32. The plain product "
        "multiplies each hidden matrix by a square one. The last column says on how many tokens "
        "forward and backward take as long.",
        stored.table(["", "device", "seconds a round", "products", "as long as tokens"], times),
        stored.source(timed),
        "## The loss with smaller bands",
        "Two workers train [the suite's](suite.md) GPT with one block of width 512, for 320 steps "
        "of 512 tokens, with `isoloco(H=8)`. A band of 1024 rows holds a whole matrix. `Evened` "
        "takes a quarter, which is 128 rows here, and at most 256. Wider models were not compared.",
        stored.table(["rows of a band", "held-out loss, seed by seed"], losses),
        stored.source(trained),
    ]


def store_times(device: torch.device) -> None:
    a_token, ways = local_step(device) / TOKENS, outer_steps(device)
    for way, took in ways.items():
        found = {"seconds": round(took, 4), "products": round(took / ways[PRODUCT], 2)}
        found["tokens"] = int(round(took / a_token, -1))
        command = f"python -m bench.evening --device {device.type}"
        stored.store(NAME, command, {"way": way, "device": device.type}, found)


def main() -> None:
    p = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    p.add_argument("--device", type=torch.device, default="cpu")
    p.add_argument("--bands", nargs="+", type=int, default=[], help="train with so many rows")
    p.add_argument("--seeds", nargs="+", type=int, default=[0])
    asked = p.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    stored.origin()
    for seed in asked.seeds:
        for band in asked.bands:
            key, found = {"band": band, "seed": seed}, {"loss": round(loss_with(band, seed), 4)}
            stored.store(NAME, "python -m bench.evening --bands ROWS --seeds SEED", key, found)
    if not asked.bands:
        store_times(asked.device)
    stored.write_page(NAME, page(stored.rows_of(NAME)))


if __name__ == "__main__":
    main()
