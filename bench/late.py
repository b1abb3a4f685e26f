"""What it costs in accuracy to take rounds up late: an MLP on MNIST, four workers, three methods.

784-128-10, ReLU, batches of 32, H = 16. A round is taken up at once, after 1/4 or all of the next H
steps, or after 1/4 in fragments; shards are alike, or sorted by label: then each worker knows two
or three digits. Each method has the step size that is best at seed 0 where rounds are taken up at
once, of 0.1, 0.05, 0.03 and 0.015. Accuracy is of the shared model after the last round.

    python bench/late.py --data DIR
    python bench/late.py --data DIR --quick
"""

from __future__ import annotations

import argparse
import time
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from datetime import datetime, timezone
from functools import cache
from multiprocessing import get_context
from pathlib import Path
from statistics import mean, stdev
from typing import Any

import torch
from published import publish
from torch import nn

import thinwire as tw
from thinwire.runs import ran_on
from thinwire.runs.machine import cores
from thinwire_cli.train.mnist import Digits, load_mnist

N, H, BATCH, STEPS = 4, 16, 32, 960
SEEDS = 3
LATE = ((0, 1), (4, 1), (16, 1), (4, 4))
"""Steps late, and fragments."""


@dataclass(frozen=True)
class Method:
    """What workers do, but for how late.

    Args:
        lr: of the inner optimizer, whose momentum is 0.9: where shards are alike, and sorted.
        given: to `LocalSGD`.
    """

    lr: tuple[float, float]
    given: dict[str, Any]


METHODS = {
    "SignTopK 3 %": Method(
        (0.03, 0.05), {"compressor": tw.TopK(density=0.03) >> tw.Sign(), "exchange": tw.Gather()}
    ),
    "TopK 1 %, 4 bits": Method(
        (0.03, 0.015),
        {"compressor": tw.TopK(density=0.01) >> tw.QSGD(bits=4), "exchange": tw.Gather()},
    ),
    "DiLoCo": Method(
        (0.015, 0.015), {"exchange": tw.Gather(tw.NoFeedback()), "outer": tw.Nesterov(0.7, 0.9)}
    ),
}


@dataclass(frozen=True)
class Task:
    """One run."""

    data: Path
    method: str
    by_label: bool
    late: int
    fragments: int
    seed: int
    steps: int


def accuracy(task: Task) -> float:
    """Trains the workers in lock-step and returns the right percentage of the test images."""
    torch.set_num_threads(1)
    data, method, by_label, seed = digits(task.data), METHODS[task.method], task.by_label, task.seed
    torch.manual_seed(seed)
    models = [nn.Sequential(nn.Linear(784, 128), nn.ReLU(), nn.Linear(128, 10)) for _ in range(N)]
    workers = [
        tw.LocalSGD(
            m, torch.optim.SGD(m.parameters(), lr=method.lr[by_label], momentum=0.9), H=H,
            seed=seed, group=tw.Seat(rank, N), late=task.late, fragments=task.fragments,
            **method.given,
        )
        for rank, m in enumerate(models)
    ]  # fmt: skip
    cluster = tw.LockStep(workers)
    batches = zip(*(batches_of(data, rank, by_label, seed) for rank in range(N)), strict=True)
    for _, each in zip(range(task.steps), batches, strict=False):
        for model, (x, y) in zip(models, each, strict=True):
            model.zero_grad()
            nn.functional.cross_entropy(model(x), y).backward()
        cluster.step()
    cluster.sync()
    with torch.no_grad():
        right = models[0](normal(data.test_x)).argmax(1) == data.test_y
    return 100 * float(right.double().mean())


digits = cache(load_mnist)


def batches_of(
    data: Digits, rank: int, by_label: bool, seed: int
) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
    """Yields a worker's batches without end."""
    order = torch.randperm(len(data.train_y), generator=torch.Generator().manual_seed(seed))
    if by_label:
        order = order[data.train_y[order].argsort(stable=True)]
    shard = order[rank * len(order) // N : (rank + 1) * len(order) // N]
    draws = torch.Generator().manual_seed(1000 * seed + rank)
    while True:
        pick = shard[torch.randint(len(shard), (BATCH,), generator=draws)]
        yield normal(data.train_x[pick]), data.train_y[pick]


def normal(x: torch.Tensor) -> torch.Tensor:
    return (x - 0.1307) / 0.3081


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--data", type=Path, required=True, help="folder of MNIST's IDX files")
    parser.add_argument("--quick", action="store_true", help="one seed, 64 steps, nothing written")
    parser.add_argument("--out", type=Path, default=Path("runs/late.md"))
    given = parser.parse_args()
    began = time.monotonic()
    seeds, steps = (1, 64) if given.quick else (SEEDS, STEPS)
    tasks = [
        Task(given.data, name, by_label, *overlap, seed, steps)
        for name in METHODS
        for by_label in (False, True)
        for overlap in LATE
        for seed in range(seeds)
    ]
    found: dict[tuple[str, bool, int, int], list[float]] = defaultdict(list)
    with ProcessPoolExecutor(cores(), get_context("spawn")) as pool:
        for task, right in zip(tasks, pool.map(accuracy, tasks), strict=True):
            found[task.method, task.by_label, task.late, task.fragments].append(right)
            print(f"{right:.2f}", task, flush=True)
    if not given.quick:
        publish(written(found, time.monotonic() - began), given.out)


def written(found: dict[tuple[str, bool, int, int], list[float]], seconds: float) -> str:
    """Returns the results as a page."""
    today = datetime.now(timezone.utc).date()
    lines = [
        "# Rounds that are applied late\n",
        f"{today}, `python bench/late.py --data DIR`, {ran_on()}, {seconds / 60:.0f} minutes.\n",
        f"An MLP (784-128-10) on MNIST, {N} workers, batches of {BATCH}, H = {H}, {STEPS} local "
        f"steps. Accuracy of the shared model in percent: mean and standard deviation of {SEEDS} "
        "seeds.\n",
    ]
    for by_label, title in ((False, "Shards that are alike"), (True, "Shards sorted by label")):
        lines += [f"## {title}\n", f"| applied | {' | '.join(METHODS)} |"]
        lines.append("|---" * (len(METHODS) + 1) + "|")
        for late, fragments in LATE:
            when = "at once" if not late else f"{late} steps late"
            when += "" if fragments == 1 else f", {fragments} fragments"
            each = (found[name, by_label, late, fragments] for name in METHODS)
            cells = (f"{mean(values):.2f} +- {stdev(values):.2f}" for values in each)
            lines.append(f"| {when} | {' | '.join(cells)} |")
        lines.append("")
    return "\n".join(lines)


if __name__ == "__main__":
    main()
