"""`thinwire plan`'s seconds of a settled round beside those measured on lines with delay and loss.

    python -m bench.netlab.plan_lines                 # needs root; stores its table
    python -m bench.netlab.plan_lines --line 2:100mbit,40ms,loss=0.1%    # hosts:link; only prints

The hosts are forks of this process, which saves each line the seconds in which torch loads.
"""

from __future__ import annotations

import argparse
import math
import multiprocessing
import os
import sys
import tempfile
import time
from dataclasses import dataclass
from statistics import median
from typing import Any

import torch
import torch.distributed as dist

import thinwire as tw
from bench import stored_tables
from bench.netlab import jobs
from bench.netlab.lab import PORT, Lab
from bench.netlab.rounds import Weights
from thinwire.base import units
from thinwire.base.link import Link
from thinwire.cli.signals import run_program
from thinwire.errors import ConfigError
from thinwire.local_steps.simulate.plan import DEFAULT, Cost, Job, cost, options
from thinwire.local_steps.simulate.tcp import TIMEOUT

LINES = (
    "2:20mbit,10ms", "2:20mbit,150ms", "2:100mbit,40ms", "2:100mbit,40ms,loss=0.1%",
    "2:1gbit,10ms", "2:1gbit,150ms", "2:1gbit,150ms,loss=0.1%",
    "4:20mbit,10ms", "4:20mbit,10ms,loss=0.1%", "4:100mbit,40ms", "4:100mbit,40ms,loss=0.1%",
    "4:1gbit,150ms",
)  # fmt: skip
MATRICES = 8
NEAR = 0.25
LIMIT = 240.0
"""Seconds after which a line is given up."""
FORK = multiprocessing.get_context("fork")


@dataclass(frozen=True)
class Row:
    """One line of the table.

    Args:
        hosts: how many.
        link: of each.
        planned: the plan's cost of the default, without coding.
        coding: seconds of a round of as many hosts without a line between them.
        took: seconds of each measured round.
    """

    hosts: int
    link: Link
    planned: Cost
    coding: float
    took: list[float]

    @property
    def off(self) -> float:
        """By which part of the measured seconds the plan's are longer."""
        return (self.planned.pause + self.coding) / median(self.took) - 1

    def __str__(self) -> str:
        link, plan = self.link, self.planned
        off = f"{self.off:+.0%}" if abs(self.off) <= NEAR else f"**{self.off:+.0%}**"
        return (
            f"| {self.hosts} | {units.format_rate(link.bandwidth)} | {2e3 * link.latency:g} ms "
            f"| {100 * link.loss:g} % | {plan.sent / 1e6:.2f} | {plan.talk:.2f} | {plan.tcp:.2f} "
            f"| {self.coding:.2f} | {plan.pause + self.coding:.2f} | {median(self.took):.2f} "
            f"| {min(self.took):.2f} to {max(self.took):.2f} | {off} |"
        )


def optimizer_of(model: Weights) -> tw.LocalSGD:
    """Returns `qsparse_local_sgd` as it is once its density has fallen to its final value."""
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    settled = tw.qsparse_local_sgd()["compressor"].settled
    return tw.LocalSGD(model, inner, **tw.qsparse_local_sgd(1, settled))


def host(lab: Lab, rank: int, model: Weights, together: Any, marks: Any, log: int) -> None:
    """Runs rounds as one host, and notes in `marks` when each began and ended."""
    os.dup2(log, sys.stderr.fileno())
    lab.enter(rank)
    os.environ |= jobs.variables(rank, lab.hosts, lab.address(0), PORT)
    os.environ["GLOO_SOCKET_IFNAME"] = "eth0"
    dist.init_process_group("gloo")
    optimizer, draw = optimizer_of(model), torch.Generator().manual_seed(rank)
    for round in range(len(marks)):
        # TCP halves its window in each such time that it is idle, as it is during local steps.
        until = time.monotonic() + (6 * (TIMEOUT + lab.trip) if lab.trip and round else 0)
        for weight in model.w:
            weight.detach().add_(torch.rand(weight.shape, generator=draw) - 0.5, alpha=0.01)
        time.sleep(max(0.0, until - time.monotonic()))
        together.wait()
        began = time.monotonic()
        optimizer.sync()
        marks[round, rank] = torch.tensor([began, time.monotonic()], dtype=torch.float64)
    together.wait()
    os._exit(0)


