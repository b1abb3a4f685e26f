"""How runs of 3 to 3000 rounds learn: DDP, the exact mean, and updates that thin out or do not.

Four workers in lock-step, H = 8 local steps a round, feedback on, each its own quarter of the data.
DDP is one model with the mean gradient of all four; its bytes are those of a ring all-reduce.
Other bytes are the frames on the busiest link (`thinwire.base.busiest`).

    python bench/short_runs.py --data DIR                    # DIR holds MNIST's four files
    python bench/short_runs.py --data DIR --tasks digits --rounds 3 30 --out digits.md

All of it takes about an hour on one core. Each run is a line of `--log`, so the same command goes
on where it was stopped.
"""

from __future__ import annotations

import argparse
import copy
import json
import math
import sys
from collections.abc import Callable
from datetime import datetime, timezone
from functools import cache
from pathlib import Path
from statistics import mean
from typing import Any, NamedTuple

import torch
from published import publish
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

import thinwire as tw
from thinwire.base import flat
from thinwire.base.busiest import ddp_link, times_fewer
from thinwire.runs import ran_on
from thinwire.wire.body import pack
from thinwire.wire.frame import HEADER
from thinwire_cli.train.mnist import load_mnist

HERE = Path(__file__).parent
sys.path.insert(0, str(HERE.parent / "recipes" / "gpt"))
N, H = 4, 8


def thinned(a: float = 0.75, floor: float = 0.05, code: Any = None, decay: float = 1.0) -> Any:
    """Returns the default method with another exponent, floor, quantizer or decay."""
    C = tw.TopK(density=floor, thinning=a) >> (code or tw.TwoLevel())
    return tw.qsparse_local_sgd(H, C, tw.Gather(tw.Feedback(decay)))


EXACT, CONSTANT, DEFAULT, WHOLE = "exact mean", "density=0.01", "default", "last round whole"
MAIN: dict[str, Any] = {
    "DDP": None,
    EXACT: tw.local_sgd(H),
    CONSTANT: tw.qsparse_local_sgd(H, density=0.01),
    DEFAULT: tw.qsparse_local_sgd(H),
    "outer_momentum=0.3": tw.qsparse_local_sgd(H, outer_momentum=0.3),
}
CANDIDATES: dict[str, Any] = {
    "exponent 0.5": thinned(0.5),
    "exponent 1": thinned(1.0),
    "one bit": thinned(code=tw.Sign()),
    "4 bits, buckets of 256": thinned(code=tw.QSGD(bits=4, norm="max", bucket=256)),
    "floor 6.25 %, decay 0.95": thinned(floor=0.0625, decay=0.95),
    WHOLE: tw.qsparse_local_sgd(H),
    "H = 2, 2, 4, then 8": tw.qsparse_local_sgd(((0, 2), (2, 4), (3, H))),
    "sparseloco, constant": tw.sparseloco(H, thinning=0.0),
    "sparseloco, thinning": tw.sparseloco(H, thinning=0.75),
}
FLOORS: dict[str, Any] = {
    "floor 1 %": thinned(floor=0.01),
    "floor 3 %": thinned(floor=0.03),
    "decay 0.95": thinned(decay=0.95),
}
"""Candidates that differ from the default in long runs."""
METHODS = MAIN | CANDIDATES | FLOORS
LR = {
    "digits": {"sgd": 0.4, "adamw": 4e-3}, "mnist": {"sgd": 0.2, "adamw": 4e-3},
    "gpt": {"sgd": 0.25, "adamw": 4e-3, "muon": 8e-3}, "distilbert": {"sgd": 0.05, "adamw": 2e-4},
}  # fmt: skip
"""Step sizes. Where they are tuned, each method also tries half and twice of them."""
UNITS = {"digits": "%", "mnist": "%", "gpt": "bits a byte", "distilbert": "%"}


class Row(NamedTuple):
    """A row of the table. Long runs take fewer seeds, step sizes and methods."""

    task: str
    rounds: int
    inner: str
    seeds: int = 1
    tuned: bool = False
    candidates: bool = False


