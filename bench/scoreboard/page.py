"""The scoreboard's page and picture, and its comparison with the stored figures."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import NamedTuple

from bench.scoreboard import gpu_page
from bench.scoreboard.jobs import (
    ALONE,
    DDP,
    FIXED_SHARE,
    JOBS,
    LIMIT,
    THINWIRE,
    Job,
    RealJob,
    ScaledJob,
)
from bench.stored import Row, find, source, table
from thinwire.base.units import format_rate, format_size

NAME = "scoreboard"
MAX_FALL = 0.05
MAX_LOSS_RISE = 0.02
"""A figure has fallen if its speedup is lower, or its loss is higher, by more than these shares."""
ABOUT = """\
`make scoreboard` measures this page with default settings, and marks each figure that has fallen.
A machine is a network namespace on one Linux host. **No GPU has run any of it.** The host's speed
varies from minute to minute, by up to twofold. So a single run of a real job ranks only methods
that are far apart. The scale models of ResNet-50, Whisper and BERT at 1 Gbit/s split at the model.
The other stored runs split their batches in the loader, as `--batch split` does."""
REAL = """\
Each machine has one CPU thread. Times run from the start of the first step until the last machine
has saved its model, so they include the machines' meeting and thinwire's checks. Traffic is the
total of one machine in both directions. *The host's limit* is two processes that each take half of
every step, with no link to wait for. PowerSGD is torch's hook, with rank 8 and one gradient bucket.

- [The LoRA tutorial](../../docs/getting-started/fine-tune-with-lora.md) trains adapters of 2.44M
  parameters, in 96 steps of 128 tokens. They are of rank 8 already, so PowerSGD sends them whole.
- [The demo](../../examples/train.py) trains 450,000 parameters on scikit-learn's digits,
  in 240 steps.
- A `Trainer` fine-tunes all 22.7M parameters of all-MiniLM-L6-v2, in 100 steps of 32 samples.
  Banking77 is by Casanueva and others. DDP would need over ten minutes at 100 Mbit/s, and is
  left out."""
SCALED = f"""\
A small regression imitates each job. It has the job's number of tensors, and its layers sleep for
as long as one consumer GPU would roughly compute. Its link carries as many bits per parameter and
step as the real link would. It gets the bits that it tolerates, and the real job may get others.

