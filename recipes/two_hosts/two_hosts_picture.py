"""Draws the training loss of each method against its bytes and against its time."""

from __future__ import annotations

import io
from dataclasses import dataclass

COLOURS = ("#0072b2", "#d55e00")


@dataclass(frozen=True)
class Curve:
    """One method's run, as points.

    Args:
        name: the method's.
        losses: the training loss.
        sent: bytes on the busiest link so far.
        seconds: since the start of the process.
        extrapolated: whether the seconds are.
    """

    name: str
    losses: list[float]
    sent: list[int]
    seconds: list[float]
    extrapolated: bool = False


def draw(title: str, curves: list[Curve]) -> bytes:
    """Returns the picture as a PNG."""
    from matplotlib.figure import Figure
    from matplotlib.ticker import EngFormatter

    figure = Figure(figsize=(8, 3.1), layout="constrained")
    figure.suptitle(title, fontsize=11, parse_math=False)
    by_bytes, by_time = figure.subplots(1, 2, sharey=True)
    for curve, colour, marker in zip(curves, COLOURS, "os", strict=True):
        style = {"color": colour, "marker": marker, "markersize": 4}
        by_bytes.plot(curve.sent, curve.losses, **style)
        label = curve.name + " (time extrapolated)" * curve.extrapolated
        minutes = [seconds / 60 for seconds in curve.seconds]
        by_time.plot(
            minutes, curve.losses, "--" if curve.extrapolated else "-", label=label, **style
        )
    by_bytes.set(xscale="log", xlabel="bytes on the busiest link", ylabel="training loss")
    by_bytes.xaxis.set_major_formatter(EngFormatter("B"))
    by_time.set(xlim=(0, None), xlabel="minutes")
    by_time.legend(frameon=False)
    for axes in (by_bytes, by_time):
        axes.grid(color="#e4e4e4")
        axes.spines[["top", "right"]].set_visible(False)
    figure.savefig(png := io.BytesIO(), format="png", dpi=130)
    return png.getvalue()
