"""The page of the peers, from its stored rows."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean

from bench.stored import Row, find, source, table

NAME = "peers"
SHAPE = {"layers": 2, "heads": 4, "width": 128, "context": 32}
PARAMETERS = 431_360
STEPS = 256
WINDOWS = 32
SEEDS = (0, 1, 2)
RATE = 100e6
TRIP = 0.02
ALONE = "one machine alone"
DILOCO = "torchft DiLoCo"
STREAMING = "torchft DiLoCo, streaming"
OUTER = ((1.0, 0.2), (1.0, 0.5), (0.9, 0.7), (0.7, 0.9), (0.4, 0.9))
"""Pairs of outer learning rate and Nesterov momentum. DiLoCo's paper has (0.7, 0.9)."""
FIELDS = ("method", "lr", "size", "outer")

ABOUT = f"""\
A GPT of {PARAMETERS:,} parameters trains from scratch on Python's standard library, for {STEPS}
steps of {WINDOWS} windows of 32 bytes. Every method trains on the same batches. One machine takes
whole batches, and two machines take half each, over a link of {RATE / 1e6:g} Mbit/s with a round
trip of {1e3 * TRIP:g} ms. A machine is a network namespace with one CPU thread. Every figure is
from a complete run, and no step sleeps. [The last section](#how-it-is-measured) defines the
columns.

thinwire orthogonalizes its updates, much as Muon does, so a fair comparison also runs the other
methods with Muon."""
METHOD = """\
- **Loss** is in bits per byte of held-out text: the mean of three seeds, with their range. One
  machine computes the same gradients as DDP, so its row shows DDP's losses. The text differs
  between versions of Python, so compare losses only within a page.
- **Seconds** are measured from the first step until the model is read. They are the mean of three
  runs for thinwire, and from one run for the other methods.
- **MB** is the traffic of a network interface in its busier direction.
- **thinwire** is `tw.DistributedDataParallel`, as in DDP mode, with DDP's learning rate and default
  options.
- **The other methods are tuned** on the first seed: DDP's and DiLoCo's learning rate, and DiLoCo's
  outer learning rate and momentum. H (the steps between exchanges) and PowerSGD's rank were not
  tuned, and PowerSGD uses DDP's learning rate.
  A smaller H lowers DiLoCo's loss, for more bytes.
- **None of the other methods sends its initial model.** DDP and DiLoCo use a single bucket of
  tensors, and send float32.
- **Streaming DiLoCo** has two fragments. Each overlaps two steps, and is mixed half and half with
  the local weights. The replicas differ at the end, so the first one is scored. torchft's
  quantization needs a GPU."""


def settings(method: str, lr: float, size: int, outer: int) -> str:
    if method == "PowerSGD":
        return f"lr {lr:g}, rank {size}"
    if method in (DILOCO, STREAMING):
        rate, momentum = OUTER[outer]
        return f"lr {lr:g}, H {size}, outer rate {rate:g}, momentum {momentum:g}"
    return f"lr {lr:g}"


def _line(rows: Sequence[Row], first: Row) -> list[str]:
    """Returns the cells of a method, given the rows of its optimizer and its first timed run."""
    method = first["method"]
    setting = {name: first[name] for name in FIELDS}
    timed = find(rows, kind="time", **setting)
    scored = setting | {"method": "DDP"} if method == ALONE else setting
    losses = [row["loss"] for row in find(rows, kind="loss", **scored) or timed]
    return [
        "**thinwire**" if method == "thinwire" else method,
        settings(**setting),
        f"{fmean(losses):.3f} ({min(losses):.3f} to {max(losses):.3f})",
        f"{fmean(row['seconds'] for row in timed):.1f}",
        f"{fmean(row['bytes'] for row in timed) / 1e6:.1f}",
    ]


def page(rows: Sequence[Row]) -> list[str]:
    """Returns the paragraphs and tables of the page."""
    parts = ["# Beside DiLoCo, PowerSGD and Muon", ABOUT]
    for optimizer in ("AdamW", "Muon"):
        own = find(rows, optimizer=optimizer)
        lines = [_line(own, row) for row in find(own, kind="time", seed=SEEDS[0])]
        lines.sort(key=lambda line: float(line[3]))
        parts.append(f"## With {optimizer}")
        parts.append(table(["method", "settings", "loss", "seconds", "MB"], lines))
    return [*parts, source(rows), "## How it is measured", METHOD]
