"""The pictures of the papers' page."""

from __future__ import annotations

import math
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from bench.papers import settings
from bench.papers.mlp_sections import steps_of
from bench.papers.settings import (
    COMPARED,
    INTERVALS,
    SCALED,
    TARGET,
    USUAL_H,
    USUAL_WORKERS,
    WORKER_COUNTS,
    Point,
    label,
)
from bench.stored import Row, find

COLOURS = {
    settings.DDP: "black",
    settings.LOCAL: "#909090",
    settings.QSGD: "#cc79a7",
    settings.RING: "#0072b2",
    settings.GOSSIP: "#009e73",
    settings.TOPK: "#e69f00",
    settings.QSPARSE: "#d55e00",
}


def _figure() -> Figure:
    return Figure(figsize=(9, 3.8), dpi=100, layout="constrained")


def _log_y(axes: Axes, ticks: Sequence[float]) -> None:
    axes.set_yscale("log")
    axes.set_yticks(ticks, [f"{tick:g}" for tick in ticks])
    axes.set_yticks([], minor=True)
    axes.spines[["top", "right"]].set_visible(False)


def _losses(rows: Sequence[Row], unit: str, factor: float) -> Figure:
    figure = _figure()
    axes = figure.subplots()
    for method, H in COMPARED:
        for row in find(rows, method=method, H=H):
            # The first point costs nothing, and so has no place on a logarithmic axis.
            points = [Point(*point) for point in row["curve"][1:]]
            costs = [factor * point.cost for point in points]
            style = "--" if H > USUAL_H else "-"
            axes.plot(
                costs,
                [point.loss for point in points],
                style,
                color=COLOURS[method],
                label=label(method, H),
            )
    axes.axhline(TARGET, color="black", linestyle=":", linewidth=1, label="target")
    axes.set(xscale="log", xlabel=unit, ylabel="test loss")
    axes.xaxis.set_major_formatter("{x:g}")
    _log_y(axes, (TARGET, 0.7, 1, 1.5, 2))
    figure.legend(loc="outside right center", frameon=False)
    return figure


def _steps(axes: Axes, rows: Sequence[Row], cells: dict[int, tuple[int, int]], slope: int) -> None:
    """Draws the steps at each value of an axis, and a linear speedup, which has this slope."""
    values = list(cells)
    for method in SCALED:
        steps = [steps_of(rows, method, N, H) or [math.nan] for N, H in cells.values()]
        colour = COLOURS[method]
        axes.plot(values, [*map(fmean, steps)], "o-", color=colour, markersize=4, label=method)
        axes.fill_between(
            values, [*map(min, steps)], [*map(max, steps)], color=colour, alpha=0.12, linewidth=0
        )
    first = fmean(steps_of(rows, settings.LOCAL, *cells[1]))
    axes.plot(values, [first * value**slope for value in values], "k:", label="linear speedup")
    axes.set_xscale("log")
    axes.set_xticks(values, map(str, values))
    axes.set_xticks([], minor=True)
    _log_y(axes, (50, 100, 200, 400, 800))


def _scaling(rows: Sequence[Row]) -> Figure:
    figure = _figure()
    left, right = figure.subplots(1, 2, sharey=True)
    _steps(left, rows, {N: (N, USUAL_H) for N in WORKER_COUNTS}, slope=-1)
    _steps(right, rows, {H: (USUAL_WORKERS, H) for H in INTERVALS}, slope=0)
    left.set(xlabel=f"workers, with H = {USUAL_H}", ylabel="steps to the target")
    right.set(xlabel=f"H, with {USUAL_WORKERS} workers")
    figure.legend(*left.get_legend_handles_labels(), loc="outside right center", frameon=False)
    return figure


def draw(rows: Sequence[Row], folder: Path) -> None:
    """Writes the pictures; that of the time only if timed runs are stored."""
    figures = {
        "bits": _losses(find(rows, kind="bits"), "Mbit on the busiest link", 8e-6),
        "scaling": _scaling(rows),
    }
    if timed := find(rows, kind="time"):
        mbit = min(row["mbit"] for row in timed)
        figures["time"] = _losses(find(timed, mbit=mbit), f"seconds at {mbit:g} Mbit/s", 1)
    for name, figure in figures.items():
        figure.savefig(folder / f"papers-{name}.png", metadata={"Software": None})
