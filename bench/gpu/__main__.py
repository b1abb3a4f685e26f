"""Tests and times thinwire on a GPU: here, or on a machine that has no network.

python -m bench.gpu run jobs cases --limit 600     # some parts, on this machine
python -m bench.gpu pack --installed freeze.txt    # an archive for another machine
python -m bench.gpu store gpu-results.json         # enters its times into the scoreboard
"""

from __future__ import annotations

import argparse
import json
import math
import sys
from collections import Counter
from pathlib import Path

from bench import stored
from bench.gpu import pack
from bench.gpu.scheduler import Outcome, Scheduler
from bench.gpu.tasks import chosen_tasks
from thinwire.base.units import format_size
from thinwire.cli.signals import run_program
from thinwire.errors import ConfigError, ThinwireError

DATA = Path("../shared/data")
CASES = Path("../shared/cases")


def _text_of(name: str) -> str:
    try:
        return Path(name).read_text(encoding="utf-8-sig")
    except (OSError, UnicodeError) as error:
        raise argparse.ArgumentTypeError(f"{name} cannot be read as UTF-8: {error}") from None


def _pack(asked: argparse.Namespace) -> None:
    installed = asked.installed.splitlines() if asked.installed else []
    pack.pack(asked.out, asked.python, installed, asked.data, asked.cases)
    print(f"{asked.out} has {format_size(asked.out.stat().st_size)}. On the GPU machine, run:")
    print(f"tar xf {asked.out.name} && python {pack.TOP}/run.py --limit 3600")


def _run(asked: argparse.Namespace) -> None:
    from bench.gpu.card import describe_machine

    tasks = chosen_tasks(asked.tasks or ["*"], asked.data, asked.cases, asked.seed)
    about = describe_machine(asked.commit) | {"seed": asked.seed}
    print(about["machine"], flush=True)
    scheduler = Scheduler(tasks, about, asked.out)
    scheduler.run(asked.limit)
    outcomes = Counter(result["outcome"] for result in scheduler.results.values())
    summary = ", ".join(f"{count} {outcome}" for outcome, count in outcomes.items())
    if outcomes.keys() != {Outcome.PASSED}:
        raise ThinwireError(f"{summary}; see {asked.out}")
    print(f"{summary}; see {asked.out}")


def _store(asked: argparse.Namespace) -> None:
    from bench import pages
    from bench.scoreboard import gpu_rows

    try:
        documents = [json.loads(text) for text in asked.files]
        rows = [row for each in documents for row in gpu_rows.rows_in(each["about"], each["tasks"])]
    except (ValueError, KeyError, TypeError) as error:
        raise ConfigError(f"these are no results of `run`: {error!r}") from None
    gpu_rows.store(rows)
    pages.main()
    print(f"stored {len(rows)} rows in {stored.FOLDER}")


def main() -> int:
    parser = argparse.ArgumentParser(
        "python -m bench.gpu",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    commands = parser.add_subparsers(required=True)
    packing = commands.add_parser("pack", help="make an archive for a machine without a network")
    packing.add_argument("--python", default="3.12", help="that machine's version")
    packing.add_argument("--installed", type=_text_of, help="the output of `pip freeze` there")
    packing.add_argument("--out", type=Path, default=Path(f"{pack.TOP}.tar.gz"))
    packing.set_defaults(work=_pack)
    running = commands.add_parser("run", help="run tasks on this machine's GPU")
    running.add_argument("tasks", nargs="*", metavar="TASK", help="a part, or PART/NAME")
    running.add_argument("--limit", type=float, default=math.inf, help="seconds for all tasks")
    running.add_argument("--seed", type=int, default=0, help="of the scoreboard's jobs")
    running.add_argument("--out", type=Path, default=Path("gpu-results.json"))
    running.add_argument("--commit", help=argparse.SUPPRESS)
    running.set_defaults(work=_run)
    for each in packing, running:
        each.add_argument("--data", type=Path, default=DATA, help="has text/ and cifar10/")
        each.add_argument("--cases", type=Path, default=CASES, help="has gpu_habits/ and premises/")
    storing = commands.add_parser("store", help="enter results into the scoreboard")
    storing.add_argument("files", nargs="+", type=_text_of, metavar="FILE")
    storing.set_defaults(work=_store)
    asked = parser.parse_args()
    return run_program("bench.gpu", lambda: asked.work(asked))


if __name__ == "__main__":
    sys.exit(main())
