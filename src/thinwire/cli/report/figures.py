"""The report's figures, drawn once: as SVG for a page, together as one PNG."""

from __future__ import annotations

import io
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from thinwire.base.text import for_figure, for_html
from thinwire.base.units import format_size
from thinwire.cli.report.series import (
    AXES,
    NORMS,
    PERCENT,
    Series,
    Tasks,
    has,
    label_of,
    metrics_of,
)
from thinwire.errors import ConfigError
from thinwire.runs.merge import BYTES, CLASSES

# Okabe and Ito's colours, told apart by all kinds of colour vision; marker, line style and the
# letter at its end tell the curves apart without colour. No pure black: matplotlib leaves that
# out of an SVG, and it could not be made light where the page is dark.
COLOURS = ("#0a0a0a", "#0072b2", "#d55e00", "#009e73", "#cc79a7", "#8a6d00", "#4b9cd3", "#7a3e9d")
MARKERS = ("o", "s", "^", "D", "v", "P", "X", "p")
LINES: tuple[Any, ...] = ("-", (0, (5, 2)), (0, (6, 2, 1, 2)), (0, (1.2, 1.4)), (0, (8, 2, 2, 2)))
HATCHES = ("", "////", "----", "xxxx")  # Of lines: an SVG spells out each dot as eight curves.
INK, GRID = "#111111", "#c9c9c9"
"""Colours that no series has: the page gives each its own for light and dark."""
WIDTH, HEIGHT = 3.9, 2.75
METRICS = 3
ACROSS = 3
"""Figures side by side in a picture."""
FEW = 24
"""The most methods in one column of a legend."""
Tip = tuple[str, float, float, str]
"""A curve's letter, where it ends, and its colour."""
WIDE, HIGH = 9.0, 10.0
"""Points that a letter takes."""
BARS = 16
"""Methods whose shares one figure has room for."""
STACKED = 6
"""Letters of curves that end at one place; of more, the number is written."""
TALLEST = 200.0
"""Inches of a picture: 30,000 rows of pixels, and a quarter of a gigabyte while it is drawn."""


@dataclass(frozen=True)
class Panel:
    """One figure.

    Args:
        title: what it shows, in a few words.
        described: the same for a reader who cannot see it.
        draw: draws it on matplotlib's axes.
    """

    title: str
    described: str
    draw: Callable[[Any], None]


