"""The page of budgets.py, from its stored rows."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import mean

from bench import stored
from bench.suite.suite_page import TASKS

BUDGETS = (100, 1, 0.1, 0.02)
"""Bits a parameter that the link carries in a step; the first is a fast link."""
MACHINES, EPOCH = 2, 600
CODING, LATENCY = 0.25, 0.05
"""Of a round, in steps; as on a GPU."""
BESIDE_ONE = {
    "pythia": "Pythia-14m, fine-tuned",
    "one-fine-tuning-low": "fine-tuning, a tenth of the rate",
    "one-fine-tuning": "fine-tuning",
    "one-lora": "LoRA",
    "gpt-adamw": "GPT, from scratch",
}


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
    head = ["task", "a fast link", *(f"budget {bits:g}" for bits in BUDGETS[1:])]

    def table(names: dict[str, str]) -> str:
        lines = [
            [title, *(cell(rows, task, bits) for bits in BUDGETS)]
            for task, title in names.items()
            if stored.find(rows, task=task, budget=0)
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
        "A link's [budget](../../docs/guides/train-on-a-slow-link.md#estimate-the-budget) "
        "is the bits that it carries in one "
        "step, for each trained parameter. The product's own rule chooses the schedule for each "
        f"budget, as if a probe had found it; a round computes for {CODING:g} steps, and its "
        f"latency is {LATENCY:g}. Two workers then train [the suite's tasks](suite.md) with that "
        "schedule, in one process. So the losses are measured, and the times are the rule's "
        "forecast for a link with its full rate in both directions at once; "
        "[a real run](#a-real-run) checks one.",
        "## Beside one machine alone",
        f"One machine takes an epoch of {EPOCH} steps, and each of two takes half of them. A cell "
        "has the held-out loss beside one machine's, for one seed; "
        "then the time over that machine's, of which the limit is 0.5. The rule was tuned on "
        "Pythia, the fine-tuning and the GPT, with this seed. The adapters of LoRA are so small "
        "that they keep more entries than the slowest link carries.",
        table(BESIDE_ONE),
        "These are Pythia's schedules, as (first round, H, overlap, sparsity):",
        stored.table(["budget", "schedule"], schedules),
        "## Beside DDP",
        "The suite's other small tasks, with DDP's steps and batch. The time is over that of the "
        "steps alone. Their tensors are so small that they keep more entries than a slow link "
        "carries, so rounds are longer than a large model's, and the workers wait. The linear "
        "models reach their optimum within a few dozen steps, at a constant rate, and long "
        "overlapped rounds make them swing around it. A real run of so small a model keeps H "
        "within 8, since it waits only for latency; a large one of their kind would not.",
        table({name: title for name, title in TASKS.items() if name not in BESIDE_ONE}),
    ]
