"""The page of peers.py, from its stored rows."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean

from scoreboard_page import settings
from standings import ALONE, FIELDS
from stored import Row, find, source, table

NAME = "peers"
SHAPE = {"layers": 2, "heads": 4, "width": 128, "context": 32}
PARAMETERS = 431_360
STEPS = 256
WINDOWS = 32
SEEDS = (0, 1, 2)
RATE = 100e6
TRIP = 0.02

ABOUT = f"""\
A GPT of {PARAMETERS:,} parameters learns Python's standard library from scratch, in {STEPS} steps
of {WINDOWS} windows of 32 bytes. Every method trains on the same batches. One machine takes them
whole, and two take half each, over a link of {RATE / 1e6:g} Mbit/s with a round trip of
{1e3 * TRIP:g} ms. A machine is a network namespace with one CPU thread. Every figure is from a
whole run, and no step sleeps.

thinwire orthogonalizes its updates, much as Muon does. So it should be compared with peers that
have Muon, too."""
METHOD = """\
- **Loss** is in bits a byte of held-out text: the mean of three seeds, with the lowest and the
  highest. One machine computes DDP's very gradients, so its row has DDP's losses.
- **Seconds** run from the first step until the model is read. They are of one run of a peer, and
  the mean of thinwire's three. **MB** is what an interface counted in its busier direction.
- **thinwire** is `tw.DistributedDataParallel`, as in DDP mode, with DDP's rate and no option.
- **Peers are tuned** on the first seed: DDP's and DiLoCo's learning rate, and DiLoCo's outer rate
  and momentum. H and PowerSGD's rank were not tuned, and PowerSGD has DDP's rate.
- **With Muon, DiLoCo sent twice the bytes**, as with H = 8. Probably torchft counts a step twice,
  since this optimizer's step calls AdamW's.
- **Streaming** has two fragments, each overlapped with two steps and mixed half and half. Its
  replicas differ at the end, so the first one is scored. torchft's quantization needs a GPU."""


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
