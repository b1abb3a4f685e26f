"""What the ranks of the scoreboard run: the search for each method's settings, and timed runs.

All ranks take the same path, since each reads a run's result from the file that rank 0 wrote.
"""

from __future__ import annotations

import contextlib
import gc
import json
import os
import sys
import time
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

sys.path += [str(Path(__file__).parents[1] / name) for name in ("", "netlab", "suite", "papers")]
import stored
from contestants import METHODS, Setting
from lab import own_counters
from standings import (
    ALONE,
    COMMAND,
    DILOCO,
    NAME,
    OUTER,
    PEERS,
    entries,
    quality,
    steps_to,
)
from suite_tasks import Task, tasks
from tuning import climb

from thinwire.kernels import cpu

RATES = {
    "resnet-sgd": tuple(0.025 * 2**n for n in range(7)),
}
LOCAL = "post-local SGD"
SIZES = {
    "resnet-sgd": {"PowerSGD": (8,), LOCAL: (16, 64), DILOCO: (16, 64), "QPRSGD": (5,)},
}
"""The values of H, or the ranks, that each method tries."""
AS_DDP = {("resnet-sgd", "PowerSGD"), ("resnet-sgd", "QPRSGD")}
"""These keep DDP's learning rate: their runs are costly, and follow DDP's closely."""
UNTUNED = ("DDP", "DDP, fp16 hook", "thinwire")
"""These run with DDP's learning rate, and no further setting."""
STRIDE, LONGEST = 1.5, 6
"""The next run of a setting is so many times as long or as short; up to so many times DDP's."""
PROBE = 3.0
"""The least seconds of a probe."""
DOUBT = 1.3
"""So short a probe can overstate a run's time by this factor, on a shared machine."""
WARM = 2
"""Steps of a probe that are not timed: DDP builds its buckets in them, and PowerSGD starts."""


def check_replicas(model: torch.nn.Module, setting: Setting) -> None:
    """Fails if a peer has left different models, since it would then be set up wrongly."""
    own = torch.cat([p.detach().flatten() for p in model.parameters()])
    dist.broadcast(first := own.clone(), 0)
    torch.testing.assert_close(own, first, equal_nan=True, msg=f"the replicas of {setting} differ")


def train(task: Task, setting: Setting, timed_from: int = 0, seed: int = 0) -> stored.Row:
    """Returns the scores of rank 0's saved model, the seconds, and the busiest link's bytes."""
    rank, N, draws = dist.get_rank(), dist.get_world_size(), torch.Generator().manual_seed(seed)
    parts = 1 if setting.method == ALONE else N
    is_idle = setting.method == ALONE and rank > 0
    # torchft cannot flatten weights that are channels-last.
    raw = task.model(seed).to(memory_format=torch.contiguous_format)
    inner = task.optimizer(raw)
    for group in inner.param_groups:
        group["lr"] = setting.lr
    schedule = torch.optim.lr_scheduler.LambdaLR(inner, task.rate)
    method = contextlib.contextmanager(METHODS[setting.method])
    with method(raw, inner, setting) as (model, optimizer):
        for step in range(task.steps):
            if step == timed_from:
                dist.barrier()
                began, before = time.monotonic(), own_counters()
            if is_idle:
                continue
            x, y = (each.chunk(parts)[rank] for each in task.batch(draws))
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(model(x).flatten(0, -2), y.flatten()).backward()
            if task.clip is not None:
                torch.nn.utils.clip_grad_norm_(raw.parameters(), task.clip, foreach=True)
            optimizer.step()
            schedule.step()
        (saved := task.model(0)).load_state_dict(raw.state_dict())
        link = max(now - then for then, now in zip(before, own_counters(), strict=True))
        most = torch.tensor([time.monotonic() - began, link], dtype=torch.float64)
        dist.all_reduce(most, dist.ReduceOp.MAX)
        if setting.method in PEERS and not timed_from:
            check_replicas(raw, setting)
    del model, optimizer
    gc.collect()
    scores = task.score(saved) if rank == 0 and not timed_from else {}
    found = {name: round(value, 4) for name, value in scores.items()}
    return {**found, "seconds": round(float(most[0]), 2), "bytes": int(most[1])}


