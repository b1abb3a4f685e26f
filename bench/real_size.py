"""What a round costs at real sizes: time, peak memory, and bytes on the busiest link.

    python -m bench.real_size                       # a quarter of an hour, 2 cores, 12 GB
    python -m bench.real_size --parts rounds --sizes 500 --methods diloco      # only prints

Models have the tensors of GPT-2, at three widths. Local steps are left out: each round follows a
random change of all weights, whose rows differ in size as those of a trained model's updates do.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import math
import os
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

import thinwire as tw
from bench import stored_tables
from thinwire.algorithm.exchange.traffic import Sizes
from thinwire.base import flat
from thinwire.kernels import cpu
from thinwire.local_steps.simulate.run import Method, run_sizes
from thinwire.local_steps.simulate.virtual_time import Compute

H, FIRST, SETTLED, LATER = 8, 4, 100, 5
"""Local steps; how many first rounds are timed; the first later one that is, and how many."""
SHAPES = {12: (160, 12), 30: (320, 11), 124: (768, 12), 500: (1280, 22)}
"""Width and layers, by millions of parameters."""
METHODS: dict[str, Callable[[], Any]] = {
    "isoloco": lambda: {**tw.isoloco(), "outer": tw.Evened(plain=("wte", "wpe"))},
    "qsparse_local_sgd": tw.qsparse_local_sgd,
    "outer_momentum": lambda: tw.qsparse_local_sgd(outer_momentum=0.3),
    "by_tensor": lambda: tw.qsparse_local_sgd(
        compressor={"*bias": tw.Identity(), "*": tw.qsparse_local_sgd()["compressor"]}
    ),
    "sparseloco": tw.sparseloco,
    "qprsgd_ring": tw.qprsgd_ring,
    "diloco": tw.diloco,
}
WAYS = {"process": "process group", "bucket": "bucket", "quorum": "quorum", "hub": "hub"}
WORKERS = (2, 3, 4, 5, 8, 16, 32, 64)


def shapes_of(size: int) -> dict[str, tuple[int, ...]]:
    """Returns the shapes of a GPT-2 of so many million parameters, by name."""
    w, layers = SHAPES[size]
    shapes: dict[str, tuple[int, ...]] = {"wte": (50257, w), "wpe": (1024, w)}
    matrices = {"qkv": (w, 3 * w), "out": (w, w), "up": (w, 4 * w), "down": (4 * w, w)}
    for layer in range(layers):
        for name, shape in matrices.items():
            shapes |= {f"{layer}_{name}_weight": shape, f"{layer}_{name}_bias": shape[1:]}
        shapes |= {f"{layer}_ln{n}_{kind}": (w,) for n in (1, 2) for kind in ("weight", "bias")}
    return shapes | {"ln_weight": (w,), "ln_bias": (w,)}


class Changing:
    """A model, and the random changes that stand for its local steps."""

    def __init__(self, shapes: dict[str, tuple[int, ...]], rank: int) -> None:
        same, self._draws = (torch.Generator().manual_seed(seed) for seed in (0, 1 + rank))
        self.model = nn.Module()
        for name, shape in shapes.items():
            p = nn.Parameter(torch.empty(shape).normal_(0, 0.02, generator=same))
            self.model.register_parameter(name, p)
        self.d = sum(p.numel() for p in self.model.parameters())
        self._noise = torch.randn(1 << 22, generator=self._draws)

    @torch.no_grad()
    def change(self) -> None:
        for p in self.model.parameters():
            for rows in p.view(-1, p.shape[-1]).split(len(self._noise) // 2 // p.shape[-1]):
                at = int(torch.randint(len(self._noise) // 2, (), generator=self._draws))
                scales = torch.empty(len(rows), 1).log_normal_(-7, 0.5, generator=self._draws)
                rows.addcmul_(self._noise[at : at + rows.numel()].view_as(rows), scales)

    def optimizer(self, method: str, **more: Any) -> tw.LocalSGD:
        inner = torch.optim.SGD(self.model.parameters(), lr=0.1)
        return tw.LocalSGD(self.model, inner, **METHODS[method](), **more)


def status(field: str) -> int:
    """Returns a figure of this process's memory, in bytes."""
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(1024 * int(line.split()[1]) for line in lines if line.startswith(field))


def watch_peak() -> Callable[[], int]:
    """Returns a function that gives the peak of resident memory above its level now, in bytes."""
    Path("/proc/self/clear_refs").write_text("5")  # Linux forgets the peak so far.
    before = status("VmRSS")
    return lambda: status("VmHWM") - before


