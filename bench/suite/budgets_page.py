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
        "is the number of bits per trained parameter that it carries during one step. thinwire's "
        "own rule chooses the schedule for each budget, as if a probe had measured that budget. "
        f"A round's computation is assumed to take {CODING:g} steps, and its latency "
        f"{LATENCY:g} steps. Two workers in one process then train [the suite's tasks](suite.md) "
        "with that schedule. The losses are therefore measured, while the times are the rule's "
        "forecast for a link that has its full rate in both directions at once. "
        "[A real run](#a-real-run) checks one forecast.",
        "## Beside one machine alone",
        f"One machine trains for an epoch of {EPOCH} steps, and each of two machines takes half "
        "of them. Each cell gives the change in held-out loss relative to one machine, for one "
        "seed, and then the time as a fraction of one machine's, which is 0.5 at best. The rule "
        "was tuned on Pythia, the fine-tuning and the GPT, with this seed. LoRA's adapters are so "
        "small that compression keeps more of their elements than the slowest link can carry.",
        table(BESIDE_ONE),
        "These are Pythia's schedules, as (first round, H, overlap, sparsity):",
        stored.table(["budget", "schedule"], schedules),
        "## Beside DDP",
        "These are the suite's other small tasks, with DDP's steps and batch size. The loss is "
        "relative to DDP's, and the time is relative to the steps without any exchange. The "
        "tensors are so small that compression keeps more elements than a slow link can carry, so "
        "rounds are longer than for a large model, and the workers wait. The linear models reach "
        "their optimum within a few dozen steps at a constant learning rate, and long overlapped "
        "rounds make them oscillate around it. A real run of such a small model keeps H at 8 or "
        "less, since it waits only for latency. A large model of the same kind would not.",
        table({name: title for name, title in TASKS.items() if name not in BESIDE_ONE}),
    ]