@dataclass(frozen=True)
class Contest:
    """The runs of one task on one line; "" is a line whose times do not count."""

    name: str
    task: Task
    line: str
    out: Path

    def rows(self, **wanted: Any) -> list[stored.Row]:
        return stored.find(stored.rows_of(NAME, self.out), task=self.name, **wanted)

    def store(self, key: stored.Row, found: stored.Row) -> None:
        dist.barrier()  # All have read the file as it was.
        if dist.get_rank() == 0:
            stored.store(NAME, COMMAND, {"task": self.name, **key}, found, self.out)
        dist.barrier()

    def run(self, setting: Setting, steps: float) -> stored.Row:
        """Returns the row of a whole run of about so many steps; runs it unless it is stored."""
        steps = setting.H * max(1, round(steps / setting.H))
        key = {"kind": "run", "line": self.line, **setting._asdict(), "steps": steps}
        if not self.rows(**key):
            found = train(replace(self.task, steps=steps), setting)
            timed = ("seconds", "bytes") if not self.line else ()
            self.store(key, {name: v for name, v in found.items() if name not in timed})
        return self.rows(**key)[0]

    def probe(self, setting: Setting) -> None:
        """Stores the seconds and the bytes of some whole rounds."""
        key = {"kind": "probe", "line": self.line, **setting._asdict()}
        steps = max(8, setting.H)
        while not self.rows(**key):
            found = train(replace(self.task, steps=WARM + steps), setting, WARM)
            if found["seconds"] >= PROBE:
                self.store(key, {"steps": steps, **found})
            steps *= min(16, int(1.3 * PROBE / found["seconds"]) + 1)

    def bracket(self, setting: Setting) -> None:
        """Runs a setting ever longer or shorter, until two runs end either side of DDP's."""
        target, steps = self.rows(kind="tuned", method="DDP")[0]["quality"], self.task.steps
        runs = [self.run(setting, steps)]
        stride = 1 / STRIDE if quality(runs[0]) >= target else STRIDE
        while (
            steps_to(runs, target) is None and steps / LONGEST < runs[-1]["steps"] < steps * LONGEST
        ):
            # A setting that is still further behind than its last stride gained takes two.
            far = len(runs) > 1 and 2 * quality(runs[-1]) - quality(runs[-2]) < target
            longer = runs[-1]["steps"] * stride ** (1 + (far and stride > 1))
            runs.append(self.run(setting, min(longer, steps * LONGEST + setting.H)))

    def tune(self, method: str) -> None:
        """Stores a method's best settings for each of its sizes."""
        rates, steps = RATES[self.name], self.task.steps
        if method == "DDP":
            first = self.task.optimizer(self.task.model(0)).defaults["lr"]
            lr = climb(rates, first, lambda lr: quality(self.run(Setting(method, lr), steps)))
            reached = quality(self.run(Setting(method, lr), steps))
            self.store({"kind": "tuned", "method": method}, {"lr": lr, "quality": reached})
            return
        sizes, has_outer = SIZES[self.name][method], method == DILOCO

        def best(setting: Setting, name: str, values: tuple[float, ...]) -> Setting:
            def score(value: float) -> float:
                tried = setting._replace(**{name: value})
                return quality(self.run(tried, steps))

            return setting._replace(**{name: climb(values, getattr(setting, name), score)})

        lr = self.rows(kind="tuned", method="DDP")[0]["lr"]
        middle = Setting(method, lr, sizes[(len(sizes) - 1) // 2], int(has_outer))
        middle = middle if (self.name, method) in AS_DDP else best(middle, "lr", rates)
        for size in sizes:
            setting = middle._replace(size=size)
            setting = best(setting, "outer", tuple(range(len(OUTER)))) if has_outer else setting
            self.bracket(setting)
            key = {"kind": "tuned", "method": method, "size": size}
            self.store(key, {"lr": setting.lr, "outer": setting.outer})

    def race(self, method: str) -> None:
        """Times thinwire's whole runs, or probes each tuned setting of a peer."""
        lr = self.rows(kind="tuned", method="DDP")[0]["lr"]
        tuned = [
            Setting(method, row["lr"], row["size"], row["outer"])
            for row in self.rows(kind="tuned", method=method)
            if method != "DDP"
        ]
        if method in UNTUNED:
            tuned.append(Setting(method, lr))
        for setting in tuned:
            if method in ("thinwire", "QPRSGD"):
                # A process loads its kernels once, which is start-up, as imports are.
                cpu.warm()
                train(replace(self.task, steps=32), setting, 1)
            self.bracket(setting) if method == "thinwire" else self.probe(setting)

    def confirm(self) -> None:
        """Runs peers whole, until none that is only extrapolated could be the fastest."""
        while True:
            peers = [e for e in entries(self.rows(), self.line) if e.is_peer and e.seconds]
            best = min(peers, key=lambda e: e.seconds / (DOUBT if e.how == "extrapolated" else 1))
            if best.how != "extrapolated":
                return
            self.run(Setting(*best.setting), best.steps)


def main() -> None:
    asked = json.loads(sys.argv[1])
    dist.init_process_group("gloo")
    stored.origin()
    task = tasks(Path(asked["images"]))[asked["task"]]
    task.batch(torch.Generator())  # Reads the data.
    contest = Contest(asked["task"], task, asked["line"], Path(asked["out"]))
    for method in asked["methods"]:
        if contest.line:
            contest.race(method)
        elif method == "DDP" or method in SIZES[contest.name]:
            contest.tune(method)
    if contest.line:
        contest.confirm()
    dist.barrier()
    os._exit(0)  # torchft leaves threads that would keep the interpreter alive.


if __name__ == "__main__":
    main()
