"""What one bad worker of eight does to a model, with and without a bound.

An MLP on MNIST and a byte-level GPT; H = 8, 5 % of the entries sent, with error feedback. In each
round the bad worker sends a hundred times too much, three times the opposite, or noise of ten times
the length. Shards are alike or sorted: then each worker has one or two digits, or files of its own.

    python -m bench.bounds --data DIR
    python -m bench.bounds --data DIR --quick
"""

from __future__ import annotations

import argparse
import logging
import math
import time
from functools import cache
from itertools import product, starmap
from pathlib import Path
from statistics import mean, stdev
from typing import Any, NamedTuple

import torch
from torch import nn

import thinwire as tw
from bench import stored_tables
from thinwire.algorithm.serialization.body import pack
from thinwire.algorithm.serialization.frame import Address, Kind, seal
from thinwire.base.flat import Spans
from thinwire.base.rng import Key
from thinwire.cli.research.train.mnist import load_mnist
from thinwire.hub.core import Core, UpdateRequest, UpdateResult
from thinwire.hub.influence import Influence
from thinwire.hub.settings import HubSettings
from thinwire.hub.state import first_state

N, H, SEEDS = 8, 8, 3
BAD = 5
"""The bad worker's rank."""
FAULTS = ("100 times too much", "3 times the opposite", "noise")
BOUNDS = (None, 1.0, tw.DropAbove(2.0))
GOOD, ALL = f"the {N - 1} good workers alone", f"{N} good workers"


class Mnist:
    """An MLP (784-64-10) on MNIST, SGD, batches of 32, 240 local steps. Accuracy in percent."""

    name, steps, better, digits = "MNIST", 240, 1, 2
    load = staticmethod(cache(load_mnist))

    def __init__(self, data: Path, is_sorted: bool, seed: int) -> None:
        self.data, self.lr = self.load(data), 0.05 if is_sorted else 0.1
        labels = self.data.train_y
        order = torch.randperm(len(labels), generator=torch.Generator().manual_seed(seed))
        self.shards = (order[labels[order].argsort(stable=True)] if is_sorted else order).chunk(N)

    def worker(self) -> tuple[nn.Module, torch.optim.Optimizer]:
        model = nn.Sequential(nn.Linear(784, 64), nn.ReLU(), nn.Linear(64, 10))
        return model, torch.optim.SGD(model.parameters(), lr=self.lr)

    def loss(self, model: Any, rank: int, draws: torch.Generator) -> torch.Tensor:
        at = self.shards[rank][torch.randint(len(self.shards[rank]), (32,), generator=draws)]
        logits = model(normal(self.data.train_x[at]))
        return nn.functional.cross_entropy(logits, self.data.train_y[at])

    def score(self, model: Any) -> float:
        right = model(normal(self.data.test_x)).argmax(1) == self.data.test_y
        return 100 * float(right.double().mean())


def normal(x: torch.Tensor) -> torch.Tensor:
    return (x - 0.1307) / 0.3081


class Gpt:
    """The GPT of recipes/gpt with 2 layers of width 64, AdamW, 160 local steps. Bits a byte."""

    name, steps, better, digits = "GPT", 160, -1, 3

    def __init__(self, data: Path, is_sorted: bool, seed: int) -> None:
        from recipes.gpt.gpt_data import load

        self.text, self.is_sorted, self.seed = load([], 64), is_sorted, seed

    def worker(self) -> tuple[nn.Module, torch.optim.Optimizer]:
        from recipes.gpt.gpt_model import GPT, Shape

        model = GPT(Shape(layers=2, width=64, context=64), self.seed)
        return model, torch.optim.AdamW(model.parameters(), lr=3e-3, fused=True)

    def loss(self, model: Any, rank: int, draws: torch.Generator) -> torch.Tensor:
        shard = (rank, N) if self.is_sorted else (0, 1)
        return model.loss(*self.text.batch(*shard, 2, 64, draws))

    def score(self, model: Any) -> float:
        return float(model.loss(*self.text.judged(256, 64))) / math.log(2)


