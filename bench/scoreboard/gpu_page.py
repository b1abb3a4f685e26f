"""The scoreboard's tables of the jobs on a GPU. gpu/measure.py and gpu/codec.py make their rows."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from statistics import median
from typing import NamedTuple

from bench.scoreboard.jobs import ALONE, BARE, FLOAT16, JOBS, LIMIT, POWERSGD, THINWIRE, GpuJob
from bench.stored import Row, find, source, table
from thinwire.base.units import format_rate, format_size

ON_LINK = (THINWIRE, FLOAT16, POWERSGD, BARE)
TITLE = "## Real jobs on a GPU"
ABOUT = """\
**Both machines share one card.** Two processes take turns on a card, so each model also queues
[a sleep](../gpu/pace.py) on its stream, in proportion to its rows. A step then takes roughly as
long as on an RTX 3090, and half a batch takes half as long, which flatters every method alike.
thinwire's kernels and copies run at the card's own speed. The models have their real sizes and
random initial weights, and train in [ordinary loops](../gpu/loops.py).

- *A step* is the mean of the later steps: for thinwire, the last third of its run.
- *Whole run* includes the machines' meeting and thinwire's checks. One machine's is calculated from
  its first steps and its later ones.
- The losses of one machine and of DDP come from whole runs without a sleep or a link.
- DDP has torch's float16 hook, or its PowerSGD hook with rank 16 and one gradient bucket.
- [The bare exchange](../gpu/bare.py) sends as many bytes as thinwire, and neither encrypts nor
  checks them. *The host's limit* is two halves of a step, with no link to wait for."""
CODEC = """\
The next table has the time in which one of two machines encodes its gradient, and applies both
machines' bodies. *Copies* is the kernels' time over that of one copy of the gradient on the card.
The bodies' way across the bus is not included, since it runs beside the backward pass."""


class Setting(NamedTuple):
    """A method of a job, on a link or without one."""

    job: str
    method: str
    rate: float | None = None

    def runs(self, rows: Sequence[Row]) -> list[Row]:
        return find(rows, part="times", **self._asdict())

    def figure(self, rows: Sequence[Row], name: str) -> float | None:
        """Returns the median of a figure; None if it was not measured."""
        runs = [*self.runs(rows), *find(rows, part="losses", job=self.job, method=self.method)]
        values = [run[name] for run in runs if name in run]
        return median(values) if values else None

    def over_one_machine(self, rows: Sequence[Row], name: str) -> float | None:
        own, alone = (each.figure(rows, name) for each in (self, Setting(self.job, ALONE)))
        return own / alone if own and alone else None

    def speedup(self, rows: Sequence[Row], name: str = "milliseconds") -> float | None:
        ratio = self.over_one_machine(rows, name)
        return ratio and 1 / ratio


def settings_in(rows: Sequence[Row]) -> Iterator[Setting]:
    """Yields the settings that have been timed, in the order of the page."""
    for name, job in JOBS.items():
        if isinstance(job, GpuJob):
            on_links = (Setting(name, method, rate) for rate in job.rates for method in ON_LINK)
            settings = Setting(name, ALONE), Setting(name, LIMIT), *on_links
            yield from (each for each in settings if each.runs(rows))


def _formatted(value: float | None, pattern: str) -> str:
    return "" if value is None else pattern.format(value)


def _line(rows: Sequence[Row], setting: Setting) -> list[str]:
    job = JOBS[setting.job]
    runs = setting.runs(rows)
    bits = sorted({each for run in runs for each in run.get("bits", ())})
    has_whole_run = setting.method in (ALONE, THINWIRE)
    return [
        f"**{job.label},** {job.steps} steps" if setting.method == ALONE else "",
        format_rate(setting.rate) if setting.method == THINWIRE else "",
        setting.method,
        _formatted(setting.figure(rows, "milliseconds"), "{:.0f} ms"),
        _formatted(setting.speedup(rows), "{:.2f}x"),
        _formatted(setting.figure(rows, "seconds") if has_whole_run else None, "{:.1f} s"),
        _formatted(setting.figure(rows, "loss"), "{:.3f}"),
        format_size(setting.figure(rows, "bytes")) if setting.rate else "",
        " to ".join(f"{each:g}" for each in sorted({*bits[:1], *bits[-1:]})),
        str(len(runs)),
    ]


def _codec_line(row: Row) -> list[str]:
    return [
        f"{row['job']}, {row['parameters'] / 1e6:.0f}M",
        f"{row['bits']:g}",
        f"{row['host_milliseconds']:.1f} ms",
        f"{row['card_milliseconds']:.2f} ms",
        f"{row['copies']:.1f}",
    ]


def section(rows: Sequence[Row]) -> list[str]:
    """Returns the paragraphs and tables; none if no GPU has measured any row."""
    parts = []
    if lines := [_line(rows, setting) for setting in settings_in(rows)]:
        figures = "a step", "speedup", "whole run", "held-out loss", "sent in a step", "bits"
        parts += [ABOUT, table(("job", "link", "method", *figures, "runs"), lines)]
    if codecs := sorted(find(rows, part="codec"), key=lambda row: (row["job"], -row["bits"])):
        head = "model", "bits", "the host", "the kernels", "copies"
        parts += [CODEC, table(head, [*map(_codec_line, codecs)])]
    return [TITLE, *parts, source([row for row in rows if "part" in row])] if parts else []
