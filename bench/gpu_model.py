"""What a round takes on a GPU, reckoned: bytes, launches and waits, with no card at hand.

Launches, copies and waits are counted on the tests' simulated device, for a narrow GPT-2, cut
into slices, tiles and frames as a large one is. Bytes follow from what each step reads and writes
of an entry. A step takes as long as memory takes for its bytes, at the share of the bandwidth that
copies reach. What the host does with frames is measured here, on one thread.

    python -m bench.gpu_model

It stores the tables of the default, and prints those of two other compressors step by step.
No time in them was measured on a GPU. `make gpu` measures.
"""

from __future__ import annotations

import argparse
import math
import os
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory

os.environ["TRITON_INTERPRET"] = "1"
os.environ["PYTHONWARNINGS"] = "ignore::RuntimeWarning"

import torch
from isal.isal_zlib import crc32

import thinwire as tw
from bench import stored_tables
from bench.launches import LAUNCH_SECONDS
from tests.integration.groups import card_jobs, room_jobs
from tests.integration.groups.contract import variant
from tests.integration.groups.ways import run_of
from tests.local_steps.runtime.impostor import (
    OneOnDevice,
    as_large_models,
    impostor,
    language_model,
    rounds_of_the_default,
)
from thinwire import kernels
from thinwire.algorithm.compress import slices
from thinwire.algorithm.serialization.body import Reader, pack
from thinwire.algorithm.serialization.update import read_places, write_mask
from thinwire.base import host
from thinwire.base.flat import Spans
from thinwire.kernels import cpu
from thinwire.kernels.conventions import LLOYD_ROUNDS

D, N = 100_000_000, 8
SHAPES = language_model(width=144, layers=12, words=9423)
"""GPT-2's tensors in their proportions: the embedding is 31 % of the parameters."""
SMALL = sum(map(math.prod, SHAPES))
DEFAULT = {**tw.isoloco(H=2), "outer": tw.Evened(plain=("0", "1", "param0", "param1"))}
"""It does not even out the two embeddings."""
CARDS = {"H200": 4.8e12, "A100": 2.0e12, "RTX 4090": 1.0e12}
"""Bytes a second of their memory, as their makers give it."""
REACHED = 0.85
"""Of it that a copy reaches."""
WAIT = 2e-5
"""Seconds of the host for each wait, beside the work that is waited for."""
PCIE = 2.2e10
GAP = 300 / 1.7e9
"""Seconds between two gaps that one thread reads, each of which waits for the one before."""

DENSE = tw.QSGD(bits=4, coding="fixed")
SPARSE = tw.TopK(density=0.01) >> DENSE
STEPS = {
    SPARSE: {
        "select: anchor, parameters and residual, once": 12.0,
        "a sample, and 1.7 times what is kept, compared": 0.3 + 0.017 * 32,
        "quantize, fit, and write the message": 0.01 * 100,
        "residual less what was sent": 16.0,
        f"{N} updates added, each entry in a sector of 32 bytes": N * 0.01 * 110,
        "sum on the parameters' device, average, update anchor and parameters": 20.0,
    },
    DENSE: {
        "u, slice by slice": 16.0,
        "norm, quantize and pack, fit": 13.0,
        "residual less what was sent": 28.0,
        f"{N} updates checked, decoded and added": N * 17.0,
        "sum on the parameters' device, average, update anchor and parameters": 20.0,
    },
}
"""Bytes that each step reads and writes, for each entry of the model."""


def counted(C: tw.Compressor) -> Counter[str]:
    """Returns what one of N workers asks of its device in a round."""
    with as_large_models(), impostor(interpreted=False):
        group = OneOnDevice(SHAPES, N, {"exchange": tw.Gather(), "compressor": C})
        group.round()  # The first one leaves on the device what stays there.
        return group.round()


def least(work: Callable[[], object]) -> float:
    """Returns the least seconds that this thread computes, of five runs."""
    took = []
    for _ in range(5):
        began = time.thread_time()
        work()
        took.append(time.thread_time() - began)
    return min(took)


