"""The scoreboard's page, from the stored rows."""

from __future__ import annotations

from collections.abc import Sequence

from standings import ALONE, FIELDS, OUTER, PACED, RACES, Entry, best_other, fastest
from stored import Row, find, source, table

STARS = """\
The shortest time of a row is bold, and a star marks an extrapolated one. The last column says where
thinwire ends if the script keeps its number of steps."""
ABOUT = """\
The target is what DDP ends at with its best learning rate. Every method may run longer or shorter
than DDP to get there, with the schedule of the learning rate stretched to fit. The hosts are
network namespaces that share two cores, and there is one seed.

- **thinwire** is `tw.DistributedDataParallel`, which is what `thinwire run` puts in DDP's place. It
  has DDP's learning rate, and no option.
- **Each peer is tuned:** its learning rate, H, and DiLoCo's outer rate and momentum. The rates are
  chosen on runs of DDP's length, the learning rate at one H. Each line shows the setting that is
  fastest there. The fp16 hook takes DDP's steps. DiLoCo has one bucket and no streaming, and sends
  float32. No peer sends its first model, or shares BatchNorm's statistics.
- **One machine alone** takes DDP's steps with the batch of all hosts, or more steps with the batch
  of one host and a rate of its own.
- **Steps** lie between those of two runs that end either side of the target. A peer's whole run
  with about so many steps may end a little short of the target, and still counts.
- **Seconds** run from the first step to the last, without imports and connecting. thinwire's lie
  between those of two whole runs on the line. A peer's are from a whole run where the table
  says so, and else **extrapolated** from at least one of its rounds on that line.
- **MB** is what the busiest host's interface counted, in its busier direction."""
ABOUT_TASK = {
    PACED: """\
Two hosts train a GPT of 6 layers and width 384 with AdamW, on Python's standard library as bytes.
DDP takes 384 steps, of only 128 tokens on each host. **Steps are paced:** a host sleeps until its
passes have taken 0.2 s, as long as a GPU that sustains 50 TFLOP/s needs for 150,000 tokens. Only
the time is a GPU's: what each method learns from such large batches was not measured.

The passes nearly fill that time, so thinwire's coding slows the steps beside it. thinwire gains
in two ways: it hardly waits for the line, and its evened updates need fewer steps than AdamW alone.
DiLoCo tried H = 16 and 128. PowerSGD and post-local SGD did not run.""",
    "resnet-sgd": """\
Four hosts train [the suite's](suite.md) ResNet of 70,378 parameters on CIFAR-10 with SGD. Nothing
is paced, so most of thinwire's time goes into steps and coding, and it takes more steps than DDP.
The accuracy scatters by a point or two, which moves the steps by a third. PowerSGD has DDP's rate
and one rank. This table is from an earlier commit than the GPT's, and lacks one machine alone.""",
}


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
            figures = [f"{entry.steps:.0f}", seconds(entry), f"{entry.bytes / 1e6:,.1f}"]
            name = "**thinwire**" if entry.method == "thinwire" else entry.method
            same = dict(zip(FIELDS, entry.setting, strict=True))
            whole = find(rows, task=task, kind="run", line=line, **same)
            how = f"whole run, to {score(whole[0])}" if entry.how == "whole run" else entry.how
            lines.append([line * (n == 0), name, settings(entry), *figures, how])
    return table(["line", "method", "settings", "steps", "seconds", "MB", "how"], lines)


def summary(rows: Sequence[Row]) -> str:
    """Returns the first table, of the paced GPT, with the shortest time of each row in bold."""
    lines, steps = [], ddps_run(rows, PACED)["steps"]
    for line in RACES[PACED].lines:
        found = fastest(rows, PACED, line)
        (whole,) = find(rows, task=PACED, line=line, kind="run", method="thinwire", steps=steps)
        other = best_other(found)
        shown = found["DDP"], found[ALONE], other, found["thinwire"]
        least = min(entry.seconds for entry in shown if entry.seconds)
        times = [f"**{seconds(e)}**" if e.seconds == least else seconds(e) for e in shown]
        times[2] += f", {other.method}"
        lines.append([line, *times, f"{score(whole)} in {whole['seconds']:.0f} s"])
    head = "line", "DDP", ALONE, "the best other choice", "thinwire", "with DDP's steps"
    return table(head, lines)


def page(rows: Sequence[Row]) -> list[str]:
    """Returns the paragraphs and tables of the page."""
    parts = [
        "# Time and bytes to DDP's quality, beside tuned peers",
        f"Seconds until a GPT of {RACES[PACED].parameters:,} parameters has DDP's final "
        f"{score(ddps_run(rows, PACED))}:",
        *(summary(rows), STARS, ABOUT),
    ]
    for task, race in RACES.items():
        parts += [f"## The {race.model}, to {score(ddps_run(rows, task))}", ABOUT_TASK[task]]
        parts += [of_task(rows, task), source(find(rows, task=task))]
    return parts
