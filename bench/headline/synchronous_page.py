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
LINKS = {FAST_LINK: (1e9, 0.0), "two machines, 50 Mbit/s and 50 ms": (RATE, TRIP)}
"""The rate and the round trip of each."""
METHODS = {"lora": (ALONE, *LINKS, FAST_DDP), "banking": (ALONE, FAST_LINK, FAST_DDP)}
ABOUT = """\
The machines have the README's commands, with default settings. They are timed and counted as in
[the runs with local steps](headline.md), which also have DDP on the slower link."""
NOTES = """\
A step's loss on two machines is the mean of what they have logged for their halves. The limit is a
speed-up of 2. The two cores that train also compress the gradients, and run the listener.

On the slower link, the run began with synchronous steps. Even two bits added 264 ms to a step of
719 ms there, so it took local steps from step 34 on. Its losses differ from then."""


def _line(rows: Sequence[Row], method: str) -> list[str]:
    runs = find(rows, method=method)
    pairs = [(run, find(rows, method=ALONE, seed=run["seed"])[0]) for run in runs]
    apart = max(
        abs(own / alone - 1)
        for run, one in pairs
        for own, alone in zip(run["losses"], one["losses"], strict=True)
    )
    is_alone = method == ALONE
    return [
        method,
        str(len(runs)),
        "" if is_alone else ", ".join(map(str, runs[0]["bits"])),
        f"{median(run['seconds'] for run in runs):.0f}",
        f"{median(one['seconds'] / run['seconds'] for run, one in pairs):.2f}",
        "" if is_alone else format_size(median(run["bytes"] for run in runs)),
        f"{median(run['loss'] for run in runs):.4f}",
        "" if is_alone else f"{100 * apart:.2f} %",
    ]


def page(rows: Sequence[Row]) -> list[str]:
    """Returns the page's paragraphs."""
    head = ["", "runs", "bits", "seconds", "speed-up", "traffic", "held-out loss"]
    head.append("largest difference of a step's loss")
    lines = [_line(rows, method) for method in (ALONE, *LINKS)]
    picture = f"![The loss of each step, on one machine and on two]({NAME}.png)"
    return ["# Synchronous steps", LORA, ABOUT, table(head, lines), source(rows), picture, NOTES]


def draw(rows: Sequence[Row], file: Path) -> None:
    """Draws the loss of each step over one machine's."""
    from matplotlib.figure import Figure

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
