"""Two sites that each shard one replica over two ranks: thinwire beside torchft, and HSDP.

    python bench/netlab/sites.py --data DIR --count    # steps over the settings of each; no root
    python bench/netlab/sites.py --data DIR            # runs on shaped links, then RESULTS-sites.md

A site is a host of the lab: a namespace in which two ranks hold the MLP of `tasks.py` together by
FSDP2. What they tell each other stays on the host's loopback; between the sites is a shaped link.
All peers have the same model, batches and sharding. Of each seed the runs of all peers follow each
other, so that what else the machine does meets all alike. A count or a run is a file in --runs, and
is not made again. Needs root.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import date
from pathlib import Path
from statistics import fmean, median
from typing import Any

import torch
from lab import ABOUT, Lab
from peer_costs import SKIPPED, Peer, counted, steps_of
from peer_results import notes, settings, versions
from tasks import Mlp
from torch import Tensor
from tune import MOST, count, stem, table

from thinwire.base import units
from thinwire.errors import ConfigError
from thinwire.runs import ran_on
from thinwire_cli.output import machine, write_atomically
from thinwire_cli.signals import run_program

SITES, RANKS = 2, 2
RATE = "100mbit"
"""Of the link on which runs go to the goal."""
THINNER = ("10mbit", "1mbit")
"""Links on which a few rounds are timed, and times to the goal made of them."""
LIMIT = 3600.0
"""Seconds after which a job is given up."""
SIGN = {"family": "signtopk", "algorithm": "thinwire", "method": "signtopk"}
DILOCO = {"family": "diloco", "algorithm": "diloco"}
HSDP = {"family": "ddp", "algorithm": "all_reduce"}
KINDS = {"signtopk": "thinwire", "diloco": "torchft", "ddp": "hsdp", "alone": "alone"}
PEERS: dict[str, Peer] = {
    "thinwire SignTopK": {**SIGN, "H": 32, "density": 0.03, "lr": 0.1},
    "torchft DiLoCo": {**DILOCO, "H": 64, "outer_lr": 0.9, "momentum": 0.5, "lr": 0.05},
    "HSDP": {**HSDP, "lr": 0.2},
    "no communication": {"family": "alone", "lr": 0.1},
}
OURS, THEIRS = list(PEERS)[:2]
"""What runs on the links. Their rounds cost alike at any H, so that the best H is computed."""
TRIED: tuple[Peer, ...] = (
    *(
        {**SIGN, "H": H, "density": density, "lr": 0.1}
        for H, density in ((16, 0.01), (32, 0.03), (64, 0.03))
    ),
    *(
        {**DILOCO, "H": H, "outer_lr": outer, "momentum": momentum, "lr": lr}
        for H, outer, momentum, lr in (
            (32, 0.9, 0.5, 0.05),
            (64, 0.9, 0.5, 0.05),
            (64, 0.9, 0.5, 0.1),
            (64, 0.7, 0.9, 0.05),
            (128, 0.9, 0.5, 0.05),
            (128, 0.9, 0.5, 0.1),
            (256, 0.9, 0.5, 0.05),
            (512, 0.9, 0.5, 0.05),
        )
    ),
    {**HSDP, "lr": 0.2},
)
"""Inner steps are those that `tune.py` has found best for four workers, and one beside them."""


@dataclass(frozen=True)
class AsSites(Mlp):
    """The MLP where a worker is a site, with the batches of its ranks: to count steps."""

    name: str = "sites"
    workers: int = SITES

    def batches(self, seed: int, rank: int, N: int) -> Iterator[tuple[Tensor, Tensor]]:
        ranks = range(RANKS * rank, RANKS * (rank + 1))
        drawn = [Mlp.batches(self, seed, r, RANKS * N) for r in ranks]
        for each in zip(*drawn, strict=True):
            yield torch.cat([x for x, _ in each]), torch.cat([y for _, y in each])


def count_steps(said: argparse.Namespace) -> None:
    """Counts the steps to the goal of each setting, in lock-step."""
    torch.set_num_threads(1)
    what = AsSites(said.data)
    for seed in said.seeds:
        for tried in TRIED:
            peer = {**tried, "beta": 0.9}
            file = said.runs / f"{stem(what, peer, seed)}.json"
            if not file.exists():
                found = count(what, peer, seed, MOST)
                print(found["reached_at"], seed, settings(peer), flush=True)
                write_atomically(file, json.dumps(found).encode())


def cells(said: argparse.Namespace) -> list[dict[str, Any]]:
    """Returns all runs: of each seed those to the goal, and of each thinner link a few rounds."""
    made = []
    for rate, seed in [(RATE, seed) for seed in said.seeds] + [(rate, 0) for rate in THINNER]:
        for name, settled in PEERS.items():
            kind = KINDS[settled["family"]]
            peer = {"name": name, "kind": kind, "site": RANKS, **settled, "beta": 0.9}
            whole = rate == RATE and "H" in peer
            if not whole and "H" in peer:
                peer["H"] = 8
            elif rate != RATE:
                continue
            file = said.runs / f"{rate}-{name.replace(' ', '_')}-{seed}.json"
            made.append({
                "how": "whole" if whole else "probe", "peer": peer, "rate": rate, "seed": seed,
                "steps": MOST if whole else 3 * peer.get("H", 8), "judge": whole, "stop": whole,
                "file": str(file.resolve()), "machine": machine(), "lab": ABOUT,
            })  # fmt: skip
    return made


def run(cells: list[dict[str, Any]], said: argparse.Namespace) -> None:
    """Runs these cells, all of one rate, in one job."""
    with tempfile.TemporaryDirectory(prefix="sites-") as folder:
        spec = Path(folder) / "job.json"
        data = str(said.data.resolve())
        spec.write_text(json.dumps({"task": "mlp", "data": data, "cells": cells}))
        worker = str(Path(__file__).with_name("peer_work.py"))
        with Lab(SITES, units.rate(cells[0]["rate"])) as lab:
            log = said.runs / "jobs.log"
            lab.job([worker, str(spec)], {}, torchrun=False, limit=LIMIT, log=log, each=RANKS)


def of_a_round(cell: dict[str, Any]) -> tuple[float, float]:
    """Returns the seconds that a round adds to a step, between medians, and the bytes it sends."""
    H, each = cell["peer"]["H"], cell["each"]
    between = [seconds for n, seconds in enumerate(each, 1) if n > SKIPPED and n % H]
    return median(each[2 * H - 1 :: H]) - median(between), cell["sent"] / (cell["done"] // H)


def local(runs: list[dict[str, Any]]) -> float:
    """Returns the seconds of a step without a round, on this machine with nothing else to do.

    It is the same program for all peers: so long it keeps the cores busy.
    """
    return fmean(
        cell["cpu"] / cell["done"] / cell["machine"]["cores"]
        for cell in runs
        if cell["peer"]["kind"] == "alone"
    )


@dataclass(frozen=True)
class Way:
    """A peer's way to the goal on a link, made of steps and rounds.

    Args:
        peer: its settings.
        steps: counted, by seed.
        a_round: the seconds that one adds.
        seconds: to the goal, the mean over seeds.
        sent: bytes between the sites until then, likewise.
    """

    peer: Peer
    steps: list[int]
    a_round: float
    seconds: float
    sent: float


def ways(name: str, rate: str, runs: list[dict[str, Any]], counts: list[Peer]) -> list[Way]:
    """Returns a peer's ways, the fastest first: all settings whose rounds are like one that ran."""
    ran = [c for c in runs if (c["peer"]["name"], c["rate"]) == (name, rate)]
    a_round, sent = map(fmean, zip(*map(of_a_round, ran), strict=True))
    found = []
    for key, steps in steps_of(counts).items():
        peer = json.loads(key)
        if steps and all(peer.get(k) == PEERS[name].get(k) for k in ("family", "density")):
            rounds = fmean(steps) / peer["H"]
            seconds = fmean(steps) * local(runs) + rounds * a_round
            found.append(Way(peer, steps, a_round, seconds, rounds * sent))
    return sorted(found, key=lambda way: way.seconds)