def on_host(frame: int) -> float:
    """Returns the seconds in which the host checks a frame and puts it where a device copies."""
    data, room = bytes(frame), torch.empty(frame, dtype=torch.uint8)
    there = torch.frombuffer(bytearray(data), dtype=torch.uint8)
    return least(lambda: crc32(data)) + least(lambda: room.copy_(there))


def frame_bytes(C: tw.Compressor, part: int = 10) -> int:
    """Returns the bytes of a frame, from a normal vector of a part of the model."""
    u = torch.randn(D // part, generator=torch.Generator().manual_seed(0))
    return part * len(pack(C.compress(u, tw.Key(0)), C))


def table(C: tw.Compressor) -> list[str]:
    asked, steps, frame = counted(C), STEPS[C], frame_bytes(C)
    launches = asked["kernels"] + asked["operations"]
    passes = asked.get("_read_gaps", 0.0)
    other = {
        f"{launches:.0f} launches and {asked['copies']:.0f} copies there": LAUNCH_SECONDS
        * (launches + asked["copies"]),
        f"{asked['waits']:.0f} waits": WAIT * asked["waits"],
        f"{N} frames of {frame / 1e6:.1f} MB checked and copied by the host": N * on_host(frame),
        "the same over PCIe": (N + 1) * frame / PCIE,
        f"{passes:.0f} times the gaps of long streams, 2048 by each thread": passes * 2048 * GAP,
    }
    lines = [
        f"## `{C!r}`, {N} workers, `Gather`",
        "",
        f"| | bytes an entry | {' | '.join(CARDS)} |",
    ]
    lines.append(f"|---|---|{'---|' * len(CARDS)}")
    totals = dict.fromkeys(CARDS, sum(other.values()))
    for name, moved in steps.items():
        times = {card: moved * D / (REACHED * rate) for card, rate in CARDS.items()}
        totals = {card: totals[card] + times[card] for card in CARDS}
        cells = " | ".join(f"{1e3 * t:.2f} ms" for t in times.values())
        lines.append(f"| {name} | {moved:.1f} | {cells} |")
    for name, seconds in other.items():
        if seconds:
            lines.append(f"| {name} | | {' | '.join([f'{1e3 * seconds:.2f} ms'] * len(CARDS))} |")
    cells = " | ".join(f"**{1e3 * t:.1f} ms**" for t in totals.values())
    return [*lines, (f"| total, without overlap | {sum(steps.values()):.0f} | {cells} |"), ""]


def encoded(p: float) -> float:
    """Returns the bytes that a device moves for an entry, to keep a share p in two levels."""
    fitted = p * (4 * LLOYD_ROUNDS + 4.25)
    if p <= 1 / slices.SPARSE:
        return 12 + 1.7 * p * 32 + fitted
    # u; four digits, a count and the mask; the kept values written, and moved to the front.
    return 16 + (p < 1) * (24 + 12 * p) + fitted


def added(p: float) -> float:
    """Returns the bytes that a device moves for an entry, to look such an update up and add it."""
    return 4.25 * p + (p * (12 + 64) if p <= 1 / slices.SPARSE else 4 * p + 8)


def masks_on_host(C: tw.Compressor) -> tuple[float, float]:
    """Returns the seconds in which the host writes, and reads, the places of D entries."""
    n = 2_000_000
    ((part,),) = slices.plan_slices(C, Spans.of(n), None, 1)
    if not part.is_dense or part.layout.kept == n:
        return 0.0, 0.0
    mask = kernels.active().keep_largest(torch.randn(n), part.layout.groups, part.layout.counts)
    section = write_mask(mask, part.layout)
    write = least(lambda: write_mask(mask, part.layout))
    read = least(lambda: read_places(Reader(section, "here"), part, host.CPU))
    return write * D / n, read * D / n


def default_row(n: int, name: str, asked: Counter[str]) -> tuple[str, str]:
    """Returns what is counted in a round of the default with n workers, and what is reckoned."""
    C = DEFAULT["compressor"]
    C = C.settled if name == "settled" else C.in_round(int(name.split()[1]))
    exchange, _ = tw.Auto().choose(C, n)
    p, (write, read) = C.sparsifier.density, masks_on_host(C)
    # 36: the residual's u, zeros for the sum, and the outer step.
    moved, coding = 36 + encoded(p) + (n + 1) * added(p), write + (n - 1) * read
    if isinstance(exchange, tw.Sharded):
        back = exchange.way_back(C)
        q, (write_back, read_back), others = back.sparsifier.density, masks_on_host(back), 1 - 1 / n
        # An owner sums u and the updates twice: for the mean, and for its residual.
        moved = 36 + added(q) + others * (encoded(p) + 3 * added(p))
        moved += (72 + encoded(q) + added(q)) / n
        coding = others * (write + read + read_back) + write_back / n
    down, up, peak = (asked[what] / SMALL for what in ("to_host", "to_device", "peak"))
    launches = asked["kernels"] + asked["operations"]
    waits = asked["waits"] + asked["blocking"]
    first = f"| {n}, `{type(exchange).__name__}` | {name} |"
    counts = f" {down:.2f} | {up:.2f} | {peak:.2f} | {waits} | {asked['copies']} | {launches} |"
    seconds = [
        LAUNCH_SECONDS * (launches + asked["copies"]) + WAIT * waits,
        (down + up) * D / PCIE,
        coding,
        asked["_read_gaps"] * 2048 * GAP,
        *(moved * D / (REACHED * rate) for rate in CARDS.values()),
    ]
    return first + counts, f"{first} {moved:.0f} |" + "".join(f" {1e3 * t:.0f} |" for t in seconds)


def record_the_preset() -> None:
    rows = []
    for n in (2, 5):
        with as_large_models(), impostor(interpreted=False):
            found = list(rounds_of_the_default(SHAPES, n, DEFAULT))
        rows += [default_row(n, *each) for each in found]
    counts = (
        "| workers | round | bytes to the host | bytes to the device | peak bytes | waits | copies "
        "| launches |"
    )
    times = (
        "| workers | round | bytes an entry | launches and waits | PCIe | index coding, host | "
        f"index coding, device | {' | '.join(CARDS)} |"
    )
    for name, lines in zip(
        ("counts", "times"), zip((counts, times), *rows, strict=True), strict=True
    ):
        stored_tables.record("gpu_model", name, "python -m bench.gpu_model", lines)


def record_memory() -> None:
    """Counts the memory of a card in real workers, which choose their own place."""
    lines = ["| ranks in a worker | free | `late` | state | between rounds | peak |"]
    for ranks, free, late in ((1, 99, 0), (1, 99, 1), (1, 4, 1), (2, 99, 1), (2, 4, 1)):
        with TemporaryDirectory() as folder, run_of(variant(ranks), Path(folder)) as run:
            found, _ = run.values(room_jobs.counts, shapes=SHAPES, free=free, late=late, **DEFAULT)
        cells = " | ".join(f"{found[name]:.1f}" for name in ("between", "peak"))
        lines.append(f"| {ranks} | {free} | {late} | {found['chosen']} | {cells} |")
    stored_tables.record("gpu_model", "memory", "python -m bench.gpu_model", lines)


def record_machines() -> None:
    """Counts a settled round on two machines of eight ranks."""
    lines = [
        "| group | `late` | bytes to the device | waits | waits in a step | share orthogonalized "
        "| bytes held |"
    ]
    way = "process group"  # machine_memory.py measures a bucket.
    for late in (0, 2):
        with TemporaryDirectory() as folder, run_of(variant(8, way), Path(folder)) as run:
            run.patience = 900  # Sixteen ranks share this host's cores.
            found, _ = run.values(card_jobs.counts, late=late, size=(96, 8, 4096))
        lines.append(
            f"| {way} | {late} | {found['to_device']:.2f} | {found['waits']} | "
            f"{max(found['step_waits'])} | {found['evened']:.3f} | {found['held']:.1f} |"
        )
    stored_tables.record("gpu_model", "machines", "python -m bench.gpu_model", lines)


def main() -> None:
    argparse.ArgumentParser(description=__doc__.partition("\n")[0]).parse_args()
    torch.set_num_threads(1)
    cpu.warm()
    record_machines()
    record_memory()
    record_the_preset()
    print("\n".join(line for C in (SPARSE, DENSE) for line in table(C)))


if __name__ == "__main__":
    main()
