"""The README's picture: seconds to DDP's final loss, for the paced GPT on each line."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from matplotlib.figure import Figure
from standings import ALONE, PACED, RACES, best_other, fastest
from stored import Row

COLORS = ("#b4b4b4", "#e69f00", "#707070", "#0072b2")


def draw(rows: Sequence[Row], file: Path) -> None:
    """Writes the picture, with one panel for each line. DDP's bar is cut off if it is too long."""
    race, figure = RACES[PACED], Figure(figsize=(10, 2.5), dpi=110, layout="constrained")
    found = [fastest(rows, PACED, line) for line in race.lines]
    shown = [(each["DDP"], best_other(each), each[ALONE], each["thinwire"]) for each in found]
    end = 1.6 * max(entry.seconds for entries in shown for entry in entries[1:])
    for axes, line, entries in zip(figure.subplots(1, 3), race.lines, shown, strict=True):
        for n, entry in enumerate(entries):
            is_cut, weight = entry.seconds > end, "bold" if entry.method == "thinwire" else "normal"
            axes.barh(n, min(entry.seconds, end), 0.8, color=COLORS[n])
            label = f" {entry.seconds:,.0f} s" + "*" * (entry.how == "extrapolated")
            x, side = (end, "right") if is_cut else (entry.seconds, "left")
            axes.text(x, n, label + " → " * is_cut, ha=side, va="center", weight=weight)
        axes.set_yticks(range(len(entries)), [entry.method for entry in entries])
        axes.get_yticklabels()[-1].set_fontweight("bold")
        axes.set(title=line, xlim=(0, end), xticks=[], ylim=(len(entries) - 0.5, -0.5))
        axes.spines[["top", "right", "bottom"]].set_visible(False)
        axes.tick_params(axis="y", length=0)
    what = f"a GPT of {race.parameters / 1e6:.1f} M parameters on {race.hosts} machines"
    figure.suptitle(f"Time to DDP's final loss: {what}", weight="bold")
    figure.supxlabel("On CPUs, with steps paced as on a GPU. * Extrapolated.", size="small")
    figure.savefig(file, metadata={"Software": None})