def write(target: Path, runs: list[dict[str, Any]], counts: list[Peer]) -> None:
    """Writes what was measured, goals first."""
    links, rows = [], []
    for rate in (RATE, *THINNER):
        best = {name: ways(name, rate, runs, counts)[0] for name in (OURS, THEIRS)}
        links += [
            f"| {rate} | {name} | {settings(way.peer)} | {' '.join(map(str, way.steps))} "
            f"| {way.a_round:.2f} | {way.seconds:.0f} | {best[THEIRS].seconds / way.seconds:.2f}x "
            f"| {way.sent / 1e6:.2f} |"
            for name, way in best.items()
        ]
    for cell in runs:
        if cell["rate"] == RATE:
            peer, done = cell["peer"], cell["done"]
            a_round = f"{of_a_round(cell)[0]:.2f}" if "H" in peer else "-"
            rows.append(
                f"| {peer['name']} | {settings(peer)} | {cell['seed']} "
                f"| {done}{', to the goal' if cell['reached_at'] else ''} "
                f"| {cell['seconds']:.1f} | {a_round} | {cell['sent'] / 1e6:.2f} "
                f"| {cell['sent'] / done / 1e6:.3f} | {cell['inside'] / done / 1e6:.1f} |"
            )
    ours, theirs = (ways(name, RATE, runs, counts) for name in (OURS, THEIRS))
    own, fewest = ours[0], min(theirs, key=lambda way: way.sent)

    def goal(said: str, ratio: float, measured: str) -> str:
        return f"| {said} | {ratio:.2f}x: {measured} |"

    text = [
        "# Sites that shard their replica, on a slow link",
        "",
        f"{date.today()}, `python bench/netlab/sites.py --data DIR`, after a first run with "
        f"`--count`. There are {SITES} sites of {RANKS} ranks. Each site is a network namespace "
        "on one machine, and its ranks shard one replica with FSDP2 over Gloo on loopback. The "
        f"link between the sites is shaped both ways with `tc tbf`: {ABOUT}. "
        f"{ran_on(**versions())}.",
        "",
        "The MLP of 1.86 M parameters on MNIST, batch 32 a rank, to 97 % test accuracy.",
        "",
        "| goal at 100 Mbit/s | extrapolated: ratio, then thinwire and torchft |",
        "|---|---|",
        goal(
            ">= 3x less time than torchft", theirs[0].seconds / own.seconds,
            f"{own.seconds:.0f} and {theirs[0].seconds:.0f} s",
        ),
        *(
            goal(
                f"both sites together, without start-up: torchft sends >= 50x as much {what}",
                way.sent / own.sent,
                f"{own.sent / 1e6:.2f} and {way.sent / 1e6:.2f} MB ({settings(way.peer)})",
            )
            for what, way in (("at its fastest", theirs[0]), ("where it sends least", fewest))
        ),
        "",
        *notes("sites"),
        "## Time to the goal, by link rate",
        "",
        "- **Seconds** are extrapolated: the counted steps times the time of a local step, plus "
        "the rounds times the time that a round adds at that link rate.\n"
        "- Each row shows the method's fastest setting, by the mean over seeds.\n"
        f"- A local step is the same code for all methods and counts as {local(runs):.3f} s: the "
        "CPU time of all ranks, divided by the machine's cores.",
        "",
        "| link | method | settings | steps, by seed | s a round | seconds | speed-up over "
        "torchft | MB between sites |",
        "|---|---|---|---|---|---|---|---|",
        *links,
        "",
        f"## Runs at {RATE}",
        "",
        "Seconds and bytes are counted as in [RESULTS.md](RESULTS.md). Bytes between sites are "
        "read on eth0 and bytes within a site on its loopback, summed over both sites. Other "
        "programs ran on the machine at the same time, which affects these seconds.",
        "",
        "| method | settings | seed | steps | seconds | s a round | MB between sites | MB between "
        "sites per step | MB within sites per step |",
        "|---|---|---|---|---|---|---|---|---|",
        *rows,
        "",
        "## Tuning: steps to the goal, in lock-step\n\n"
        "The first column names the method and its H, then DiLoCo's outer learning rate and outer "
        "momentum, or SignTopK's density.",
        "",
        table(counts),
    ]  # fmt: skip
    target.write_text("\n".join(text).rstrip() + "\n")


