"""Which GPU jobs gain on two and four machines, at 1 and 10 Gbit/s? A small model plays each.

    sudo python -m bench.lan.gpu_jobs --jobs yolo bert --seeds 0 1 2

Stored runs are left out. Run nothing beside this. Needs root on Linux.
"""

from __future__ import annotations

import argparse
import sys
from itertools import product
from pathlib import Path

import torch

from bench import stored
from bench.lan import paced_script
from bench.lan.gpu_jobs_page import CORES, FIXED, GIGABITS, JOBS, MACHINES, NAME, Job
from bench.lan.run import Scaled, measure
from bench.netlab import jobs
from thinwire.cli.signals import run_program

DDP_SECONDS = 4.0
MIN_DDP_STEPS = 4
"""DDP is steady from its third step on, so its runs take about that long, and so many steps."""


def scaled(job: Job, gigabits: int, machines: int, way: str) -> Scaled:
    pace = job.pace * machines / CORES
    rate = 1e9 * gigabits * paced_script.PARAMETERS / job.parameters / pace
    scale = pace * job.parameters / paced_script.PARAMETERS
    seconds = job.seconds * pace
    step = paced_script.Step(seconds, job.tensors, job.passes, FIXED, job.has_trainer, scale)
    seconds_of_ddp = max(step.seconds, 32 * paced_script.PARAMETERS / rate)
    steps_of_ddp = max(MIN_DDP_STEPS, round(DDP_SECONDS / seconds_of_ddp))
    return Scaled(step, steps_of_ddp if way == "ddp" else job.steps, rate)


def measure_all(asked: argparse.Namespace) -> None:
    torch.set_num_threads(1)
    jobs.compile_kernels()
    stored.origin()
    cells = product(asked.seeds, asked.jobs, GIGABITS, MACHINES, ("ddp", "default"))
    for seed, job, gigabits, N, way in cells:
        key = {"job": job, "gigabits": gigabits, "machines": N, "way": way, "seed": seed}
        if not stored.find(stored.reusable(NAME, asked.out), **key):
            found = measure(way, N, seed, scaled(JOBS[job], gigabits, N, way))
            stored.store(NAME, "python -m bench.lan.gpu_jobs", key, found, asked.out)
    print("`python -m bench.pages` writes the page")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--jobs", nargs="+", choices=JOBS, default=[*JOBS])
    parser.add_argument("--seeds", type=int, nargs="+", default=[0])
    parser.add_argument("--out", type=Path, default=stored.FOLDER, help="the folder of the results")
    asked = parser.parse_args()
    return run_program(NAME, lambda: measure_all(asked), "the same command continues")


if __name__ == "__main__":
    sys.exit(main())
