"""The page of the guard against compression's harm, from its stored rows."""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import fmean, stdev

from bench.gradients import gradients_page
from bench.gradients.gradients_page import EXACT, GUARDED
from bench.stored import Row, find, source, table
from bench.suite import jobs_page

NAME = "harm"
LABELS = {
    job: label.removesuffix("*")
    for job, label in (gradients_page.LABELS | jobs_page.JOBS).items()
    if job not in ("distilbert", "long")
}
TUNED_ON = ("banking", "lora64", "dpo", "scratch", "thin", "siren")
"""The guard's limits were chosen on these jobs or close relatives, and on none of the others."""
CONTROL_BITS = 16
INTRODUCTION = """\
Workers in one process train [the fine-tunings](fine_tunings.md) and [the small jobs](jobs.md), and
split each batch equally. The run always takes the fewest bits that
[the guard](../../docs/concepts/synchronous-steps.md#what-the-loss-allows) allows, as on a link on
which those are fastest. The guard's limits were chosen on the jobs with a star, and on nine small
synthetic jobs.

*Loss over exact* is the held-out loss divided by that with exact gradients and the same seed: the
geometric mean of the seeds, with its standard error. *At 16 bits* is the same figure for a width
that does no harm, and shows how much a noisy job varies by chance. *Spread* is the highest exact
loss of the seeds over the lowest. *Bits* is the mean width of all steps."""


def _ratio(row: Row, rows: Sequence[Row]) -> float:
    (exact,) = find(rows, job=row["job"], workers=row["workers"], seed=row["seed"], bits=EXACT)
    return row.get("loss", math.inf) / exact["loss"]


def _mean_ratio(runs: Sequence[Row], rows: Sequence[Row]) -> str:
    logs = [math.log(_ratio(row, rows)) for row in runs]
    if not logs:
        return ""
    mean = math.exp(fmean(logs))
    if len(logs) == 1:
        return f"{mean:.3f}"
    return f"{mean:.3f} ± {mean * stdev(logs) / math.sqrt(len(logs)):.3f}"


def _line(job: str, workers: int, rows: Sequence[Row]) -> list[str]:
    guarded = find(rows, job=job, workers=workers, bits=GUARDED)
    exact = [row["loss"] for row in find(rows, job=job, workers=workers, bits=EXACT)]
    return [
        LABELS[job] + r"\*" * (job in TUNED_ON),
        str(workers),
        str(len(guarded)),
        _mean_ratio(guarded, rows),
        _mean_ratio(find(rows, job=job, workers=workers, bits=CONTROL_BITS), rows),
        f"{max(exact) / min(exact):.3f}" if len(exact) > 1 else "",
        f"{fmean(row['mean_bits'] for row in guarded):.2f}",
    ]


def page(rows: Sequence[Row]) -> list[str]:
    """Returns the page's paragraphs and tables."""
    lines = [
        _line(job, workers, rows)
        for workers in sorted({row["workers"] for row in rows})
        for job in LABELS
        if find(rows, job=job, workers=workers, bits=GUARDED)
    ]
    head = ["job", "workers", "seeds", "loss over exact", "at 16 bits", "spread", "bits"]
    return [
        "# What compression costs with default settings",
        INTRODUCTION,
        table(head, lines),
        source(rows),
    ]
