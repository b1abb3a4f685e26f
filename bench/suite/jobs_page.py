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
"""The differences of bolder_rule.py."""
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
        "[These jobs](../suite/jobs.py) are single-machine scripts, with under 35,000 parameters "
        "and mostly 640 to 1,280 steps. Four workers in one process share each epoch, with the "
        f'schedule that `H="auto"` chooses at [a budget](budgets.md) of {BUDGET} for one update. '
        "Each cell is a ratio of held-out losses: the geometric mean of three seeds, with their "
        "range in parentheses. A cell without a range is from one seed. Jobs with a star were used "
        "to tune the method, mostly with other seeds. "
        f"Warnings in these runs: {', '.join(warned) or 'none'}. "
        "`thinwire run` itself [warns about high-precision regressions]"
        "(../../docs/concepts/local-steps.md#where-local-steps-fall-behind)"
        ". It warns about a run of under 64 steps only if the machines shard the data.",
        "## The batch size",
        "In the first two columns, each machine uses a quarter of the script's batch, as with "
        "split steps, and takes as many steps as a single machine. In the last two, each uses the "
        "script's full batch, and takes a quarter of the steps. thinwire's loss is divided by one "
        "machine's, and by DDP's with the same batch size as thinwire. "
        "The long regression runs only with the script's batch.",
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
        "Three seeds are few for the mixture of experts and the LSTM, whose losses vary "
        "severalfold with the seed, even on one machine.",
        "## Non-IID data",
        "[Small classifiers](../suite/non_iid_jobs.py) train with a quarter of the batch on each "
        "machine. Each cell is their loss divided by the loss of one machine that has all the "
        "data, with or without the drift correction. Each machine has either two to four classes, "
        "or class proportions drawn "
        "from a Dirichlet distribution with a concentration of 0.3. MNIST is by LeCun, Cortes "
        "and Burges, and CIFAR-10 by Krizhevsky, Nair and Hinton.",
        stored.table(
            ["data", "by class", "without the correction", "Dirichlet", "without the correction"],
            [
                [title.replace("*", r"\*"), *_of_splits(rows, data)]
                for data, title in NON_IID.items()
            ],
        ),
        "## Each heuristic switched off",
        "Each cell is the loss without one heuristic, divided by the loss with all of them, for "
        "one seed. The non-IID jobs use a quarter of the script's batch, and the others use all "
        "of it. The boost increases the outer step size, and the brake reduces it.",
        stored.table(["job", *(f"no {each}" for each in HEURISTICS)], _ablations(rows)),
        "## A bolder rule",
        "A more aggressive rule for the outer step suits three of these jobs better. Each row "
        "switches on [one of its differences](../suite/bolder_rule.py) from the default. Each "
        "cell is the loss divided by one machine's, with a quarter of the batch.",
        stored.table(
            ["difference", "GAN", "mixture of experts", "SIREN"],
            [
                ["none", *_over_alone(rows, "thinwire", "")],
                *([text, *_over_alone(rows, "earlier", each)] for each, text in EARLIER.items()),
            ],
        ),
        "The change to orthogonalization accounts for most of the gain, and the longer lookahead "
        "for much of the rest. "
        "[The manual](../../docs/concepts/local-steps.md#where-local-steps-fall-behind) "
        "explains why the default does not use them.",
    ]
