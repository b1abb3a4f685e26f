"""Measures every figure of the README, and prints each one beside the stored figure.

    sudo python -m bench.scoreboard --data BANKING77              # all jobs, in about an hour
    sudo python -m bench.scoreboard lora demo --seeds 0 1 2       # medians of interleaved runs

BANKING77 holds that dataset's train.csv and test.csv. The jobs named gpu-* are skipped without a
GPU, and read the folder that --gpu-data names; see gpu/README.md.

The new figures replace the stored ones of their jobs, unless --keep is given. Run nothing beside
this. Needs root on Linux.
"""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Sequence
from pathlib import Path

import torch

from bench import pages, stored
from bench.netlab.jobs import compile_kernels
from bench.scoreboard import gpu_rows, page
from bench.scoreboard.host import on_quiet_host
from bench.scoreboard.jobs import JOBS, GpuJob, RealJob
from bench.scoreboard.measure import measure
from thinwire.cli.signals import run_program

COMMAND = "python -m bench.scoreboard"


def _measure_on_gpu(name: str, seeds: Sequence[int], data: Path, keeps: bool) -> list[stored.Row]:
    if not torch.cuda.is_available():
        print(f"{name} is skipped, since this machine has no GPU")
        return []
    with on_quiet_host(name):
        rows = [row for seed in seeds for row in gpu_rows.measure(name, seed, data)]
    if not keeps:
        gpu_rows.store(rows)
    return rows


def measure_all(
    names: Sequence[str], seeds: Sequence[int], data: Path, gpu_data: Path, keeps: bool
) -> None:
    torch.set_num_threads(1)
    compile_kernels()
    stored.origin()
    earlier = stored.rows_of(page.NAME)
    rows: list[stored.Row] = []
    try:
        for name in names:
            if isinstance(JOBS[name], GpuJob):
                rows += _measure_on_gpu(name, seeds, gpu_data, keeps)
                continue
            with on_quiet_host(name):
                job_rows = [
                    {"job": name, "method": method, "seed": seed, **figures}
                    for seed in seeds
                    for method, figures in measure(JOBS[name], seed, data)
                ]
            rows += job_rows
            if not keeps:
                stored.replace(page.NAME, COMMAND, {"job": name}, job_rows)
    finally:
        print(page.comparison(rows, earlier))
        if rows and not keeps:
            pages.main()


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("jobs", nargs="*", metavar="JOB", help=f"some of {', '.join(JOBS)}")
    parser.add_argument("--data", type=Path, default=Path("data/text/banking77"))
    parser.add_argument("--gpu-data", type=Path, default=Path("data"))
    parser.add_argument("--seeds", type=int, nargs="+", default=[0])
    parser.add_argument("--keep", action="store_true", help="only compare, and store nothing")
    asked = parser.parse_args()
    names = asked.jobs or [*JOBS]
    if unknown := sorted({*names} - JOBS.keys()):
        parser.error(f"no such job: {', '.join(unknown)}. Choose from {', '.join(JOBS)}")
    scripts = {job.script for job in map(JOBS.get, names) if isinstance(job, RealJob)}
    if "banking" in scripts and not (asked.data / "train.csv").is_file():
        parser.error(f"{asked.data} has no train.csv; give the folder of Banking77 with --data")
    if os.geteuid() != 0:
        parser.error("the machines are network namespaces, which need root; run this with sudo")
    return run_program(
        page.NAME,
        lambda: measure_all(names, asked.seeds, asked.data, asked.gpu_data, asked.keep),
        "the jobs that have ended are listed above",
    )


if __name__ == "__main__":
    sys.exit(main())