ROWS = [
    *(
        Row(task, rounds, inner, *((3, True, True) if rounds <= 30 else ()))
        for task in ("digits", "mnist")
        for rounds in (3, 30, 300)
        for inner in ("sgd", "adamw")
    ),
    Row("digits", 1000, "adamw"),
    Row("mnist", 3000, "sgd"),
    Row("gpt", 3, "sgd", 3, tuned=True),
    Row("gpt", 3, "adamw", 3, tuned=True, candidates=True),
    Row("gpt", 3, "muon", tuned=True),
    Row("gpt", 30, "sgd"),
    Row("gpt", 30, "adamw", tuned=True, candidates=True),
    Row("gpt", 300, "adamw"),
    Row("distilbert", 3, "sgd", 3),
    Row("distilbert", 3, "adamw", 3),
    Row("distilbert", 30, "adamw"),
]
Loss = Callable[[nn.Module, int, torch.Generator], Tensor]
Task = tuple[Callable[[], nn.Module], Loss, Callable[[nn.Module], float]]


def classified(x: Tensor, y: Tensor, test: tuple[Tensor, Tensor], batch: int) -> tuple[Loss, Any]:
    """Returns a classifier's loss, and its score: the percentage of right answers in the test."""

    def loss(model: nn.Module, rank: int, draws: torch.Generator) -> Tensor:
        each = len(x) // N
        at = rank * each + torch.randint(each, (batch,), generator=draws)
        return cross_entropy(model(x[at]), y[at])

    def judge(model: nn.Module) -> float:
        return 100 * float((model(test[0]).argmax(1) == test[1]).float().mean())

    return loss, judge


def images(x: Tensor, y: Tensor, test: tuple[Tensor, Tensor], hidden: int, batch: int) -> Task:
    """Returns an MLP on images."""
    sizes, (loss, judge) = (x.shape[1], hidden), classified(x, y, test, batch)
    return lambda: nn.Sequential(nn.Linear(*sizes), nn.ReLU(), nn.Linear(hidden, 10)), loss, judge


def digits(data: Path) -> Task:
    """scikit-learn's 1797 digits, a fifth of them to judge by."""
    from sklearn.datasets import load_digits

    found = load_digits()
    order = torch.randperm(len(found.target), generator=torch.Generator().manual_seed(0))
    x, y = torch.from_numpy(found.data).float()[order] / 16, torch.from_numpy(found.target)[order]
    return images(x[360:], y[360:], (x[:360], y[:360]), hidden=512, batch=16)


def mnist(data: Path) -> Task:
    """MNIST, and an MLP of 101,770 parameters."""
    d = load_mnist(data)
    return images(d.train_x, d.train_y, (d.test_x, d.test_y), 128, 32)


def gpt(data: Path) -> Task:
    """The byte-level GPT of recipes/gpt, with 119,040 parameters, judged by bits a byte."""
    from gpt_data import load
    from gpt_model import GPT, Shape

    text, shape = load([], 64), Shape(layers=2, width=64, context=64)
    x, y = text.judged(256, 64)

    def loss(model: nn.Module, rank: int, draws: torch.Generator) -> Tensor:
        return model.loss(*text.batch(rank, N, 8, 64, draws))  # type: ignore[operator]

    return lambda: GPT(shape, 0), loss, lambda m: float(m.loss(x, y)) / math.log(2)  # type: ignore[operator]


class LastBlock(nn.Module):
    """The last block of a text encoder, and a new layer that classifies the mean of its output."""

    def __init__(self, block: nn.Module, width: int, classes: int) -> None:
        super().__init__()
        self.block, self.head = copy.deepcopy(block), nn.Linear(width, classes)

    def forward(self, x: Tensor) -> Tensor:
        return self.head(self.block(x).mean(1))


def distilbert(data: Path) -> Task:
    """A pretrained distilbert finds from which of four modules of Python 14 tokens of code are.

    Its last block is fine-tuned, 7.1 M parameters. The frozen ones are computed once.
    """
    # Transformers looks for a package that is called as bench/kernels.py is.
    sys.path = [folder for folder in sys.path if Path(folder).resolve() != HERE.resolve()]
    from transformers import AutoModel, AutoTokenizer

    name, modules = (
        "distilbert/distilbert-base-uncased",
        ("argparse", "tarfile", "turtle", "typing"),
    )
    encode, whole = AutoTokenizer.from_pretrained(name), AutoModel.from_pretrained(name).eval()
    draws, each, windows = torch.Generator().manual_seed(0), 600, []
    for module in modules:
        text = Path(argparse.__file__).with_stem(module).read_text(encoding="utf-8")
        pieces = torch.tensor(encode(text, verbose=False)["input_ids"][1:]).unfold(0, 14, 14)
        windows.append(pieces[torch.randperm(len(pieces), generator=draws)[:each]])
    tokens = nn.functional.pad(torch.cat(windows), (1, 1))
    tokens[:, 0], tokens[:, -1] = encode.cls_token_id, encode.sep_token_id
    order, last = torch.randperm(len(tokens), generator=draws), whole.transformer.layer.pop(-1)
    with torch.no_grad():
        x = torch.cat([whole(some).last_hidden_state for some in tokens[order].split(64)])
    y = order // each
    loss, judge = classified(x[400:], y[400:], (x[:400], y[:400]), batch=4)
    return lambda: LastBlock(last, x.shape[-1], len(modules)), loss, judge


