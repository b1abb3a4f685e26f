"""The page of the guard against compression's harm, from its stored rows."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import cycle
from pathlib import Path
from statistics import fmean, geometric_mean

from bench.gradients import gradients_page
from bench.gradients.gradients_page import EXACT, GUARDED
from bench.stored import Row, find, source, table
from bench.suite import jobs_page
from thinwire.sync.gradients.widths import format_width

NAME = "harm"
LABELS = {
    job: label.removesuffix("*")
    for job, label in (gradients_page.LABELS | jobs_page.JOBS).items()
    if job not in ("distilbert", "long")
}
TUNED_ON = ("banking", "lora64", "dpo", "scratch", "thin", "siren")
"""The guard's limits were chosen on these jobs or close relatives, and on none of the others."""
INTRODUCTION = """\
Workers in one process train [the fine-tunings](fine_tunings.md) and [the small jobs](jobs.md), and
split each batch equally. The run always takes the fewest bits that
[the guard](../../docs/concepts/synchronous-steps.md#what-the-loss-allows) allows, as on a link on
which those are fastest. The guard's limits were chosen on the jobs with a star, and on nine small
synthetic jobs.

*Loss over exact* is the held-out loss divided by that with exact gradients and the same seed: the
geometric mean of the seeds, with their range in parentheses. *Spread* is the highest exact loss of
the seeds over the lowest. *Bits* is the mean width of all steps, and *estimate* is the cost that
the run would log."""
ESTIMATES = """\
Each point is one job at one fixed width, without the guard, for two workers and one seed. Both axes
end at 0.01% and at 100%, so a point on the lower edge has lost nothing. One seed's loss varies by
chance, by a percent or two in most jobs, and by far more in those with a large spread above.
Most points lie above the line: the estimate ranks the widths, but understates their cost."""
PICTURE = f"![The true cost of each job and width against its estimate]({NAME}.png)"
LOWEST, HIGHEST = 1e-4, 1.0


def _ratio(row: Row, rows: Sequence[Row]) -> float:
    (exact,) = find(rows, job=row["job"], workers=row["workers"], seed=row["seed"], bits=EXACT)
    return row.get("loss", math.inf) / exact["loss"]


def _line(job: str, workers: int, rows: Sequence[Row]) -> list[str]:
    guarded = find(rows, job=job, workers=workers, bits=GUARDED)
    ratios = [_ratio(row, rows) for row in guarded]
    ratio = f"{geometric_mean(ratios):.3f}"
    if len(ratios) > 1:
        ratio += f" ({min(ratios):.3f} to {max(ratios):.3f})"
    exact = [row["loss"] for row in find(rows, job=job, workers=workers, bits=EXACT)]
    estimates = [row["estimated"] for row in guarded if "estimated" in row]
    return [
        LABELS[job] + r"\*" * (job in TUNED_ON),
        str(workers),
        str(len(ratios)),
        ratio,
        f"{max(exact) / min(exact):.3f}" if len(exact) > 1 else "",
        f"{fmean(row['mean_bits'] for row in guarded):.2f}",
        f"{fmean(estimates):.1%}" if estimates else "unknown",
    ]


def page(rows: Sequence[Row]) -> list[str]:
    """Returns the page's paragraphs and tables."""
    lines = [
        _line(job, workers, rows)
        for workers in sorted({row["workers"] for row in rows})
        for job in LABELS
        if find(rows, job=job, workers=workers, bits=GUARDED)
    ]
    head = ["job", "workers", "seeds", "loss over exact", "spread", "bits", "estimate"]
    return [
        "# What compression costs with default settings",
        INTRODUCTION,
        table(head, lines),
        "## The estimate and the true cost",
        ESTIMATES,
        PICTURE,
        source(rows),
    ]


def draw(rows: Sequence[Row], file: Path) -> None:
    """Draws the true cost of each fixed width against its estimate."""
    from matplotlib.figure import Figure
    from matplotlib.ticker import FuncFormatter

    figure = Figure(figsize=(6.4, 5), layout="constrained")
    axes = figure.subplots()
    axes.plot([LOWEST, HIGHEST], [LOWEST, HIGHEST], color="0.6", linewidth=1, label="equal")
    fixed = [row for row in rows if row["bits"] not in (EXACT, GUARDED) and "estimated" in row]
    for bits, marker in zip(
        sorted({row["bits"] for row in fixed})[::-1], cycle("os^vD"), strict=False
    ):
        costs = [(row["estimated"], _ratio(row, rows) - 1) for row in find(fixed, bits=bits)]
        points = [[min(HIGHEST, max(LOWEST, cost)) for cost in pair] for pair in costs]
        axes.scatter(*zip(*points, strict=True), marker=marker, alpha=0.8, label=format_width(bits))
    axes.set(xscale="log", yscale="log")
    axes.set(xlabel="estimated cost, as a share of the loss", ylabel="true rise of the final loss")
    for axis in axes.xaxis, axes.yaxis:
        axis.set_major_formatter(FuncFormatter(lambda share, _: f"{100 * share:g}%"))
    axes.grid(True, alpha=0.3)
    figure.legend(loc="outside upper center", ncols=6, frameon=False, columnspacing=0.8)
    figure.savefig(file, dpi=130)
