"""Rounds on long lines beside one plain TCP stream, and the round trips of a start and of a round.

    python -m bench.netlab.long_line              # needs root; stores its tables
    python -m bench.netlab.long_line --line 4,50mbit,20ms,0,2    # hosts, rate, trip, loss, MB

A round sends exact values, so that a small model sends as much as a large one does by default, and
coding takes little time. The plain stream carries the same bytes from each host to the next. Both
begin on all hosts at once, after a pause as local steps make, and last until the slowest has ended.
"""

from __future__ import annotations

import argparse
import json
import logging
import os
import socket
import sys
import tempfile
import threading
import time
import warnings
from collections.abc import Callable
from pathlib import Path
from statistics import median
from typing import Any

import torch
import torch.distributed as dist

import thinwire as tw
from bench import stored_tables
from bench.netlab.lab import NET, Lab
from thinwire.base import units
from thinwire.cli.signals import run_program
from thinwire.transport.ranks import Alone

STREAMS = "| hosts | rate | round trip | loss | MB a host | ideal | plain TCP | round | ratio |"
TRIPS = "| workers | start | `Snapshots.resume` | a round | a round with `late=3` |"
LINES = (
    "2,50mbit,20ms,0,4", "2,50mbit,300ms,0,4", "2,200mbit,150ms,0,8", "2,1gbit,20ms,0,35",
    "2,1gbit,150ms,0,35", "2,1gbit,300ms,0,12", "2,100mbit,100ms,0.001,4",
    "4,50mbit,20ms,0,2", "4,100mbit,2ms,0,4", "4,200mbit,150ms,0,4",
)  # fmt: skip
TRIP = 0.4
"""Seconds of a round trip where trips are counted: long beside what the ranks compute."""
PAUSE, STREAM_PORT = 1.0, 7000


def together(act: Callable[[], object], trip: float) -> float:
    """Returns the seconds of something that all ranks begin at once; hosts share one clock."""
    begin = torch.tensor([time.monotonic() + PAUSE + 4 * trip], dtype=torch.float64)
    dist.broadcast(begin, 0)
    time.sleep(max(0.0, float(begin) - time.monotonic()))
    act()
    return time.monotonic() - float(begin)


def learner(entries: int, **settings: Any) -> tuple[torch.nn.Module, tw.LocalSGD]:
    torch.manual_seed(0)
    model = torch.nn.Linear(entries, 1, bias=False)
    model.weight.grad = torch.randn(1, entries) + dist.get_rank()
    return model, tw.LocalSGD(model, torch.optim.SGD(model.parameters(), lr=0.01), **settings)


def rounds_and_streams(megabytes: float, trip: float, rounds: int) -> dict[str, Any]:
    """Runs in each host: times rounds, and plain streams of as many bytes, in turns."""
    rank, N = dist.get_rank(), dist.get_world_size()
    preset = tw.qsparse_local_sgd(H=1, compressor=tw.Identity())
    reports: list[tw.RoundReport] = []
    optimizer = learner(int(megabytes * 1e6 / 4), **preset, on_round=reports.append)[1]
    with socket.create_server((f"{NET}.{rank + 1}", STREAM_PORT)) as server:
        optimizer.step()
        most = torch.tensor([reports[-1].sent])
        dist.all_reduce(most, dist.ReduceOp.MAX)
        payload = bytearray(int(most))
        out = socket.create_connection((f"{NET}.{(rank + 1) % N + 1}", STREAM_PORT))
        incoming = server.accept()[0]

    def stream() -> None:
        sending = threading.Thread(target=out.sendall, args=(payload,))
        sending.start()
        incoming.recv_into(room, len(room), socket.MSG_WAITALL)
        sending.join()

    with out, incoming:
        room = bytearray(len(payload))
        stream()
        times = [[together(act, trip) for act in (optimizer.step, stream)] for _ in range(rounds)]
    return {"bytes": len(payload), "times": times}