TASKS = {task.__name__: cache(task) for task in (digits, mnist, gpt, distilbert)}


def inner_optimizers(model: nn.Module, kind: str, lr: float) -> list[torch.optim.Optimizer]:
    """Returns a model's optimizers. Muon steps the matrices of the blocks, and AdamW the rest."""
    if kind == "sgd":
        return [torch.optim.SGD(model.parameters(), lr=lr)]
    named = dict(model.named_parameters())
    matrices = [n for n, p in named.items() if kind == "muon" and "blocks" in n and p.dim() == 2]
    adamw = torch.optim.AdamW([p for n, p in named.items() if n not in matrices], lr, fused=True)
    if not matrices:
        return [adamw]
    return [adamw, torch.optim.Muon(map(named.get, matrices), lr, adjust_lr_fn="match_rms_adamw")]


def send_residuals(cluster: tw.LockStep) -> int:
    """Applies the mean of all residuals, in 8 bits, to the first model; returns a link's bytes."""
    C, first = tw.QSGD(bits=8, norm="max", bucket=1024), cluster.workers[0]
    payloads = [C.compress(o.residual, tw.Key(0, 0, r)) for r, o in enumerate(cluster.workers)]
    flat.write(first.anchor - sum(map(C.decompress, payloads)) / N, first.worker.params)
    return (N - 1) * max(HEADER + len(pack(payload, C)) for payload in payloads)


def run(task: Task, name: str, inner: str, lr: float, rounds: int, seed: int) -> dict[str, float]:
    """Trains once; returns the model's score, and DDP's link over the busiest link."""
    (make, loss, judge), method = task, METHODS[name]
    torch.manual_seed(seed)
    first = make()
    models = [first, *(copy.deepcopy(first) for _ in range(N - 1 if method else 0))]
    inners = [inner_optimizers(model, inner, lr) for model in models]

    def trained(rank: int, own: torch.optim.Optimizer) -> Any:
        return models[rank] if len(inners[rank]) == 1 else own.param_groups[0]["params"]

    clusters = [
        tw.LockStep([
            tw.LocalSGD(trained(rank, own), own, group=tw.Seat(rank, N), **method)
            for rank, own in enumerate(of_all)
        ])
        for of_all in (zip(*inners, strict=True) if method else ())
    ]  # fmt: skip
    draws = [torch.Generator().manual_seed(1000 * seed + rank) for rank in range(N)]
    for _ in range(rounds * H):
        for model in models:
            model.zero_grad()
        for rank in range(N):
            (loss(models[rank % len(models)], rank, draws[rank]) * len(models) / N).backward()
        for each in clusters or inners[0]:
            each.step()
    dense = ddp_link(sum(p.numel() for p in first.parameters()), N, rounds * H)
    link = max(sum(each.workers[rank].stats.link for each in clusters) for rank in range(N))
    if name == WHOLE:
        link += sum(map(send_residuals, clusters))
    with torch.no_grad():
        return {"score": judge(first), "fewer_than_ddp": times_fewer(link or dense, dense)}


