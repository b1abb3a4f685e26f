"""The suite's page, from its stored rows."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import mean

from stored import Row, find, source, table

TASKS = {
    "gpt-adamw": "GPT, AdamW",
    "gpt-muon": "GPT, Muon",
    "resnet-sgd": "ResNet, SGD",
    "fine-tuning": "fine-tuning",
    "lora": "LoRA",
}
ABOUT = """\
Each task keeps the settings that it has under DDP: the learning rate, its schedule, and the batch
of all workers together. Figures are the held-out loss against DDP's with the same seeds, and for
the ResNet points of accuracy. The method was chosen on other seeds and other held-out data.

- **GPT:** 117,376 parameters learn Python's standard library as bytes, in 800 steps of 32 windows.
- **ResNet:** 70,378 parameters learn CIFAR-10 for four epochs, 128 images a step.
- **Fine-tuning and LoRA:** that GPT, pretrained on code, learns English prose in 200 steps."""


def against_ddp(rows: Sequence[Row], task: str, **run: object) -> str:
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
    return f"{100 * mean(own['loss'] / ddp['loss'] - 1 for own, ddp in pairs):+.1f} %{seeds}"


def of_ddp(rows: Sequence[Row], task: str) -> str:
    own = [row for row in find(rows, task=task, method="ddp") if row["workers"] in (1, 4)]
    if own and "accuracy" in own[0]:
        return f"{mean(row['accuracy'] for row in own):.1f} % right"
    return f"{mean(row['loss'] for row in own):.3f} bits a byte" if own else ""


def by_workers(rows: Sequence[Row], method: str) -> str:
    lines = [
        [
            name,
            *(against_ddp(rows, task, method=method, workers=N, H=8, late=0) for N in (2, 4, 16)),
        ]
        for task, name in TASKS.items()
    ]
    return table(["task", "2 workers", "4 workers", "16 workers"], lines)


def by_stage(rows: Sequence[Row]) -> str:
    own = find(rows, method="isoloco", workers=4)
    stages = sorted({(row["H"], row["late"]) for row in own}, key=lambda s: s[0] + 3 * s[1])
    lines = [
        [
            *map(str, (H, late, H + 3 * late)),
            *(against_ddp(rows, t, method="isoloco", workers=4, H=H, late=late) for t in TASKS),
        ]
        for H, late in stages
    ]
    return table(["H", "late", "delay", *TASKS.values()], lines)


def page(rows: Sequence[Row]) -> list[str]:
    """Returns the paragraphs and tables of the page."""
    fewer = [row["fewer_bytes"] for row in find(rows, method="isoloco", H=8)] or [0]
    return [
        "# Five tasks with DDP's own settings",
        source(rows),
        ABOUT,
        table(["task", "DDP"], [[name, of_ddp(rows, task)] for task, name in TASKS.items()]),
        "## `isoloco(H=8)`",
        by_workers(rows, "isoloco"),
        f"Its busiest link carries {min(fewer):.0f} to {max(fewer):.0f} times fewer bytes than "
        "DDP's.",
        "## `qsparse_local_sgd(H=8)`",
        by_workers(rows, "qsparse_local_sgd"),
        "## Longer and later rounds",
        '`isoloco` with 4 workers. The delay is H + 3 late; `H="auto"` keeps H within 8 in runs '
        "of this length.",
        by_stage(rows),
    ]