def style(number: int) -> tuple[str, str, Any]:
    """Returns colour, marker and line style of the series of that number."""
    n = len(COLOURS)
    return COLOURS[number % n], MARKERS[number % n], LINES[(number + number // n) % len(LINES)]


def panels(series: Sequence[Series]) -> list[Panel]:
    """Returns every figure that these series have data for."""
    found = []
    bytes_ = ["busiest_link"]
    if not all(has([s], "evaluations", "busiest_link") for s in series):
        bytes_.append("uplink" if has(series, "evaluations", "uplink") else "sent")
    time = "epoch" if has(series, "evaluations", "epoch") else "step"
    drawable = [metric for metric in metrics_of(series) if has(series, "evaluations", metric)]
    for metric in drawable[:METRICS]:
        for x in (time, *bytes_, "bits", "seconds", "link_seconds"):
            if has(series, "evaluations", x, metric):
                found += _curves(series, "evaluations", x, metric, label_of(metric))
    if any(s.shares for s in series):
        letters = ", ".join([s.letter for s in series if s.shares][:BARS])
        described = f"Shares of header, index, scale and value in the bytes of methods {letters}."
        found.append(
            Panel("What the bytes sent are made of", described, lambda axes: _shares(axes, series))
        )
    for kind in ("rounds", "evaluations"):
        for key, title in NORMS.items():
            if has(series, kind, "step", key):
                found += _curves(series, kind, "step", key, title)
    return found


def svg(panel: Panel, number: int) -> str:
    """Returns a figure as an SVG element whose ids differ from those of other figures."""
    import matplotlib
    from matplotlib.figure import Figure

    with matplotlib.rc_context(_RC | {"svg.fonttype": "none", "svg.hashsalt": f"{number}"}):
        figure = Figure(figsize=(WIDTH, HEIGHT), layout="constrained")
        panel.draw(figure.add_subplot())
        _lay_out(figure)
        drawn = io.StringIO()
        figure.savefig(drawn, format="svg", transparent=True, metadata={"Date": None})
    text = drawn.getvalue()
    text = text[text.index("<svg") :]
    text = re.sub(r"<metadata>.*?</metadata>", "", text, flags=re.DOTALL)
    text = re.sub(r' (width|height)="[^"]*pt"', "", text, count=2)
    # Only within tags: between them is the users' text, which may look like any of this.
    text = re.sub(r"<[^<>]+>", lambda tag: _own(tag[0], number), text)
    return text.replace("<svg", f'<svg role="img" aria-label="{for_html(panel.described)}"', 1)


def _own(tag: str, number: int) -> str:
    """Returns a tag with ids of that figure alone, and colours that the page chooses."""
    tag = re.sub(r'id="([^"]+)"', rf'id="f{number}-\1"', tag)
    tag = re.sub(r'(href="|url\()#', rf"\1#f{number}-", tag)
    for name, colour in _VARIABLES.items():
        tag = tag.replace(colour, f"var(--{name})")
    return tag


def grid(title: str, drawn: Sequence[Panel]) -> bytes:
    """Returns figures as one PNG, two in a row, with the legend of the first."""
    import matplotlib
    from matplotlib.figure import Figure

    rows, file = -(-len(drawn) // 2), io.BytesIO()
    with matplotlib.rc_context(_RC):
        figure = Figure(figsize=(2 * WIDTH, rows * HEIGHT + 0.6), dpi=150, layout="constrained")
        for place, panel in enumerate(drawn):
            panel.draw(figure.add_subplot(rows, 2, place + 1))
        figure.suptitle(for_figure(title))
        lines, labels = figure.axes[0].get_legend_handles_labels()
        figure.legend(lines, labels, loc="outside lower center", ncols=6, frameon=False)
        figure.savefig(file, format="png")
    return file.getvalue()


def picture(tasks: Tasks) -> bytes:
    """Returns all figures of all tasks as one PNG, legends beside their titles.

    Raises:
        ConfigError: it would be taller than `TALLEST`.
    """
    import matplotlib
    from matplotlib.figure import Figure

    rows, heights = [], list[float]()
    for task, series in tasks.items():
        drawn = panels(series)
        # Three columns of short names, or one of long ones.
        columns = ACROSS if len(series) > FEW else 1
        names = [_named(s, 150 // columns) for s in series]
        each = -(-len(names) // columns)
        rows.append((task, [names[n : n + each] for n in range(0, len(names), each)], drawn))
        heights += [0.45 + 0.17 * each, HEIGHT * -(-len(drawn) // ACROSS) or 0.4]
    if sum(heights) > TALLEST:
        raise ConfigError(
            f"a picture of {sum(len(s) for s in tasks.values()):,} methods on {len(tasks):,} tasks "
            "is too tall to be drawn; name a .html page, or fewer runs"
        )
    with matplotlib.rc_context(_RC):
        figure = Figure(figsize=(WIDTH * ACROSS, sum(heights)), dpi=150, layout="constrained")
        parts = figure.subfigures(len(heights), 1, height_ratios=heights, squeeze=False)[:, 0]
        for number, (task, legend, drawn) in enumerate(rows):
            head, body = parts[2 * number], parts[2 * number + 1]
            head.text(
                0.01,
                0.98 - 0.06 / heights[2 * number],
                for_figure(task),
                va="top",
                fontsize=13,
                fontweight="bold",
            )
            top = 0.98 - 0.35 / heights[2 * number]
            for column, names in enumerate(legend):
                head.text(0.01 + column / ACROSS, top, "\n".join(names), va="top", fontsize=9)
            for place, panel in enumerate(drawn):
                panel.draw(body.add_subplot(-(-len(drawn) // ACROSS), ACROSS, place + 1))
            if not drawn:
                body.text(0.01, 0.9, "Nothing here is a finite number.", va="top", fontsize=9)
        _lay_out(figure)
        png = io.BytesIO()
        figure.savefig(png, format="png")
    return png.getvalue()


def _named(s: Series, longest: int) -> str:
    more = "".join(f" ({words})" for words in (s.repeats, s.trouble) if words)
    more = for_figure(more, longest // 2) if more else ""
    return f"{s.letter}  {for_figure(s.label, longest - len(more))}{more}"


def _lay_out(figure: Any) -> None:
    """Gives all axes their places. `savefig` would draw the whole figure once more for that."""
    figure.get_layout_engine().execute(figure)
    figure.set_layout_engine(None)


_RC: Any = {
    "font.size": 9,
    "axes.titlesize": 9.5,
    "axes.titleweight": "bold",
    "axes.titlelocation": "left",
    "text.color": INK,
    "axes.labelcolor": INK,
    "axes.edgecolor": INK,
    "xtick.color": INK,
    "ytick.color": INK,
    "grid.color": GRID,
    "grid.linewidth": 0.6,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "hatch.linewidth": 0.6,
}
_VARIABLES = {"ink": INK, "grid": GRID} | {f"c{n}": colour for n, colour in enumerate(COLOURS)}


def _curves(series: Sequence[Series], kind: str, x: str, y: str, what: str) -> list[Panel]:
    """A figure of y along x, or none where runs that ended early alone have both."""
    title = what if y in NORMS else f"{what} against {AXES[x].partition(',')[0]}"
    curves = [(s, curve, s.lost(kind, y)) for s in series if (curve := s.curve(kind, x, y))]
    if not curves:
        return []
    ends = (
        f"{s.letter} ends at {curve[-1].y:.4g}{lost and f', then {lost}'}"
        for s, curve, lost in curves
    )
    described = f"{title}: {'; '.join(ends)}."

    def draw(axes: Any) -> None:
        from matplotlib.ticker import FuncFormatter, NullFormatter, PercentFormatter

        tips = []
        for s, curve, lost in curves:
            colour, marker, line = style(s.number)
            xs, ys = [p.x for p in curve], [p.y for p in curve]
            axes.plot(
                xs, ys, color=colour, linestyle=line, linewidth=1.5, marker=marker, markersize=4.5,
                markevery=(0 if len(xs) < 12 else len(xs) // 12, max(1, len(xs) // 6)),
            )  # fmt: skip
            if len(s.compared) > 1:
                low, high = [p.low for p in curve], [p.high for p in curve]
                axes.fill_between(xs, low, high, color=colour, alpha=0.16, linewidth=0)
            tips.append((f"{s.letter} {lost}".strip(), xs[-1], ys[-1], colour))
        if x in (*BYTES, "link_seconds"):
            # A test before the first round is at 0, which a logarithmic axis does not have.
            places = [p.x for _, curve, _ in curves for p in curve if p.x > 0]
            if places and max(places) >= 10 * min(places):  # Else the axis might have no number.
                axes.set_xscale("log")
            formatted = "{:g}".format if x == "link_seconds" else _round_size
            axes.xaxis.set_major_formatter(FuncFormatter(lambda n, _: formatted(n)))
            axes.xaxis.set_minor_formatter(NullFormatter())
        if x == "bits":
            axes.set_xscale("log", base=2)
        if y in PERCENT:
            axes.yaxis.set_major_formatter(PercentFormatter(1.0))
        axes.set_title(for_figure(title if y in NORMS else what, 50))
        axes.set_xlabel(AXES[x])
        axes.grid(True)
        axes.margins(x=0.08)
        _label(axes, tips)

    return [Panel(title, described, draw)]


def _label(axes: Any, tips: list[Tip]) -> None:
    """Writes each letter right of its curve's end, and above others that are there."""
    to_points = axes.figure.dpi / 72
    stacks: list[_Stack] = []
    newest: dict[int, _Stack] = {}
    # From the lowest up, so that a letter can meet the newest stack alone, here or beside it.
    for tip in sorted(tips, key=lambda tip: tip[2]):
        x, y = axes.transData.transform(tip[1:3]) / to_points
        column = int(x // WIDE)
        near = (newest.get(column + side) for side in (0, -1, 1))
        stack = next((s for s in near if s and abs(x - s.x) < WIDE and y < s.top), None)
        if stack is None:
            stack = newest[column] = _Stack(x, y, [])
            stacks.append(stack)
        stack.tips.append((tip, y))
    for stack in stacks:
        for number, ((letter, *end, colour), y) in enumerate(stack.tips[: STACKED + 1]):
            more = len(stack.tips) - STACKED
            text = letter if number < STACKED else f"+{more}"
            axes.annotate(
                text, end, xytext=(5, stack.y + HIGH * number - y), textcoords="offset points",
                va="center", color=colour if number < STACKED else INK, fontweight="bold",
                annotation_clip=False,
            )  # fmt: skip


@dataclass
class _Stack:
    """Letters above each other, each with the height of its curve's end, in points."""

    x: float
    y: float
    tips: list[tuple[Tip, float]]

    @property
    def top(self) -> float:
        return self.y + HIGH * min(len(self.tips), STACKED + 1)


def _shares(axes: Any, series: Sequence[Series]) -> None:
    known = [s for s in series if s.shares][:BARS]
    greys = ("#5b5b5b", "#8f8f8f", "#b9b9b9", "#dcdcdc")
    left = [0.0] * len(known)
    for name, grey, hatch in zip(CLASSES, greys, HATCHES, strict=True):
        part = [100 * s.shares[name] / sum(s.shares.values()) for s in known]
        axes.barh(
            [s.letter for s in known], part, left=left, color=grey, hatch=hatch, label=name,
            edgecolor=INK, linewidth=0.6, height=0.62,
        )  # fmt: skip
        left = [a + b for a, b in zip(left, part, strict=True)]
    axes.invert_yaxis()
    axes.set_xlim(0, 100)
    axes.set_title("What the bytes sent are made of")
    axes.set_xlabel("% of the bytes sent")
    axes.legend(
        ncols=len(CLASSES), loc="upper center", bbox_to_anchor=(0.5, -0.22), frameon=False,
        fontsize=9, handlelength=1.4, columnspacing=1.0,
    )  # fmt: skip


def _round_size(n: float) -> str:
    number, unit = format_size(n).split()
    return f"{float(number):g} {unit}"
