"""The page of other_jobs.py."""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import geometric_mean
from typing import Any

from bench import stored
from bench.suite.heuristics import HEURISTICS

MACHINES = 4
BUDGET = 0.1
JOBS = {
    "linear": "linear regression*",
    "siren": "SIREN*",
    "pinn": "PINN*",
    "gnn": "GNN*",
    "moe": "mixture of experts*",
    "edge": "SGD near its limit of stability*",
    "factors": "matrix factorization*",
    "short-32": "a classifier, 32 steps*",
    "short-100": "a classifier, 100 steps*",
    "vae": "VAE",
    "vqvae": "VQ-VAE",
    "diffusion": "diffusion, with an EMA",
    "gan": "GAN*",
    "contrastive": "contrastive*",
    "lstm": "LSTM*",
    "stairs": "CNN with BatchNorm, step decay*",
    "onecycle": "CNN with BatchNorm, one cycle*",
    "long": "a regression, 28,000 steps",
}
NON_IID = {
    "mnist": "MNIST, Adam*",
    "mnist-sgd": "MNIST, SGD*",
    "cifar": "CIFAR-10, Adam*",
    "code": "Python's packages, Adam*",
}
EARLIER = {
    "boost": "a higher step size while successive moves agree, in every run",
    "decay": "a higher step size for hidden matrices, once the learning rate has decayed",
    "step sizes": "2.1 for hidden matrices in place of 2, and half the warm-up for other tensors",
    "orthogonalization": "the orthogonal matrix replaces the update, however small that is",
    "lookahead": "workers train ahead by up to 0.8 of their residual, in place of 0.5",
    "damping": "more slack before a step size falls",
    "all": "all of these",
}
"""The differences of earlier_rule.py."""
EARLIER_JOBS = ("gan", "moe", "siren")
Rows = Sequence[stored.Row]


def losses(rows: Rows, job: str, method: str, divisor: int = 1, off: str = "") -> dict[int, float]:
    """Returns the loss of each seed."""
    found = stored.find(rows, job=job, method=method, divisor=divisor, off=off)
    return {row["seed"]: row["loss"] or math.inf for row in found}


def ratio(own: dict[int, float], other: dict[int, float]) -> str:
    """Returns the geometric mean of the seeds' ratios, with the lowest and the highest."""
    each = [own[seed] / other[seed] for seed in own.keys() & other.keys()]
    if not each:
        return "not run"
    if max(each) > 1e6:
        return "diverges"
    spread = f" ({_number(min(each))} to {_number(max(each))})" if len(each) > 1 else ""
    return _number(geometric_mean(each)) + spread


def _number(value: float) -> str:
    return f"{value:.2f}" if value < 10 else f"{value:,.0f}"


def _of_batch(rows: Rows, job: str) -> list[str]:
    alone = losses(rows, job, "alone")
    cells = []
    for divisor in (MACHINES, 1):
        own = losses(rows, job, "thinwire", divisor)
        cells += [ratio(own, alone), ratio(own, losses(rows, job, "ddp", divisor) or alone)]
    return [cell.replace("not run", "-") for cell in cells] if job == "long" else cells


def _of_splits(rows: Rows, data: str) -> list[str]:
    return [
        ratio(losses(rows, job, "thinwire", MACHINES, off), losses(rows, job, "alone"))
        for job in (f"{data}/class", f"{data}/dirichlet")
        for off in ("", "correction")
    ]


def _ablations(rows: Rows) -> list[list[str]]:
    first = stored.find(rows, seed=0)
    lines = []
    for row in stored.find(first, method="thinwire", off="lookahead"):
        run: tuple[Any, ...] = (first, row["job"], "thinwire", row["divisor"])
        cells = [ratio(losses(*run, off), losses(*run)) for off in HEURISTICS]
        lines.append([f"`{row['job']}`", *cells])
    return lines


def _over_alone(rows: Rows, method: str, change: str) -> list[str]:
    return [
        ratio(losses(rows, job, method, MACHINES, change), losses(rows, job, "alone"))
        for job in EARLIER_JOBS
    ]


def page(rows: Rows) -> list[str]:
    default = stored.find(rows, method="thinwire", off="")
    warned = sorted({f"`{name}` in `{row['job']}`" for row in default for name in row["warnings"]})
    return [
        "# Other jobs, batch sizes and heuristics",
        stored.source(rows),
        "[These jobs](../suite/jobs.py) are scripts for one machine, with under 35,000 parameters "
        "and mostly 640 to 1,280 steps. Four workers share their epochs in one process, with the "
        f'schedule that `H="auto"` chooses at [a budget](budgets.md) of {BUDGET} for one update. '
        "A cell is a ratio of held-out losses: the geometric mean of three seeds, with the lowest "
        "and the highest. A cell without a range has one seed. Jobs with a star served to tune the "
        f"method, mostly with other seeds. Warnings in these runs: {', '.join(warned) or 'none'}. "
        "The real command [warns of precise regressions]"
        "(../../docs/concepts/local-steps.md#where-local-steps-fall-behind)"
        ". It warns of a run of under 64 steps only if the machines shard the data.",
        "## The batch size",
        "With a quarter of the batch, as with split steps, each machine takes as many steps as "
        "one alone. With the "
        "script's own batch it takes a quarter of them. DDP has the same batch as thinwire. "
        "The long job runs only with its own.",
        stored.table(
            [
                "job",
                "a quarter: over one machine",
                "over DDP",
                "the script's: over one machine",
                "over DDP",
            ],
            [[title.replace("*", r"\*"), *_of_batch(rows, job)] for job, title in JOBS.items()],
        ),
        "Three seeds are few for the experts and the LSTM, whose losses vary severalfold with the "
        "seed, also on one machine.",
        "## Non-IID data",
        "[Small classifiers](../suite/non_iid_jobs.py) with a quarter of the batch, over one "
        "machine that has all data. Each machine has two to four classes, or draws its shares of "
        "them from a Dirichlet distribution with a concentration of 0.3. MNIST is by LeCun, Cortes "
        "and Burges, and CIFAR-10 by Krizhevsky, Nair and Hinton.",
        stored.table(
            ["data", "by class", "without the correction", "Dirichlet", "without the correction"],
            [
                [title.replace("*", r"\*"), *_of_splits(rows, data)]
                for data, title in NON_IID.items()
            ],
        ),
        "## Each heuristic switched off",
        "The loss without a heuristic, over the loss with all, for one seed. The jobs above have "
        "the script's batch, and the non-IID ones a quarter. The boost increases the outer step "
        "size, and the brake reduces it.",
        stored.table(["job", *(f"no {each}" for each in HEURISTICS)], _ablations(rows)),
        "## A bolder rule",
        "The default of releases up to 0.2.20261231 suits three of these jobs better. Each row "
        "switches on [one of its differences](../suite/earlier_rule.py). A cell has the loss over "
        "one machine's, with a quarter of the batch.",
        stored.table(
            ["difference", "GAN", "mixture of experts", "SIREN"],
            [
                ["none", *_over_alone(rows, "thinwire", "")],
                *([text, *_over_alone(rows, "earlier", each)] for each, text in EARLIER.items()),
            ],
        ),
        "The orthogonalization accounts for most, and the lookahead for much of the rest. "
        "[The manual](../../docs/concepts/local-steps.md#where-local-steps-fall-behind) "
        "says why the "
        "default does without them.",
    ]
