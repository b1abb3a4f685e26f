"""DDP, DiLoCo, SparseLoCo, Qsparse and isoloco on a byte-level GPT, with equal tuning.

    python recipes/gpt/compare.py           # about two hours of one core; writes a table
    python recipes/gpt/compare.py --small   # without the runs at full size: one hour

Every run is one log in --out. Stop at any time: the same command does what is left.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import cache
from pathlib import Path
from statistics import mean, stdev
from typing import Any

import torch
from gpt_cell import Cell, run
from gpt_data import Text, load
from gpt_methods import Method
from gpt_model import Shape, parameters

import thinwire as tw
from thinwire.runs import ran_on

H, LR = 8, 4e-3
DDP, DDP_MUON, DEFAULT = "DDP, AdamW", "DDP, Muon", "`qsparse_local_sgd`, AdamW"
ISOLOCO, ISOLOCO_MUON = "`isoloco`, AdamW", "`isoloco`, Muon"
METHODS = {
    DDP: (Method("ddp", lr=LR), "beta", (0.8, 0.95)),
    "DiLoCo, AdamW": (Method("diloco", H, LR, outer_lr=0.7, momentum=0.6), "momentum", (0.3, 0.9)),
    "SparseLoCo, AdamW": (Method("sparseloco-preset", H, LR), "outer_lr", (0.8, 1.5)),
    DEFAULT: (Method("default", H, LR), "outer_lr", (0.8, 1.5)),
    ISOLOCO: (Method("isoloco", H, LR, outer_lr=2.5), "outer_lr", (2.0, 3.0)),
    DDP_MUON: (Method("ddp", lr=LR, inner="Muon"), "beta", (0.8, 0.95)),
    ISOLOCO_MUON: (Method("isoloco", H, LR, outer_lr=2.5, inner="Muon"), "outer_lr", (1.5, 2.0)),
}
"""Where each method's search starts, its second setting, and the other values of that."""
LEVERS = {"beta": "inner momentum", "momentum": "outer momentum", "outer_lr": "outer rate"}
FULL = Cell(METHODS[DDP][0], evaluations=1, windows=1024, bfloat16=False)
SMALL = replace(FULL, tokens=800 * 1024, batch=8, shape=Shape(2, 2, 64, 32), windows=2048)
SEEDS, TUNING_SEED = (0, 1, 2), 3
Results = list[dict[str, Any]]


@cache
def texts() -> dict[str, Text]:
    """Returns the text twice: with the first half of the held-out bytes, and with the second."""
    text = load([], FULL.shape.context)
    halves = zip(("tuning", "test"), text.held.tensor_split(2), strict=True)
    return {name: replace(text, held=half) for name, half in halves}


@dataclass(frozen=True)
class Comparison:
    """Runs what its folder does not hold yet.

    Args:
        out: folder of logs.
        small: the runs that choose settings and fill the table.
        full: the runs that confirm its main rows.
    """

    out: Path
    small: Cell = SMALL
    full: Cell = FULL

    def one(self, cell: Cell, text: str = "test") -> dict[str, Any]:
        """Returns the result of one run."""
        values = (cell.tokens, cell.workers, *vars(cell.method).values(), f"seed{cell.seed}")
        log = self.out / text / f"{'-'.join(map(str, values))}.jsonl"
        result = run(cell, texts()[text], log)
        print(f"{text}/{log.stem}: {result['bits_per_byte']:.4f} bits a byte", flush=True)
        return result

    def tuned(self, name: str) -> Method:
        """Returns the best of five runs: three learning rates, then the second setting."""

        def loss(method: Method) -> float:
            cell = replace(self.small, method=method, seed=TUNING_SEED)
            return self.one(cell, "tuning")["bits_per_byte"]

        first, lever, values = METHODS[name]
        half = replace(first, lr=first.lr / 2)
        # The third rate lies in the direction that the first two point to.
        third = replace(first, lr=first.lr * (0.25 if loss(half) < loss(first) else 2))
        best = min((first, half, third), key=loss)
        return min((best, *(replace(best, **{lever: value}) for value in values)), key=loss)

    def screened(self, name: str) -> Results:
        """Returns the results of the small GPT, one a seed."""
        method = self.tuned(name)
        return [self.one(replace(self.small, method=method, seed=seed)) for seed in SEEDS]

    def with_16(self, name: str) -> Results:
        """Returns the result of 16 workers that share the same total batch."""
        batch = self.small.batch * self.small.workers // 16
        return [self.one(replace(self.small, method=self.tuned(name), workers=16, batch=batch))]

    def with_32(self, name: str) -> Results:
        """Returns the result with 32 local steps a round."""
        method = self.tuned(name)
        return [self.one(replace(self.small, method=replace(method, H=32 if method.H > 1 else 1)))]

    def confirmed(self, name: str) -> Results:
        """Returns the result at full size. Learning rates shrink as the model's width grows."""
        method, narrower = self.tuned(name), self.small.shape.width / self.full.shape.width
        return [self.one(replace(self.full, method=replace(method, lr=method.lr * narrower)))]