def trips(rounds: int) -> dict[str, Any]:
    """Runs in each host: times a start, and rounds of the default with `Snapshots`."""
    made: list[tuple[torch.nn.Module, tw.LocalSGD]] = []
    # A worker alone loads the kernels, which is not what is counted here.
    learner(4096, **tw.qsparse_local_sgd(H=1), group=Alone())[1].step()

    def start() -> None:
        made.append(learner(4096, **tw.qsparse_local_sgd(H=1)))
        made[0][1].step()

    times = [together(start, TRIP)]
    made.append(learner(4096, **tw.qsparse_local_sgd(H=4), late=3))
    for (model, optimizer), pause in zip(made, (0.0, TRIP), strict=True):
        with tempfile.TemporaryDirectory() as folder, tw.Snapshots(folder) as snapshots:
            times.append(together(lambda: snapshots.resume(model, optimizer), TRIP))  # noqa: B023
            waits = []
            for _ in range(rounds * optimizer.H):
                time.sleep(pause)
                began = time.monotonic()
                optimizer.step()
                snapshots.after_step()
                waits.append(time.monotonic() - began)
            times.append(sum(waits[optimizer.H :]) / (rounds - 1))
            optimizer.sync()
    return {"times": [times]}


def in_lab(lab: Lab, *arguments: object) -> tuple[dict[str, Any], list[list[float]]]:
    """Runs this script in all hosts; returns rank 0's result, and the slowest rank's times."""
    with tempfile.TemporaryDirectory() as folder, lab:
        command = ["-m", __spec__.name, "--host", folder, *map(str, arguments)]
        lab.job(command, {"TORCH_CPP_LOG_LEVEL": "ERROR"}, torchrun=False, limit=600)
        each = [json.loads(Path(folder, str(rank)).read_text()) for rank in range(lab.hosts)]
    return each[0], torch.tensor([own["times"] for own in each]).amax(0).tolist()


def row_of_line(line: str, rounds: int, congestion: str) -> str:
    hosts, rate, delay, loss, megabytes = line.split(",")
    trip = units.seconds(delay)
    lab = Lab(int(hosts), units.rate(rate), trip=trip, loss=float(loss), congestion=congestion)
    first, times = in_lab(lab, megabytes, trip, rounds)
    round, plain = (median(column) for column in zip(*times, strict=True))
    ideal = 8 * first["bytes"] / units.rate(rate) + trip / 2
    return (
        f"| {hosts} | {rate} | {delay} | {100 * float(loss):g} % | {first['bytes'] / 1e6:.1f} | "
        f"{ideal:.2f} | {plain:.2f} | {round:.2f} | {round / plain:.2f} |"
    )


def row_of_trips(hosts: int, rounds: int) -> str:
    _, [[start, resume, round, _, late]] = in_lab(Lab(hosts, None, trip=TRIP), rounds)
    counts = (f"{seconds / TRIP:.1f}" for seconds in (start, resume, round, late))
    return f"| {hosts} | {' | '.join(counts)} |"


def host(folder: str, *arguments: str) -> None:
    logging.basicConfig(level="WARNING")
    # `together` sends something at every step, on purpose.
    warnings.filterwarnings("ignore", "the program sends something")
    dist.init_process_group("gloo")
    *line, rounds = map(float, arguments)
    result = rounds_and_streams(line[0], line[1], int(rounds)) if line else trips(int(rounds))
    Path(folder, os.environ["RANK"]).write_text(json.dumps(result))
    dist.barrier()
    time.sleep(2 * TRIP)  # The last packets are still on their way.
    dist.destroy_process_group()


def main() -> int:
    if sys.argv[1:2] == ["--host"]:
        host(*sys.argv[2:])
        return 0
    parser = argparse.ArgumentParser(description="Rounds on long lines beside plain TCP.")
    parser.add_argument("--line", nargs="*", help="hosts,rate,trip,loss,MB; only prints")
    parser.add_argument("--trips", nargs="*", type=int, help="numbers of hosts; only prints")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--congestion", default="cubic")
    given = parser.parse_args()
    whole = given.line is None and given.trips is None

    def shown(row: str) -> str:
        print(row, flush=True)
        return row

    def work() -> None:
        lines, hosts = (LINES, (2, 6)) if whole else (given.line or (), given.trips or ())
        rows = [shown(row_of_line(line, given.rounds, given.congestion)) for line in lines]
        counts = [shown(row_of_trips(N, given.rounds)) for N in hosts]
        if given == parser.parse_args([]):
            for name, lines in (("streams", [STREAMS, *rows]), ("trips", [TRIPS, *counts])):
                stored_tables.record("lines", name, "python -m bench.netlab.long_line", lines)

    return run_program("long_line", work, "all hosts are removed")


if __name__ == "__main__":
    sys.exit(main())
