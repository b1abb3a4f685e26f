"""What `H="auto"` chooses on links of several budgets, and what two machines then learn.

    python -m bench.suite.budgets                        # ten minutes of one core
    python -m bench.suite.budgets --tasks one-lora

Results go to bench/results/budgets.json, and budgets.md is generated from them. Runs that are
stored already are left out, so several processes can share the tasks.
"""

from __future__ import annotations

import argparse
from dataclasses import replace
from functools import partial

from torch import nn

from bench import stored
from bench.suite import run
from bench.suite.budgets_page import BESIDE_ONE, BUDGETS, CODING, EPOCH, LATENCY, MACHINES
from bench.suite.suite_page import COSTLY, TASKS
from bench.suite.suite_tasks import Task
from thinwire.algorithm import pacing
from thinwire.algorithm.compress import SPARSE
from thinwire.algorithm.compress.staged import in_stage
from thinwire.algorithm.forecast import forecast, planned_rounds
from thinwire.algorithm.waits import Wait
from thinwire.base.flat import Spans
from thinwire.base.schedules import FIRST_STAGE, Stages
from thinwire.base.traffic import HEADERS
from thinwire.local_steps.worker.summary import expected_bytes

NAME, COMMAND = "budgets", "python -m bench.suite.budgets"
BESIDE_DDP = [name for name in TASKS if name not in (*COSTLY, *BESIDE_ONE)]


def chosen(
    model: nn.Module, steps: int, bits: float, coding: float = CODING
) -> tuple[Stages, float]:
    """Returns the schedule that the product's rule gives a run, and its time in steps."""
    trained = [(name, p) for name, p in model.named_parameters() if p.requires_grad]
    spans = Spans.of_tensors(trained)

    def size(round: int, sparsity: int) -> int:
        return expected_bytes(in_stage(SPARSE, round, sparsity), spans)

    budget = pacing.Budget(coding, [Wait(LATENCY, 8 * (1 + HEADERS) / (bits * spans.d))], size)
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
        return {"loss": run.rounded_figures(task, run.Run(methods[0], 1, 1), seed)["loss"]}
    stages, time = chosen(task.model(0), steps, bits)
    schedule = tuple(map(tuple, stages.chosen))
    found = run.rounded_figures(task, run.Run(methods[1], MACHINES), seed, H=schedule)
    return {"loss": found["loss"], "time": round(time / task.steps, 3), "H": stages.text}


def main() -> None:
    names = [*BESIDE_ONE, *BESIDE_DDP]
    p = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    p.add_argument("--tasks", nargs="*", choices=names, default=names)
    asked = run.begin_measuring(p)
    known = run.tasks()
    for name in asked.tasks:
        for seed in asked.seeds:
            for bits in (0, *BUDGETS):
                key = {"task": name, "budget": bits, "seed": seed}
                figures = partial(measure, name, known[name], bits, seed)
                stored.store_if_missing(NAME, COMMAND, key, figures, asked.out)
    print("`python -m bench.pages` writes the page")


if __name__ == "__main__":
    main()
