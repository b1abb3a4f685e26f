"""The page of fine_tunings.py."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean
from typing import NamedTuple

from bench import stored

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


class SpecialCase(NamedTuple):
    """A part of the method, and a run that meets it."""

    part: str
    job: str
    machines: int
    budget: float
    title: str


SPECIAL_CASES = (
    SpecialCase("step_size_cap", "scratch", 8, 1.0, "a GPT from scratch, AdamW"),
    SpecialCase("sgd_step_size", "resnet", 4, 1.0, "the ResNet"),
    SpecialCase("plain_mean", "prodigy/sft", 2, 1.0, "all weights of Pythia-14m, Prodigy"),
    SpecialCase("plain_mean", "prodigy", 2, 1.0, "a GPT from scratch, Prodigy"),
    SpecialCase("sparse_momentum", "word2vec", 4, 1.0, "word2vec on WikiText-2, `SparseAdam`"),
    SpecialCase("sign_correction", "lion/class", 4, 1.0, "Banking77 dealt by class, Lion"),
    SpecialCase("drift_correction", "resnet/class", 8, 0.1, "the ResNet, dealt by class"),
    SpecialCase("drift_correction", "banking/class", 8, 0.1, "Banking77 dealt by class"),
)


def _special_line(case: SpecialCase, rows: Rows) -> list[str]:
    own = stored.find(rows, job=case.job, machines=case.machines, budget=case.budget)
    off = stored.find(own, without=case.part)
    on = [row for row in stored.find(own, without="") if stored.find(off, seed=row["seed"])]
    cells = [f"`{case.part}`", case.title, f"{case.machines} at {case.budget:g}", f"{len(on)}"]
    for score in SCORES:
        both = (on, off) if on and score in on[0] else ()
        cells.append("; ".join(f"{fmean(row[score] for row in each):.4g}" for each in both))
    return cells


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
        run = f"{N} on CPUs" if budget == ON_CPUS else f"{N} at {budget:g}"
        if without:
            run += f", without `{without}`"
        lines.append(["", run, f"{len(own)}", *(_compared(own, alone, s) for s in SCORES)])
    return lines


def page(rows: Rows) -> list[str]:
    warned = sorted({f"`{name}` in `{row['job']}`" for row in rows for name in row["warnings"]})
    lines = [line for job in JOBS for line in _lines(JOBS[job], stored.find(rows, job=job))]
    return [
        "# Fine-tunings beside one machine",
        stored.source(rows),
        "Two to eight workers in one process train [these recipes](../suite/fine_tuning_jobs.py) "
        "with local steps. They use one machine's number of steps and learning rate, and split "
        'each of its batches. Their schedule is the one that `H="auto"` chooses for '
        '[a link budget](budgets.md): "2 at 0.1" means two machines at a budget of 0.1. '
        "Each job's first row gives the figures of one machine. The other rows give ratios to "
        "those figures, except for accuracy, which is a difference in points. Each cell is the "
        "mean of the seeds, with their range in parentheses.",
        stored.table(["job", "machines and budget", "seeds", *SCORES.values()], lines),
        "- **Forgetting** is the increase in loss on WikiText-2. For the ResNet it is the KL "
        "divergence from its initial predictions of ImageNet's classes.\n"
        "- **Distance moved** is the norm of the change in the trained weights. It includes what "
        "orthogonalization adds outside the optimizer's own direction.\n"
        "- **GRPO's loss** is 1 minus its mean reward.\n"
        "- **On CPUs** means a fast link, and rounds whose computation takes as long as two "
        "steps, so that H rises to 16.\n"
        "- **Jobs with a star** were used to choose the method, with seed 0.\n"
        f"- **Warnings** in these runs: {', '.join(warned) or 'none'}.",
        "## Special cases",
        "Some parts of the method apply only to certain optimizers or numbers of workers. Such a "
        "part is kept only if three seeds show its benefit on "
        "[a real job](../suite/special_case_jobs.py). Each cell gives the mean with the part, and "
        "then the mean [without it](../../docs/concepts/local-steps.md#ablations). "
        "`--special-cases` runs these jobs.",
        stored.table(
            ["part", "job", "machines and budget", "seeds", *SCORES.values()],
            [_special_line(case, rows) for case in SPECIAL_CASES],
        ),
        "With Adam's outer step size, SGD reaches a lower loss, as it would at a higher learning "
        "rate. But it then moves further than the recipe intends, and forgets more. With the "
        "plain mean, Prodigy forgets less, but ends at a higher loss, especially from scratch. "
        "With eight workers, the drift correction uses its second rule, which sends gradients.",
        "Banking77 is by Casanueva and others, GSM8K by Cobbe and others, WikiText-2 by Merity and "
        "others, and CIFAR-10 by Krizhevsky, Nair and Hinton. The preference pairs are "
        "model-written, from Sebastian Raschka's LLMs-from-scratch.",
    ]