def seconds(act: Callable[[], object]) -> float:
    began = time.perf_counter()
    act()
    return time.perf_counter() - began


def numbered(optimizers: list[tw.LocalSGD]) -> Iterator[None]:
    """Yields before each round that is timed: the first ones, then settled ones."""
    for number in range(FIRST + LATER):
        for optimizer in optimizers if number == FIRST else ():
            optimizer.worker.fast_forward(SETTLED, {})
        yield


def copy_seconds(params: list[Tensor], into: Tensor) -> float:
    """Returns the time to copy a model once, into memory that is there."""
    return statistics.median(seconds(lambda: flat.read(params, into)) for _ in range(5))


def group_of(way: str, place: str, rank: int, N: int) -> Any:
    """Returns a worker's `group=`; `place` is a folder, or the address of a server."""
    if way == "bucket":
        # A state is stored every 4 rounds, so that the peak includes that.
        return tw.Bucket(place, rank, N, wait=None, every=4)
    if way == "quorum":
        from thinwire.elastic import Quorum

        return Quorum(place, N, f"w{rank}", host="127.0.0.1", deadline=600)
    if way == "hub":
        return tw.HubGroup(place, worker=f"w{rank}")
    dist.init_process_group("gloo", f"file://{place}/store", rank=rank, world_size=N)
    return None


@contextmanager
def place_of(way: str, size: int, N: int) -> Iterator[str]:
    """Yields where workers meet, and runs the server that they need meanwhile."""
    with tempfile.TemporaryDirectory() as folder:
        if way == "quorum":
            from thinwire.elastic import Lighthouse

            with Lighthouse(N, 60.0, "127.0.0.1:0") as lighthouse:
                yield lighthouse.address
        elif way == "hub":
            from thinwire.hub.server import HubServer
            from thinwire.hub.settings import HubSettings

            model = [*Changing(shapes_of(size), 0).model.named_parameters()]
            hub, loop = HubServer(HubSettings(H=H), model, Path(folder)), asyncio.new_event_loop()
            port = loop.run_until_complete(hub.start("127.0.0.1:0", None))
            serving = threading.Thread(target=loop.run_until_complete, args=(hub.serve(2.0),))
            serving.start()
            try:
                yield f"127.0.0.1:{port}"
            finally:
                loop.call_soon_threadsafe(hub.stop)
                serving.join()
        else:
            yield folder


def one_rank(size: int, method: str) -> dict[str, Any]:
    """Runs the rounds of one process, and returns their times and its peak memory."""
    torch.set_num_threads(1)
    rank, N, way = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"]), os.environ["WAY"]
    group, late = group_of(way, os.environ["PLACE"], rank, N), int(os.environ["LATE"])
    torch.optim.SGD([nn.Parameter(torch.zeros(1))], lr=0.1)  # Torch imports more for the first one.
    bare = status("VmRSS")
    cpu.warm()
    fixed, own = status("VmRSS") - bare, Changing(shapes_of(size), rank)
    own.change()
    rise, optimizer, times = watch_peak(), own.optimizer(method, group=group, late=late), []
    if group is not None or late:
        # Only the peak counts here, and the first rounds make it: they send the most entries.
        for _ in range(FIRST + 1):
            # Inside a step: between two steps it would count as a write by the program.
            with optimizer.inner.register_step_post_hook(lambda *_: own.change()):
                optimizer.step()
            for _ in range(H - 1):
                optimizer.step()
        optimizer.sync()
        peak = rise()
        optimizer.leave()
        return {"peak": peak / own.d}
    for _ in numbered([optimizer]):
        own.change()
        dist.barrier()
        times.append(seconds(optimizer.sync))
    peak = rise()
    dist.barrier()
    # Into the anchor, which the model equals now: no further vector is needed.
    copy = copy_seconds(list(own.model.parameters()), optimizer.worker.state.anchor)
    dist.barrier()
    return {"times": times, "copy": copy, "peak": peak / own.d, "d": own.d, "fixed": fixed}


def ranks(N: int, size: int, method: str, way: str = "process", late: int = 0) -> dict[str, Any]:
    """Starts N processes; returns the figures of rank 0, and the highest peak of all."""
    with place_of(way, size, N) as place:
        env = {**os.environ, "PLACE": place, "WORLD_SIZE": str(N), "WAY": way, "LATE": str(late)}
        command = [sys.executable, "-m", __spec__.name, "--sizes", str(size), "--methods", method]
        running = [
            subprocess.Popen(command, env={**env, "RANK": str(rank)}, stdout=subprocess.PIPE)
            for rank in range(N)
        ]
        try:
            printed = [process.communicate(timeout=1800)[0] for process in running]
        finally:
            for process in running:
                process.kill()
    if any(process.returncode for process in running):
        raise SystemExit("a rank failed: see above")
    found = [json.loads(text) for text in printed]
    return {**found[0], "peak": max(each["peak"] for each in found)}