class Cell(NamedTuple):
    """A cell of the tables. `who` is `GOOD`, `ALL`, or what the bad worker does."""

    task: Any
    is_sorted: bool
    who: str
    bound: Any


def spoil(inner: torch.optim.Optimizer, fault: str, seed: int) -> None:
    """Makes a worker change what it has learned in a round, just before that is sent."""
    params, draws = inner.param_groups[0]["params"], torch.Generator().manual_seed(seed)
    starts, steps = [], 0

    def made_of(learned: torch.Tensor) -> torch.Tensor:
        if fault != "noise":
            return learned * (100 if fault == "100 times too much" else -3)
        noise = torch.randn(learned.shape, generator=draws)
        return noise * (10 * learned.norm() / noise.norm())

    def before(*_: object) -> None:
        if steps % H == 0:
            starts[:] = [p.detach().clone() for p in params]

    def after(*_: object) -> None:
        nonlocal steps
        steps += 1
        if steps % H == 0:
            for p, start in zip(params, starts, strict=True):
                p.data.copy_(start + made_of(p.detach() - start))

    inner.register_step_pre_hook(before)
    inner.register_step_post_hook(after)


def score(data: Path, cell: Cell, seed: int, steps: int) -> float:
    """Trains the workers in lock-step; returns the model's score, or a NaN if it diverges."""
    task = cell.task(data, cell.is_sorted, seed)
    ranks = [rank for rank in range(N) if not (cell.who == GOOD and rank == BAD)]
    torch.manual_seed(seed)
    workers = [task.worker() for _ in ranks]
    if cell.who in FAULTS:
        spoil(workers[BAD][1], cell.who, seed)
    method = tw.qsparse_local_sgd(H, tw.TopK(density=0.05), tw.Gather(bound=cell.bound))
    cluster = tw.LockStep(
        [tw.LocalSGD(*w, group=tw.Seat(n, len(ranks)), **method) for n, w in enumerate(workers)]
    )
    draws = [torch.Generator().manual_seed(1000 * seed + rank) for rank in range(N)]
    for _ in range(steps):
        for (model, _), rank in zip(workers, ranks, strict=True):
            model.zero_grad()
            task.loss(model, rank, draws[rank]).backward()
        try:
            cluster.step()
        except tw.NonFiniteError:
            return math.nan
    with torch.no_grad():
        return task.score(workers[0][0])


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--data", type=Path, required=True, help="folder of MNIST's IDX files")
    parser.add_argument("--quick", action="store_true", help="one seed, 80 steps, nothing written")
    given = parser.parse_args()
    torch.set_num_threads(1)
    logging.getLogger("thinwire").setLevel(logging.ERROR)  # Each run would name its bad worker.
    found: dict[Cell, list[float]] = {}
    for cell in starmap(Cell, product((Mnist, Gpt), (False, True), (GOOD, ALL, *FAULTS), BOUNDS)):
        if cell.who != GOOD or cell.bound is None:
            seeds, steps = (1, 80) if given.quick else (SEEDS, cell.task.steps)
            found[cell] = [score(given.data, cell, seed, steps) for seed in range(seeds)]
            print(cell.task.name, *cell[1:], found[cell], flush=True)
    if not given.quick:
        for task in (Mnist, Gpt):
            command = "python -m bench.bounds --data DIR"
            stored_tables.record("faults", task.name, command, table(found, task))
        print(cost())


def cost_of_round(bound: float | None, d: int = 1_000_000, rounds: int = 12) -> float:
    """Returns the CPU seconds of a worker in a round: of all in one process, the least of some."""
    torch.set_num_threads(1)
    models = [nn.Linear(d, 1, bias=False) for _ in range(N)]
    workers = [
        tw.LocalSGD(
            model, torch.optim.SGD(model.parameters(), lr=0.1), H=1, group=tw.Seat(rank, N),
            compressor=tw.TopK(density=0.05), exchange=tw.Gather(bound=bound),
        )
        for rank, model in enumerate(models)
    ]  # fmt: skip
    cluster, took = tw.LockStep(workers), []
    for model in models:
        model.weight.grad = torch.randn(model.weight.shape)
    for _ in range(rounds):
        began = time.process_time()
        cluster.step()
        took.append(time.process_time() - began)
    return min(took) / N


