"""The suite's page, from its stored rows."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import mean

from bench.stored import Row, find, source, table

TASKS = {
    "gpt-adamw": "GPT, AdamW",
    "gpt-muon": "GPT, Muon",
    "resnet-sgd": "ResNet, SGD",
    "fine-tuning": "fine-tuning",
    "lora": "LoRA",
    "pythia": "Pythia-14m",
    "gpt-constant": "GPT, constant rate",
    "linear-sgd": "linear, SGD",
    "linear-fast": "linear, SGD at ten times the rate",
    "linear-adam": "linear, Adam, little noise",
    "surrogate": "two layers, Adam",
    "sparse-table": "sparse table, SparseAdam",
    "unlike-half": "half of the data by class",
    "unlike-all": "all data by class",
}
ABOUT = """\
Each task keeps the settings that it has under DDP: the learning rate, its schedule, and the batch
of all workers together. Figures are the held-out loss against DDP's with the same seeds, and for
the ResNet points of accuracy. The method was tuned on most of these tasks, with other seeds.

- **GPT:** 117,376 parameters learn Python's standard library as bytes, in 800 steps of 32 windows.
- **ResNet:** 70,378 parameters learn CIFAR-10 for four epochs, 128 images a step.
- **Fine-tuning and LoRA:** that GPT, pretrained on code, learns English prose in 200 steps.
- **Pythia-14m,** which EleutherAI has pretrained, learns Python's documentation in 128 steps.
- **The tasks after it keep a constant rate.** Except for the GPT they have made-up data, 2,080 to
  10,408 parameters, and 400 or 800 steps: regressions, ratings, and a classifier of 16 classes.
  Its data are sharded by class, so each of 16 workers has about one."""
OF_ONE = {
    "one-lora-low": "LoRA, a tenth of the rate",
    "one-fine-tuning-low": "fine-tuning, a tenth of the rate",
    "one-lora": "LoRA",
    "one-fine-tuning": "fine-tuning",
    "one-wide": "GPT of width 512",
}
ABOUT_ONE = """\
Here each joined machine keeps the script's batch and rate, so four machines take a quarter of
the steps on as much data. Alone, the fine-tunings take 384 steps of 8 windows. The wide GPT has one
layer, and learns code from scratch in 256 steps. Figures are the held-out loss, and the share of
one machine's loss reduction, with the lowest and highest of the seeds. Machines of unequal speed
run under `thinwire run --join --H 8 --speed`, and the fastest takes 80 % and 53 % of the steps."""
WORKERS = (2, 4, 16)


def against_ddp(rows: Sequence[Row], task: str, score: str = "loss", **run: object) -> str:
    """Returns how a run compares with DDP's of the same seeds; "" if it has not run."""
    pairs = [
        (own, ddp)
        for own in find(rows, task=task, **run)
        for ddp in find(rows, task=task, method="ddp", seed=own["seed"])
        if ddp["workers"] in (1, own["workers"])
    ]
    if not pairs:
        return ""
    seeds = f" ({len(pairs)} seeds)" * (len(pairs) > 1)
    if "accuracy" in pairs[0][0]:
        return f"{mean(own['accuracy'] - ddp['accuracy'] for own, ddp in pairs):+.1f} points{seeds}"
    return f"{100 * mean(own[score] / ddp[score] - 1 for own, ddp in pairs):+.1f} %{seeds}"


def of_ddp(rows: Sequence[Row], task: str) -> str:
    own = [row for row in find(rows, task=task, method="ddp") if row["workers"] in (1, 4)]
    if own and "accuracy" in own[0]:
        return f"{mean(row['accuracy'] for row in own):.1f} % accuracy"
    return f"{mean(row['loss'] for row in own):.4g}" if own else ""


