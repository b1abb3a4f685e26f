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
The measured tables are whole runs with local steps (`--sync updates`), whose machines start
together. [Synchronous steps](synchronous.md) have a page of their own.
A machine is a network namespace with one CPU thread, and no step sleeps. The link has
{RATE / 1e6:g} Mbit/s and a round trip of {1e3 * TRIP:g} ms. The script's command is the same on
one machine and, with thinwire, on two.

**Seconds** run from the beginning of the first step until all machines have saved their file.
**Traffic** is all that the first machine's interface counted, in both directions together, from the
start of the command to its end. Of several runs, the tables have the median. Both machines of
thinwire saved the same weights, bit for bit."""
LORA = """\
[The guide's script](../../docs/getting-started/fine-tune-with-lora.md)
trains adapters of 2.44 M parameters for Hugging
Face's pretrained SmolLM2-135M, in 96 steps of 128 tokens."""
LORA_NOTES = """\
The limit is a speed-up of 2. Here the two cores that train also compress the updates, and run the
listener. [Their speed varies](overhead.md): beside the runs with Muon and DDP, which were timed on
another occasion, one machine took 162 s.

DDP does not send the model at its start either. AdamW has the script's learning rate in all three
rows. Muon has the better of that rate and three times as much, so only it was tuned."""
BANKING = """\
A `Trainer` fine-tunes all of MiniLM, 23 M parameters, for one epoch of Banking77 in batches
of 32."""
BANKING_NOTES = """\
The classifier's head is new, so before training it guesses one of 77 classes. Banking77 is by
Casanueva and others.

The forecast is low, probably because it takes a whole batch for twice the work of its half. A batch
is padded to its longest text, so a whole one has more padding.

**The higher accuracy is no gain of the second machine.** After one epoch with AdamW this model is
far from converged, and thinwire's orthogonalized updates probably learn faster, as
[Muon does on one machine](peers.md). We have not run Muon here."""
UNEQUAL = """\
The same script trains the layers of BERT-Tiny, with 8 micro-batches in a step. Here steps do sleep:
a micro-batch takes 40 ms on the first machine, and 120 ms on the second. No `--speed` is given."""
UNEQUAL_NOTES = "The limit is a speed-up of 1.33."
NANOGPT = """\
The README of [nanoGPT](https://github.com/karpathy/nanoGPT), at commit 3adf61e1, gives a command
for a CPU, and its loss after 2,000 steps: **1.88**. Its model has 0.80 M parameters, and learns
Tiny Shakespeare. We ran that command on one machine and on two. It has no `DataLoader`, so its
steps cannot be split, and each machine takes all steps, on other data. Ours were numbered."""
NANOGPT_NOTES = """\
The script prints an estimate from 20 random batches, and keeps the checkpoint with the best one.
"Held-out loss" scores that file on all of the validation text. Since the file may be from an
earlier step, these seconds run to the end of the script. thinwire's lower loss comes from twice
the data, and probably from orthogonalization: [Muon gains more on one machine](peers.md).

**With a fixed number of steps that cannot be split, a second machine costs time.** The log's
forecast for numbered machines compares with one machine that trains on as much data."""
SCALE = f"""\
**Every cell is simulated.** Join mode's own protocol runs in virtual time, through a listener, with
a round trip of {1e3 * TRIP:g} ms. Each of two machines takes {STEPS} steps of {TOKENS:,} tokens on
a GPU that sustains {FLOPS / 1e12:g} TFLOP/s. A cell has the speed-up over one such machine on the
same data, and the traffic of a link in both directions together. All take local steps, also where
a run would choose synchronous ones."""
SCALE_NOTES = """\
A star marks a run that warns that it will not pay. More tokens in a step help as much as a faster
link does. At 1,000 Mbit/s a run chooses shorter rounds, which cost more compression and less loss.
Each step and each round also has [the host's measured cost](overhead.md), that of `launches`.
The time of compression on a GPU is [an estimate](gpu_model.md). The simulation says nothing about
the loss; [small models show what slow links cost](budgets.md)."""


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


HEAD = ["", "runs", "seconds", "speed-up", "traffic", "held-out loss"]


def lora_results(rows: Sequence[Row]) -> list[Result]:
    return [Result.of(rows, "lora", method) for method in (ALONE, MUON, DDP, THINWIRE)]


def _lora(rows: Sequence[Row]) -> str:
    results = lora_results(rows)
    told = median(row["told"] for row in find(rows, method=THINWIRE))
    forecast = median(row["forecast"] for row in find(rows, method=THINWIRE))
    return (
        f"{table(HEAD, [each.cells(results[0]) for each in results])}\n\n"
        f"The log's first forecast was a speed-up of {forecast:.2f}, and at the end it reported "
        f"{told:.2f}. Both assume that a step is as fast as on a machine alone."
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


def _nanogpt(rows: Sequence[Row]) -> str:
    alone = Result.of(rows, "nanogpt", ALONE)
    lines = [
        [*Result.of(rows, "nanogpt", row["method"]).cells(alone), f"{row['printed']:.3f}"]
        for row in rows
    ]
    return table([*HEAD, "printed at step 2,000"], lines)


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
        ("nanogpt", "A published recipe", NANOGPT, _nanogpt, NANOGPT_NOTES),
        ("scale", "To scale", SCALE, _scale, SCALE_NOTES),
    ):
        if own := find(rows, job=job):
            parts += [f"## {title}", before, make_table(own), source(own), after]
    return parts
