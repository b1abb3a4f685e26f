"""Whether it costs accuracy that the ranks of a site select each within its own part of the model.

    python recipes/gpt/shards.py    # 1, 2 and 4 ranks a worker, three seeds each

It writes a table in --out. The ranks of a worker take the same steps; what they select, send and
remember is theirs alone. So a run differs from the plain one by that only.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from statistics import mean, stdev

import torch
from gpt_cell import Cell, run
from gpt_data import load
from gpt_methods import METHODS

from thinwire.runs.machine import ran_on

SHARDS, METHOD = (1, 2, 4), "qsparse-h4"
"""Ranks of a worker, and the method, whose selection is by tensor: 3 % of each."""


def one(cell: Cell, folder: Path) -> tuple[float, int]:
    """Runs one cell and returns its bits per byte, and the bytes that all workers sent."""
    torch.set_num_threads(1)
    log = folder / f"{METHOD}-shards{cell.shards}-seed{cell.seed}.jsonl"
    result = run(cell, load([], cell.shape.context), log)
    return result["bits_per_byte"], result["uplink"]


def main() -> None:
    """Runs all cells that are left, prints the table and writes it."""
    p = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    p.add_argument("--tokens", type=int, default=600_000, help="bytes that each run sees")
    p.add_argument("--workers", type=int, default=2, help="N")
    p.add_argument("--seeds", type=int, default=3, help="runs of each")
    p.add_argument("--out", type=Path, default=Path("runs/gpt-shards"), help="folder of logs")
    p.add_argument("--processes", type=int, default=os.cpu_count() or 1, help="runs at a time")
    c = p.parse_args()
    cell = Cell(METHODS[METHOD], tokens=c.tokens, workers=c.workers, bfloat16=False)
    cells = [replace(cell, shards=S, seed=seed) for S in SHARDS for seed in range(c.seeds)]
    spawn = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(c.processes, spawn) as pool:
        found = list(pool.map(one, cells, [c.out] * len(cells)))
    rows = []
    for S in SHARDS:
        each = [result for cell, result in zip(cells, found, strict=True) if cell.shards == S]
        bits = [bits for bits, _ in each]
        spread = f" +- {stdev(bits):.4f}" if len(bits) > 1 else ""
        told = " ".join(f"{b:.4f}" for b in bits)
        sent = mean(uplink for _, uplink in each) / 1e6
        rows.append(f"| {S} | {told} | {mean(bits):.4f}{spread} | {sent:.2f} MB |")
    text = [
        "# Top-k per shard: a byte-level GPT with 1, 2 and 4 ranks per worker",
        "",
        f"{datetime.now(UTC):%Y-%m-%d}, `python recipes/gpt/shards.py`. {ran_on()}.",
        "",
        "The model, data and method of recipes/gpt/run.py, "
        f"{cell.method.name}, "
        f"{c.tokens / 1e6:g} M tokens, {cell.workers} workers, {cell.steps} local steps, float32. "
        "Each rank of a worker selects 3 % within its own rows of every tensor. Mean and standard "
        "deviation over the seeds.",
        "",
        "| ranks per worker | bits per byte, by seed | mean | uplink, all workers |",
        "|---|---|---|---|",
        *rows,
        "",
    ]
    (c.out / "RESULTS.md").write_text("\n".join(text), encoding="utf-8")
    print("\n".join(text))


if __name__ == "__main__":
    main()