def groups(given: argparse.Namespace) -> list[str]:
    """Returns the table of peak memory in each kind of group."""
    size = 124 if 124 in given.sizes else given.sizes[0]
    lines = [
        f"| group | no overlap | `late={H}`: a whole round of overlap |",
        "|---|---|---|",
    ]
    for way in given.ways:
        method, lates = ("qsparse_local_sgd", (0,)) if way == "hub" else ("isoloco", (0, H))
        peaks = [f"{ranks(2, size, method, way, late)['peak']:.1f}" for late in lates]
        peaks += ["refused"] * (way == "hub")
        lines.append(f"| {WAYS[way]} | {' | '.join(peaks)} |")
        print(lines[-1], file=sys.stderr)
    return lines


def rounds(given: argparse.Namespace) -> list[str]:
    """Returns the table of times and memory."""
    main = 124 if 124 in given.sizes else given.sizes[0]
    rows = [(2, size, given.methods[0]) for size in given.sizes]
    rows += [(2, main, method) for method in given.methods[1:]]
    rows += [(N, 30 if N > 8 else main, given.methods[0]) for N in given.workers]
    lines = [
        "| method | parameters | workers | rounds 0 to 3, time in model copies | settled round, "
        "time in model copies | settled round, s | peak memory, bytes per parameter |",
        "|---|---|---|---|---|---|---|",
    ]
    for N, size, method in rows:
        found = ranks(N, size, method)
        # Workers that share a core wait for each other, and so do their copies.
        copies = [took / found["copy"] for took in found["times"]]
        settled = statistics.median(found["times"][FIRST:])
        first = ", ".join(f"{each:.0f}" for each in copies[:FIRST])
        lines.append(
            f"| `{method}` | {found['d'] / 1e6:.0f} M | {N} | {first} | "
            f"{settled / found['copy']:.1f} | {settled:.2f} | {found['peak']:.1f} |"
        )
        print(lines[-1], file=sys.stderr)
    return lines


def links(given: argparse.Namespace) -> list[str]:
    """Returns the table of bytes on the busiest link."""
    d, C = sum(map(math.prod, shapes_of(124).values())), tw.qsparse_local_sgd()["compressor"]

    def fewer(exchange: tw.Exchange, C: tw.Compressor, N: int, count: int) -> str:
        ended = run_sizes(Method(exchange, Sizes(C, d), H), [tw.Link()] * N, count, Compute(1.0))
        ddp = count * H * 2 * (N - 1) / N * 4 * d
        times = ddp / max(*ended.sent, *ended.received)
        return f"{times:.0f}" if times >= 10 else f"{times:.1f}"

    lines = [f"| workers | {' | '.join(map(str, WORKERS))} |", "|---" * (len(WORKERS) + 1) + "|"]
    for name, exchange in (
        ("`Auto()`", tw.Auto()),
        ("`Gather()`", tw.Gather()),
        ("`Server()`", tw.Server()),
    ):
        for when, own, count in ("30 rounds", C, 30), ("settled", C.settled, 1):
            cells = (fewer(exchange, own, N, count) for N in WORKERS)
            lines.append(f"| {name}, {when} | {' | '.join(cells)} |")
    return lines


PARTS = {part.__name__: part for part in (rounds, groups, links)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--sizes", nargs="+", type=int, choices=SHAPES, default=[124])
    parser.add_argument("--ways", nargs="+", choices=WAYS, default=list(WAYS))
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=list(METHODS)[:2])
    parser.add_argument(
        "--workers", nargs="*", type=int, default=[5],
        help="More numbers of workers for the first method; above 8 with 30 M parameters.",
    )  # fmt: skip
    given = parser.parse_args()
    if "PLACE" in os.environ:
        print(json.dumps(one_rank(given.sizes[0], given.methods[0])))
        return
    is_default = given == parser.parse_args(["--parts", *given.parts])
    for name in given.parts:
        lines = PARTS[name](given)
        if is_default:
            stored_tables.record(
                "real_size", name, f"python -m bench.real_size --parts {name}", lines
            )
        else:
            print("\n".join(lines))


if __name__ == "__main__":
    main()