def by_workers(
    rows: Sequence[Row], method: str, lates: Sequence[int], workers: Sequence[int] = WORKERS
) -> str:
    runs = [{"method": method, "workers": N, "H": 8, "late": n} for N in workers for n in lates]
    lines = []
    for task, name in TASKS.items():
        if own := [r for r in find(rows, task=task, method=method) if r["workers"] in workers]:
            lines.append([name, *(against_ddp(rows, task, **run) or "not run" for run in runs)])
        if own and "other_text" in own[0]:
            forgets = (against_ddp(rows, task, "other_text", **run) or "not run" for run in runs)
            lines.append(["what it forgets: loss on other text", *forgets])
    head = (f"{run['workers']}{', overlapped' if run['late'] else ' workers'}" for run in runs)
    return table(["task", *head], lines)


def by_stage(rows: Sequence[Row]) -> str:
    own = find(rows, method="isoloco", workers=4)
    tasks = [task for task in TASKS if any(row["H"] != 8 for row in find(own, task=task))]
    lines = [
        [
            *map(str, (H, late, H + late)),
            *(against_ddp(rows, t, method="isoloco", workers=4, H=H, late=late) for t in tasks),
        ]
        for H, late in sorted({(row["H"], row["late"]) for row in own})
    ]
    return table(["H", "overlap", "delay", *map(TASKS.get, tasks)], lines)


def beside_one(rows: Sequence[Row]) -> str:
    tasks = [task for task in OF_ONE if find(rows, task=task, method="alone")]

    def of_one(task: str, score: str) -> str:
        return f"{mean(row[score] for row in find(rows, task=task, method='alone')):.3f}"

    def joined(task: str, **run: object) -> str:
        own = find(rows, task=task, **run)
        shares = [
            100 * (row["before"] - row["loss"]) / (one["before"] - one["loss"])
            for row in own
            for one in find(rows, task=task, method="alone", seed=row["seed"])
        ]
        if not shares:
            return "not run"
        spread = f"{min(shares):.0f} to {max(shares):.0f}; {len(shares)} seeds"
        seeds = f" ({spread})" if len(shares) > 1 else ""
        return f"{mean(row['loss'] for row in own):.3f}: {mean(shares):.0f} %{seeds}"

    lines = [
        ["before training", *(of_one(task, "before") for task in tasks)],
        ["one machine alone", *(of_one(task, "loss") for task in tasks)],
        ["4 machines", *(joined(task, method="joined", late=0) for task in tasks)],
        ["4 machines, overlapped", *(joined(task, method="joined", late=8) for task in tasks)],
        ["speeds 1, 1/4", *(joined(task, method="unequal", workers=2) for task in tasks)],
        ["1, 1/2, 1/4, 1/8", *(joined(task, method="unequal", workers=4) for task in tasks)],
    ]
    return table(["run", *map(OF_ONE.get, tasks)], lines)


def page(rows: Sequence[Row]) -> list[str]:
    """Returns the paragraphs and tables of the page."""
    fewer = [row["fewer_bytes"] for row in find(rows, method="isoloco", H=8)] or [0]
    alarms = [bool(row["alarms"]) for row in find(rows, method="isoloco")]
    return [
        "# Fourteen tasks with DDP's own settings",
        source(rows),
        ABOUT,
        table(["task", "DDP's loss"], [[name, of_ddp(rows, task)] for task, name in TASKS.items()]),
        "## `isoloco(H=8)`",
        "An overlapped round is applied 8 steps after it began.",
        by_workers(rows, "isoloco", (0, 8), WORKERS[:-1]),
        "With 16 workers, four costly tasks are left out:",
        by_workers(rows, "isoloco", (0, 8), WORKERS[-1:]),
        f"Its busiest link carries {min(fewer):.0f} to {max(fewer):.0f} times fewer bytes than "
        f"DDP's. {sum(alarms)} of its {len(alarms)} runs set off the warning of divergence.",
        "## Beside one machine alone",
        ABOUT_ONE,
        beside_one(rows),
        "## `qsparse_local_sgd(H=8)`",
        by_workers(rows, "qsparse_local_sgd", (0,)),
        "## Longer and later rounds",
        '`isoloco` with 4 workers. The delay is H + overlap; in runs of this length `H="auto"` '
        "goes beyond H = 8 only [on a slow link](budgets.md).",
        by_stage(rows),
    ]
