"""The report of a run of joined machines: their steps, losses, speeds and waits over time."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import groupby, islice, pairwise
from statistics import fmean
from typing import Any

from thinwire.base.text import for_html
from thinwire.base.units import format_size
from thinwire.cli.join.heartbeat import Heartbeat
from thinwire.cli.join.history import Event, Point
from thinwire.cli.overview import Overview
from thinwire.cli.report.figures import INK, Panel, style, svg
from thinwire.cli.report.page import document, notes_box, swatch

Histories = Mapping[int, Sequence[Point]]
Events = Mapping[int, Sequence[Event]]
SMOOTHING = 0.03
"""A loss is averaged with this share of its machine's points on each side."""
BITS = "Bits per gradient element"
SHARES = "Share of a step's samples"
MEASURES: dict[str, Callable[[Point], float | None]] = {
    SHARES: lambda point: point.share,
    "Step": lambda point: point.step,
    "Steps a second": lambda point: point.speed,
    "Share of the time spent waiting": lambda point: point.waiting,
}


def panels(histories: Histories, events: Events) -> list[Panel]:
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
                    drawstyle="steps-post" if title == SHARES else "default",
                )  # fmt: skip
                for event in events.get(machine, ()):
                    at = max(0.0, event.time - began) / seconds
                    axes.axvline(at, color=colour, linewidth=0.8, alpha=0.5)
            axes.set_ylim(bottom=0)
            if title.startswith("Share"):
                axes.yaxis.set_major_formatter(PercentFormatter(1.0, decimals=0))
            axes.set_title(title)
            axes.set_xlabel(f"{unit} since the first step")
            axes.grid(True)

        return draw

    return [_loss_panel(histories), *_bits_panel(histories)] + [
        Panel(title, f"{title} of each machine over time.", drawn(title, measure))
        for title, measure in MEASURES.items()
        if any(measure(point) is not None for points in histories.values() for point in points)
    ]


def _loss_panel(histories: Histories) -> Panel:
    def draw(axes: Any) -> None:
        for machine, points in histories.items():
            colour, marker, line = style(machine)
            reach = round(SMOOTHING * len(points))
            known = [point for point in points if point.loss is not None]
            # The window spans the machine's starts, or each would begin and end with a raw loss.
            smoothed = _smoothed([point.loss for point in points if point.loss is not None], reach)
            steps: list[float] = []
            losses: list[float] = []
            for _, of_start in groupby(known, key=lambda point: point.start):
                own_steps = [point.step for point in of_start]
                steps += [*own_steps, math.nan]
                losses += [*islice(smoothed, len(own_steps)), math.nan]
            every = max(1, len(steps) // 8)
            axes.plot(
                steps, losses, color=colour, linestyle=line, linewidth=1.5, marker=marker,
                markersize=4.5, markevery=(machine % every, every), label=f"machine {machine}",
            )  # fmt: skip
        axes.set_title("Loss, smoothed")
        axes.set_xlabel("step")
        axes.grid(True)

    return Panel("Loss", "The smoothed loss of each machine against its step.", draw)


def _bits_panel(histories: Histories) -> list[Panel]:
    """Returns the widths against the step, like the loss; nothing without synchronous steps."""
    bits = {p.step: p.bits for points in histories.values() for p in points if p.bits}
    steps = sorted(bits)

    def draw(axes: Any) -> None:
        axes.plot(steps, [bits[step] for step in steps], color=INK, drawstyle="steps-post")
        axes.set_ylim(0, 1.1 * max(bits.values()))
        axes.set_title(BITS)
        axes.set_xlabel("step")
        axes.grid(True)

    return [Panel(BITS, f"{BITS} against the step.", draw)] if bits else []


def _smoothed(values: Sequence[float], reach: int) -> Iterator[float]:
    """Yields centred means, whose window narrows at both ends so that a trend is not bent.

    Example:
        >>> list(_smoothed([9.0, 0.0, 3.0, 0.0], 1))
        [9.0, 4.0, 1.0, 0.0]
    """
    for at in range(len(values)):
        side = min(reach, at, len(values) - 1 - at)
        yield fmean(values[at - side : at + side + 1])


def page(now: Overview, histories: Histories, events: Events) -> str:
    """Returns the whole page."""
    parts = [f"<h1>{for_html(now.place)}</h1>", f"<p>{for_html(_sentence(now.headline()))}</p>"]
    parts.append(f"<p>{for_html(_facts(now))}</p>")
    parts += notes_box([_sentence(remark) for remark in now.remarks()])
    parts += _table(now)
    if figures := panels(histories, events):
        legend = (f"<li>{swatch(m)}<span>machine {m}</span></li>" for m in histories)
        parts += ['<h2>Progress</h2><ul class="legend">', *legend, '</ul><div class="figures">']
        parts += [f"<figure>{svg(panel, n)}</figure>" for n, panel in enumerate(figures, 1)]
        parts.append("</div>")
    parts += _event_list(now, events)
    parts.append(
        "<p><small>The loss is what the script gives to backward(). A gap in a curve is a time in "
        "which that machine was away, and a vertical line is one of its events. Bytes count from "
        "a machine's last start. Times are by each machine's own clock.</small></p>"
    )
    return document(now.place, parts)


def _sentence(text: str) -> str:
    return f"{text[:1].upper()}{text[1:].rstrip('.')}."


def _table(now: Overview) -> Iterator[str]:
    yield '<h2>Machines</h2><div class="wide" tabindex="0"><table><thead><tr>'
    yield "".join(f'<th scope="col">{head}</th>' for head in (*now.heads, "sent", "received"))
    yield "</tr></thead><tbody>"
    for machine, row in enumerate(now.rows()):
        heartbeat = now.heartbeats.get(machine, Heartbeat())
        cells = (*row, format_size(heartbeat.sent), format_size(heartbeat.received))
        yield f"<tr>{''.join(f'<td>{for_html(cell)}</td>' for cell in cells)}</tr>"
    yield "</tbody></table></div>"


def _facts(now: Overview) -> str:
    facts = [f"As of {_date(time.time())} {time.strftime('%Z')}."]
    if not now.is_done:
        counting = sum(map(now.counts, now.heartbeats))
        facts.append(f"The updates of {counting} of {now.machines} machines count.")
    if now.front is not None and now.front.H:
        facts.append(f"A round has {now.front.H:,} steps.")
        facts.append(f"Machines that were away have left out {now.left_out:.1%} of the data.")
    return " ".join(facts)


def _event_list(now: Overview, events: Events) -> Iterator[str]:
    listed = [(event, machine) for machine, own in events.items() for event in own]
    for machine, heartbeat in now.heartbeats.items():
        if heartbeat.state == "silent":  # It could not record that itself.
            listed.append(
                (Event(heartbeat.time, heartbeat.step_of_run, "has fallen silent"), machine)
            )
    if listed:
        yield "<h2>Events</h2><ul>"
        for event, machine in sorted(listed, reverse=True):
            text = f"{_date(event.time)}, step {event.step:,}: machine {machine} {event.text}"
            yield f"<li>{for_html(text)}</li>"
        yield "</ul>"


def _date(seconds: float) -> str:
    # A heartbeat may hold any number.
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(min(max(0.0, seconds), 1e11)))