- **On two machines,** {FIXED_SHARE:.0%} of a pass does not shrink with the batch.
  thinwire's kernels are queued as on a GPU, as are those of the one machine that it is compared
  with. Low-rank factors take the time of the real job's matrix products. Each of
  [the codec's launches](gpu_model.md#launches-of-a-synchronous-step) adds 10 µs. YOLOv8s is charged
  those of ResNet-50. The time of rounding is not modelled. QLoRA's steps are shortened to a
  quarter, so its overhead on the host counts fourfold.
- **On more machines,** a pass shrinks in proportion to the batch. All machines share two cores, so
  steps and links are stretched for both methods: threefold on 8 machines, and eightfold on 16.
  These runs end before the guard would allow fewer than 4 bits. The launchers' heartbeats are not
  scaled down, and take about a sixth of the listener's link on 16 machines.

*Whole run* is thinwire's speedup from the first step to the last, and *second half* that of the
later steps. Checking a script and timing it on one machine take as long as four to seven unsplit
steps, which weighs on these short runs, and most on many machines. DDP's figure is of its later
steps. *Limit* is the speedup if the link cost nothing.
*Learned* is the fall of the held-out loss, as a percentage of the fall on one machine."""


def figure_of(rows: Sequence[Row], job: str, method: str, name: str = "speedup") -> float:
    """Returns the median of a figure over the runs of a job and a method."""
    return median(row[name] for row in find(rows, job=job, method=method))


def setting_of(job: Job) -> str:
    return f"{job.machines} machines, {format_rate(job.rate)}"


def _measured(rows: Sequence[Row], kind: type) -> dict[str, Job]:
    return {n: job for n, job in JOBS.items() if isinstance(job, kind) and find(rows, job=n)}


def _widths(runs: Sequence[Row]) -> str:
    bits = sorted({each for run in runs for each in run.get("bits", ())})
    return " to ".join(f"{each:g}" for each in sorted({*bits[:1], *bits[-1:]}))


def _real_line(rows: Sequence[Row], name: str, method: str) -> list[str]:
    job = JOBS[name]
    runs = find(rows, job=name, method=method)
    seconds, speedup, loss, traffic = (
        figure_of(rows, name, method, figure) for figure in ("seconds", "speedup", "loss", "bytes")
    )
    title = f"**{job.label},** {format_rate(job.rate)}" if method == ALONE else ""
    times = [title, method, f"{seconds:.1f}", f"{speedup:.2f}x"]
    if method == LIMIT:  # These processes may train another model.
        return [*times, "", "", "", str(len(runs))]
    sent = "" if method == ALONE else format_size(traffic)
    return [*times, f"{loss:.4f}", sent, _widths(runs), str(len(runs))]


def _scaled_line(rows: Sequence[Row], name: str, job: ScaledJob) -> list[str]:
    runs = find(rows, job=name, method=THINWIRE)
    speedups = (
        figure_of(rows, name, THINWIRE),
        figure_of(rows, name, THINWIRE, "steady"),
        figure_of(rows, name, DDP, "steady"),
        job.limit,
    )
    return [
        f"{job.label}: {job.parameters / 1e6:g}M, {job.steps} steps of {job.seconds:g} s",
        setting_of(job),
        *(f"{each:.2f}x" for each in speedups),
        f"{figure_of(rows, name, THINWIRE, 'learned'):.1%}",
        _widths(runs) or "none",
        str(len(runs)),
    ]


def page(rows: Sequence[Row]) -> list[str]:
    """Returns the paragraphs and tables of the page."""
    real = [
        _real_line(rows, name, method)
        for name, job in _measured(rows, RealJob).items()
        for method in (ALONE, *job.methods)
    ]
    scaled = [_scaled_line(rows, name, job) for name, job in _measured(rows, ScaledJob).items()]
    real_head = "job", "method", "seconds", "speedup", "held-out loss", "traffic", "bits", "runs"
    scaled_head = "job", "setting", "whole run", "second half", "DDP", "limit", "learned", "bits"
    return [
        "# Scoreboard",
        ABOUT,
        f"![The speedup of thinwire and of DDP over one machine, for each job]({NAME}.png)",
        *gpu_page.section(rows),
        "## Real jobs on two machines",
        REAL,
        table(real_head, real),
        "## Scale models of GPU jobs",
        SCALED,
        table((*scaled_head, "runs"), scaled),
        source([row for row in rows if "part" not in row]),
    ]


def _relative_loss(rows: Sequence[Row], name: str, method: str) -> float:
    """Returns a method's loss over one machine's; for a scale model, the ratio of the falls."""
    if isinstance(JOBS[name], RealJob):
        return figure_of(rows, name, method, "loss_ratio")
    return 1 / figure_of(rows, name, method, "learned")


class _Result(NamedTuple):
    """A method's speedup, and its loss over one machine's."""

    speedup: float
    loss: float | None


def _results(rows: Sequence[Row]) -> dict[tuple[str, str], _Result]:
    """Returns the result of each job and method. A GPU job's name is followed by its link."""
    results = {}
    for name, method in ((row["job"], row["method"]) for row in rows if "part" not in row):
        loss = _relative_loss(rows, name, method)
        results[name, method] = _Result(figure_of(rows, name, method), loss)
    for each in gpu_page.settings_in(rows):
        name = f"{each.job}, {format_rate(each.rate)}" if each.rate else each.job
        loss = each.over_one_machine(rows, "loss")
        results[name, each.method] = _Result(each.speedup(rows), loss)
    return results


def comparison(rows: Sequence[Row], earlier: Sequence[Row]) -> str:
    """Returns a line for each new figure, with the stored one, and a mark if thinwire's fell."""
    line = "{:<24}{:<19}{:>8}{:>8}{:>8}{:>8}  {}".format
    lines = [line("job", "method", "speedup", "stored", "loss", "stored", "")]
    stored_results = _results(earlier)
    for (name, method), new in _results(rows).items():
        old = stored_results.get((name, method))
        speedups = [f"{each.speedup:.2f}x" if each else "" for each in (new, old)]
        losses = [f"{each.loss:.3f}" if each and each.loss else "" for each in (new, old)]
        has_fallen = method == THINWIRE and old is not None and _has_fallen(new, old)
        lines.append(line(name, method, *speedups, *losses, "FALLEN" if has_fallen else ""))
    return "\n".join(each.rstrip() for each in lines)


def _has_fallen(new: _Result, old: _Result) -> bool:
    is_worse = bool(new.loss and old.loss and new.loss > (1 + MAX_LOSS_RISE) * old.loss)
    return is_worse or new.speedup < (1 - MAX_FALL) * old.speedup


def draw(rows: Sequence[Row], file: Path) -> None:
    """Draws the speedups on two machines at up to 1 Gbit/s, with their start."""
    from matplotlib.figure import Figure

    groups = {
        title: [name for name, job in _measured(rows, kind).items() if _is_drawn(job)]
        for title, kind in (("Real jobs on CPUs", RealJob), ("Scale models of GPU jobs", ScaledJob))
    }
    heights = [len(names) + 0.3 for names in groups.values()]
    figure = Figure(figsize=(8, 1.5 + 0.42 * sum(heights)), dpi=110, layout="constrained")
    panels = figure.subplots(2, sharex=True, height_ratios=heights)
    for axes, (title, names) in zip(panels, groups.items(), strict=True):
        for offset, method, color in ((-0.19, THINWIRE, "#0072b2"), (0.19, DDP, "#b4b4b4")):
            # DDP's scaled runs are short, so their start would count against it.
            is_steady = method == DDP and axes is panels[1]
            values = [
                figure_of(rows, n, method, "steady" if is_steady else "speedup") for n in names
            ]
            places = [index + offset for index in range(len(names))]
            bars = axes.barh(places, values, 0.36, color=color, label=method, zorder=2)
            white = {"facecolor": "white", "edgecolor": "none", "pad": 0}
            axes.bar_label(bars, fmt="%.2fx", padding=3, fontsize=9, bbox=white)
        labels = [f"{JOBS[name].label}, {format_rate(JOBS[name].rate)}" for name in names]
        axes.set(yticks=range(len(names)), yticklabels=labels, xlim=(0, 2.2))
        axes.invert_yaxis()
        axes.axvline(1, color="#555555", linewidth=0.8, linestyle=":", zorder=1)
        axes.set_title(title, loc="left", weight="bold", fontsize=11)
        axes.spines[["top", "right"]].set_visible(False)
        axes.tick_params(left=False)
    panels[1].set(xlabel="speedup of two machines over one", xticks=(0, 0.5, 1, 1.5, 2))
    panels[1].legend(frameon=False, loc="lower right")
    figure.savefig(file, metadata={"Software": None})


def _is_drawn(job: Job) -> bool:
    return job.machines == 2 and job.rate <= 1e9 and DDP in job.methods
