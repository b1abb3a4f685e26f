"""Time and bytes to DDP's final quality on a slow link: thinwire's default beside tuned peers.

    sudo python bench/scoreboard/run.py --data DIR

First the peers are tuned, on a line that costs nothing. Then each line is timed: run nothing beside
that. Stored runs are left out. To repeat a line, delete its rows.
DIR holds CIFAR-10, as for recipes/cifar10. Needs root on Linux, and torchft.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
from pathlib import Path

sys.path += [str(Path(__file__).parents[1] / name) for name in ("", "netlab", "suite")]
import jobs
import stored
from lab import Lab
from standings import LINES, NAME, PEERS, RACES
from suite_tasks import decode

from thinwire_cli.signals import run_program

METHODS = (*PEERS, "QPRSGD", "thinwire")
CONTEST = str(Path(__file__).with_name("contest.py"))
QUIET = {"RUST_LOG": "off", "TORCH_CPP_LOG_LEVEL": "ERROR"}


def measure(asked: argparse.Namespace) -> None:
    jobs.compile_kernels()
    with tempfile.TemporaryDirectory() as images:
        if "resnet-sgd" in asked.tasks:
            decode(asked.data, Path(images))
        for line in ("", *asked.lines):
            rate, trip = LINES.get(line, (None, None))
            for task in (t for t in asked.tasks if line in ("", *RACES[t].lines)):
                job = {"task": task, "line": line, "methods": asked.methods}
                job |= {"images": images, "out": str(asked.out.resolve())}
                with Lab(RACES[task].hosts, rate, trip=trip) as lab:
                    lab.job([CONTEST, json.dumps(job)], QUIET, torchrun=False)
    print("`python bench/pages.py` writes the page")


def main() -> int:
    p = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    p.add_argument("--data", type=Path, default=Path("cifar10"), help="see recipes/cifar10")
    p.add_argument("--tasks", nargs="*", choices=RACES, default=list(RACES))
    p.add_argument("--lines", nargs="*", choices=LINES, default=list(LINES), metavar="LINE")
    p.add_argument("--methods", nargs="+", choices=METHODS, default=METHODS, metavar="NAME")
    p.add_argument("--out", type=Path, default=stored.FOLDER, help="the folder of the results")
    asked = p.parse_args()
    return run_program(NAME, lambda: measure(asked), "the same command continues")


if __name__ == "__main__":
    sys.exit(main())
