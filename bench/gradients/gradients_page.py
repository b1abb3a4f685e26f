"""The page of the gradient codec and the DDP hook, from its stored rows."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import product
from statistics import fmean, median

from bench.peers.peers_page import PARAMETERS, STEPS
from bench.stored import Row, find, source, table
from bench.suite.fine_tunings_page import JOBS

NAME = "gradients"
EXACT = 32
"""The bits that stand for exact gradients."""
MACHINES = 2
RATE = 100e6
FLOAT16_HOOK = "torch's float16 hook"
GRADIENT_HOOK = "gradient hook"

LINK = f"""\
Two ranks train [the peers' GPT](peers.md) of {PARAMETERS:,} parameters with AdamW, in {STEPS}
steps. Each is a network namespace with one CPU thread, and their link has {RATE / 1e6:g} Mbit/s
and no added delay. All methods have DDP's learning rate, and one bucket. A cell has the median of
three seeds, with the lowest and the highest. The loss is in bits a byte of held-out text, and MB is
what an interface counted in its busier direction."""
QUALITY = """\
Workers in one process train [these recipes](fine_tunings.md), and share each batch equally. They
average their gradients before clipping, exactly or through the codec, with the same batches and
random numbers. Eight workers round twice: each its gradient, and each owner its sum.
A cell has the mean of the seeds, with the lowest and the highest."""
CODING = """\
One thread works on normal numbers, and each figure is the median of its processor time in 21 calls.
A *copy* is the time of `Tensor.copy_` for the same vector; the processor's cache holds the shorter
one. `apply` adds two bodies. A *whole step* also copies the gradients of 448 tensors in and out,
and checks the other worker's body."""


def spread(middle: float, values: Sequence[float], form: str) -> str:
    if len(values) == 1:
        return f"{middle:{form}}"
    return f"{middle:{form}} ({min(values):{form}} to {max(values):{form}})"


def _link_table(rows: Sequence[Row]) -> str:
    lines = []
    for method, size in {(row["method"], row["size"]) for row in rows}:
        own = find(rows, method=method, size=size)
        seconds, losses, sent = ([row[key] for row in own] for key in ("seconds", "loss", "bytes"))
        names = {GRADIENT_HOOK: f"**{method}, {size} bits**", "PowerSGD": f"{method}, rank {size}"}
        cells = [
            names.get(method, method),
            spread(median(seconds), seconds, ".1f"),
            spread(median(losses), losses, ".3f"),
            f"{median(sent) / 1e6:.0f}",
        ]
        lines.append((median(seconds), cells))
    return table(("method", "seconds", "loss", "MB"), [cells for _, cells in sorted(lines)])


def _quality_line(rows: Sequence[Row], job: str, bits: int) -> list[str]:
    coded = find(rows, job=job, bits=bits)
    exact = [find(rows, job=job, bits=EXACT, seed=row["seed"])[0] for row in coded]
    pairs = list(zip(coded, exact, strict=True))
    losses = [row["loss"] for row in exact]
    ratios = [a["loss"] / b["loss"] for a, b in pairs]
    points = [a["accuracy"] - b["accuracy"] for a, b in pairs if "accuracy" in a]
    return [
        JOBS[job].removesuffix(r"\*"),
        str(coded[0]["workers"]),
        str(bits),
        str(len(pairs)),
        spread(fmean(losses), losses, ".3f"),
        spread(fmean(ratios), ratios, ".3f"),
        spread(fmean(points), points, "+.1f") if points else "",
    ]


def _quality_table(rows: Sequence[Row]) -> str:
    widths = sorted({row["bits"] for row in rows} - {EXACT}, reverse=True)
    groups = [find(rows, workers=N) for N in sorted({row["workers"] for row in rows})]
    lines = [
        _quality_line(own, job, bits)
        for own, job, bits in product(groups, JOBS, widths)
        if find(own, job=job, bits=bits)
    ]
    head = "job", "workers", "bits", "seeds", "exact loss", "loss over exact", "accuracy, in points"
    return table(head, lines)


def _coding_table(rows: Sequence[Row]) -> str:
    lines = []
    for row in sorted(rows, key=lambda row: (row["entries"], -row["bits"])):
        cells = [f"{row['entries'] / 1e6:.1f} M", str(row["bits"])]
        for name in ("encode", "apply"):
            cells += [f"{row[name]:.1f}", f"{row[name] / row['copy']:.1f}"]
        lines.append([*cells, f"{row['step']:.1f}"])
    head = "entries", "bits", "`encode`, ms", "in copies", "`apply`, ms", "in copies"
    return table((*head, "whole step, ms"), lines)


def page(rows: Sequence[Row]) -> list[str]:
    """Returns the paragraphs and tables of the page."""
    parts = ["# Compressed gradients in every step"]
    for kind, title, about, tabulate in (
        ("link", "The DDP hook beside torch's", LINK, _link_table),
        ("quality", "Fine-tunings beside exact gradients", QUALITY, _quality_table),
        ("coding", "The time of the codec", CODING, _coding_table),
    ):
        if own := find(rows, kind=kind):
            parts += [f"## {title}", about, tabulate(own), source(own)]
    return parts
