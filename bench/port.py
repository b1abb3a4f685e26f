"""Rounds through a listener's port: their time, the bytes on its link, and its memory.

    python -m bench.port [time] [link] [memory]      # needs root; stores its tables

Each host of a lab (netlab/lab.py) has one worker with `tw.Bucket`, and host 0 the listener, too.
A round sends exact values, so that a small model sends much and coding takes little time.
"""

from __future__ import annotations

import argparse
import logging
import multiprocessing
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any

import torch
import torch.distributed as dist

import thinwire as tw
from bench import stored_tables
from bench.netlab.lab import NET, Lab, own_counters
from thinwire.base.encryption import make_key_file
from thinwire.cli.signals import run_program
from thinwire.transport.ranks import Alone

ADDRESS = f"{NET}.1:7077"
RATE, TRIP, PAUSE = 1e8, 0.05, 1.0
MEGABYTES = (0.1, 1, 4, 16)
ROUNDS = (100, 250, 500, 750, 1000)
FORKS = multiprocessing.get_context("fork")


@dataclass
class Host:
    """What a worker knows; `meet` waits for all others, without using the line."""

    rank: int
    lab: Lab
    key: Path
    listener: int
    meet: Callable[[], object]

    def bucket(self, name: str) -> tw.Bucket:
        url = f"thinwire://{ADDRESS}/{name}"
        return tw.Bucket(url, self.rank, self.lab.hosts, wait=None, key=self.key)


HOSTS: list[Host] = []
"""Forked workers find theirs here, since neither a lab nor a barrier can be pickled."""


def learner(megabytes: float, rank: int, group: Any) -> tw.LocalSGD:
    torch.manual_seed(0)
    model = torch.nn.Linear(int(megabytes * 1e6 / 4), 1, bias=False)
    model.weight.grad = torch.randn_like(model.weight) + rank
    inner = torch.optim.SGD(model.parameters(), lr=1e-5)
    return tw.LocalSGD(
        model, inner, H=1, compressor=tw.Identity(), exchange=tw.Gather(), group=group
    )


def _work(job: Callable[[Host], Any], rank: int) -> Any:
    HOSTS[rank].lab.enter(rank)
    HOSTS[rank].meet()
    return job(HOSTS[rank])


def in_lab(lab: Lab, job: Callable[[Host], Any]) -> list[Any]:
    """Starts a listener, and returns the result of a job on each host."""
    with tempfile.TemporaryDirectory() as folder, lab:
        make_key_file(key := Path(folder, "key"))
        command = ["ip", "netns", "exec", lab.names[0], sys.executable, "-m", "thinwire.cli", "run"]
        command += ["--listen", ADDRESS, "--key", str(key), "--machine", "0/1", "cat"]
        with subprocess.Popen(command, stdin=subprocess.PIPE, cwd=folder) as listener:
            meet = FORKS.Barrier(lab.hosts, timeout=120).wait
            HOSTS[:] = [Host(rank, lab, key, listener.pid, meet) for rank in range(lab.hosts)]
            with ProcessPoolExecutor(lab.hosts, FORKS) as workers:
                return list(workers.map(_work, [job] * lab.hosts, range(lab.hosts)))


def timed(host: Host) -> list[list[list[float]]]:
    """Returns seconds by size and round: in a process group, and through the port."""
    dist.init_process_group("gloo", f"file://{host.key}.store", rank=host.rank, world_size=2)

    def seconds(optimizer: tw.LocalSGD) -> float:
        host.meet()
        time.sleep(PAUSE)
        began = time.monotonic()
        optimizer.step()
        return time.monotonic() - began

    times = []
    for size in MEGABYTES:
        both = [learner(size, host.rank, group) for group in (None, host.bucket(str(size)))]
        times.append([[seconds(optimizer) for optimizer in both] for _ in range(9)][2:])
        print(
            f"host {host.rank}, {size} MB:", *(f"{a:.2f}/{b:.2f}" for a, b in times[-1]), flush=True
        )
    return times


def time_table() -> Iterator[str]:
    yield "| MB an update | process group | port | ratio | load of the machine |"
    slowest = torch.tensor(in_lab(Lab(2, RATE, trip=TRIP, congestion="cubic"), timed)).amax(0)
    load = os.getloadavg()[0]
    for size, times in zip(MEGABYTES, slowest, strict=True):
        group, port = map(median, times.T.tolist())
        yield f"| {size} | {group:.3f} | {port:.3f} | {port / group:.2f} | {load:.0f} |"


def counted(host: Host) -> list[float]:
    """Returns the MB that this host receives and sends in a round."""
    optimizer, counts = learner(1, host.rank, host.bucket("link")), []
    for rounds in (2, 20):
        for _ in range(rounds):
            optimizer.step()
        host.meet()
        counts.append(own_counters())
        host.meet()
    return [(after - before) / rounds / 1e6 for before, after in zip(*counts, strict=True)]


def link_table() -> Iterator[str]:
    yield "| machines | the listener receives | sends | another machine receives | sends |"
    for N in (2, 4, 8):
        first, *_, last = in_lab(Lab(N, None), counted)
        yield f"| {N} | {' | '.join(f'{each:.2f}' for each in (*first, *last))} |"


def resident(host: Host) -> list[list[float]]:
    """Returns the MB in memory of the listener and of this worker, after each of `ROUNDS`."""
    optimizer, found = learner(0.2, host.rank, host.bucket("memory")), []
    for round in range(1, ROUNDS[-1] + 1):
        optimizer.step()
        if round in ROUNDS:
            pages = (
                Path(f"/proc/{p}/statm").read_text().split()[1] for p in (host.listener, "self")
            )
            found.append([int(n) * os.sysconf("SC_PAGESIZE") / 1e6 for n in pages])
    return found


def memory_table() -> Iterator[str]:
    yield "| after round | listener | worker of the other machine |"
    for round, (listener, worker) in zip(ROUNDS, in_lab(Lab(2, None), resident)[1], strict=True):
        yield f"| {round} | {listener:.1f} | {worker:.1f} |"


TABLES = {"time": time_table, "link": link_table, "memory": memory_table}


def main() -> int:
    parser = argparse.ArgumentParser(description="Rounds through a listener's port.")
    parser.add_argument("tables", nargs="*", help=f"of {', '.join(TABLES)}; by default all")
    if not set(chosen := parser.parse_args().tables or TABLES) <= TABLES.keys():
        parser.error(f"choose from {', '.join(TABLES)}")
    os.environ |= {"GLOO_SOCKET_IFNAME": "eth0", "no_grpc_proxy": f"{NET}.1"}
    logging.basicConfig(level="WARNING")
    torch.set_num_threads(1)

    def work() -> None:
        # Loads what each forked worker would else load for itself.
        learner(0.1, 0, Alone()).step()
        for name in chosen:
            stored_tables.record(
                "lines", name, f"python -m bench.port {name}", list(TABLES[name]())
            )

    return run_program("port", work, "all hosts are removed")


if __name__ == "__main__":
    sys.exit(main())
