"""The page of fine-tunings with local steps, from its stored rows."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median
from typing import NamedTuple

from bench.stored import Row, find, source, table
from thinwire.base.units import format_size

NAME = "headline"
RATE = 50e6
TRIP = 0.05
THINWIRE = "two machines, thinwire"
ALONE = "one machine"
MUON = "one machine, Muon"
DDP = "two machines, DDP"
UNTRAINED = "before training"
MBITS = (20, 100, 1000)
STEPS = 600
TOKENS = 8192
FLOPS = 100e12
"""Of the simulation: a machine's steps, the tokens of each, and its GPU's operations a second."""

ABOUT = f"""\
The measured tables show complete runs with local steps (`--sync updates`), in which the machines
start together. Synchronous steps are on [the scoreboard](scoreboard.md).
A machine is a network namespace with one CPU thread, and no step sleeps. The link has
{RATE / 1e6:g} Mbit/s and a round trip of {1e3 * TRIP:g} ms. The script's command is the same on
one machine and, with thinwire, on two.

**Seconds** are measured from the start of the first step until all machines have saved their file.
**Traffic** is the total on the first machine's network interface, in both directions together, from
the start of the command to its end. Where there are several runs, each cell is their median. With
thinwire, both machines saved bit-identical weights."""
LORA = """\
[The guide's script](../../docs/getting-started/fine-tune-with-lora.md)
trains adapters of 2.44 M parameters for Hugging
Face's pretrained SmolLM2-135M, in 96 steps of 128 tokens."""
LORA_NOTES = """\
The ideal speedup is 2. Here the two cores that train also compress the updates, and run the
listener, which relays them. [The cores' speed varies](overhead.md): the runs with Muon and DDP are
best compared with a single-machine time of 162 s, measured under the same conditions.

Like thinwire, DDP does not send the model at startup here. All three AdamW rows use the script's
learning rate. Only Muon was tuned: it uses the better of that rate and three times that rate."""
BANKING = """\
A `Trainer` fine-tunes all 23 M parameters of MiniLM for one epoch of Banking77, in batches of 32.
*First forecast* is the first speedup that the run's log predicts."""
BANKING_NOTES = """\
The classifier's head is newly initialized, so before training it guesses among 77 classes.
Banking77 is by Casanueva and others.

The forecast is too low, probably because it assumes that a whole batch is twice the work of half a
batch. A batch is padded to its longest text, so a whole batch has more padding.

**The higher accuracy does not come from the second machine.** After one epoch with AdamW this model
is far from converged, and thinwire's orthogonalized updates probably learn faster, as
[Muon does on one machine](peers.md). We have not run Muon on this job."""
UNEQUAL = """\
The same script trains the layers of BERT-Tiny, with 8 micro-batches in a step. Here steps do sleep:
a micro-batch takes 40 ms on the first machine, and 120 ms on the second. No `--speed` is given."""
UNEQUAL_NOTES = "The ideal speedup is 1.33."
SCALE = f"""\
**Every cell is simulated.** Join mode's real protocol runs in virtual time, through a listener,
with a round trip of {1e3 * TRIP:g} ms. Each of two machines takes {STEPS} steps of {TOKENS:,}
tokens on a GPU that sustains {FLOPS / 1e12:g} TFLOP/s. Each cell gives the speedup over one such
machine on the same data, and the link's traffic in both directions together."""
SCALE_NOTES = """\
A star marks a run that warns that a second machine does not speed it up. More tokens per step help
as much as a faster link does. At 1,000 Mbit/s a run chooses shorter rounds, which spend more time
on compression but give a lower loss. Each step and each round also includes
[the host overhead](overhead.md) measured for the `launches` job.
The compression time on a GPU is [an estimate](gpu_model.md). The simulation says nothing about
the loss; [small models show how slow links affect it](budgets.md)."""


class Result(NamedTuple):
    """The medians of one method's runs."""

    method: str
    runs: int
    seconds: float
    loss: float
    bytes: float

    @staticmethod
    def of(rows: Sequence[Row], job: str, method: str) -> Result:
        own = find(rows, job=job, method=method)
        medians = (median(row[name] for row in own) for name in ("seconds", "loss", "bytes"))
        return Result(method, len(own), *medians)

    @property
    def traffic(self) -> str:
        return format_size(self.bytes) if self.method in (THINWIRE, DDP) else ""

    def cells(self, alone: Result) -> list[str]:
        times = [f"{self.seconds:.0f}", f"{alone.seconds / self.seconds:.2f}"]
        return [self.method, str(self.runs), *times, self.traffic, f"{self.loss:.3f}"]


HEAD = ["", "runs", "seconds", "speedup", "traffic", "held-out loss"]


def lora_results(rows: Sequence[Row]) -> list[Result]:
    return [Result.of(rows, "lora", method) for method in (ALONE, MUON, DDP, THINWIRE)]


def _lora(rows: Sequence[Row]) -> str:
    results = lora_results(rows)
    told = median(row["told"] for row in find(rows, method=THINWIRE))
    forecast = median(row["forecast"] for row in find(rows, method=THINWIRE))
    return (
        f"{table(HEAD, [each.cells(results[0]) for each in results])}\n\n"
        f"The log first forecast a {forecast:.2f}x speedup, and reported {told:.2f}x at the end. "
        "Both figures assume that a step is as fast as on a single machine."
    )


def _accuracy(rows: Sequence[Row]) -> str:
    return f"{100 * median(row['accuracy'] for row in rows):.1f} %"


def _banking(rows: Sequence[Row]) -> str:
    job = rows[0]["job"]
    alone = Result.of(rows, job, ALONE)
    lines = []
    if untrained := find(rows, method=UNTRAINED):
        loss = f"{median(row['loss'] for row in untrained):.3f}"
        lines.append([UNTRAINED, "", "", "", "", loss, _accuracy(untrained), ""])
    for method in (ALONE, THINWIRE):
        own = find(rows, method=method)
        forecasts = [row["forecast"] for row in own if "forecast" in row]
        forecast = f"{median(forecasts):.2f}" if forecasts else ""
        lines.append([*Result.of(rows, job, method).cells(alone), _accuracy(own), forecast])
    return table([*HEAD, "accuracy", "first forecast"], lines)


def _count(parameters: float) -> str:
    return f"{parameters / 1e9:g} B" if parameters >= 1e9 else f"{parameters / 1e6:g} M"


def _scale(rows: Sequence[Row]) -> str:
    lines = []
    for parameters, trained, step in sorted(
        {(r["parameters"], r["trained"], r["step"]) for r in rows}
    ):
        what = "all weights" if trained == parameters else f"LoRA, {_count(trained)}"
        line = [_count(parameters), what, f"{step:.2g} s"]
        for mbit in MBITS:
            (row,) = find(rows, parameters=parameters, trained=trained, mbit=mbit)
            star = "\\*" if row["warns"] else ""
            line.append(f"{row['speedup']:.2f}{star}; {format_size(row['bytes'])}")
        lines.append(line)
    return table(["model", "trains", "a step", *(f"{mbit:,} Mbit/s" for mbit in MBITS)], lines)


def page(rows: Sequence[Row]) -> list[str]:
    """Returns the paragraphs and tables of the page."""
    parts = ["# What a second machine gains", ABOUT]
    for job, title, before, make_table, after in (
        ("lora", "LoRA on SmolLM2-135M", LORA, _lora, LORA_NOTES),
        ("banking", "MiniLM on Banking77", BANKING, _banking, BANKING_NOTES),
        ("unequal", "A slower second machine", UNEQUAL, _banking, UNEQUAL_NOTES),
        ("scale", "To scale", SCALE, _scale, SCALE_NOTES),
    ):
        if own := find(rows, job=job):
            parts += [f"## {title}", before, make_table(own), source(own), after]
    return parts
