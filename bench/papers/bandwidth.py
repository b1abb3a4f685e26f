"""Time to a target over a range of bandwidths: the papers' methods beside DDP, in whole runs.

    sudo python -m bench.papers.bandwidth --data DIR      # seven minutes; run nothing beside it

Each method has the learning rate and the steps of its untimed run in `bench.papers.scaling`.
Stored bandwidths are left out. Needs root on Linux.
"""

from __future__ import annotations

import argparse
import gc
import math
import os
import sys
import tempfile
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel

import thinwire as tw
from bench import stored
from bench.netlab.lab import Lab
from bench.papers import scaling, task
from bench.papers.settings import COMPARED, DDP, MBITS, NAME, SEEDS, TRIP, USUAL_WORKERS, Point
from thinwire.cli.research.train.mnist import Digits, load_mnist
from thinwire.cli.signals import run_program
from thinwire.errors import ConfigError

COMMAND = "python -m bench.papers.bandwidth --data DIR"
SEED = SEEDS[0]
Trace = dict[int, tuple[float, Tensor]]
"""A rank's seconds so far and its weights, by step."""


def planned() -> list[tuple[task.Run, float, int]]:
    """Returns each run with its learning rate and its steps."""
    plans = []
    for method, H in COMPARED:
        rows = stored.find(stored.rows_of(NAME), kind="bits", method=method, H=H)
        if not rows:
            raise ConfigError(f"{method} has no learning rate yet; run `{scaling.COMMAND}` first")
        run = task.Run(*(rows[0][name] for name in task.Run._fields))
        plans.append((run, rows[0]["lr"], Point(*rows[0]["curve"][-1]).step))
    return plans


def timed(data: Digits, run: task.Run, lr: float, steps: int) -> Trace:
    """Trains as one rank. Its weights are scored later, so that scoring takes none of the time."""
    model = task.new_model(SEED)
    optimizer = torch.optim.SGD(model.parameters(), lr)
    if run.method == DDP:
        model = DistributedDataParallel(model, init_sync=False)
    else:
        optimizer = tw.LocalSGD(model, optimizer, seed=SEED, **task.PRESETS[run.method](run.H))
    loader = task.batches(data, run, dist.get_rank(), SEED)
    trace = {0: (0.0, task.weights_of(model))}
    dist.barrier()
    began = time.monotonic()
    for step in range(1, steps + 1):
        x, y = next(loader)
        optimizer.zero_grad()
        cross_entropy(model(x), y).backward()
        optimizer.step()
        if run.is_scored(step):
            trace[step] = (time.monotonic() - began, task.weights_of(model))
    if run.method != DDP:
        optimizer.finish()
    return trace


def be_a_rank(data: Digits, folder: Path) -> None:
    dist.init_process_group("gloo")
    traces = []
    for run, lr, steps in planned():
        # A process loads a method's kernels once, which is start-up, as imports are.
        timed(data, run, lr, run.H)
        gc.freeze()  # Each new optimizer searches all objects.
        traces.append(timed(data, run, lr, steps))
    torch.save(traces, folder / f"{dist.get_rank()}.pt")
    dist.barrier()
    dist.destroy_process_group()


def curve_of(traces: list[Trace], data: Digits) -> list[Point]:
    """Returns a run's scores, each with the seconds at which the last rank had got there."""
    scorer = task.new_model(SEED)
    curve = []
    for step in traces[0]:
        seconds, weights = zip(*(trace[step] for trace in traces), strict=True)
        loss = task.loss_of_mean(scorer, list(weights), data)
        curve.append(Point(step, loss, round(max(seconds), 3)))
    return curve


def measure_all(asked: argparse.Namespace) -> None:
    plans = planned()
    data = load_mnist(asked.data)
    stored.origin()
    for mbit in asked.mbits:
        key = {"kind": "time", "mbit": mbit}
        if len(stored.find(stored.reusable(NAME, asked.out), **key)) == len(plans):
            continue
        with (
            tempfile.TemporaryDirectory() as folder,
            Lab(USUAL_WORKERS, 1e6 * mbit, trip=TRIP) as lab,
        ):
            lab.job(["-m", __spec__.name, *sys.argv[1:]], {"TRACES": folder}, torchrun=False)
            ranks = [torch.load(Path(folder, f"{rank}.pt")) for rank in range(USUAL_WORKERS)]
        for (run, lr, _), *traces in zip(plans, *ranks, strict=True):
            found = {"lr": lr, "curve": curve_of(traces, data)}
            stored.store(NAME, COMMAND, key | run._asdict(), found, asked.out)
    print("`python -m bench.pages` writes the page and its pictures")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--data", type=Path, required=True, help="the folder of MNIST's IDX files")
    parser.add_argument("--mbits", type=float, nargs="+", default=MBITS, help="of each host's link")
    parser.add_argument("--out", type=Path, default=stored.FOLDER, help="the folder of the results")
    asked = parser.parse_args()
    if not all(0 < mbit < math.inf for mbit in asked.mbits):
        parser.error(f"--mbits takes rates above 0, not {asked.mbits}")
    if "TRACES" in os.environ:
        be_a_rank(load_mnist(asked.data), Path(os.environ["TRACES"]))
        return 0
    return run_program(NAME, lambda: measure_all(asked), "the same command continues")


if __name__ == "__main__":
    sys.exit(main())