def cost_of_update(bound: float | None, d: int = 1_000_000, workers: int = 16) -> float:
    """Returns the CPU seconds in which a hub's core takes an update: the least of some batches."""
    spans, C, run, seed = Spans.of(d), HubSettings().compressor.settled, 1, 0
    influence = None if bound is None else Influence(bound)
    exchange = tw.Hub()
    core = Core(
        exchange, C, spans, seed, run, first_state(exchange, torch.zeros(d)), influence=influence
    )
    numbers = [core.join(f"w{n}", 1.0, 0.0)[0].number for n in range(workers)]
    draws, took = torch.Generator().manual_seed(0), []
    for sequence in range(12):
        batch = []
        for n, number in enumerate(numbers):
            payload = C.compress(
                torch.randn(d, generator=draws), Key(seed, sequence, number), spans
            )
            frame = seal(Kind.UPDATE, Address(run, sequence, number), pack(payload, C))
            batch.append(UpdateRequest(f"w{n}", core.state.version, frame, 10.0 * sequence))
        began = time.process_time()
        answers = core.updates(batch)
        took.append(time.process_time() - began)
        assert all(isinstance(answer, UpdateResult) for answer in answers)
    return min(took) / workers


def cost() -> str:
    """Returns what a bound costs, in sentences."""
    plain, bounded = (1000 * cost_of_round(bound) for bound in (None, 1.0))
    # 5 % of a million entries: float32 values, and places of about 5 bits.
    line = 1000 * (N - 1) * 50_000 * (4 + 5 / 8) / 12.5e6
    slow, fast = (100 * (bounded - plain) / (plain + wire) for wire in (line, line / 10))
    hub, hub_bounded = (1e6 * cost_of_update(bound) for bound in (None, 1.0))
    return (
        f"A round of {N} workers, a million parameters, 5 % of them sent: {plain:.1f} ms of CPU a "
        f"worker with the plain mean, {bounded:.1f} ms with a bound. The frames take {line:.0f} "
        f"ms at 100 Mbit/s and {line / 10:.0f} ms at 1 Gbit/s, so a round takes {slow:.1f} % and "
        f"{fast:.1f} % longer. `Gather` sends no extra bytes, and `Server` adds 4 bytes per "
        "worker to its reply.\n\n"
        f"A hub's core applies an update of 1 % of a million entries in {hub:.0f} us of CPU, and "
        f"with a bound in {hub_bounded:.0f} us.\n"
    )


def table(found: dict[Cell, list[float]], task: type[Mnist | Gpt]) -> list[str]:
    """Returns the results of a task."""
    lines = ["| shards | workers | plain mean | `bound=1.0` | `DropAbove(2.0)` |"]
    for is_sorted, who in product((False, True), (GOOD, ALL, *FAULTS)):
        name = f"{N - 1} good ones, and one that sends {who}" if who in FAULTS else who
        cells = [shown(found, Cell(task, is_sorted, who, bound)) for bound in BOUNDS]
        lines.append(f"| {'sorted' if is_sorted else 'alike'} | {name} | {' | '.join(cells)} |")
    return lines


def shown(found: dict[Cell, list[float]], cell: Cell) -> str:
    if cell not in found:
        return ""
    own, alone, n = found[cell], found[cell._replace(who=GOOD, bound=None)], cell.task.digits
    if not all(map(math.isfinite, own)):
        return "diverges *"
    worse = cell.task.better * (mean(alone) - mean(own)) > 2 * stdev(alone)
    return f"{mean(own):.{n}f} +- {stdev(own):.{n}f}" + " *" * worse


if __name__ == "__main__":
    main()
