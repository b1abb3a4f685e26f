"""The page and the picture of the speedup over the number of machines."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import NamedTuple

from bench.stored import Row, find, source, table
from thinwire.sync.gradients.widths import format_width

NAME = "lan"
PARAMETERS = 40e6
STEP_SECONDS = 4.0
RATE = 1e9
SLOWDOWNS = {2: 1, 4: 2, 8: 3, 16: 8}
"""For each number of machines: steps are so many times as long, and links as slow."""


class Way(NamedTuple):
    """How the machines train.

    Args:
        label: on the page.
        steps: of a run; enough to be steady in the second half.
        options: the options of `thinwire run`; None under DDP.
        color: the color of the method's line in the picture.
    """

    label: str
    steps: int
    color: str
    options: Sequence[str] | None = None


WAYS = {
    "default": Way("thinwire run", 16, "#0072b2", options=()),
    "hook": Way("DDP with thinwire's hook", 8, color="#56b4e9"),
    "powersgd": Way("DDP with PowerSGD", 8, color="#009e73"),
    "float16": Way("DDP with the float16 hook", 5, color="#e69f00"),
    "ddp": Way("DDP", 5, color="#d55e00"),
}
ABOUT = f"""\
**This is a scale model, and no GPU has run it.** It represents LoRA with {PARAMETERS / 1e6:g} M
trained parameters and a step of {STEP_SECONDS:g} s on one GPU, over {RATE / 1e9:g} Gbit/s. A small
model imitates the GPU's compute time: each layer sleeps in proportion to the number of samples.
Each machine is a network namespace, whose link carries as many bits per parameter and step as the
real link would. A real GPU gains less if a machine's share of the batch does not fill it.

All machines share two cores, so for every method, steps are made longer and links slower by the
same factor: {SLOWDOWNS[4]} with 4 machines, {SLOWDOWNS[8]} with 8, and {SLOWDOWNS[16]} with 16."""
COLUMNS = """\
Each cell is the median of the runs. Speedup and traffic are measured over the second half of a run,
so they exclude startup. *Link* is the traffic sent by the busiest network interface, in bits per
parameter and step. *Learned* is the reduction in held-out loss, as a percentage of the reduction on
one machine after the same number of steps. PowerSGD uses rank 8 and a single gradient bucket, so
its communication does not overlap the backward pass."""


def widths_in_words(rows: Sequence[Row]) -> str:
    """Returns the range of the widths that these runs have used; "" for local steps."""
    bits = sorted({each for row in rows for each in row["bits"]})
    if len(bits) > 1:
        return f"{bits[0]} to {bits[-1]} bits"
    return format_width(bits[0]) if bits else ""


def _line(rows: Sequence[Row]) -> list[str]:
    way = WAYS[rows[0]["way"]]
    label = way.label
    if way.options is not None:
        label = f"`{label}`: {widths_in_words(rows) or 'local steps'}"
    forms = {"speedup": ".2f", "link_bits": ".1f", "learned": ".1%"}
    cells = [f"{median(row[key] for row in rows):{form}}" for key, form in forms.items()]
    return [str(rows[0]["machines"]), label, *cells, str(way.steps), str(len(rows))]


def page(rows: Sequence[Row]) -> list[str]:
    """Returns the paragraphs and tables of the page."""
    groups = (find(rows, machines=N, way=way) for N in SLOWDOWNS for way in WAYS)
    head = "machines", "method", "speedup", "link", "learned", "steps", "runs"
    return [
        "# Many machines on a LAN",
        ABOUT,
        f"![The speedup of each method over the number of machines]({NAME}.png)",
        COLUMNS,
        table(head, [_line(each) for each in groups if each]),
        source(rows),
    ]


def draw(rows: Sequence[Row], file: Path) -> None:
    """Draws the speedup over the number of machines."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8, 4.6), dpi=110, layout="constrained")
    axes = figure.subplots()
    every = [1, *SLOWDOWNS]
    axes.plot(every, every, ":", color="#909090", label="ideal")
    for name, way in WAYS.items():
        found = {N: own for N in SLOWDOWNS if (own := find(rows, machines=N, way=name))}
        gains = [median(row["speedup"] for row in own) for own in found.values()]
        axes.plot([1, *found], [1, *gains], "o-", color=way.color, label=way.label)
    axes.set(xlabel="machines", ylabel="speedup over one machine", xticks=every, ylim=(0, None))
    axes.legend(frameon=False)
    axes.spines[["top", "right"]].set_visible(False)
    figure.suptitle("LoRA over 1 Gbit/s Ethernet: a scale model", weight="bold")
    figure.savefig(file, metadata={"Software": None})
