"""The scoreboard's page, from the stored rows."""

from __future__ import annotations

from collections.abc import Sequence

from standings import FIELDS, OUTER, RACES, Entry, fastest
from stored import Row, find, source, table

ABOUT = """\
Four hosts train [the suite's](suite.md) ResNet of 70,378 parameters on CIFAR-10 with SGD. The hosts
are network namespaces that share two cores, and there is one seed. The accuracy scatters by a point
or two, which moves the steps by a third. [A GPT](peers.md) has three seeds, and one machine alone.

The target is what DDP ends at with its best learning rate. Every method may run longer or shorter
than DDP to get there, with the schedule of the learning rate stretched to fit."""
METHOD = """\
- **thinwire** is `tw.DistributedDataParallel`, which is what `thinwire run` puts in DDP's place. It
  has DDP's learning rate, and no option. Most of its time goes into steps and compression.
- **Each peer is tuned:** its learning rate, H, and DiLoCo's outer rate and momentum. The rates are
  chosen on runs of DDP's length, the learning rate at one H. The fp16 hook takes DDP's steps, and
  PowerSGD has DDP's rate and one rank. DiLoCo has one bucket and no streaming, and sends float32.
  No peer sends its first model, or shares BatchNorm's statistics.
- **Steps** lie between those of two runs that end either side of the target. A peer's whole run
  with about so many steps may end a little short of the target, and still counts.
- **Seconds** run from the first step to the last, without imports and connecting. thinwire's lie
  between those of two whole runs on the link. A star marks those that are **extrapolated** from at
  least one round on that link.
- **MB** is what the busiest host's interface counted, in its busier direction."""


def seconds(entry: Entry) -> str:
    """Returns an entry's time, with a star if it is extrapolated."""
    star = "\\*" * (entry.how == "extrapolated")
    return f"{entry.seconds:.0f} s{star}" if entry.seconds else entry.how


def score(row: Row) -> str:
    return f"{row['accuracy']:.1f} % accuracy"


def ddps_run(rows: Sequence[Row], task: str) -> Row:
    """Returns DDP's run with its best learning rate."""
    (tuned,) = find(rows, task=task, kind="tuned", method="DDP")
    return find(rows, task=task, kind="run", line="", method="DDP", lr=tuned["lr"])[0]


def settings(method: str, lr: float, size: int, outer: int) -> str:
    more = [f"{'rank' if method == 'PowerSGD' else 'H'} {size}"] * bool(size)
    more += ["outer rate {:g}, momentum {:g}".format(*OUTER[outer])] * ("DiLoCo" in method)
    return ", ".join([f"lr {lr:g}", *more])


def of_task(rows: Sequence[Row], task: str) -> str:
    lines = []
    for line in RACES[task].lines:
        found = fastest(rows, task, line)
        for n, entry in enumerate(e for e in found.values() if e.method != "QPRSGD"):
            figures = [f"{entry.steps:.0f}", seconds(entry), f"{entry.bytes / 1e6:,.1f}"]
            name = "**thinwire**" if entry.method == "thinwire" else entry.method
            same = dict(zip(FIELDS, entry.setting, strict=True))
            whole = find(rows, task=task, kind="run", line=line, **same)
            how = f"whole run, to {score(whole[0])}" if entry.how == "whole run" else entry.how
            lines.append([line * (n == 0), name, settings(*entry.setting), *figures, how])
    return table(["link", "method", "settings", "steps", "seconds", "MB", "how"], lines)


def page(rows: Sequence[Row]) -> list[str]:
    """Returns the paragraphs and tables of the page."""
    parts = ["# Time and bytes to DDP's accuracy, beside tuned peers", ABOUT]
    for task, race in RACES.items():
        parts.append(f"## The {race.model}, to {score(ddps_run(rows, task))}")
        parts += [of_task(rows, task), source(find(rows, task=task))]
    return [*parts, METHOD]
