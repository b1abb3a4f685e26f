"""The page and the picture of synchronous steps, from their stored rows."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from statistics import median

from bench.headline.headline_page import ALONE, LORA, RATE, TRIP
from bench.stored import Row, find, source, table
from thinwire.base.units import format_size

NAME = "synchronous"
FAST_LINK = "two machines, 1 Gbit/s"
FAST_DDP = "DDP, 1 Gbit/s"
HALVES = "two unconnected halves"
LINKS = {FAST_LINK: (1e9, 0.0), "two machines, 50 Mbit/s and 50 ms": (RATE, TRIP)}
"""The rate and the round-trip time of each link of the LoRA job."""
SLOW_RATE = 20e6
SLOW_LINK = "two machines, 20 Mbit/s"
WIFI_RATE = 100e6
WIFI = "two machines, 100 Mbit/s"
WIFI_LOCAL = "two machines, 100 Mbit/s, `--sync updates`"
METHODS = {
    "lora": (ALONE, *LINKS, FAST_DDP, HALVES),
    "banking": (ALONE, FAST_LINK, FAST_DDP, SLOW_LINK),
    "banking_wifi": (ALONE, WIFI, WIFI_LOCAL),
}
ABOUT = """\
These runs use the README's commands with default settings. A machine is a network namespace with
one CPU thread. Time and traffic are measured as in [the runs with local steps](headline.md), which
also include DDP on the slower link.

Each cell is the median of the runs. Every run has a different seed, and is compared with the
single-machine run of that seed. *Over one machine's* is the ratio of their held-out losses."""
BANKING = """\
A `Trainer` fine-tunes all 22.7 M weights of all-MiniLM-L6-v2 for one epoch of Banking77, in 313
steps of 32 samples."""
ON_SLOW_LINK = """\
At 20 Mbit/s, even 1-bit gradients would add 0.6 s to each step of 0.8 s, so that row has local
steps, which `--sync updates` asks for. They give another model, which on this job is a better one.
Synchronous steps on this link keep one machine's accuracy, but are no faster than one machine."""
NOTES = """\
The runs chose 4-bit gradients, and one at 1 Gbit/s then switched to 8 bits. On two machines, a
step's loss is the mean of the losses that they logged. In *two unconnected halves*, each machine
does half of the work without communicating, which shows the highest speedup possible on this host.
Connected machines also wait for the slower core in every step, as DDP does. The host's speed
varies, so a difference of a tenth between two rows is within the noise.

On the slower link, sending a gradient takes 210 ms, most of which overlaps the backward pass."""
DRIFT = """\
Two copies of AdamW clip and apply the same random gradients, but round differently, and their
weights are never resynchronized. Each cell is the distance between their weights, as a fraction of
the distance that the weights have moved."""
NOTES_ON_BANKING = """\
A 4-bit gradient is 12 MB. Only about half of it is sent, because the embedding's rows are zero
for words that occur in no recent batch. Each step waits for compression, and for the machine whose
share of the batch has the longest text. Both machines run the full optimizer step. Under DDP the
`Trainer` multiplies this model's loss by the number of ranks, so compare only its accuracy."""


def _line(rows: Sequence[Row], method: str) -> list[str]:
    runs = find(rows, method=method)
    pairs = [(run, find(rows, method=ALONE, seed=run["seed"])[0]) for run in runs]
    is_alone = method == ALONE
    cells = [
        method,
        str(len(runs)),
        f"{median(run['seconds'] for run in runs):.0f}",
        f"{median(one['seconds'] / run['seconds'] for run, one in pairs):.2f}",
    ]
    if method == HALVES:  # They train another model.
        return [*cells, "", "", "", ""]
    cells += [
        "" if is_alone else format_size(median(run["bytes"] for run in runs)),
        f"{median(run['loss'] for run in runs):.4f}",
        f"{median(run['loss'] / one['loss'] for run, one in pairs):.4f}",
    ]
    if "accuracy" in runs[0]:
        return [*cells, f"{100 * median(run['accuracy'] for run in runs):.1f} %"]
    apart = max(
        abs(own / alone - 1)
        for run, one in pairs
        for own, alone in zip(run["losses"], one["losses"], strict=True)
    )
    return [*cells, "" if is_alone else f"{100 * apart:.2f} %"]


def _table(rows: Sequence[Row], job: str, last: str) -> list[str]:
    rows = find(rows, job=job)
    head = ["", "runs", "seconds", "speedup", "traffic", "held-out loss", "over one machine's"]
    lines = [_line(rows, method) for method in METHODS[job] if find(rows, method=method)]
    return [table([*head, last], lines), source(rows)]


def _table_of_drift(rows: Sequence[Row]) -> list[str]:
    head = ["weights", "the other machine has", *(f"{n:,} steps" for n in rows[0]["steps"])]
    lines = [[r["dtype"], r["other"], *(f"{each:.1e}" for each in r["distances"])] for r in rows]
    return [table(head, lines), source(rows)]


def page(rows: Sequence[Row]) -> list[str]:
    """Returns the page's paragraphs."""
    picture = f"![The loss of each step, on one machine and on two]({NAME}.png)"
    return [
        "# Synchronous steps",
        ABOUT,
        "## LoRA on SmolLM2-135M",
        LORA,
        *_table(rows, "lora", "largest difference of a step's loss"),
        picture,
        NOTES,
        "## MiniLM on Banking77",
        BANKING,
        *_table(rows, "banking", "accuracy"),
        NOTES_ON_BANKING,
        ON_SLOW_LINK,
        *(_table(rows, "banking_wifi", "accuracy") if find(rows, job="banking_wifi") else ()),
        "## Drift by rounding",
        DRIFT,
        *_table_of_drift(find(rows, job="drift")),
    ]


def draw(rows: Sequence[Row], file: Path) -> None:
    """Draws the loss of each step over one machine's."""
    from matplotlib.figure import Figure

    rows = find(rows, job="lora")
    figure = Figure(figsize=(8, 4.6), dpi=110, layout="constrained")
    losses, apart = figure.subplots(2, sharex=True, height_ratios=(2, 1))
    seed = min(row["seed"] for row in rows)
    alone = find(rows, method=ALONE, seed=seed)[0]["losses"]
    steps = range(1, len(alone) + 1)
    losses.plot(steps, alone, color="#b4b4b4", linewidth=5, label=ALONE)
    for link, color, style in zip(LINKS, ("#0072b2", "#d55e00"), ("-", ":"), strict=True):
        own = find(rows, method=link, seed=seed)[0]["losses"]
        losses.plot(steps, own, style, color=color, linewidth=1.2, label=link)
        percents = [100 * (mine / one - 1) for mine, one in zip(own, alone, strict=True)]
        apart.plot(steps, percents, style, color=color, linewidth=1.2)
    losses.set(ylabel="training loss")
    losses.legend(frameon=False, ncols=3, loc="lower center", bbox_to_anchor=(0.5, 1))
    apart.axhline(0, color="#b4b4b4", zorder=0)
    apart.set(xlabel="step", ylabel="difference in %")
    for axes in (losses, apart):
        axes.spines[["top", "right"]].set_visible(False)
    figure.suptitle("LoRA on SmolLM2-135M: the loss of each step", weight="bold")
    figure.savefig(file, metadata={"Software": None})
