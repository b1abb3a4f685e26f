"""One GPT on the same data by every method, with AdamW and with Muon: whole runs, three seeds.

    sudo python -m bench.peers.run losses    # tunes the peers, and runs all seeds
    sudo python -m bench.peers.run times     # run nothing beside this

Stored runs are left out. Needs root on Linux, and torchft.
"""

from __future__ import annotations

import argparse
import math
import os
import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import torch.distributed as dist

from bench import stored
from bench.netlab import jobs
from bench.netlab.lab import Lab
from bench.peers.contest import train
from bench.peers.contestants import Setting
from bench.peers.peers_page import (
    ALONE,
    DILOCO,
    NAME,
    OUTER,
    RATE,
    SEEDS,
    SHAPE,
    STEPS,
    STREAMING,
    TRIP,
    WINDOWS,
)
from bench.suite.suite_tasks import GPT, Shape, Task, code, language
from bench.tuning import climb
from thinwire.cli.signals import run_program
from thinwire.kernels import cpu

COMMAND = "python -m bench.peers.run"
RATES = tuple(0.0005 * 2**n for n in range(8))
FIRST_RATES = {"AdamW": 0.002, "Muon": 0.008}
H = 16
POWER_SGD_RANK = 8
QUIET = {"RUST_LOG": "off", "TORCH_CPP_LOG_LEVEL": "ERROR"}


def score_of(row: stored.Row) -> float:
    """Returns a score that is higher for a better run, and lowest for one that diverged."""
    return -math.inf if math.isnan(row["loss"]) else -row["loss"]


def task_with(optimizer: str) -> Task:
    task = language(code, 0.0, STEPS, muon=optimizer == "Muon", windows=WINDOWS, scored=512)
    return replace(task, model=lambda seed: GPT(Shape(**SHAPE), seed))


@dataclass(frozen=True)
class Runs:
    """The runs with one inner optimizer. Both ranks read each result from the same file."""

    optimizer: str
    out: Path

    def tuned(self) -> list[Setting]:
        """Returns each peer's best setting on the first seed, DDP's first."""
        ddp = self._best(Setting("DDP", FIRST_RATES[self.optimizer]), "lr", RATES)
        outer_steps = range(len(OUTER))
        diloco = self._best(Setting(DILOCO, ddp.lr, H, 1), "outer", outer_steps)
        diloco = self._best(diloco, "lr", RATES)
        chosen = [ddp, diloco, self._best(diloco._replace(method=STREAMING), "outer", outer_steps)]
        if self.optimizer == "AdamW":
            chosen.append(Setting("PowerSGD", ddp.lr, POWER_SGD_RANK))
        return chosen

    def losses(self) -> None:
        """Tunes the peers, and runs all seeds; no link changes their loss."""
        for setting in self.tuned():
            for seed in SEEDS:
                self._run("loss", setting, seed)

    def times(self) -> None:
        """Times each peer once, and thinwire with each seed, since its rounds follow the link."""
        self.losses()  # The page needs them. Those that are stored cost nothing.
        chosen = self.tuned()
        ours = chosen[0]._replace(method="thinwire")
        # A process loads its kernels once, which is start-up, as imports are.
        cpu.warm()
        train(replace(task_with(self.optimizer), steps=16), ours, timed_from=1)
        for seed in SEEDS:
            self._run("time", ours, seed)
        for setting in (ours._replace(method=ALONE), *chosen):
            self._run("time", setting, SEEDS[0])

    def _best(self, setting: Setting, name: str, values: Sequence[float]) -> Setting:
        def score(value: float) -> float:
            return score_of(self._run("loss", setting._replace(**{name: value}), SEEDS[0]))

        return setting._replace(**{name: climb(values, getattr(setting, name), score)})

    def _rows(self, **wanted: object) -> list[stored.Row]:
        return stored.find(stored.reusable(NAME, self.out), optimizer=self.optimizer, **wanted)

    def _run(self, kind: str, setting: Setting, seed: int) -> stored.Row:
        key = {"kind": kind, **setting._asdict(), "seed": seed}
        # Seconds compare only on one machine.
        here = {"machine": stored.origin()["machine"]} if kind == "time" else {}
        if not self._rows(**key, **here):
            found = train(task_with(self.optimizer), setting, seed=seed)
            if dist.get_rank() == 0:
                kept = found if kind == "time" else {"loss": found["loss"]}
                row = {"optimizer": self.optimizer, **key}
                # The page has one time for each method, so this replaces that of other settings.
                names = ("optimizer", "kind", "method", "seed") if kind == "time" else row
                stored.store(NAME, COMMAND, {n: row[n] for n in names}, row | kept, self.out)
            dist.barrier()
        return self._rows(**key)[0]


def be_a_rank(part: str, out: Path) -> None:
    dist.init_process_group("gloo")
    stored.origin()
    for optimizer in FIRST_RATES:
        runs = Runs(optimizer, out)
        if part == "losses":
            runs.losses()
        else:
            runs.times()
    dist.barrier()
    os._exit(0)  # torchft leaves threads that would keep the interpreter alive.


def start_ranks(part: str) -> None:
    jobs.compile_kernels()
    with Lab(2, RATE, trip=TRIP) if part == "times" else Lab(2, None) as lab:
        lab.job(["-m", __spec__.name, *sys.argv[1:]], QUIET, torchrun=False)
    print("`python -m bench.pages` writes the page")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("part", choices=("losses", "times"))
    parser.add_argument("--out", type=Path, default=stored.FOLDER, help="the folder of the results")
    asked = parser.parse_args()
    if "RANK" in os.environ:
        be_a_rank(asked.part, asked.out)
    return run_program(NAME, lambda: start_ranks(asked.part), "the same command continues")


if __name__ == "__main__":
    sys.exit(main())
