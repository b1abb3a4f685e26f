"""The guide's LoRA run with default settings on two links, beside one machine, step by step.

    sudo python -m bench.headline.synchronous --seeds 0 1 2

Run nothing beside this. Needs root on Linux.
"""

from __future__ import annotations

import argparse
import sys

from bench import stored
from bench.headline.headline_page import ALONE, THINWIRE
from bench.headline.run import measure, script_of
from bench.headline.synchronous_page import LINKS, NAME
from bench.netlab import jobs
from thinwire_cli.signals import run_program

COMMAND = "python -m bench.headline.synchronous"


def measure_all(seeds: list[int]) -> None:
    jobs.compile_kernels()
    stored.origin()
    for seed in seeds:
        script = [*script_of(argparse.Namespace(job="lora", samples=None), seed), "--each-step"]
        for link, (rate, trip) in LINKS.items():
            found = measure(THINWIRE, script, None, "split", rate, trip)
            stored.store(NAME, COMMAND, {"method": link, "seed": seed}, found)
        found = measure(ALONE, script, None, "split")
        stored.store(NAME, COMMAND, {"method": ALONE, "seed": seed}, found)
    print("`python -m bench.pages` writes the page, and its picture")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seeds", type=int, nargs="+", default=[0])
    seeds = parser.parse_args().seeds
    return run_program(NAME, lambda: measure_all(seeds), "start it again")


if __name__ == "__main__":
    sys.exit(main())
