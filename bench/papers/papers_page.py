"""The page of both papers: their claims beside our figures, and the runs behind those."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from statistics import mean

from bench.stored import Row, find, source, table

NAME = "papers"
WORKERS, BATCH, EPOCHS, SHORT, TARGET = 4, 128, 12, 2, 70.0
METHODS = {
    "DDP": None,
    "local SGD": "--preset local_sgd",
    "TopK-SGD": "--preset topk_sgd",
    "Qsparse, SignTopK": "--preset qsparse_local_sgd --H 4 --set density=0.01",
    "Qsparse": "--preset qsparse_local_sgd",
    "Qsparse, asynchronous": "--preset qsparse_async",
    "QPRSGD, ring": "--preset qprsgd_ring",
    "QPRSGD, gossip": "--preset qprsgd_gossip",
    "IsoLoCo": "--preset isoloco",
}
"""The options of `thinwire run`."""
DIFFERENCES = f"""\
The papers' figures come from their abstracts and from public accounts of them.

- **Qsparse-local-SGD** trained ResNet-50 on ImageNet, and kept 0.4 % of its 25.6 M entries. Ours is
  the row "Qsparse, SignTopK" below: a model 360 times smaller, a run of {EPOCHS} epochs, and 1 %
  kept, as in our TopK-SGD. Both count the uplink. The paper calculates its bits, and we count the
  bytes of real frames. The ratios depend on the target, and ours, {TARGET:g} %, is not theirs.
- **On MNIST** the setting is the paper's as far as we know it: softmax regression, 15 workers, 40
  entries, H = 8. Bits are counted as in the paper, as the mean of five seeds. All methods share one
  step size; TopK-SGD gains more than the others if each is tuned (`recipes/mnist`).
- **QPRSGD's** models, bit widths and bandwidths are not known to us. Ours sends 8 bits with H = 5,
  which is a 20th of DDP's bytes.
- The second paper also claims a linear speed-up in the workers and in H.
  We have no stored result on that."""
CIFAR = f"""\
[recipes/cifar10](../../recipes/cifar10/train.py) is a script for DDP. It trains a ResNet of 70,378
parameters for {EPOCHS} epochs, with {WORKERS} workers and {BATCH} images a step in all. The images
are the work of Alex Krizhevsky, Vinod Nair and Geoffrey Hinton; ours were JPEG files, so compare
with the first row and not with published accuracies.

- **Learning rate:** each method's best among powers of two, in runs of {SHORT} epochs that are
  scored on held-out training images. All else is the preset's own. The rows "Qsparse" and
  "Qsparse, asynchronous" have today's compressor, and SignTopK is the paper's.
- **Accuracy** is that of the file that rank 0 saves, on the test images. There is one seed, so half
  a point means nothing. In gossip it is rank 0's own model, not the mean of all.
- **Link** is the bytes on rank 0's link until the test accuracy first reaches {TARGET:g} %, between
  two epochs' scores. Local SGD, TopK-SGD and the asynchronous method go through a master, which is
  rank 0. DDP's bytes are those of a ring all-reduce, calculated.
- **Uplink** is the papers' figure: a worker's own updates, each counted once."""


def to_target(row: Row) -> tuple[float, float]:
    """Returns the bytes of the link and of the uplink at `TARGET`; NaN if it was not reached."""
    for before, after in pairwise([(0.0, 0, 0), *row["curve"]]):
        if after[0] >= TARGET:
            share = (TARGET - before[0]) / (after[0] - before[0])
            link, uplink = (a + share * (b - a) for a, b in zip(before[1:], after[1:], strict=True))
            return link, uplink
    return float("nan"), float("nan")


def means(rows: Sequence[Row], method: str) -> tuple[float, float, float]:
    """Returns a method's accuracy, and its link and uplink at the target; NaN if it has not run."""
    each = [(r["accuracy"], *to_target(r)) for r in find(rows, method=method, epochs=EPOCHS)]
    accuracy, link, uplink = map(mean, zip(*each or [[float("nan")] * 3], strict=True))
    return accuracy, link, uplink


def cifar(rows: Sequence[Row]) -> str:
    _, ddp_link, ddp_uplink = means(rows, "DDP")
    lines = []
    for method, options in METHODS.items():
        for row in find(rows, method=method, epochs=EPOCHS)[:1]:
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


def claims(rows: Sequence[Row]) -> str:
    ddp, topk, sign = (means(rows, m) for m in ("DDP", "TopK-SGD", "Qsparse, SignTopK"))
    ring, gossip = (100 * (1 - means(rows, f"QPRSGD, {m}")[1] / ddp[1]) for m in ("ring", "gossip"))
    bits = {row["scheme"]: mean(row["bits"]) for row in rows if "scheme" in row}
    convex = [bits[over] / bits["Qsparse"] for over in ("TopK-SGD", "SGD")]
    lost = ddp[0] - sign[0]
    over_topk, over_sgd, fewer = topk[2] / sign[2], ddp[2] / sign[2], "fewer bits to a target than"
    less = "less communication"
    # The last figure of each line is ours as a share of theirs.
    lines = [
        ("Qsparse, images", f"{fewer} TopK-SGD", "about 16x", f"{over_topk:.1f}x", over_topk / 16),
        ("", f"{fewer} SGD", "over 1000x", f"{over_sgd:.0f}x", over_sgd / 1000),
        ("", "accuracy lost", "about 1 point", f"{lost:.1f} points", 1 / max(lost, 1)),
        ("Qsparse, MNIST", f"{fewer} TopK-SGD", "10x to 15x", f"{convex[0]:.1f}x", convex[0] / 10),
        ("", f"{fewer} SGD", "1000x", f"{convex[1]:.0f}x", convex[1] / 1000),
        ("QPRSGD", f"{less}, ring", "90 %", f"{ring:.1f} %", 10 / (100 - ring)),
        ("", f"{less}, gossip", "90 %", f"{gossip:.1f} %", 10 / (100 - gossip)),
    ]
    cells = [
        [*line, "yes" if share >= 1 else "**not quite**" if share >= 2 / 3 else "**no**"]
        for *line, share in lines
    ]
    return table(["paper", "claim", "theirs", "ours", "reached"], cells)


def page(rows: Sequence[Row]) -> list[str]:
    """Returns the paragraphs and tables of the page."""
    return [
        "# The two papers, and their methods on CIFAR-10",
        source(rows),
        "## Their claims beside our figures",
        claims(rows),
        DIFFERENCES,
        "## CIFAR-10",
        cifar(rows),
        CIFAR,
    ]
