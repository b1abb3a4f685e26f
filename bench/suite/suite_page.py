"""The suite's page, from its stored rows."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import mean

from bench.stored import Row, find, source, table

TASKS = {
    "gpt-adamw": "GPT, AdamW",
    "gpt-muon": "GPT, Muon",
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
Each task keeps the settings that it has under DDP: the learning rate, its schedule, and the global
batch size. Each percentage is the change in held-out loss relative to DDP with the same seed.
There is one seed, so a difference of a percent or two means little.
The method was tuned on most of these tasks, with other seeds.

- **GPT:** a model of 117,376 parameters trains on the bytes of Python's standard library, for 800
  steps of 32 windows.
- **Fine-tuning and LoRA:** that GPT, pretrained on code, trains on English prose for 200 steps.
- **Pythia-14m,** pretrained by EleutherAI, trains on Python's documentation for 128 steps.
- **The remaining tasks use a constant learning rate.** Except for the GPT, they have synthetic
  data, 2,080 to 10,408 parameters, and 400 or 800 steps. They are regressions, rating prediction,
  and a classifier of 16 classes. The classifier's data are sharded by class, so each of 16 workers
  has about one class."""
DEFAULT_RUNS = ((2, 0), (4, 0), (4, 8), (16, 8))
"""The workers, and the steps of overlap."""
COSTLY = ("gpt-muon", "gpt-constant", "pythia")
"""The tasks that run with at most four workers."""


def against_ddp(rows: Sequence[Row], task: str, score: str = "loss", **run: object) -> str:
    """Returns how a run compares with DDP's of the same seeds; "" if it has not run."""
    pairs = [
        (own, ddp)
        for own in find(rows, task=task, **run)
        for ddp in find(rows, task=task, method="ddp", seed=own["seed"])
    ]
    if not pairs:
        return ""
    seeds = f" ({len(pairs)} seeds)" * (len(pairs) > 1)
    return f"{100 * mean(own[score] / ddp[score] - 1 for own, ddp in pairs):+.1f} %{seeds}"


def by_workers(rows: Sequence[Row]) -> str:
    runs = [{"method": "isoloco", "workers": N, "H": 8, "late": late} for N, late in DEFAULT_RUNS]
    head = [f"{N}, overlapped" if late else f"{N} workers" for N, late in DEFAULT_RUNS]
    runs.append({"method": "qsparse_local_sgd"})
    lines = []
    for task, title in TASKS.items():
        ddp = find(rows, task=task, method="ddp")
        for score, name in (("loss", title), ("other_text", "its loss on other text")):
            if score in ddp[0]:
                cells = (against_ddp(rows, task, score, **run) for run in runs)
                lines.append([name, f"{mean(row[score] for row in ddp):.4g}", *cells])
    return table(["task", "DDP's loss", *head, "4, `qsparse_local_sgd`"], lines)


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


def page(rows: Sequence[Row]) -> list[str]:
    """Returns the paragraphs and tables of the page."""
    fewer = [row["fewer_bytes"] for row in find(rows, method="isoloco", H=8)] or [0]
    alarms = [bool(row["alarms"]) for row in find(rows, method="isoloco")]
    return [
        "# Thirteen tasks with DDP's own settings",
        source(rows),
        ABOUT,
        "## Beside DDP",
        "The last column uses `qsparse_local_sgd`, and the others use the default, `isoloco`. A "
        "round has H = 8 local steps, and an overlapped round is applied 8 steps after it began. "
        "Empty cells were not measured.",
        by_workers(rows),
        f"The default's busiest link carries {min(fewer):.0f} to {max(fewer):.0f} times fewer "
        "bytes than DDP's. "
        f"{sum(alarms)} of its {len(alarms)} runs triggered the divergence warning.",
        "## Longer and later rounds",
        "These runs use `isoloco` with 4 workers. The delay is H + overlap, in steps. In runs of "
        'this length, `H="auto"` goes beyond H = 8 only [on a slow link](budgets.md), or if a '
        "round's computation is slow.",
        by_stage(rows),
    ]
