"""Both choices of the batch size, and non-IID data in both modes, by the real command.

    python -m bench.suite.real_jobs --mnist DIR --cifar DIR        # about ten minutes

Results go to bench/results/jobs.json, beside those of other_jobs.py.
"""

from __future__ import annotations

import argparse
import os
import re
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from bench import package_environment, stored
from bench.suite.jobs_page import page

NAME = "jobs"
COMMAND = "python -m bench.suite.real_jobs"
TIMEOUT = 1200


class Run(NamedTuple):
    """One line of the table. With accumulation the job runs in a Trainer."""

    job: str
    batch: int
    speeds: tuple[float, ...] = (1,)
    accumulation: int = 0
    mode: str = "join"

    def __str__(self) -> str:
        N = len(self.speeds)
        words = ["one machine" if N == 1 else f"{N} machines in {self.mode} mode"]
        if min(self.speeds) < 1:
            words.append(f"speeds {' and '.join(map(str, self.speeds))}")
        words.append(f"batch {self.batch}")
        if self.accumulation:
            words.append(f"`Trainer` with accumulation {self.accumulation}")
        return ", ".join(words)


def runs() -> Iterator[Run]:
    four = (1,) * 4
    yield Run("gnn", 16)
    yield from (Run("gnn", batch, four) for batch in (16, 4))
    yield from (Run("gnn", batch, (1, 0.5)) for batch in (16, 11))
    yield Run("gnn", 8, accumulation=2)
    yield from (Run("gnn", 8, (1, 1), accumulation) for accumulation in (2, 1))
    for job in ("mnist/class", "mnist/dirichlet", "cifar/class", "code/dirichlet"):
        yield Run(job, 64)
        yield from (Run(job, 16, four, mode=mode) for mode in ("join", "DDP"))
    # These end far above DDP's loss at the same batch, and must say so.
    for job, batch in (("pinn", 8), ("pinn", 32), ("short-32", 16), ("short-100", 64)):
        yield Run(job, batch, four)


def prefix_of(run: Run, machine: int, port: int) -> list[str]:
    N = len(run.speeds)
    words = ["env", f"SHARD={machine}/{N}", "OMP_NUM_THREADS=1"]
    thinwire = [sys.executable, "-m", "thinwire_cli", "run"]
    if N == 1:
        return words
    if run.mode == "DDP":
        words += [f"RANK={machine}", f"WORLD_SIZE={N}", "GLOO_SOCKET_IFNAME=lo"]
        words += ["MASTER_ADDR=127.0.0.1", f"MASTER_PORT={port}"]
        return [*words, *thinwire, "--ranks-per-worker", "1"]
    words += [*thinwire, "--join", "run", "--machine", f"{machine}/{N}"]
    words += ["--speed", str(run.speeds[machine])]
    return [*words, "--own-data"] if "/" in run.job else words


def measure(run: Run, mnist: Path, cifar: Path) -> stored.Row:
    arguments = ["-m", "bench.suite.job_script", run.job]
    arguments += [mnist.resolve(), cifar.resolve(), run.batch, run.accumulation]
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        processes = []
        for machine in range(len(run.speeds)):
            log = stack.enter_context(open(f"{folder}/{machine}.log", "w"))
            command = [*prefix_of(run, machine, port), sys.executable, *map(str, arguments)]
            environment = os.environ | package_environment() | {"XDG_CACHE_HOME": folder}
            processes.append(
                subprocess.Popen(command, cwd=folder, env=environment, stdout=log, stderr=log)
            )
            stack.callback(processes[-1].kill)
        codes = [process.wait(TIMEOUT) for process in processes]
        text = Path(folder, "0.log").read_text()
    print(text, file=sys.stderr)
    if any(codes):
        raise SystemExit(f"{run.job}, {run}: the exit codes are {codes}")
    steps, loss = re.findall(r"^result (\d+) (\S+)$", text, re.MULTILINE)[0]
    warnings = sorted({*re.findall(r" \[([a-z-]+)\]$", text, re.MULTILINE)})
    return {"steps": int(steps), "loss": float(f"{float(loss):.5g}"), "warnings": warnings}


def main() -> None:
    p = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    p.add_argument("--mnist", type=Path, default=Path("mnist"), help="the folder of its IDX files")
    p.add_argument("--cifar", type=Path, default=Path("cifar10"), help="see recipes/cifar10")
    p.add_argument("--out", type=Path, default=stored.FOLDER, help="the folder of the results")
    asked = p.parse_args()
    stored.origin()
    for line, run in enumerate(runs()):
        key = {"job": run.job, "method": "real", "setting": str(run), "line": line}
        if not stored.find(stored.reusable(NAME, asked.out), **key):
            stored.store(NAME, COMMAND, key, measure(run, asked.mnist, asked.cifar), asked.out)
    stored.write_page(NAME, page(stored.rows_of(NAME, asked.out)), asked.out)


if __name__ == "__main__":
    main()
