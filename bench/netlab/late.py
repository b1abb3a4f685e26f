"""Rounds that local steps do not wait for, on thin wires: beside those that do, and torchft's.

    python bench/netlab/late.py --data DIR       # runs on shaped links, then RESULTS-late.md

Four hosts train the MLP of `tasks.py` to its goal. SignTopK is taken up at once, late, and late in
fragments; a dense outer step (DiLoCo) goes by an all-reduce, ours and torchft's, each waited for
and streamed. All runs of one rate and seed follow each other, so that what else the machine does
meets all alike. A run is a file in --runs, and is not made again. Needs root.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import tempfile
from datetime import date
from pathlib import Path
from statistics import fmean
from typing import Any

from lab import ABOUT, Lab
from peer_costs import Peer
from peer_results import settings, versions
from tune import MOST

import thinwire as tw
from thinwire.base import units
from thinwire.base.link import Link
from thinwire.exchange.traffic import Sizes
from thinwire.runs import ran_on
from thinwire.simulate.plan import Coding
from thinwire.simulate.run import Method, run_sizes
from thinwire.simulate.virtual_time import Compute
from thinwire_cli.output import machine, write_atomically
from thinwire_cli.plan.measure import measured_coding
from thinwire_cli.signals import run_program

HOSTS = 4
PARAMS = 1_863_690
LATENCY = 0.0003
"""Seconds of a small frame between two namespaces."""
RATES = ("50mbit", "100mbit")
SEEDS = (0, 1)
PROBE = 96
"""Steps of the model with no communication, which say what a step takes by itself."""
LIMIT = 3600.0
SIGN = {"kind": "thinwire", "method": "signtopk", "density": 0.03, "lr": 0.1}
DENSE = {"outer_lr": 0.9, "momentum": 0.5, "lr": 0.05}
OURS = {"kind": "thinwire", "method": "dense", **DENSE}
THEIRS = {"kind": "torchft", "algorithm": "diloco", **DENSE}
PEERS: dict[str, Peer] = {
    "no communication": {"kind": "alone", "lr": 0.1},
    "SignTopK": {**SIGN, "H": 16},
    "SignTopK, late": {**SIGN, "H": 16, "late": 4},
    "SignTopK, late, fragments": {**SIGN, "H": 16, "late": 4, "fragments": 2},
    "DiLoCo": {**OURS, "H": 128},
    "DiLoCo, late, fragments": {**OURS, "H": 128, "late": 32, "fragments": 2},
    "torchft DiLoCo": {**THEIRS, "H": 128},
    "torchft Streaming DiLoCo": {**THEIRS, "H": 128, "late": 32, "fragments": 2},
}


def cells(said: argparse.Namespace) -> list[dict[str, Any]]:
    """Returns all runs."""
    made = []
    for rate in said.rates:
        for seed in said.seeds:
            for name, given in PEERS.items():
                if said.peers and name not in said.peers:
                    continue
                file = said.runs / f"{rate}-{name.replace(' ', '_')}-{seed}.json"
                whole = "H" in given
                made.append({
                    "peer": {"name": name, "beta": 0.9, **given}, "rate": rate, "seed": seed,
                    "steps": MOST if whole else PROBE, "judge": whole, "stop": whole,
                    "file": str(file.resolve()), "machine": machine(), "lab": ABOUT,
                })  # fmt: skip
    return made


def run(left: list[dict[str, Any]], said: argparse.Namespace) -> None:
    """Runs these cells, all of one rate, in one job."""
    with tempfile.TemporaryDirectory(prefix="late-") as folder:
        spec = Path(folder) / "job.json"
        data = str(said.data.resolve())
        spec.write_text(json.dumps({"task": "mlp", "data": data, "cells": left}))
        worker = str(Path(__file__).with_name("peer_work.py"))
        with Lab(HOSTS, units.rate(left[0]["rate"])) as lab:
            log = said.runs / "jobs.log"
            lab.job([worker, str(spec)], {}, torchrun=False, limit=LIMIT, log=log)


def seconds(runs: list[dict[str, Any]], rate: str, name: str) -> float:
    """Returns the mean seconds to the goal."""
    own = (c["seconds"] for c in runs if (c["rate"], c["peer"]["name"]) == (rate, name))
    return fmean(own)


def goals(runs: list[dict[str, Any]]) -> list[str]:
    """Returns each goal beside what was measured, in Markdown."""
    lines = ["| goal | measured |", "|---|---|"]
    for rate in dict.fromkeys(cell["rate"] for cell in runs):
        late = [c for c in runs if c["rate"] == rate and c["peer"]["name"] == "SignTopK, late"]
        went = fmean(1 - cell["waited"] / cell["seconds"] for cell in late)
        at_once, best, dense, theirs = (
            seconds(runs, rate, name)
            for name in ("SignTopK", "SignTopK, late, fragments", *list(PEERS)[5::2])
        )
        for goal, measured in (
            ("steps continue >= 95 % of the time", f"{went:.1%}"),
            ((
"SignTopK >= 1.15x less time than with blocking rounds"
),
             f"{at_once / best:.2f}x: {best:.1f} and {at_once:.1f} s"),
            ("DiLoCo in less time than torchft's Streaming DiLoCo",
             f"{theirs / dense:.2f}x: {dense:.1f} and {theirs:.1f} s"),
        ):  # fmt: skip
            lines.append(f"| {rate}: {goal} | {measured} |")
    return [*lines, ""]


def predicted(peer: Peer, rate: str, bare: float, coding: Coding) -> float:
    """Returns the seconds of a step in virtual time, as a plan has them.

    Args:
        peer: one of SignTopK.
        rate: of the link.
        bare: seconds of a step with no communication, all ranks at once.
        coding: what it costs on this machine.
    """
    H, late, F = peer["H"], peer.get("late", 0), peer.get("fragments", 1)
    C = tw.TopK(density=peer["density"]) >> tw.Sign()
    sizes, turn = Sizes(C, PARAMS), Sizes(C, PARAMS // F)
    free = os.cpu_count() or 1
    compute = coding.on(Compute(bare * min(1.0, free / HOSTS), cores=free), turn)
    links = [Link(units.rate(rate), LATENCY)] * HOSTS
    method = Method(tw.Gather(), sizes, H, 1, late, F)
    few, many = (run_sizes(method, links, n * F, compute).now for n in (3, 13))
    return (many - few) / (10 * H)


def table(runs: list[dict[str, Any]], rate: str, coding: Coding) -> list[str]:
    """Returns what the runs at a rate came to, in Markdown."""
    there = [cell for cell in runs if cell["rate"] == rate]
    bare = [fmean(c["each"][16:]) for c in there if c["peer"]["kind"] == "alone"]
    lines = [
        f"## {rate}",
        "",
        "| method | settings | seconds to 97 %, by seed | mean | steps | s a step | predicted | "
        "not blocked | utilisation | MB sent, all hosts |",
        "|" + "---|" * 10,
    ]
    for name in PEERS:
        own = [cell for cell in there if cell["peer"]["name"] == name and "H" in cell["peer"]]
        if not own:
            continue
        took = [cell["seconds"] for cell in own]
        missed = any(cell["reached_at"] is None for cell in own)
        step = fmean(cell["seconds"] / cell["done"] for cell in own)
        went = fmean(1 - cell["waited"] / cell["seconds"] for cell in own)
        said = "-"
        if own[0]["peer"].get("method") == "signtopk":
            # Without the first rounds, in which hosts come to run side by side.
            later = fmean(fmean(cell["each"][32:]) for cell in own)
            model = predicted(own[0]["peer"], rate, fmean(bare), coding)
            said = f"{model:.4f} ({model / later - 1:+.0%})"
        lines.append(
            f"| {name} | {settings(own[0]['peer'])} | {' '.join(f'{s:.1f}' for s in took)} "
            f"| {fmean(took):.1f}{', goal not reached by all' if missed else ''} "
            f"| {' '.join(str(cell['done']) for cell in own)} | {step:.4f} | {said} "
            f"| {f'{went:.1%}' if own[0]['peer']['kind'] == 'thinwire' else '-'} "
            f"| {f'{fmean(bare) / step:.1%}' if bare else '-'} "
            f"| {fmean(cell['sent'] for cell in own) / 1e6:.1f} |"
        )
    return [*lines, ""]


def write(target: Path, runs: list[dict[str, Any]]) -> None:
    """Writes what was measured."""
    text = [
        "# Overlapping rounds with local steps on slow links",
        "",
        f"{date.today()}, `python bench/netlab/late.py --data DIR`: {HOSTS} hosts as network "
        f"namespaces on one machine, links shaped both ways with `tc tbf`: {ABOUT}. "
        f"{ran_on(**versions())}.",
        "",
        "The MLP of 1.86 M parameters on MNIST, batch 32, to 97 % test accuracy. Evaluation uses "
        "the model that all ranks share, without their latest local steps.\n\n"
        "- **Late** rounds are applied that many steps after they start. Other rounds block the "
        "local steps.\n"
        "- **Not blocked** is the share of the time in which local steps did not wait for a "
        "round.\n"
        "- **Utilisation** is the time of the same steps without communication (four processes at "
        "once on this machine), divided by wall time. Here encoding and decoding take CPU time "
        "from the steps.\n"
        "- **Predicted** is the seconds per step in virtual time, with the same number of cores "
        "and the coding time that `plan` measures. Its error is in brackets.",
        "",
        *goals(runs),
        "Overlap gains little here. The four hosts share this machine's cores, so the others use "
        "the CPU time of a host that waits. Late rounds also need a few more steps to reach the "
        "goal.",
        "",
    ]
    coding = measured_coding()["Qsparse 1 %, gather"]
    for rate in dict.fromkeys(cell["rate"] for cell in runs):
        text += table(runs, rate, coding)
    write_atomically(target, ("\n".join(text).rstrip() + "\n").encode())


def main() -> int:
    parser = argparse.ArgumentParser(description="Late rounds and fragments on thin wires.")
    parser.add_argument("--data", type=Path, required=True, help="folder of MNIST's IDX files")
    parser.add_argument("--runs", type=Path, default=Path("runs/late"))
    parser.add_argument("--rates", nargs="*", default=RATES)
    parser.add_argument("--seeds", type=int, nargs="*", default=SEEDS)
    parser.add_argument("--peers", nargs="*", choices=PEERS, help="by default all")
    parser.add_argument("--results", type=Path, help="by default RESULTS-late.md beside this")
    said = parser.parse_args()

    def work() -> None:
        said.runs.mkdir(parents=True, exist_ok=True)
        every = cells(said)
        for rate in said.rates:
            left = [c for c in every if c["rate"] == rate and not Path(c["file"]).exists()]
            if left:
                run(left, said)
        target = said.results or Path(__file__).with_name("RESULTS-late.md")
        write(target, [json.loads(Path(cell["file"]).read_text()) for cell in every])
        print(f"written: {target}")

    return run_program("late", work, "what is done is kept")


if __name__ == "__main__":
    sys.exit(main())
