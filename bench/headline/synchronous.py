"""Two fine-tunings with default settings, beside one machine and DDP.

    sudo python -m bench.headline.synchronous lora --seeds 0 1 2
    sudo python -m bench.headline.synchronous banking --data BANKING77

BANKING77 holds that dataset's train.csv and test.csv. Stored runs are left out.
Run nothing beside this. Needs root on Linux.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from bench import stored
from bench.headline.headline_page import ALONE, DDP, THINWIRE
from bench.headline.run import measure, script_of
from bench.headline.synchronous_page import (
    FAST_DDP,
    FAST_LINK,
    HALVES,
    LINKS,
    METHODS,
    NAME,
    SLOW_LINK,
    SLOW_RATE,
    WIFI,
    WIFI_LOCAL,
    WIFI_RATE,
)
from bench.netlab import jobs
from thinwire.cli.signals import run_program

FOR_DDP = {"lora": ["--accumulation=1", "--ddp"], "banking": ["--batch=16"]}
"""The arguments with which two ranks together take one machine's step."""
HALF_OF_LORA = ["--accumulation=1", "--samples=96"]
JOB_ARGUMENTS = {"lora": ["--each-step"], "banking": [], "banking_wifi": []}
LOCAL_STEPS = ("--sync", "updates")


def measure_one(method: str, script: list[str], job: str) -> stored.Row:
    if method == ALONE:
        return measure(ALONE, script, None, "split")
    if method == HALVES:
        return measure(HALVES, [*script, *HALF_OF_LORA], None, "split")
    if method == FAST_DDP:
        return measure(DDP, [*script, *FOR_DDP[job]], None, "split", *LINKS[FAST_LINK])
    if method == SLOW_LINK:
        return measure(THINWIRE, script, None, "split", SLOW_RATE, 0.0, LOCAL_STEPS)
    if method in (WIFI, WIFI_LOCAL):
        options = LOCAL_STEPS if method == WIFI_LOCAL else ()
        return measure(THINWIRE, script, None, "split", WIFI_RATE, 0.0, options)
    return measure(THINWIRE, script, None, "split", *LINKS[method])


def measure_all(asked: argparse.Namespace) -> None:
    jobs.compile_kernels()
    stored.origin()
    job = asked.job
    command = f"python -m bench.headline.synchronous {job}"
    script_options = argparse.Namespace(
        job=job.removesuffix("_wifi"), samples=None, data=asked.data
    )
    for seed in asked.seeds:
        script = [*script_of(script_options, seed), *JOB_ARGUMENTS[job]]
        for method in METHODS[job]:
            key = {"job": job, "method": method, "seed": seed}
            if not stored.find(stored.reusable(NAME), **key):
                stored.store(NAME, command, key, measure_one(method, script, job))
    print("`python -m bench.pages` writes the page, and its picture")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("job", choices=METHODS, nargs="?", default="lora")
    parser.add_argument("--data", type=Path, help="the folder of Banking77")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0])
    asked = parser.parse_args()
    if asked.job != "lora" and asked.data is None:
        parser.error(f"{asked.job} needs --data DIR")
    return run_program(NAME, lambda: measure_all(asked), "the same command continues")


if __name__ == "__main__":
    sys.exit(main())
