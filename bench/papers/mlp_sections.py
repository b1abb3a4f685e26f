"""The sections of the papers' page that come from the MLP: bits, time and scaling."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean

from bench.papers.settings import (
    COMPARED,
    CURVE_BATCH,
    DDP,
    GOSSIP,
    INTERVALS,
    MAX_STEPS,
    PARAMETERS,
    RING,
    SCALED,
    SCALING_BATCH,
    SCORED,
    TARGET,
    TRIP,
    USUAL_H,
    USUAL_WORKERS,
    WORKER_COUNTS,
    at_target,
    label,
)
from bench.stored import Row, find, source, table

CLAIMED_SPEEDUP = 18.6
NOT_REACHED = "not reached"
TASK = f"""\
[An MLP](../papers/task.py) of {PARAMETERS:,} parameters trains on MNIST, which is by LeCun, Cortes
and Burges, with plain SGD on IID shards. The target is a cross-entropy of {TARGET} on {SCORED:,}
test images. Each setting has its own constant learning rate: the best among powers of two, tuned on
a separate seed. Here {USUAL_WORKERS} workers take {CURVE_BATCH} images each per step, with one
seed. The runs are short, and [another seed can change their step counts by a
quarter](#steps-against-workers-and-against-h)."""
METHODS = """\
- **Bits** are counted in real frames on the busiest link, until the loss first reaches the target.
- **DDP and local SGD** send float32 around a ring. Here DDP is local SGD with H = 1.
- **QPRSGD** sends 8 bits, and its ring quantizes at every hop. **QSGD** is that ring with H = 1.
  Gossip runs on a ring graph, and the mean of its workers' models is scored.
- **TopK-SGD and SignTopK** keep 1 % of each tensor, and send it to all other workers."""
TIME = f"""\
The same runs are timed on {USUAL_WORKERS} hosts with a round trip of {1e3 * TRIP:g} ms, and the
baseline is torch's DDP. The hosts are network namespaces that share one machine's cores. Each cell
gives the seconds from the first step to the target in one run, and the speedup over DDP. A link
queues 100 ms of traffic and drops the rest, so runs take longer than their bit counts suggest."""
NOT_TIMED = """\
No timed run is stored. `python -m bench.repeat bandwidth --data DIR` times the same runs over a
range of bandwidths, and draws their loss against time here."""
SCALING = f"""\
This is the same task, with {SCALING_BATCH} images per worker and step. Each cell is the number of
steps that each worker takes to reach the target: the mean of three seeds, with their range in
parentheses. A run is stopped after {MAX_STEPS:,} steps."""
SCALING_NOTES = """\
QPRSGD needs about as many steps as uncompressed local SGD, so quantization is not what keeps the
speedup below linear. SignTopK sends 1 % of the elements per round, however long the round is, so it
gains less from a large H. Step counts are interpolated between two evaluations, which are 10 steps
or one round apart."""


def bits(rows: Sequence[Row]) -> list[str]:
    own = find(rows, kind="bits")
    ddp = at_target(find(own, method=DDP)[0]["curve"])
    lines = []
    for method, H in COMPARED:
        (row,) = find(own, method=method, H=H)
        cells = [NOT_REACHED, "", ""]
        if end := at_target(row["curve"]):
            cells = [f"{end.step:.0f}", f"{8e-6 * end.cost:.1f}", f"{ddp.cost / end.cost:.1f}x"]
        lines.append([label(method, H), f"{row['lr']:g}", *cells])
    picture = "![Test loss against the bits on the busiest link, for each method](papers-bits.png)"
    head = ["method", "learning rate", "steps", "Mbit", "fewer than DDP"]
    return ["## Loss against bits", TASK, METHODS, picture, table(head, lines), source(own)]


def seconds(rows: Sequence[Row], method: str, H: int) -> dict[float, float]:
    """Returns a method's seconds to the target, by each bandwidth at which it got there."""
    own = find(rows, kind="time", method=method, H=H)
    return {row["mbit"]: end.cost for row in own if (end := at_target(row["curve"]))}


def speedups(rows: Sequence[Row], method: str, H: int) -> dict[float, float]:
    """Returns a method's speedup over DDP by bandwidth, the lowest bandwidth first."""
    ddp = seconds(rows, DDP, 1)
    own = seconds(rows, method, H)
    return {mbit: ddp[mbit] / own[mbit] for mbit in sorted(own.keys() & ddp.keys())}


def verdict(found: dict[float, float]) -> str:
    """Returns at which bandwidths these speedups reach the paper's."""
    if not found:
        return "did not reach the target."
    reached = [f"{mbit:g}" for mbit in found if found[mbit] >= CLAIMED_SPEEDUP]
    if reached:
        links = " and ".join(reached)
        return f"reaches {CLAIMED_SPEEDUP}x at {links} Mbit/s, and on no other link that was tried."
    return (
        f"does not reach {CLAIMED_SPEEDUP}x down to {min(found):g} Mbit/s. "
        f"Its best is {max(found.values()):.1f}x."
    )


def time(rows: Sequence[Row]) -> list[str]:
    title = "## Loss against time"
    own = find(rows, kind="time")
    if not own:
        return [title, NOT_TIMED]
    mbits = sorted({row["mbit"] for row in own}, reverse=True)
    lines = []
    verdicts = []
    for method, H in COMPARED:
        took = seconds(own, method, H)
        found = speedups(own, method, H)
        cells = {mbit: f"{took[mbit]:.1f} s; {found[mbit]:.1f}x" for mbit in found}
        lines.append([label(method, H), *(cells.get(mbit, NOT_REACHED) for mbit in mbits)])
        if method in (RING, GOSSIP):
            verdicts.append(f"- **{label(method, H)}** {verdict(found)}")
    picture = f"![Test loss against seconds at {mbits[-1]:g} Mbit/s](papers-time.png)"
    head = ["method", *(f"{mbit:g} Mbit/s" for mbit in mbits)]
    return [title, TIME, picture, table(head, lines), source(own), "\n".join(verdicts)]


def steps_of(rows: Sequence[Row], method: str, N: int, H: int) -> list[int]:
    """Returns each seed's steps to the target; none unless all seeds have reached it."""
    (row,) = find(rows, kind="scaling", method=method, workers=N, H=H)
    return [] if None in row["steps"] else row["steps"]


def _steps_table(rows: Sequence[Row], axis: str, settings: dict[int, tuple[int, int]]) -> str:
    lines = []
    for value, (N, H) in settings.items():
        found = [steps_of(rows, method, N, H) for method in SCALED]
        cells = [f"{fmean(s):,.0f} ({min(s):,} to {max(s):,})" if s else NOT_REACHED for s in found]
        lines.append([str(value), *cells])
    return table([axis, *SCALED], lines)


def scaling(rows: Sequence[Row]) -> list[str]:
    return [
        "## Steps against workers and against H",
        SCALING,
        "![Steps to the target against the number of workers, and against H](papers-scaling.png)",
        f"With H = {USUAL_H}, a linear speedup would halve the steps from each row to the next:",
        _steps_table(rows, "workers", {N: (N, USUAL_H) for N in WORKER_COUNTS}),
        f"With {USUAL_WORKERS} workers, a linear speedup in H would keep the steps constant, so "
        "that the number of rounds falls as 1 / H:",
        _steps_table(rows, "H", {H: (USUAL_WORKERS, H) for H in INTERVALS}),
        source(find(rows, kind="scaling")),
        SCALING_NOTES,
    ]
