"""The page of fine_tunings.py."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean

import stored

MACHINES = (2, 4)
BUDGETS = (1.0, 0.1)
ON_CPUS = 100.0
"""This budget stands for a fast link, and rounds that compute for as long as two steps."""
JOBS = {
    "dpo": r"DPO of Pythia-14m\*",
    "grpo": "GRPO of Pythia-14m",
    "sft": r"all weights of Pythia-14m\*",
    "lora": "LoRA of rank 8",
    "lora64": r"LoRA of rank 64\*",
    "banking": r"BERT-Tiny on Banking77\*",
    "resnet": r"half of ResNet-18 on CIFAR-10, SGD\*",
    "scratch": r"a GPT from scratch, AdamW\*",
    "muon": "a GPT from scratch, Muon",
}
SCORES = {
    "loss": "held-out loss",
    "accuracy": "accuracy",
    "forgot": "forgetting",
    "moved": "distance moved",
}
Rows = Sequence[stored.Row]


def _compared(rows: Rows, alone: Rows, score: str) -> str:
    if score not in rows[0]:
        return ""
    pairs = [(row[score], stored.find(alone, seed=row["seed"])[0][score]) for row in rows]
    each = [own - one if score == "accuracy" else own / one for own, one in pairs]
    form = {"accuracy": "+.1f", "loss": ".3f"}.get(score, ".2f")
    spread = f" ({min(each):{form}} to {max(each):{form}})" if len(each) > 1 else ""
    return f"{fmean(each):{form}}{spread}"


def _lines(title: str, rows: Rows) -> list[list[str]]:
    alone = stored.find(rows, machines=1)
    if not alone:
        return []
    means = [f"{fmean(row[s] for row in alone):.4g}" if s in alone[0] else "" for s in SCORES]
    lines = [[title, "one machine", f"{len(alone)}", *means]]
    runs = {(row["without"], row["machines"], row["budget"]) for row in rows if row not in alone}
    for without, N, budget in sorted(runs):
        own = stored.find(rows, without=without, machines=N, budget=budget)
        run = f"{N} at {budget:g}, without {without}" if without else f"{N} at {budget:g}"
        lines.append(["", run, f"{len(own)}", *(_compared(own, alone, s) for s in SCORES)])
    return lines


def page(rows: Rows) -> list[str]:
    warned = sorted({f"`{name}` in `{row['job']}`" for row in rows for name in row["warnings"]})
    lines = [line for job in JOBS for line in _lines(JOBS[job], stored.find(rows, job=job))]
    return [
        "# Fine-tunings beside one machine",
        stored.source(rows),
        "Two or four workers in one process train [these recipes](../suite/fine_tuning_jobs.py) "
        "with one machine's steps and learning rate, and share each of its batches. They have the "
        'schedule that `H="auto"` chooses at [a budget](budgets.md). A job\'s first line has one '
        "machine's own figures. The others are ratios to those, and for the accuracy a difference "
        "in points: the mean of the seeds, with the lowest and the highest.",
        stored.table(["job", "machines and budget", "seeds", *SCORES.values()], lines),
        "- **Forgetting** is the rise of the loss on WikiText-2. For the ResNet it is the KL "
        "divergence from its first predictions of ImageNet's classes.\n"
        "- **The distance** is the norm of the trained weights' change. It includes what "
        "orthogonalization adds beside the optimizer's own direction.\n"
        "- **GRPO's loss** is 1 minus its mean reward.\n"
        "- **Jobs with a star** ran with seed 0 while the method was chosen.\n"
        f"- **Warnings** in these runs: {', '.join(warned) or 'none'}.",
        "Banking77 is by Casanueva and others, GSM8K by Cobbe and others, WikiText-2 by Merity and "
        "others, and CIFAR-10 by Krizhevsky, Nair and Hinton. The preference pairs are "
        "model-written, from Sebastian Raschka's LLMs-from-scratch.",
    ]
