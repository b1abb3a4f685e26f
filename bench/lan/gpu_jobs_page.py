"""The page that says which GPU jobs gain on a LAN."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import product
from statistics import median
from typing import NamedTuple

from bench.lan.lan_page import widths_in_words
from bench.stored import Row, find, source, table

NAME = "gpu_jobs"
FIXED = 0.2
"""The share of a pass's time that does not shrink with its samples."""
GIGABITS = (1, 10)
MACHINES = (2, 4)
GPU_FLOPS = 5e12
TILE_SIDE = 1024
"""Low-rank factors are charged at this rate, for square tiles of this size."""
CORES = 2
"""More machines than this get longer steps and slower links, as if each had a core."""


class Job(NamedTuple):
    """A job on one consumer GPU; see `paced_script.Step` for the last three fields.

    Args:
        label: on the page.
        parameters: that train.
        seconds: of a step.
        steps: of a run with thinwire; enough to be steady in the second half.
        pace: the model's steps take so many times as long as the job's, and its link is as slow.
    """

    label: str
    parameters: float
    seconds: float
    steps: int
    pace: float
    tensors: int
    passes: int = 1
    has_trainer: bool = False


JOBS = {
    "qlora": Job("QLoRA of an 8B model", 20e6, 13.6, 12, 0.25, 450, 8, has_trainer=True),
    "yolo": Job("YOLOv8s", 11e6, 0.8, 32, 1.0, 180, 4),
    "resnet": Job("ResNet-50", 26e6, 0.16, 160, 1.0, 160),
    "whisper": Job("Whisper-small", 242e6, 0.8, 48, 1.0, 480),
    "bert": Job("BERT-base", 108e6, 0.125, 192, 1.0, 200),
}
ABOUT = f"""\
**This is a scale model, and no GPU has run it.** The jobs' sizes and step times are rough figures
for one consumer GPU. The small model of [the LAN benchmark](lan.md) imitates each job: it has the
job's number of tensors and sleeps for the job's step time. Its link carries as many bits per
parameter and step as the real link would. We assume that {FIXED:.0%} of the time of a forward and
backward pass is fixed, and does not shrink with the batch.

Each method's overhead on the host counts in full. Four machines share two cores, so their steps are
made twice as long and their links half as fast, as if each had its own core. QLoRA's steps are
shortened to a quarter, so its host overhead counts fourfold.

thinwire's machines queue their kernels, as on a GPU: the script runs ahead until it copies its next
batch. DDP's ranks wait for each layer instead, so their buckets leave as early as on a GPU.

The small model is a regression. It gets the bits that it tolerates, and a
real job may get others. It has only half a million parameters. With low-rank gradients, it
therefore also sleeps for as long as the real job's matrix products would take,
at {GPU_FLOPS / 1e12:g} TFLOP/s and with tiles of {TILE_SIDE} x {TILE_SIDE}.
It does not model the time that a GPU needs to quantize each element, or to compute a round of local
steps. The emulated link allows bursts of 6 kB, which hides part of the last gradient bucket's
transfer at these bit widths.

thinwire runs with default settings, but a row with local steps needs `--sync updates`.
QLoRA's trainer accumulates micro-batches, and each machine
takes whole micro-batches. YOLO's loop accumulates gradients by hand, so both methods split each of
its batches, as Ultralytics does under DDP. DDP exchanges gradients only in the last pass of a step.
In the table, *passes* is the number of forward and backward passes per step."""
COLUMNS = """\
The columns *thinwire* and *DDP* give the speedup over one machine, in the second half of a run.
*Steps* is the kind of steps of the run. *Learned* is the reduction in the small model's
held-out loss, as a percentage of the reduction on one machine after the same number of steps. It is
100% under DDP. With local steps it says little about the real job; see
[the fine-tunings](fine_tunings.md)."""


def speedup(rows: Sequence[Row], **wanted: object) -> str:
    return f"{median(row['speedup'] for row in find(rows, **wanted)):.2f}"


def kind_of_steps(rows: Sequence[Row]) -> str:
    widths = widths_in_words(rows)
    return f"synchronous, {widths}" if widths else "local"


def _lines(rows: Sequence[Row], job: str) -> list[list[str]]:
    lines = []
    for gigabits in GIGABITS:
        for N in MACHINES:
            cell = find(rows, job=job, gigabits=gigabits, machines=N)
            if own := find(cell, way="default"):
                learned = f"{median(row['learned'] for row in own):.0%}"
                both = speedup(own), speedup(cell, way="ddp")
                setting = JOBS[job].label, str(gigabits), str(N)
                lines.append([*setting, *both, kind_of_steps(own), learned, str(len(own))])
    return lines


def overview(rows: Sequence[Row]) -> str:
    """Returns the README's table, whose cells have thinwire's speedup, its steps, and DDP's."""
    settings = list(product(GIGABITS, MACHINES))
    lines = []
    for name, job in JOBS.items():
        cells = [f"{job.label}, {job.seconds:g} s per step"]
        for gigabits, N in settings:
            cell = find(rows, job=name, gigabits=gigabits, machines=N)
            own = find(cell, way="default")
            kind = kind_of_steps(own).partition(",")[0].replace("synchronous", "sync")
            cells.append(f"**{speedup(own)}x** {kind}; DDP {speedup(cell, way='ddp')}x")
        lines.append(cells)
    return table(["Job", *(f"{N} machines, {rate} Gbit/s" for rate, N in settings)], lines)


def page(rows: Sequence[Row]) -> list[str]:
    """Returns the paragraphs and tables of the page."""
    jobs = [
        [job.label, f"{job.parameters / 1e6:g} M", f"{job.seconds:g}", *map(str, job[5:7])]
        for job in JOBS.values()
    ]
    head = "job", "Gbit/s", "machines", "thinwire", "DDP", "steps", "learned", "runs"
    return [
        "# Which jobs gain",
        ABOUT,
        table(("job", "trained parameters", "seconds per step", "tensors", "passes"), jobs),
        COLUMNS,
        table(head, [line for job in JOBS for line in _lines(rows, job)]),
        source(rows),
    ]
