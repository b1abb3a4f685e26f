"""What `H="auto"` chooses on links of several budgets, and what two machines then learn.

    python bench/suite/budgets.py --seeds 0 1 2          # about half an hour of one core
    python bench/suite/budgets.py --tasks one-lora

Results go to bench/results/budgets.json, and budgets.md is generated from them. Runs that are
stored already are left out, so several processes can share the tasks.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from statistics import mean

import torch

sys.path.append(str(Path(__file__).parent.parent))
import run
import stored
from suite_page import OF_ONE, TASKS
from suite_tasks import Task

from thinwire.algorithm import pacing
from thinwire.algorithm.forecast import forecast, planned_rounds
from thinwire.algorithm.waits import Wait
from thinwire.base.flat import Spans
from thinwire.base.schedules import FIRST_STAGE, Stages
from thinwire.base.traffic import HEADERS
from thinwire.compress import SPARSE
from thinwire.compress.staged import in_stage
from thinwire.replica.summary import expected_bytes

NAME, COMMAND = "budgets", "python bench/suite/budgets.py"
BUDGETS = (100, 1, 0.1, 0.02)
"""Bits a parameter that the link carries in a step; the first is a fast link."""
MACHINES, EPOCH = 2, 600
CODING, LATENCY = 0.25, 0.05
"""Of a round, in steps; as on a GPU."""
BESIDE_ONE = {
    "pythia": "Pythia-14m, fine-tuned",
    "one-fine-tuning-low": OF_ONE["one-fine-tuning-low"],
    "one-fine-tuning": OF_ONE["one-fine-tuning"],
    "one-lora": OF_ONE["one-lora"],
    "gpt-adamw": "GPT, from scratch",
}
BESIDE_DDP = [name for name in TASKS if name not in (*run.COSTLY, *BESIDE_ONE)]


def chosen(task: Task, steps: int, bits: float) -> tuple[Stages, float]:
    """Returns the schedule that the product's rule gives a run, and its time in steps."""
    trained = [(name, p) for name, p in task.model(0).named_parameters() if p.requires_grad]
    spans = Spans.of_tensors(trained)

    def size(round: int, sparsity: int) -> int:
        return expected_bytes(in_stage(SPARSE, round, sparsity), spans)

    budget = pacing.Budget(CODING, [Wait(LATENCY, 8 * (1 + HEADERS) / (bits * spans.d))], size)
    start = pacing.Run(FIRST_STAGE.H, steps)
    first = Stages().then(pacing.first_stages(budget, start))
    stages = first
    for rounds in planned_rounds(first, 0, budget, start):
        if rounds.stage[1:] != stages.at(rounds.first)[1:]:
            stages = stages.then([rounds.stage._replace(first=rounds.first)])
    return stages, start.position + forecast(first, 0, budget, start).time


def measure(name: str, task: Task, bits: float, seed: int) -> stored.Row:
    """Returns the scores of a run at a budget; for 0, those of one machine or of DDP."""
    methods = ("ddp", "isoloco")
    steps = task.steps
    if name in BESIDE_ONE:
        task = replace(task, steps=EPOCH)
        methods = ("alone", "joined")
        steps = EPOCH // MACHINES
    if not bits:
        return {"loss": run.train(task, run.Run(methods[0], 1, 1), seed)["loss"]}
    stages, time = chosen(task, steps, bits)
    schedule = tuple(map(tuple, stages.chosen))
    found = run.train(task, run.Run(methods[1], MACHINES), seed, H=schedule)
    return {"loss": found["loss"], "time": round(time / task.steps, 3), "H": stages.text}


def cell(rows: Sequence[stored.Row], task: str, bits: float) -> str:
    pairs = [
        (own, other)
        for own in stored.find(rows, task=task, budget=bits)
        for other in stored.find(rows, task=task, budget=0, seed=own["seed"])
    ]
    if not pairs:
        return "not run"
    more = [100 * (own["loss"] / other["loss"] - 1) for own, other in pairs]
    spread = f" ({min(more):+.1f} to {max(more):+.1f})" if len(more) > 1 else ""
    return f"{mean(more):+.1f} %{spread}; {pairs[0][0]['time']:.2f}"


def page(rows: Sequence[stored.Row]) -> list[str]:
    """Returns the paragraphs and tables of the page."""
    head = ["task", "seeds", "a fast link", *(f"budget {bits:g}" for bits in BUDGETS[1:])]

    def table(names: dict[str, str]) -> str:
        lines = [
            [title, f"{len(seeds)}", *(cell(rows, task, bits) for bits in BUDGETS)]
            for task, title in names.items()
            if (seeds := stored.find(rows, task=task, budget=0))
        ]
        return stored.table(head, lines)

    schedules = [
        [f"{row['budget']:g}", f"`{row['H']}`"]
        for bits in BUDGETS
        for row in stored.find(rows, task="pythia", budget=bits, seed=0)
    ]
    return [
        '# What `H="auto"` chooses on slow links',
        stored.source(rows),
        "A link's [budget](../../docs/slow-links.md#the-budget) is the bits that it carries in one "
        "step, for each trained parameter. The product's own rule chooses the schedule for each "
        f"budget, as if a probe had found it; a round computes for {CODING:g} steps, and its "
        f"latency is {LATENCY:g}. Two workers then train [the suite's tasks](suite.md) with that "
        "schedule, in one process. So the losses are measured, and the times are the rule's "
        "forecast; [a real run](join.md#a-slow-link) checks one.",
        "## Beside one machine alone",
        f"One machine takes an epoch of {EPOCH} steps, and each of two takes half of them. A cell "
        "has the held-out loss beside one machine's, with the lowest and the highest of the seeds; "
        "then the time over that machine's, of which the limit is 0.5. The rule was tuned on "
        "seed 0 of three of these tasks: Pythia, the fine-tuning and the GPT.",
        table(BESIDE_ONE),
        "These are Pythia's schedules, as (first round, H, overlap, sparsity):",
        stored.table(["budget", "schedule"], schedules),
        "## Beside DDP",
        "The suite's other small tasks, with DDP's steps and batch. The time is over that of the "
        "steps alone. Their tensors are so small that they keep more entries than a slow link "
        "carries, so the workers wait.",
        table({name: TASKS[name] for name in BESIDE_DDP}),
    ]


def main() -> None:
    names = [*BESIDE_ONE, *BESIDE_DDP]
    p = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    p.add_argument("--tasks", nargs="*", choices=names, default=names)
    p.add_argument("--seeds", nargs="+", type=int, default=[0])
    p.add_argument("--out", type=Path, default=stored.FOLDER, help="the folder of the results")
    asked = p.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # Some processors compute with them a hundred times as slowly.
    stored.origin()
    known = run.tasks(Path())
    for name in asked.tasks:
        for seed in asked.seeds:
            for bits in (0, *BUDGETS):
                key = {"task": name, "budget": bits, "seed": seed}
                if not stored.find(stored.rows_of(NAME, asked.out), **key):
                    found = measure(name, known[name], bits, seed)
                    found["loss"] = float(f"{found['loss']:.5g}")
                    stored.store(NAME, COMMAND, key, found, asked.out)
    stored.write_page(NAME, page(stored.rows_of(NAME, asked.out)), asked.out)


if __name__ == "__main__":
    main()
