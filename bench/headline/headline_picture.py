"""The LoRA tutorial's picture: the training loss, over its steps and over its time."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from statistics import fmean, median

from bench.scoreboard.jobs import ALONE, THINWIRE
from bench.stored import Row, find

STYLES = {ALONE: ("#b4b4b4", 6.0), THINWIRE: ("#0072b2", 1.8)}


def seconds_of(rows: Sequence[Row], method: str) -> float:
    """Returns the median time of a method's runs."""
    return median(run["seconds"] for run in find(rows, job="lora", method=method))


def draw(rows: Sequence[Row], file: Path) -> None:
    """Writes the picture, from the scoreboard's rows."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8, 2.9), dpi=110, layout="constrained")
    by_step, by_time = figure.subplots(1, 2, sharey=True)
    for method, (color, width) in STYLES.items():
        runs = find(rows, job="lora", method=method)
        losses = [fmean(each) for each in zip(*(run["losses"] for run in runs), strict=True)]
        steps = range(1, len(losses) + 1)
        # A single step has only 128 tokens, so its loss says little.
        means = [fmean(losses[:step]) for step in steps]
        seconds = seconds_of(rows, method)
        times = [seconds * step / len(losses) for step in steps]
        by_step.plot(steps, means, color=color, linewidth=width, label=method)
        by_time.plot(times, means, color=color, linewidth=width)
        by_time.annotate(
            f"{seconds:.0f} s", (seconds, means[-1]), (0, -15), textcoords="offset points",
            ha="center", color="#555555" if method == ALONE else color, weight="bold",
        )  # fmt: skip
    by_step.set(xlabel="step", ylabel="mean training loss so far", xlim=0)
    by_time.set(xlabel="seconds, at the run's mean pace", xlim=0)
    low, high = by_step.get_ylim()
    by_step.set_ylim(low - 0.1 * (high - low), high)
    by_step.legend(frameon=False)
    for axes, title in ((by_step, "The same steps"), (by_time, "Sooner")):
        axes.set_title(title, loc="left", weight="bold")
        axes.spines[["top", "right"]].set_visible(False)
    figure.savefig(file, metadata={"Software": None})
