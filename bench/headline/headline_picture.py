"""The README's picture: the seconds of the LoRA fine-tuning by each method."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from matplotlib.figure import Figure

from bench.headline.headline_page import RATE, THINWIRE, lora_results
from bench.stored import Row


def draw(rows: Sequence[Row], file: Path) -> None:
    """Writes the picture."""
    results = lora_results(rows)
    figure = Figure(figsize=(8, 2.3), dpi=110, layout="constrained")
    axes = figure.subplots()
    for each in results:
        is_ours = each.method == THINWIRE
        bar = axes.barh(each.method, each.seconds, color="#0072b2" if is_ours else "#b4b4b4")
        figures = filter(None, [f"{each.seconds:.0f} s", f"loss {each.loss:.3f}", each.traffic])
        axes.bar_label(bar, [", ".join(figures)], padding=5, weight="bold" if is_ours else "normal")
    axes.set(xlim=(0, 1.5 * max(each.seconds for each in results)), xticks=[])
    axes.invert_yaxis()
    axes.spines[["top", "right", "bottom"]].set_visible(False)
    axes.tick_params(axis="y", length=0)
    title = f"LoRA on SmolLM2-135M at {RATE / 1e6:g} Mbit/s: first step to saved adapter"
    figure.suptitle(title, weight="bold")
    runs = results[0].runs
    what = f"Means of {runs} whole runs" if runs > 1 else "One whole run each"
    note = f"{what}, with one CPU core for each machine."
    figure.supxlabel(note, size="small")
    figure.savefig(file, metadata={"Software": None})