def main() -> int:
    parser = argparse.ArgumentParser(description="Sharded replicas on a thin wire, peers beside.")
    parser.add_argument("--data", type=Path, required=True, help="folder of MNIST's IDX files")
    parser.add_argument("--runs", type=Path, default=Path("runs/sites"))
    parser.add_argument("--seeds", type=int, nargs="*", default=[0])
    parser.add_argument("--results", type=Path, help="by default RESULTS-sites.md beside this")
    parser.add_argument("--count", action="store_true", help="steps in lock-step alone")
    said = parser.parse_args()

    def work() -> None:
        said.runs.mkdir(parents=True, exist_ok=True)
        if said.count:
            count_steps(said)
            return
        counts = counted(said.runs, AsSites.name)
        if not counts:
            raise ConfigError(f"{said.runs} has no counted steps; first run this with --count")
        every = cells(said)
        for rate in dict.fromkeys(cell["rate"] for cell in every):
            left = [c for c in every if c["rate"] == rate and not Path(c["file"]).exists()]
            if left:
                run(left, said)
        target = said.results or Path(__file__).with_name("RESULTS-sites.md")
        runs = [json.loads(Path(cell["file"]).read_text()) for cell in every]
        write(target, runs, counts)
        print(f"written: {target}")

    return run_program("sites", work, "what is done is kept")


if __name__ == "__main__":
    sys.exit(main())