def measured(lab: Lab, model: Weights, rounds: int) -> list[float]:
    """Returns the seconds of rounds, from the first host's start to the last host's end.

    Raises:
        JobFailed: a host failed, or they took too long.
    """
    marks = torch.zeros(1 + rounds, lab.hosts, 2, dtype=torch.float64).share_memory_()
    with lab, tempfile.TemporaryFile("a+") as log:
        shared = model, FORK.Barrier(lab.hosts), marks, log.fileno()
        hosts = [FORK.Process(target=host, args=(lab, r, *shared)) for r in range(lab.hosts)]
        for process in hosts:
            process.start()
        try:
            jobs.wait([_Polled(process) for process in hosts], LIMIT)
        except jobs.JobFailed as error:
            log.seek(0)
            raise jobs.JobFailed(f"{error}; the hosts wrote:\n{log.read()}") from None
    # The first round also compares the workers' updates.
    return (marks[1:, :, 1].amax(1) - marks[1:, :, 0].amin(1)).tolist()


@dataclass(frozen=True)
class _Polled:
    process: Any

    def poll(self) -> int | None:
        return self.process.exitcode


def parsed(line: str) -> tuple[int, Link]:
    """Returns the hosts and the link of a text such as "2:100mbit,40ms"."""
    hosts, _, rest = line.partition(":")
    link = Link.parse(rest) if hosts.isdigit() and int(hosts) > 1 else Link()
    if link.bandwidth is None or link != Link(link.bandwidth, link.latency, loss=link.loss):
        raise ConfigError(
            f"--line {line} is not two or more hosts, a rate, a delay one way and a loss; write "
            "2:100mbit,40ms,loss=0.1%"
        )
    return int(hosts), link


HEAD = (
    "| hosts | rate | round trip | loss | MB sent | transfer | TCP | coding | plan | measured "
    "| range | plan is off |\n" + "|---" * 12 + "|"
)


def main() -> int:
    parser = argparse.ArgumentParser(description="The plan beside rounds on long lines.")
    add = parser.add_argument
    add("--params", type=int, default=24_000_000, help="parameters of the model")
    add("--line", nargs="+", help="hosts and link, as 2:100mbit,40ms; the delay is one way")
    add("--congestion", default="cubic", help="TCP's control: reno, cubic (Linux's default) or bbr")
    args = parser.parse_args()

    def work() -> None:
        lines = [parsed(line) for line in args.line or LINES]
        torch.set_num_threads(1)
        jobs.compile_kernels()
        # Loads the kernels once for all forks.
        optimizer_of(Weights(1 << 16, MATRICES)).sync()
        model = Weights(args.params, MATRICES)
        d = MATRICES * math.isqrt(args.params // MATRICES) ** 2
        default = next(option for option in options() if option.name == DEFAULT)
        coding = {N: median(measured(Lab(N, None), model, 3)) for N in dict(lines)}
        rows = []
        print(HEAD)
        for N, link in lines:
            trip, loss = 2 * link.latency, link.loss
            lab = Lab(N, link.bandwidth, trip=trip, loss=loss, congestion=args.congestion)
            took = measured(lab, model, 5 if loss else 3)
            rows.append(Row(N, link, cost(default, Job(d, 1.0, N, link)), coding[N], took))
            print(rows[-1], flush=True)
        if args == parser.parse_args([]):
            table = [*HEAD.splitlines(), *map(str, rows)]
            stored_tables.record("lines", "plan", "python -m bench.netlab.plan_lines", table)

    return run_program("plan_lines", work, "all hosts are removed")


if __name__ == "__main__":
    sys.exit(main())
