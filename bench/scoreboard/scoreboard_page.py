"""The scoreboard's page, from the stored rows."""

from __future__ import annotations

from collections.abc import Sequence

from standings import ALONE, FIELDS, OUTER, RACES, Entry, best_other, fastest
from stored import Row, find, source, table

STARS = """\
The shortest time of a row is bold, and a star marks an extrapolated one. The last column says where
thinwire ends if the script keeps its number of steps."""
ABOUT = """\
4 hosts train [the suite's](suite.md) GPT with AdamW, and its ResNet on CIFAR-10 with SGD. The
target is what DDP ends at with its best learning rate. Every method may run longer or shorter than
DDP to get there, with the schedule of the learning rate stretched to fit. The batch is the same for
all. There is one seed, and the machine is shared: an hour later, the same run can take half as
long again. The ResNet's accuracy scatters by a point or two, which moves its steps by a third.

**Compare times only within one line.** The ResNet's times at 20 and 100 Mbit/s are from the EPYC,
and all others from the slower Xeon.

- **thinwire** is `tw.DistributedDataParallel`, which is what `thinwire run` puts in DDP's place. It
  has DDP's learning rate, and no option.
- **Each peer is tuned:** its learning rate, H, PowerSGD's rank, and DiLoCo's outer rate and
  momentum. The rates are chosen on runs of DDP's length, the learning rate at one H. On the
  ResNet, PowerSGD has DDP's rate and one rank. Each line shows the setting that is fastest there.
  The fp16 hook takes DDP's steps. Post-local SGD averages from the start, and
  DiLoCo has one bucket and no streaming. No peer shares BatchNorm's statistics.
- **Steps** lie between those of two runs that end either side of the target. A peer's whole run
  with so many steps may end a little short of the target, and still counts.
- **Seconds** run from the first step to the last, without imports and connecting. thinwire's lie
  between those of two whole runs on the line. A peer's are from a whole run where the table
  says so, and else **extrapolated** from a few seconds of its steps and rounds on that line.
- **MB** is what the busiest host's interface counted, in its busier direction.

The hosts are network namespaces that share two cores, so time that a method spends on coding cannot
hide behind local steps. On every line, most of thinwire's time goes into those steps and into
coding, and it takes more steps than DDP on the ResNet. The models are tiny: all their weights cross
the slowest line in under half a second. Larger models on GPUs have many more bytes for each second
of computing, which favours compression; [a paced run](in_time.md) has that ratio."""


def seconds(entry: Entry) -> str:
    """Returns an entry's time, with a star if it is extrapolated."""
    star = "\\*" * (entry.how == "extrapolated")
    return f"{entry.seconds:.0f} s{star}" if entry.seconds else entry.how


def score(row: Row) -> str:
    return f"{row['accuracy']:.1f} % right" if "accuracy" in row else f"loss {row['loss']:.2f}"


def ddps_run(rows: Sequence[Row], task: str) -> Row:
    """Returns DDP's run with its best learning rate."""
    (tuned,) = find(rows, task=task, kind="tuned", method="DDP")
    return find(rows, task=task, kind="run", line="", method="DDP", lr=tuned["lr"])[0]


def settings(entry: Entry) -> str:
    method, lr, size, outer = entry.setting
    more = [f"{'rank' if method == 'PowerSGD' else 'H'} {size}"] * bool(size)
    if method == ALONE:
        more = ["the batch of one host" if size else "the batch of all hosts"]
    more += ["outer rate {:g}, momentum {:g}".format(*OUTER[outer])] * ("DiLoCo" in method)
    return ", ".join([f"lr {lr:g}", *more])


def of_task(rows: Sequence[Row], task: str) -> str:
    lines = []
    for line in RACES[task].lines:
        found = fastest(rows, task, line)
        for n, entry in enumerate(e for e in found.values() if e.method != "QPRSGD"):
            figures = [f"{entry.steps:.0f}", seconds(entry), f"{entry.bytes / 1e6:.3g}"]
            name = "**thinwire**" if entry.method == "thinwire" else entry.method
            same = dict(zip(FIELDS, entry.setting, strict=True))
            whole = find(rows, task=task, kind="run", line=line, **same)
            how = f"whole run, to {score(whole[0])}" if entry.how == "whole run" else entry.how
            lines.append([line * (n == 0), name, settings(entry), *figures, how])
    return table(["line", "method", "settings", "steps", "seconds", "MB", "how"], lines)


def summary(rows: Sequence[Row]) -> str:
    """Returns the first table, with the shortest time of each row in bold."""
    lines = []
    for task, race in RACES.items():
        ddp = ddps_run(rows, task)
        for n, line in enumerate(race.lines):
            found = fastest(rows, task, line)
            own, other = found["thinwire"], best_other(found)
            key = {"kind": "run", "method": "thinwire", "steps": ddp["steps"]}
            (whole,) = find(rows, task=task, line=line, **key)
            shown = found["DDP"], found[ALONE], other, own
            least = min(entry.seconds for entry in shown if entry.seconds)
            times = [f"**{seconds(e)}**" if e.seconds == least else seconds(e) for e in shown]
            lines.append([
                f"{race.model} of {race.parameters:,} parameters, to {score(ddp)}" * (n == 0),
                line, *times[:2], f"{times[2]}, {other.method}", times[3],
                f"{score(whole)} in {whole['seconds']:.0f} s",
            ])  # fmt: skip
    head = "model", "line", "DDP", ALONE, "the best other choice", "thinwire", "with DDP's steps"
    return table(head, lines)


def page(rows: Sequence[Row]) -> list[str]:
    """Returns the paragraphs and tables of the page."""
    parts = ["# Time and bytes to DDP's quality, beside tuned peers", source(rows)]
    parts += [summary(rows), STARS, ABOUT]
    for task, race in RACES.items():
        parts += [f"## The {race.model}, to {score(ddps_run(rows, task))}", of_task(rows, task)]
    return parts
