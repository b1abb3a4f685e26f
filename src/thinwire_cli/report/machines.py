"""The report of a run of joined machines: their steps, losses, speeds and waits over time."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Any

from thinwire.base.text import for_html
from thinwire_cli.join.heartbeat import Point
from thinwire_cli.report.figures import Panel, style, svg
from thinwire_cli.report.page import document, notes_box, swatch
from thinwire_cli.status import HEADS, Overview

Histories = Mapping[int, Sequence[Point]]
MEASURES: dict[str, Callable[[Point], float | None]] = {
    "Step": lambda point: point.step,
    "Loss": lambda point: point.loss,
    "Steps a second": lambda point: point.speed,
    "Share of the time spent waiting": lambda point: point.waiting,
}


def panels(histories: Histories) -> list[Panel]:
    """Returns a figure for each measure; none if no machine has trained."""
    if not (times := [point.time for points in histories.values() for point in points]):
        return []
    began, span = min(times), max(times) - min(times)
    unit, seconds = (
        ("hours", 3600) if span > 7200 else ("minutes", 60) if span > 180 else ("seconds", 1)
    )

    def drawn(title: str, measure: Callable[[Point], float | None]) -> Callable[[Any], None]:
        def draw(axes: Any) -> None:
            from matplotlib.ticker import PercentFormatter

            for machine, points in histories.items():
                colour, marker, line = style(machine)
                xs, ys = [], []
                for before, point in pairwise([*points[:1], *points]):
                    if point.start != before.start:  # The machine was away in between.
                        xs.append(math.nan)
                        ys.append(math.nan)
                    if (y := measure(point)) is not None:
                        xs.append((point.time - began) / seconds)
                        ys.append(y)
                every = max(1, len(xs) // 8)
                axes.plot(
                    xs, ys, color=colour, linestyle=line, linewidth=1.5, marker=marker,
                    markersize=4.5, markevery=(machine % every, every), label=f"machine {machine}",
                )  # fmt: skip
            if title != "Loss":
                axes.set_ylim(bottom=0)
            if "waiting" in title:
                axes.yaxis.set_major_formatter(PercentFormatter(1.0, decimals=0))
            axes.set_title(title)
            axes.set_xlabel(f"{unit} since the first step")
            axes.grid(True)

        return draw

    return [
        Panel(title, f"{title} of each machine over time.", drawn(title, measure))
        for title, measure in MEASURES.items()
    ]


def page(now: Overview, histories: Histories) -> str:
    """Returns the whole page."""
    parts = [f"<h1>{for_html(now.place)}</h1>", f"<p>{for_html(_sentence(now.headline()))}</p>"]
    parts += notes_box([_sentence(remark) for remark in now.remarks()])
    parts += _table(now)
    if figures := panels(histories):
        legend = (f"<li>{swatch(m)}<span>machine {m}</span></li>" for m in histories)
        parts += ['<h2>Over time</h2><ul class="legend">', *legend, '</ul><div class="figures">']
        parts += [f"<figure>{svg(panel, n)}</figure>" for n, panel in enumerate(figures, 1)]
        parts.append("</div>")
    parts.append(
        "<p><small>The loss is what the script gives to backward(). A gap in a curve is a time in "
        "which that machine was away. Times are by each machine's own clock.</small></p>"
    )
    return document(now.place, parts)


def _sentence(text: str) -> str:
    return f"{text[:1].upper()}{text[1:].rstrip('.')}."


def _table(now: Overview) -> Iterator[str]:
    yield '<h2>Machines</h2><div class="wide" tabindex="0"><table><thead><tr>'
    yield "".join(f'<th scope="col">{head}</th>' for head in HEADS)
    yield "</tr></thead><tbody>"
    for cells in now.rows():
        yield f"<tr>{''.join(f'<td>{for_html(cell)}</td>' for cell in cells)}</tr>"
    yield "</tbody></table></div>"
