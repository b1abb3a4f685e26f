"""How long rounds over a bucket take, and what a model learns while workers are slow and die.

Rounds: 8 workers in one process take no local steps and send 1 MB each: over a folder, over S3 as
moto serves it on loopback, and over a store that is as far away as a real one.

Training: an MLP (784-128-10) on MNIST, four processes over a folder, with rounds by the clock. Each
step takes 2, 4, 8 or 16 ms longer than it needs to. Worker 3 is killed after round 3, and started
again at once. Beside it stand runs of four workers in lock-step that take as many steps in all.

    python bench/bucket.py --data DIR
"""

from __future__ import annotations

import argparse
import json
import logging
import os
import tempfile
import threading
import time
from collections import Counter
from datetime import datetime, timezone
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any

import torch
from published import publish
from torch import nn
from torch.multiprocessing import get_context

import thinwire as tw
from thinwire.base.files import write_atomically
from thinwire.base.store import Store, open_store
from thinwire.bucket.reader import newest_model, progress
from thinwire.runs import ran_on
from thinwire_cli.train.mnist import Digits, load_mnist

WORKERS, ENTRIES, TIMED_ROUNDS = 8, 1 << 18, 6
DELAY, RATE = 0.05, 50e6
N, SECONDS, ROUNDS, KILLED = 4, 1.0, 40, 3
SLEEPS = (0.002, 0.004, 0.008, 0.016)
SEEDS = 5
PRICES = {"PUT": 5e-6, "LIST": 5e-6, "GET": 0.4e-6, "bytes read": 0.09e-9}
"""Dollars for each, as a public store may charge them."""
METHOD: dict[str, Any] = {
    "compressor": tw.TopK(density=0.03, thinning=0.75) >> tw.Sign(),
    "exchange": tw.Gather(),
}


class Metered(Store):
    """Another store, whose requests are counted.

    Args:
        store: where the objects are.
        far: whether each request takes `DELAY`, and its bytes travel at `RATE`.
    """

    def __init__(self, store: Store, far: bool = False) -> None:
        self.near, self.far, self.counts = store, far, Counter()

    def request(self, kind: str, size: int = 0) -> None:
        self.counts.update({kind: 1, "bytes read": size if kind == "GET" else 0})
        time.sleep(self.far * (DELAY + size / RATE))

    def create(self, name: str, data: bytes) -> bool:
        self.request("PUT", len(data))
        return self.near.create(name, data)

    def get(self, name: str) -> bytes | None:
        data = self.near.get(name)
        self.request("GET", len(data or b""))
        return data

    def names(self, folder: str) -> list[str]:
        self.request("LIST")
        return self.near.names(folder)

    def remove(self, names: Any) -> None:
        self.request("DELETE")
        self.near.remove(names)


def rounds_over(where: str, far: bool = False, options: Any = None) -> str:
    """Returns the seconds of a round and a worker's PUTs in it, as cells of a table."""
    ended, puts = [], []

    def work(rank: int) -> None:
        p = nn.Parameter(torch.zeros(ENTRIES))
        inner = torch.optim.SGD([p], lr=0.1)
        group = tw.Bucket(where, rank=rank, N=WORKERS, options=options)
        group._driver.store = store = Metered(group._driver.store, far)
        optimizer = tw.LocalSGD([p], inner, H=1, exchange=tw.Gather(), group=group)
        store.counts.clear()
        for _ in range(TIMED_ROUNDS):
            p.grad = torch.ones_like(p)
            optimizer.step()
            if rank == 0:
                ended.append(time.perf_counter())
        puts.append(store.counts["PUT"] / TIMED_ROUNDS)

    threads = [threading.Thread(target=work, args=(rank,)) for rank in range(WORKERS)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    seconds = median(b - a for a, b in pairwise(ended))
    return f"{seconds:.2f} | {sum(puts) / WORKERS:.2f} | {max(puts):.2f}"


def rounds_over_s3() -> str:
    from moto.server import ThreadedMotoServer
    from s3fs import S3FileSystem

    os.environ["AWS_EC2_METADATA_DISABLED"] = "true"  # Else the client looks for credentials there.
    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    server = ThreadedMotoServer(ip_address="127.0.0.1", port=0, verbose=False)
    server.start()
    try:
        url = "http://{}:{}".format(*server.get_host_and_port())
        options = {"key": "a", "secret": "b", "endpoint_url": url}
        S3FileSystem(**options).mkdir("runs")
        return rounds_over("s3://runs/a", options=options)
    finally:
        server.stop()


def mlp(seed: int = 0) -> nn.Sequential:
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(784, 128), nn.ReLU(), nn.Linear(128, 10))


def gradients(model: nn.Module, data: Digits, draws: torch.Generator) -> None:
    at = torch.randint(len(data.train_x), (32,), generator=draws)
    model.zero_grad()
    nn.functional.cross_entropy(model(data.train_x[at]), data.train_y[at]).backward()


def accuracy(model: nn.Module, data: Digits) -> float:
    with torch.no_grad():
        return float((model(data.test_x).argmax(1) == data.test_y).float().mean())