class Runs:
    """Runs what a log does not hold yet.

    Args:
        data: the folder of MNIST's files.
        log: a line of JSON for each run.
    """

    def __init__(self, data: Path, log: Path) -> None:
        self.data, self.log = data, log
        log.parent.mkdir(parents=True, exist_ok=True)
        lines = log.read_text(encoding="utf-8").splitlines() if log.is_file() else []
        # A line without the busiest link's figure cannot enter the table: its run is repeated.
        self.done = {tuple(r["run"]): r for r in map(json.loads, lines) if "fewer_than_ddp" in r}

    def one(self, row: Row, method: str, lr: float, seed: int) -> dict[str, float]:
        key = (row.task, method, row.inner, lr, row.rounds, seed)
        if key not in self.done:
            self.done[key] = {"run": key, **run(TASKS[row.task](self.data), *key[1:])}
            with self.log.open("a", encoding="utf-8") as log:
                log.write(json.dumps(self.done[key]) + "\n")
            print(self.done[key], flush=True)
        return self.done[key]

    def cell(self, row: Row, method: str) -> tuple[float, float]:
        """Returns the mean score and factor of bytes, with the best step size of seed 0."""
        rates = [f * LR[row.task][row.inner] for f in ((1, 0.5, 2) if row.tuned else (1,))]
        best = max if UNITS[row.task] == "%" else min
        lr = best(rates, key=lambda lr: self.one(row, method, lr, 0)["score"])
        runs = [self.one(row, method, lr, seed) for seed in range(row.seeds)]
        return mean(r["score"] for r in runs), mean(r["fewer_than_ddp"] for r in runs)

    def shown(self, row: Row, method: str) -> str:
        return "{:#.4g}, {:.0f}x".format(*self.cell(row, method))


def table(head: list[str], lines: list[list[Any]]) -> str:
    return "\n".join(f"| {' | '.join(map(str, c))} |" for c in (head, ["---"] * len(head), *lines))


def beside_default(runs: Runs, methods: dict[str, Any], rows: list[Row]) -> str:
    """Returns a table that compares these methods with the default on these tasks."""
    lines = [[name, *(runs.shown(row, name) for row in rows)] for name in (DEFAULT, *methods)]
    return table(["method", *(f"{r.task}, {r.rounds} rounds, {r.inner}" for r in rows)], lines)


def page(runs: Runs, rows: list[Row]) -> str:
    """Returns the results."""
    main = [
        [
            f"{row.task} ({UNITS[row.task]})", row.rounds, row.inner + ", tuned" * row.tuned,
            row.seeds, *(runs.shown(row, method) for method in MAIN),
        ]
        for row in rows
    ]  # fmt: skip
    parts = [
        "# How short runs learn",
        f"{datetime.now(timezone.utc):%Y-%m-%d}, `python bench/short_runs.py --data DIR`. "
        f"{ran_on()}.",
        f"{N} workers, H = {H}. Each cell has the score on held-out data, and how many times "
        "fewer bytes than under DDP crossed the busiest link, start-up included.\n\n"
        '- In "tuned" rows each method uses the best of three step sizes, chosen with seed 0 on '
        "the same held-out data. In the other rows all use the middle one.\n"
        "- The GPT has 119,040 parameters.\n"
        "- Only the last block of the pretrained distilbert is fine-tuned. One of its 400 test "
        "texts is 0.25 points.",
        "The last three methods are `qsparse_local_sgd` with that argument.",
        table(["task", "rounds", "optimizer", "seeds", *MAIN], main),
        "## Other candidates",
        "The default keeps the share (r + 1)^-0.75 of the entries in round r, down to a floor of "
        "5 %, in two bits each, without decay. Each row names how it differs from the default.",
        beside_default(runs, CANDIDATES, [row for row in rows if row.candidates]),
        "The floor is reached in round 55, so only longer runs show what it does.",
        beside_default(runs, FLOORS, [row for row in rows if row.rounds == 300]),
    ]
    return "\n\n".join(parts) + "\n"


def main() -> None:
    p = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    lengths = sorted({row.rounds for row in ROWS})
    p.add_argument("--data", type=Path, required=True, help="folder with MNIST's four files")
    p.add_argument("--tasks", nargs="+", choices=TASKS, default=TASKS)
    p.add_argument("--rounds", nargs="+", type=int, choices=lengths, default=lengths)
    p.add_argument("--log", type=Path, default=Path("runs/short_runs.jsonl"), help="a line a run")
    p.add_argument("--out", type=Path, default=Path("runs/short_runs.md"), help="the table")
    c = p.parse_args()
    torch.set_num_threads(1)
    rows = [row for row in ROWS if row.task in c.tasks and row.rounds in c.rounds]
    text = page(Runs(c.data, c.log), rows)
    publish(text, c.out)


if __name__ == "__main__":
    main()
