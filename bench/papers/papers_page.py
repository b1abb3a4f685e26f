"""The page of both papers: their code, their claims, and the runs behind our figures."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from itertools import pairwise
from statistics import mean

from bench.papers import mlp_sections
from bench.papers.mlp_sections import CLAIMED_SPEEDUP
from bench.papers.settings import (
    COMPARED,
    GOSSIP,
    INTERVALS,
    LOCAL,
    RING,
    USUAL_H,
    USUAL_WORKERS,
    WORKER_COUNTS,
)
from bench.stored import Row, find, source, table

Claim = tuple[str, str, str, str, float]
"""A paper, its claim, its figure, ours, and ours as a share of theirs."""
FASTER = "faster than parallel SGD on a slow link"
OVER_LOCAL_SGD = 3.2
UP_TO = f"up to {CLAIMED_SPEEDUP}x"
WORKERS, BATCH, EPOCHS, SHORT, TARGET = 4, 128, 12, 2, 70.0
AUTHORS = "Qsparse, its authors' settings"
SYNCHRONOUS = "synchronous steps, 4 bits"
METHODS = {
    "DDP": None,
    "local SGD": "--preset local_sgd",
    "TopK-SGD": "--preset topk_sgd",
    "Qsparse, SignTopK": "--preset qsparse_local_sgd --H 4 --set density=0.01",
    AUTHORS: None,
    "Qsparse": "--preset qsparse_local_sgd",
    "Qsparse, asynchronous": "--preset qsparse_async",
    "QPRSGD, ring": "--preset qprsgd_ring",
    "QPRSGD, gossip": "--preset qprsgd_gossip",
    "IsoLoCo": "--preset isoloco",
    SYNCHRONOUS: None,
}
"""The options of `thinwire run`; None for a method that runs without it."""
ABOUT = """\
thinwire implements [Qsparse-local-SGD](https://arxiv.org/abs/1906.02367), by Basu, Data, Karakus
and Diggavi, and [QPRSGD](https://arxiv.org/abs/2004.09125), by Wu and others. In both, each worker
takes H local steps, and then sends the compressed change in its weights. This is called a *round*.
The commands below run in a clone, after `pip install .`, and need no dataset."""
SRC = "../../src/thinwire/algorithm"


def _files(*names: str) -> str:
    return ", ".join(f"[{name}.py]({SRC}/{name}.py)" for name in names)


CODE_HEAD = ("in the paper", "in thinwire", "file")
QSPARSE_TEXT = """\
A worker sends the largest elements of its update, quantized, and adds the rest to its next update.

```sh
thinwire run --preset qsparse_local_sgd torchrun --nproc-per-node 2 examples/ddp.py
```"""
QSPARSE_CODE = (
    (
        "Algorithm 1, synchronous",
        "`--preset qsparse_local_sgd`",
        _files("one_round", "exchange/gather"),
    ),
    ("its master", "`exchange=tw.Server()`", _files("exchange/server")),
    (
        "Algorithm 2, asynchronous, as we recall it",
        "`--preset qsparse_async`",
        _files("exchange/asynchronous"),
    ),
    ("Top_k, Rand_k", "`tw.TopK`, `tw.RandK`", _files("compress/topk", "compress/randk")),
    (
        "stochastic quantizers",
        "`tw.QSGD`, `tw.Levels`, `tw.Rotated`",
        _files("compress/qsgd", "compress/levels"),
    ),
    ("SignTopK", "`--set density=0.01`", _files("compress/sign")),
)
QSPARSE_NOTES = """\
Unlike the paper, the preset has no master, and its first rounds send more elements.
The manual maps [the paper's
equations](../../docs/concepts/local-steps.md#one-round-of-qsparse-local-sgd) to the code,
and [an example](../../examples/qsparse_local_sgd.py) runs both forms in Python."""
QPRSGD_TEXT = """\
Workers average quantized updates without a server, over a ring or by gossip. That much is in its
abstract. **We have not had its text, so the rest is as we recall it:** an unbiased quantizer, no
error feedback, and a new quantization at each hop of the ring.

```sh
thinwire run --preset qprsgd_ring torchrun --nproc-per-node 2 examples/ddp.py
```"""
QPRSGD_CODE = (
    ("ring all-reduce", "`--preset qprsgd_ring --set form=ring`", _files("exchange/ring")),
    ("gossip", "`--preset qprsgd_gossip`", _files("exchange/gossip")),
    ("the mixing matrix", "`topology=tw.RingGraph()`", _files("topology/static")),
    ("the quantizer", "`--set bits=8`", _files("compress/qsgd")),
)
QPRSGD_NOTES = f"""\
Without `form=ring`, the preset [sends each segment straight to its
owner]({SRC}/exchange/two_phase.py): the same bytes, with fewer quantizations.
[An example](../../examples/qprsgd.py) runs ring and gossip in Python.

[Synchronous steps](../../docs/concepts/synchronous-steps.md#three-or-more-machines)
and the DDP hook use this paper's idea: a quantized all-reduce without a server, which sends as many
bytes as the paper's ring. They differ in three ways. They exchange gradients in every step, instead
of updates after local steps. They quantize twice, instead of at each hop. And their quantizer is
biased, with error feedback for both quantizations.
[A scale model](scoreboard.md#scale-models-of-gpu-jobs) measures them on up to 16 machines."""
MODES = """\
| preset | [DDP mode](../../docs/guides/run-on-a-cluster.md), \
and `tw.LocalSGD` on a process group | join mode |
|---|---|---|
| `isoloco`, the default: Qsparse-local-SGD on orthogonalized updates | yes | yes |
| `qsparse_local_sgd` | yes | yes |
| `qsparse_async` | yes | no |
| `qprsgd_ring`, `qprsgd_gossip` | yes | no |

In join mode each machine reads all updates from one store, so there is no master and no ring.
With `--hosts`, [one command](hosts.md) starts DDP mode on all machines."""
SECOND_HAND = """\
**We know the papers' figures only from their abstracts and from public accounts of them.** Our
knowledge of Qsparse's settings also comes from its authors' code. "Not quite" means that we reach
at least two thirds of a claimed figure."""
DIFFERENCES = f"""\
- **Qsparse-local-SGD** trained ResNet-50 on ImageNet, as we recall with 8 workers. Its authors'
  code keeps up to 1,000 elements of each tensor, which is 0.4 % of that model. Our figure is from
  the row "Qsparse, SignTopK" below: a model 360 times smaller, trained for {EPOCHS} epochs, that
  keeps 1 % of the elements, as our TopK-SGD does. Both figures count the uplink. The paper
  calculates its bits, and we count the bytes of real frames. The ratios depend on the target
  accuracy, and our target of {TARGET:g} % differs from the paper's.
- **On MNIST** we use the paper's setting as we recall it: softmax regression, 15 workers, 40
  elements, H = 8. Bits are counted as in the paper, and averaged over five seeds. All methods share
  one step size; TopK-SGD gains more than the others if each is tuned (`recipes/mnist`).
- **QPRSGD's** models, bit widths and bandwidths are not known to us. We send 8 bits per element.
  With the preset's H = 5 that is a 20th of DDP's bytes, which limits the speedup to about 20.
  We measure its communication on CIFAR-10, and its time and scaling on the MLP below.
  The claim about local SGD is from the paper's first version.
- **A linear speedup** is a claim about the rate of convergence when gradient noise dominates.
  The steps to one target on one task show how far it holds there, but cannot refute it."""
CIFAR = f"""\
[recipes/cifar10](../../recipes/cifar10/train.py) is a DDP script. It trains a ResNet of 70,378
parameters for {EPOCHS} epochs, with {WORKERS} workers and a global batch of {BATCH} images. The
images are the work of Alex Krizhevsky, Vinod Nair and Geoffrey Hinton. Our copies were JPEG files,
so compare accuracies with the DDP row, and not with published figures.

- **Learning rate** is each method's best among powers of two, in runs of {SHORT} epochs that are
  scored on held-out training images. Such short runs can favour too high a rate, so DDP, and only
  DDP, also has a full run at half that rate, and its better run counts.
  All other settings are the preset's defaults. The rows "Qsparse" and "Qsparse, asynchronous" use
  thinwire's compressor, and SignTopK is the paper's.
- **Its authors' settings** come from [their code](https://github.com/karakusc/horovod), on the
  branch `qsparselocal`: the signs of up to 1,000 elements of each tensor, H = 8, and a residual
  that is cleared when the learning rate drops. In this small model that keeps 7 % of the elements.
  Our learning rate falls evenly, so only the last rounds clear the residual.
- **Synchronous steps** run through [the DDP hook](../../docs/python/ddp-hook.md), which uses the
  same compression as join mode. Each rank sends its gradient to all others, and the bytes are
  calculated.
- **Accuracy** is the test accuracy of the model that rank 0 saves. There is one seed, so a
  difference of one point means little. In gossip it is rank 0's own model, not the mean model.
- **Link** is the traffic on rank 0's link until the test accuracy first reaches {TARGET:g} %,
  interpolated between two epochs. Local SGD, TopK-SGD and the asynchronous method go through a
  master, which is rank 0. DDP's bytes are calculated for a ring all-reduce.
- **Uplink** is what the papers report: a worker's own updates, each counted once.
- **Fewer** says how many times fewer bytes a method needs than DDP."""


def to_target(row: Row) -> tuple[float, float]:
    """Returns the bytes of the link and of the uplink at `TARGET`; NaN if it was not reached."""
    for before, after in pairwise([(0.0, 0, 0), *row["curve"]]):
        if after[0] >= TARGET:
            share = (TARGET - before[0]) / (after[0] - before[0])
            link, uplink = (a + share * (b - a) for a, b in zip(before[1:], after[1:], strict=True))
            return link, uplink
    return float("nan"), float("nan")


def best_runs(rows: Sequence[Row], method: str) -> list[Row]:
    """Returns a method's whole runs, one for each seed, at the rate with the best accuracy."""
    runs = find(rows, method=method, epochs=EPOCHS)
    by_rate = [find(runs, lr=lr) for lr in sorted({run["lr"] for run in runs})]
    return max(by_rate, key=lambda seeds: mean(run["accuracy"] for run in seeds), default=[])


def means(rows: Sequence[Row], method: str) -> tuple[float, float, float]:
    """Returns a method's accuracy, and its link and uplink at the target; NaN if it has not run."""
    each = [(r["accuracy"], *to_target(r)) for r in best_runs(rows, method)]
    accuracy, link, uplink = map(mean, zip(*each or [[float("nan")] * 3], strict=True))
    return accuracy, link, uplink


def cifar(rows: Sequence[Row]) -> str:
    _, ddp_link, ddp_uplink = means(rows, "DDP")
    lines = []
    for method, options in METHODS.items():
        for row in best_runs(rows, method)[:1]:
            accuracy, link, uplink = means(rows, method)
            lines.append([
                method, f"`{options}`" if options else "", f"{row['lr']:g}", f"{accuracy:.1f} %",
                f"{link / 1e6:,.1f}", f"{ddp_link / link:,.0f}x", f"{ddp_uplink / uplink:,.0f}x",
            ])  # fmt: skip
    head = (
        "method",
        "`thinwire run`",
        "learning rate",
        "accuracy",
        "link, MB",
        "fewer",
        "uplink, fewer",
    )
    return table(head, lines)


def _timed_claims(rows: Sequence[Row]) -> Iterator[Claim]:
    for method, H in COMPARED:
        found = mlp_sections.speedups(rows, method, H)
        if found and method in (RING, GOSSIP):
            mbit = max(found, key=found.__getitem__)
            ours = f"{found[mbit]:.1f}x at {mbit:g} Mbit/s, H = {H}"
            yield method, FASTER, UP_TO, ours, found[mbit] / CLAIMED_SPEEDUP


def _claims_over_local_sgd(rows: Sequence[Row]) -> Iterator[Claim]:
    local = mlp_sections.speedups(rows, LOCAL, USUAL_H)
    for method in (RING, GOSSIP):
        own = mlp_sections.speedups(rows, method, USUAL_H)
        if found := {mbit: own[mbit] / local[mbit] for mbit in own.keys() & local.keys()}:
            mbit = max(found, key=found.__getitem__)
            ours = f"{found[mbit]:.1f}x at {mbit:g} Mbit/s, H = {USUAL_H}"
            claim = "faster than local SGD without quantization"
            yield method, claim, f"{OVER_LOCAL_SGD}x", ours, found[mbit] / OVER_LOCAL_SGD


def _scaling_claims(rows: Sequence[Row]) -> Iterator[Claim]:
    def steps(method: str, N: int, H: int) -> float:
        return mean(mlp_sections.steps_of(rows, method, N, H) or [math.inf])

    N = WORKER_COUNTS[-1]
    H = INTERVALS[-1]
    for method in (RING, GOSSIP):
        fewer = steps(method, 1, USUAL_H) / steps(method, N, USUAL_H)
        ours = f"{fewer:.1f}x fewer steps with {N} workers"
        yield method, "speedup in the workers", "linear", ours, fewer / N
        fewer = H * steps(method, USUAL_WORKERS, 1) / steps(method, USUAL_WORKERS, H)
        yield "", "speedup in H", "linear", f"{fewer:.0f}x fewer rounds with H = {H}", fewer / H


def claims(rows: Sequence[Row]) -> str:
    ddp, topk, sign = (means(rows, m) for m in ("DDP", "TopK-SGD", "Qsparse, SignTopK"))
    ring, gossip = (100 * (1 - means(rows, f"QPRSGD, {m}")[1] / ddp[1]) for m in ("ring", "gossip"))
    bits = {row["scheme"]: mean(row["bits"]) for row in rows if "scheme" in row}
    convex = [bits[over] / bits["Qsparse"] for over in ("TopK-SGD", "SGD")]
    lost = ddp[0] - sign[0]
    over_topk, over_sgd, fewer = topk[2] / sign[2], ddp[2] / sign[2], "fewer bits to a target than"
    less = "less communication"
    lines: list[Claim] = [
        ("Qsparse, images", f"{fewer} TopK-SGD", "about 16x", f"{over_topk:.1f}x", over_topk / 16),
        ("", f"{fewer} SGD", "over 1000x", f"{over_sgd:.0f}x", over_sgd / 1000),
        ("", "accuracy lost", "about 1 point", f"{lost:.1f} points", 1 / max(lost, 1)),
        ("Qsparse, MNIST", f"{fewer} TopK-SGD", "10x to 15x", f"{convex[0]:.1f}x", convex[0] / 10),
        ("", f"{fewer} SGD", "1000x", f"{convex[1]:.0f}x", convex[1] / 1000),
        ("QPRSGD", f"{less}, ring", "90 %", f"{ring:.1f} %", 10 / (100 - ring)),
        ("", f"{less}, gossip", "90 %", f"{gossip:.1f} %", 10 / (100 - gossip)),
        *_scaling_claims(rows),
        *_timed_claims(rows),
        *_claims_over_local_sgd(rows),
    ]
    cells = [
        [*line, "yes" if share >= 1 else "**not quite**" if share >= 2 / 3 else "**no**"]
        for *line, share in lines
    ]
    if not find(rows, kind="time"):
        cells.append(["QPRSGD", FASTER, UP_TO, "not measured", ""])
    return table(["paper", "claim", "theirs", "ours", "reached"], cells)


def page(rows: Sequence[Row]) -> list[str]:
    """Returns the paragraphs and tables of the page."""
    return [
        "# The two papers",
        ABOUT,
        "## Qsparse-local-SGD",
        QSPARSE_TEXT,
        table(CODE_HEAD, QSPARSE_CODE),
        QSPARSE_NOTES,
        "## QPRSGD",
        QPRSGD_TEXT,
        table(CODE_HEAD, QPRSGD_CODE),
        QPRSGD_NOTES,
        "## Which mode runs which method",
        MODES,
        "## Their claims beside our figures",
        SECOND_HAND,
        claims(rows),
        source([row for row in rows if row.get("method") not in ("IsoLoCo", AUTHORS, SYNCHRONOUS)]),
        DIFFERENCES,
        *mlp_sections.bits(rows),
        *mlp_sections.time(rows),
        *mlp_sections.scaling(rows),
        "## CIFAR-10",
        CIFAR,
        cifar(rows),
        source([row for row in rows if "epochs" in row]),
    ]