def worker(rank: int, life: int, folder: str, data: Path) -> None:
    torch.set_num_threads(1)
    digits, model = load_mnist(data), mlp()
    inner = torch.optim.SGD(model.parameters(), lr=0.03, momentum=0.9)
    group = tw.Bucket(f"{folder}/run", rank=rank, N=N, wait=4 * SECONDS)
    group._driver.store = store = Metered(group._driver.store)

    def on_round(report: tw.RoundReport) -> None:
        store.counts[f"steps {rank}"] += report.local_steps
        write_atomically(Path(f"{folder}/counts-{rank}-{life}"), json.dumps(store.counts).encode())

    H = tw.Timed(seconds=SECONDS)
    optimizer = tw.LocalSGD(model, inner, H=H, group=group, on_round=on_round, **METHOD)
    draws = torch.Generator().manual_seed(10 * rank + life)
    while optimizer.round < ROUNDS:
        gradients(model, digits, draws)
        time.sleep(SLEEPS[rank])
        optimizer.step()
    optimizer.leave()


def trained(folder: str, data: Path) -> tuple[float, Counter[str], list[tuple[int, ...]]]:
    """Returns accuracy, counts of requests and steps, and who took part in each round."""
    start = get_context("spawn").Process
    workers = [start(target=worker, args=(rank, 0, folder, data)) for rank in range(N)]
    for each in workers:
        each.start()
    store = open_store(f"{folder}/run")
    while store.get(f"lists/{KILLED}") is None:
        time.sleep(0.2)
    workers[3].kill()
    workers.append(start(target=worker, args=(3, 1, folder, data)))
    workers[-1].start()
    for each in workers:
        each.join()
    model = mlp()
    model.load_state_dict(newest_model(store)[1])
    counts: Counter[str] = Counter()
    for file in Path(folder).glob("counts-?-?"):
        counts.update(json.loads(file.read_text()))
    return accuracy(model, load_mnist(data)), counts, list(progress(store, ROUNDS).listed)


def in_lock_step(data: Path, H: int, seed: int) -> float:
    digits, models = load_mnist(data), [mlp(seed) for _ in range(N)]
    workers = [
        tw.LocalSGD(
            model, torch.optim.SGD(model.parameters(), lr=0.03, momentum=0.9),
            H=H, group=tw.Seat(rank, N), **METHOD,
        )
        for rank, model in enumerate(models)
    ]  # fmt: skip
    cluster = tw.LockStep(workers)
    draws = [torch.Generator().manual_seed(100 * seed + 10 * rank) for rank in range(N)]
    for _ in range(H * ROUNDS):
        for model, each in zip(models, draws, strict=True):
            gradients(model, digits, each)
        cluster.step()
    return accuracy(models[0], digits)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--data", type=Path, required=True, help="folder of the MNIST files")
    parser.add_argument("--out", type=Path, default=Path("runs/bucket.md"))
    given = parser.parse_args()
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as folder:
        near, far = (rounds_over(f"{folder}/{far}", far) for far in (False, True))
        s3 = rounds_over_s3()
        right, counts, listed = trained(folder, given.data)
    steps = [counts[f"steps {rank}"] for rank in range(N)]
    H = round(sum(steps) / N / ROUNDS)
    plain = sorted(in_lock_step(given.data, H, seed) for seed in range(SEEDS))
    cents = 100 * sum(price * counts[kind] for kind, price in PRICES.items())
    text = f"""# Rounds over a bucket

{datetime.now(timezone.utc).date()}, `python bench/bucket.py --data DIR`, {ran_on()}.

## A round

{WORKERS} workers in one process, updates of 1 MB each, no local steps; the median of five rounds.

| storage | goal, s | seconds per round | PUTs per worker and round | same, busiest worker |
|---|---|---|---|---|
| in a folder | 1 | {near} |
| in S3, as moto serves it on loopback | 3 | {s3} |
| with 50 ms latency and 50 MB/s per request | 3 | {far} |

## Training

An MLP (784-128-10) on MNIST, {ROUNDS} rounds of {SECONDS:g} s over a folder. Four processes took
{", ".join(map(str, steps))} local steps. Worker 3 was killed after round {KILLED}, started again,
and missed {sum(3 not in ranks for ranks in listed)} rounds.

| run | test accuracy | local steps, all workers |
|---|---|---|
| over the folder | {right:.2%} | {sum(steps)} |
| in lock-step, H = {H}, {SEEDS} seeds | {plain[0]:.2%} to {plain[-1]:.2%} | {H * N * ROUNDS} |

The cost of that run on a public store, at 5 dollars per million PUT or LIST requests, 0.40 per
million GET requests and 0.09 per GB read:

| {" | ".join(PRICES)} | cents |
|---|---|---|---|---|
| {" | ".join(f"{counts[kind]:,}" for kind in PRICES)} | {cents:.2f} |
"""
    publish(text, given.out)


if __name__ == "__main__":
    main()