def table(found: dict[str, Results], settings: dict[str, str] | None = None) -> str:
    """Returns one row a method, each against DDP with the same inner optimizer."""
    lines = [["method", "bits a byte", "against DDP", "fewer bytes", "settings"], ["---"] * 5]
    bits = {name: [r["bits_per_byte"] for r in results] for name, results in found.items()}
    for name, results in found.items():
        ddp = DDP_MUON if name.endswith("Muon") else DDP
        spread = f" +- {stdev(bits[name]):.3f}" if len(results) > 1 else ""
        gap = f"{100 * (mean(bits[name]) / mean(bits[ddp]) - 1):+.1f} %" if name != ddp else ""
        fewer = f"{mean(r['fewer_than_ddp'] for r in results):.0f}x"
        lines.append(
            [name, f"{mean(bits[name]):.3f}{spread}", gap, fewer, (settings or {}).get(name)]
        )
    return "\n".join(f"| {' | '.join(line[: 5 if settings else 4])} |" for line in lines)


def size(cell: Cell) -> str:
    """Returns the model and the length of a run, in words."""
    return (
        f"{parameters(cell.shape):,} parameters, {cell.steps} steps of {cell.workers} x "
        f"{cell.batch} windows of {cell.shape.context} bytes"
    )


def page(runs: Comparison, small_only: bool) -> str:
    """Runs what is left, and returns the results."""
    settings = {}
    for name, (_, lever, _) in METHODS.items():
        best = runs.tuned(name)
        settings[name] = f"lr {best.lr:g}, {LEVERS[lever]} {getattr(best, lever):g}"
    parts = [
        "# A byte-level GPT from scratch: loss against bytes",
        f"{datetime.now(UTC):%Y-%m-%d}, `python recipes/gpt/compare.py"
        f"{' --small' * small_only}`. {ran_on()}.",
        f"The text is {texts()['test'].name}. All runs compute in float32, and all methods but "
        f"DDP take H = {H} local steps a round.\n\n"
        "- **Tuning:** each method gets five runs of the small GPT: three learning rates, then "
        "two more values of one other setting.\n"
        "- **Evaluation:** tuning runs have their own seed and use the first half of the held-out "
        "text. The tables use the second half.\n"
        "- **Against DDP** compares the loss with that of DDP with the same inner optimizer.\n"
        "- **Fewer bytes** is the bytes on DDP's link divided by those on the method's busiest "
        "link, start-up included.",
        "Here `isoloco` has a tuned outer rate, as in `isoloco(lr=3)`, and the default is "
        "`qsparse_local_sgd`. "
        "Part of what `isoloco` gains is simply a better optimizer: it evens out singular values, "
        "as Muon does. **DDP with Muon stays ahead.**",
        "## The small GPT, 4 workers",
        f"{size(runs.small)}. Mean +- standard deviation of {len(SEEDS)} seeds.",
        table({name: runs.screened(name) for name in METHODS}, settings),
        "## The small GPT, 16 workers",
        "The same total batch and the same settings, one seed. Each worker reads its own 16th of "
        "the text, and the exchange is sharded.",
        table({name: runs.with_16(name) for name in (DDP, ISOLOCO)}),
        "## More local steps",
        "The small GPT with 4 workers and H = 32, so 25 rounds. The same settings, one seed.",
        table({name: runs.with_32(name) for name in (DDP, DEFAULT, ISOLOCO)}),
    ]
    if not small_only:
        parts += [
            "## At full size, 4 workers",
            f"{size(runs.full)}, one seed. The model is twice as wide, so each method has half its "
            "learning rate. Nothing was tuned at this size.",
            table({name: runs.confirmed(name) for name in (DDP, ISOLOCO)}),
        ]
    others = (
        "run.py trains the full-size model too, but **its losses are not comparable with these**: "
        "it evaluates on other text, multiplies in bfloat16, and keeps an inner momentum of 0.9."
    )
    return "\n\n".join([*parts, others]) + "\n"


def main(given: Sequence[str] | None = None) -> None:
    p = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    p.add_argument("--small", action="store_true", help="leave out the runs at full size")
    p.add_argument("--out", type=Path, default=Path("runs/gpt-compare"), help="folder of logs")
    p.add_argument("--results", type=Path, help="the table; by default RESULTS.md in --out")
    c = p.parse_args(given)
    torch.set_num_threads(1)
    try:
        text = page(Comparison(c.out), c.small)
    except tw.ThinwireError as error:
        raise SystemExit(f"gpt: {error}") from None
    except KeyboardInterrupt:
        raise SystemExit("gpt: stopped; the same command resumes") from None
    (c.results or c.out / "RESULTS.md").write_text(text, encoding="utf-8")
    print(text)


if __name__ == "__main__":
    main()
