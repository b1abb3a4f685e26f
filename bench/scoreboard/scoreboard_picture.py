"""The README's picture: seconds to DDP's final quality, for DDP, the best peer and thinwire."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from matplotlib.figure import Figure
from standings import HOSTS, LINES, TASKS, best_other, fastest
from stored import Row

COLORS = ("#b4b4b4", "#e69f00", "#0072b2")


def draw(rows: Sequence[Row], file: Path) -> None:
    """Writes the picture, with one panel for each task."""
    figure = Figure(figsize=(10, 3.9), dpi=110, layout="constrained")
    for axes, (task, name) in zip(figure.subplots(1, 2, sharey=True), TASKS.items(), strict=True):
        for group, line in enumerate(LINES):
            found = fastest(rows, task, line)
            for n, entry in enumerate((found["DDP"], best_other(found), found["thinwire"])):
                guessed = entry.how == "extrapolated"
                bar = axes.barh(
                    4 * group + n, entry.seconds, 0.9, color=COLORS[n], edgecolor="white",
                    hatch="//" * guessed,
                )  # fmt: skip
                label = f"{entry.method}, {entry.seconds:.0f} s"
                axes.bar_label(bar, [label], padding=4, weight="bold" if n == 2 else "normal")
        axes.set_yticks(range(1, 4 * len(LINES), 4), [line.replace(", ", ",\n") for line in LINES])
        axes.set(xlim=(0, 1.25 * axes.get_xlim()[1]), ylim=(4 * len(LINES) - 1.3, -0.7))
        axes.set(title=name, xlabel="seconds (hatched: extrapolated)")
        axes.spines[["top", "right"]].set_visible(False)
        axes.tick_params(axis="y", length=0)
    figure.suptitle(f"Time to DDP's final quality on {HOSTS} hosts", weight="bold")
    figure.savefig(file, metadata={"Software": None})
