"""Tests that need a GPU. Each part runs in its own process, so a crash ends only that part.

A part is called with `(rank, N, args, emit)`. It calls `emit("row", ...)` for each line of a table,
with `ok=False` if something is wrong. `args["device"]` is "cuda", or "cpu" under Triton's
interpreter, which shows that a part runs; `args["small"]` then skips the long vectors.
"""

from __future__ import annotations

import gc
import hashlib
import math
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

import thinwire as tw
from thinwire import kernels
from thinwire.algorithm.default_method.matrices import TILE
from thinwire.algorithm.default_method.orthogonalize import BANDS
from thinwire.base import flat, host
from thinwire.kernels import selfcheck
from thinwire.kernels.polar import orthogonalized

Args = dict[str, Any]
Emit = Callable[..., None]

EDGES = (1, 63, 64, 65, 4095, 4096, 4097, 16383, 16384, 16385, 65537)
"""Vector lengths around the block boundaries of the kernels."""
RESNET50 = 25_557_032
LONG = (1 << 31) + 5000
"""A vector length that overflows a signed 32-bit index."""
LAST = 1_000_000
SMALL = 32 * 32
"""The number of elements in the smallest matrix whose update the default orthogonalizes."""
ROOM = 40 << 30
"""Bytes that `long_vectors` needs, on the device and on the host."""
FREE = (40, 23, 4)
"""Free bytes per parameter in `full_card`: enough for all state, a bfloat16 residual, or DDP."""
DEFAULT, PAPERS = "isoloco", "qsparse_local_sgd"
PRESETS: dict[str, Any] = {
    DEFAULT: tw.isoloco(H=1),
    f"{DEFAULT}, Sharded": {**tw.isoloco(H=1), "exchange": tw.Sharded()},
    f"{PAPERS}, density 0.01": tw.qsparse_local_sgd(H=1, density=0.01),
    "sparseloco": tw.sparseloco(H=1),
    "qprsgd_ring": tw.qprsgd_ring(H=1),
    "diloco": tw.diloco(H=1),
}
"""The methods to test: the default, the default as it runs with many workers, a sparser method, a
chunked method, a dense quantized method, and an exact method."""


@contextmanager
def on(args: Args, number: int = 0) -> Iterator[torch.device]:
    """Yields the test device. On the CPU, the GPU kernels run in Triton's interpreter."""
    if args["device"] == "cuda":
        yield torch.device("cuda", number)
        return
    with kernels.use("gpu"):
        yield host.CPU


def start(rank: int, N: int, args: Args, emit: Emit) -> None:
    """Self-checks every kernel on every GPU. This takes as long as a first round's start-up."""
    cards = torch.cuda.device_count() if args["device"] == "cuda" else 1
    for number in range(cards):
        with on(args, number) as device:
            began = time.perf_counter()
            if device.type == "cuda":
                fault = kernels.device_failure(device)
            else:
                fault = selfcheck.fault(kernels.active(), Tensor.clone)
            seconds = time.perf_counter() - began
            emit("row", device=str(device), seconds=round(seconds, 1), ok=not fault, fault=fault)


def operations(rank: int, N: int, args: Args, emit: Emit) -> None:
    """Compares every operation with its CPU result, at lengths around the block boundaries."""
    sizes = (0, 65) if args["small"] else (0, *EDGES, RESNET50)
    with on(args) as device, kernels.use("cpu") as defined:
        table = kernels._table("gpu", device)

        def to(tensor: Tensor) -> Tensor:
            # Offset the tensor by 4 bytes, so that a compiler cannot load 16 bytes at a time.
            room = torch.empty(tensor.numel() + 1, dtype=tensor.dtype, device=device)
            return room[1:].copy_(tensor.reshape(-1)).view(tensor.shape)

        for n in sizes:
            v = torch.randn(n, generator=torch.Generator().manual_seed(n))
            starts = host.ints([0, n // 3, n // 3, n])
            for name, send in (("as it lies", lambda t: t.to(device, copy=True)), ("shifted", to)):
                fault = selfcheck.fault(table, send, v, starts, defined)
                emit("row", entries=n, vector=name, ok=not fault, fault=fault)


def parameters(rank: int, N: int, args: Args, emit: Emit) -> None:
    """Subtracts and writes parameters of each type, in a CUDA stream other than the default one."""
    n = 1000 if args["small"] else 1_000_003
    with on(args) as device:
        for dtype in (torch.float32, torch.bfloat16, torch.float16):
            draws = torch.Generator().manual_seed(1)
            anchor, moved = torch.randn(n, generator=draws), torch.randn(n, generator=draws)
            found = {}
            for where in (host.CPU, device):
                aside: AbstractContextManager[Any] = nullcontext()
                if where.type == "cuda":
                    aside = torch.cuda.stream(torch.cuda.Stream(where))  # type: ignore[no-untyped-call]
                with aside:
                    held = moved.to(where).to(dtype)
                    delta = flat.difference(anchor.to(where), [held])
                    flat.write(delta, [held])
                    found[where] = delta.cpu(), held.cpu()
            ok = all(map(torch.equal, found[host.CPU], found[device]))
            emit("row", type=str(dtype).removeprefix("torch."), ok=ok, fault="" if ok else "bits")


def long_vectors(rank: int, N: int, args: Args, emit: Emit) -> None:
    """Runs kernels on over 2^31 elements, and compares the last elements with the CPU result."""
    n = 5000 if args["small"] else LONG
    with on(args) as device, kernels.use("cpu") as defined:
        if device.type == "cuda":
            free = min(torch.cuda.mem_get_info(device)[0], _free_memory())
            if free < ROOM:
                emit("row", ok=True, skipped=f"{free / 2**30:.0f} GiB are free, 40 are needed")
                return
        table = kernels._table("gpu", device)
        last, starts = min(LAST, n), host.ints([0, n])
        v = torch.zeros(n, device=device)
        near = torch.randn(last, generator=torch.Generator().manual_seed(0))
        v[n - last :] = near.to(device)
        index = table.topk(v, starts, host.ints([last // 10]))
        alone = defined.topk(near, host.ints([0, last]), host.ints([last // 10]))
        found = {"topk": torch.equal(index.cpu() - (n - last), alone)}
        v[n - 1] = torch.inf
        found["first_nonfinite"] = table.first_nonfinite(v, host.ints([0, n - 1, n])) == 1
        v[n - 1] = near[-1].item()
        scale = table.norms(v, starts, "max")
        packed = table.quantize(v, starts, scale, 7, selfcheck.KEY)
        steps = torch.zeros(1).double(), torch.ones(1).double()
        tail = table.decode(packed, 4, starts, *steps)[n - last :].cpu()
        del packed, index
        held = torch.zeros(n)
        held[n - last :] = near
        right = defined.quantize(held, starts, scale, 7, selfcheck.KEY)
        found["quantize, decode"] = torch.equal(
            tail, defined.decode(right, 4, starts, *steps)[n - last :]
        )
        for name, ok in found.items():
            emit(
                "row",
                entries=n,
                operation=name,
                ok=ok,
                fault="" if ok else "different parameters at the end",
            )


def _free_memory() -> int:
    with open("/proc/meminfo", encoding="ascii") as lines:
        kilobytes = next(int(line.split()[1]) for line in lines if line.startswith("MemAvailable"))
    return 1024 * kilobytes


def sanitizer(rank: int, N: int, args: Args, emit: Emit) -> None:
    """Repeats the small sizes under NVIDIA's checker for memory errors and races, if installed."""
    tool = shutil.which("compute-sanitizer") or shutil.which(
        "/usr/local/cuda/bin/compute-sanitizer"
    )
    if tool is None:
        emit("row", ok=True, skipped="compute-sanitizer is not installed")
        return
    for check in ("memcheck", "racecheck"):
        program = [sys.executable, "-c", f"import {__name__} as own; own.run_selfcheck()"]
        command = [tool, "--tool", check, "--error-exitcode", "9", *program]
        done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
        output = (done.stdout + done.stderr).strip().splitlines()
        ok = done.returncode == 0
        emit("row", check=check, ok=ok, fault="" if ok else " ".join(output[-2:])[:300])


def run_selfcheck() -> None:
    """Exits with an error if a kernel fails on the first GPU."""
    if fault := kernels.device_failure(torch.device("cuda", 0)):
        raise SystemExit(fault)


def presets(rank: int, N: int, args: Args, emit: Emit) -> None:
    """Runs every preset for three rounds on the device and on the host, and compares all bits."""
    chosen = (DEFAULT, PAPERS, "qprsgd_ring") if args["small"] else tuple(tw.PRESETS)
    methods: dict[str, Any] = {name: tw.PRESETS[name]() for name in chosen}
    # A GPU orthogonalizes its update in bfloat16, so the default is compared with a tolerance.
    methods |= {DEFAULT: {"outer": tw.Evened()}, "isoloco(lr=2.5)": tw.isoloco(lr=2.5)}
    for name, method in methods.items():
        settings = {**method, "H": 1}
        with on(args) as device:
            there = _trained(device, settings)
        same = _near if name == DEFAULT else torch.equal
        ok = all(map(same, there, _trained(host.CPU, settings)))
        emit(
            "row",
            preset=name,
            ok=ok,
            fault="" if ok else "the host ends with other parameters than the device",
        )


def _near(one: Tensor, other: Tensor) -> bool:
    return bool((one - other).norm() <= 0.05 * other.norm())


def _trained(device: torch.device, settings: dict[str, Any]) -> list[Tensor]:
    models, workers = [], []
    for rank in range(4):
        torch.manual_seed(0)
        # Wide enough for `Evened` to orthogonalize the first matrix.
        models.append(nn.Sequential(nn.Linear(70, 33), nn.Linear(33, 3)).to(device))
        inner = torch.optim.SGD(models[-1].parameters(), lr=0.125)
        workers.append(tw.LocalSGD(models[-1], inner, group=tw.Seat(rank, 4), **settings))
    cluster = tw.LockStep(workers)
    for round in range(3):
        for rank, model in enumerate(models):
            draws = torch.Generator().manual_seed(100 * round + rank)
            for p in model.parameters():
                p.grad = torch.randn(p.shape, generator=draws).to(device)
        cluster.step()
    return [t.cpu() for w in workers for t in (w.anchor, *w.worker.state.exchange_state.values())]


def mixed(rank: int, N: int, args: Args, emit: Emit) -> None:
    """Trains one rank on the device and one on the host; their bits must match after five rounds.

    The default method sends masks in its first rounds and indices later. This part tests both.
    """
    first = [PRESETS[name] for name in PRESETS if name.startswith((DEFAULT, PAPERS))]
    d, methods = (
        (SMALL, first[:1]) if args["small"] else (1_000_000, [*first, *map(_settled, first)])
    )
    with on(args) if rank == 0 else nullcontext(host.CPU) as device:
        _train(rank, device, d, methods, emit)


def _settled(settings: Any) -> Any:
    """Returns a preset with the compressor of its last rounds."""
    return {**settings, "compressor": settings["compressor"].settled}


def nccl(rank: int, N: int, args: Args, emit: Emit) -> None:
    """Trains on two GPUs over NCCL without `torch.cuda.set_device`, as many programs do."""
    if torch.cuda.device_count() < 2:
        if rank == 0:
            emit("row", ok=True, skipped="this machine has only one GPU")
        return
    group = torch.distributed.new_group([0, 1], backend="nccl")
    methods = [PRESETS[DEFAULT], tw.local_sgd(H=1)]
    _train(rank, torch.device("cuda", rank), 10_000, methods, emit, group)


def _train(
    rank: int, device: torch.device, d: int, methods: list[Any], emit: Emit, group: Any = None
) -> None:
    """Runs five rounds of each method and reports one digest of all their parameters."""
    digest = hashlib.sha256()
    for settings in methods:
        model, optimizer = _replica(device, d, settings, group)
        for round in range(5):
            _gradients(model, 10 * round + rank)
            optimizer.step()
        digest.update(optimizer.anchor.cpu().numpy().tobytes())
    emit("end", device=str(device), digest=digest.hexdigest())


def rounds(rank: int, N: int, args: Args, emit: Emit) -> None:
    """Profiles two workers on one GPU: a round's time, launches, copies, waits and memory.

    It measures a round of each method with its final compressor, and the default method's first two
    rounds.
    """
    d = SMALL if args["small"] else 100_000_000
    runs: list[tuple[str, Any, tuple[str, ...]]] = [(DEFAULT, PRESETS[DEFAULT], ("0", "1"))]
    for name in (DEFAULT,) if args["small"] else PRESETS:
        runs.append((name, _settled(PRESETS[name]), ("", "settled")))
    with on(args) as device:
        for name, settings, labels in runs:
            # The profiler slows rounds down, so it runs separately. That run also compiles kernels.
            counted, timed = (
                _two_rounds(rank, device, d, settings, measure)
                for measure in (_counted, partial(_timed, device=device, d=d))
            )
            for label, counts, times in zip(labels, counted, timed, strict=True):
                if rank == 0 and label:
                    emit("row", preset=name, round=label, ok=True, **times, **counts)


def overlap(rank: int, N: int, args: Args, emit: Emit) -> None:
    """Runs overlapped rounds without and with a wait after each step; the bits must match."""
    d, ends = SMALL if args["small"] else 10_000_000, []
    with on(args) as device:
        for waits in (False, True):
            model, optimizer = _replica(device, d, {**tw.isoloco(H=3), "late": 2})
            _gradients(model, rank)
            for _ in range(8 if args["small"] else 32):
                optimizer.step()
                if waits:
                    optimizer.runner.finish_begun()
            optimizer.sync()
            ends.append(optimizer.anchor.cpu())
        optimizer.step()
        # The profiler waits for the device by itself.
        count = _counted(optimizer.step)["waits"] - _counted(lambda: None)["waits"]
        optimizer.sync()
    fault = "a local step waits for the device" * (count > 0)
    fault = fault if torch.equal(*ends) else "the result depends on the order of the streams"
    emit("row", waits=count, ok=not fault, fault=fault)


def full_card(rank: int, N: int, args: Args, emit: Emit) -> None:
    """Trains, evaluates and saves with less and less free memory on rank 0; it must not run out."""
    d, digest = SMALL if args["small"] else 1 << 26, hashlib.sha256()
    with on(args) as device:
        for free in FREE[-1:] if args["small"] else FREE:
            # The model, its gradients, and activations of four times its size.
            with _limited(device, (24 + (FREE[0] if rank else free)) * d) as peak:
                row = _in_little_room(rank, device, d, digest.update)
                added = round(max(0, peak() / d - 24), 1)
            if rank == 0:
                expected = {FREE[0]: device.type, FREE[-1]: "cpu"}.get(free, row["state_on"])
                ok = args["small"] or row["state_on"] == expected
                emit("row", free_bytes_a_parameter=free, used=added, **row, ok=ok)
    emit("end", digest=digest.hexdigest())


@contextmanager
def _limited(device: torch.device, more: int) -> Iterator[Callable[[], int]]:
    """Limits torch to `more` extra bytes of GPU memory; yields a function for the peak increase."""
    gc.collect()
    if device.type != "cuda":
        yield lambda: 0
        return
    torch.cuda.empty_cache()
    torch.cuda.reset_peak_memory_stats(device)
    before, total = torch.cuda.memory_reserved(device), torch.cuda.mem_get_info(device)[1]
    torch.cuda.set_per_process_memory_fraction(min(1.0, (before + more) / total), device)
    try:
        yield lambda: torch.cuda.max_memory_allocated(device) - before
    finally:
        torch.cuda.set_per_process_memory_fraction(1.0, device)


def _in_little_room(
    rank: int, device: torch.device, d: int, take_anchor: Callable[[bytes], None]
) -> dict[str, str]:
    """Runs two overlapped rounds and a final one; returns the state's device and residual dtype."""

    def activations() -> list[Tensor]:
        return [torch.empty_like(p) for p in model.parameters() for _ in range(4)]

    model, optimizer = _replica(device, d, {**tw.isoloco(H=2), "late": 1})
    _gradients(model, rank)
    for _ in range(5):
        activations()
        optimizer.step()
    with optimizer.agreed_model():
        activations()
    optimizer.state_dict()
    optimizer.sync()
    state = optimizer.worker.state
    take_anchor(state.anchor.cpu().numpy().tobytes())
    return {
        "state_on": state.anchor.device.type,
        "residual": str(state.exchange_state["residual"].dtype),
    }


def evening(rank: int, N: int, args: Args, emit: Emit) -> None:
    """Measures orthogonalization: its time in plain matmuls, and its cosine to the CPU result."""
    batch, rows, columns = (1, 32, 128) if args["small"] else (32, TILE // BANDS, 4 * TILE)
    X = torch.randn(batch, rows, columns, generator=torch.Generator().manual_seed(0))
    X *= torch.logspace(0, -1, rows)[:, None]
    X /= X.norm(dim=(1, 2), keepdim=True)
    with on(args) as device:
        there = X.to(device, copy=True)
        half = there.half() if device.type == "cuda" else there
        works = (lambda: orthogonalized(there.clone()), lambda: [half @ half.mT for _ in range(10)])
        # Take the fastest of three runs, since the first also loads kernels.
        ms, ten = (min(_timed(work, device, 1)["ms"] for _ in range(3)) for work in works)
        ends = orthogonalized(there)[0].cpu(), orthogonalized(X[:1])[0]
    cosine = float(torch.cosine_similarity(ends[0].flatten(), ends[1].flatten(), 0))
    fault = "" if cosine > 0.95 else "the GPU orthogonalizes differently from the host"
    emit(
        "row",
        ms=ms,
        products=round(10 * ms / max(ten, 0.1), 1),
        cosine=round(cosine, 3),
        ok=not fault,
        fault=fault,
    )


def _two_rounds(
    rank: int, device: torch.device, d: int, settings: Any,
    measure: Callable[[Callable[[], Any]], dict[str, Any]],
) -> list[dict[str, Any]]:  # fmt: skip
    """Builds a new model, and returns the results of `measure` for its first two rounds."""
    gc.collect()  # Frees the previous model.
    model, optimizer = _replica(device, d, settings)
    _gradients(model, rank)
    torch.distributed.barrier()  # So that no round waits for the other rank's start.
    return [measure(optimizer.step) for _ in range(2)]


def _timed(step: Callable[[], Any], device: torch.device, d: int) -> dict[str, Any]:
    """Returns a step's milliseconds, and its peak extra device memory in (d,) float32 vectors."""
    cuda = device.type == "cuda"
    if cuda:
        torch.cuda.synchronize(device)
        torch.cuda.reset_peak_memory_stats(device)
    before = torch.cuda.memory_allocated(device) if cuda else 0
    began = time.perf_counter()
    step()
    if cuda:
        torch.cuda.synchronize(device)
    seconds = time.perf_counter() - began
    peak = torch.cuda.max_memory_allocated(device) - before if cuda else 0
    return {"ms": round(1e3 * seconds, 1), "peak_vectors": round(peak / 4 / d, 2)}


def _counted(step: Callable[[], Any]) -> dict[str, Any]:
    """Returns one step's launches, copies and waits on the device, and its milliseconds there."""
    from torch.profiler import ProfilerActivity, profile

    activities = [ProfilerActivity.CPU]
    if torch.cuda.is_available():
        activities.append(ProfilerActivity.CUDA)
    with profile(activities=activities) as seen:
        step()
    events = seen.key_averages()

    def calls(*named: str) -> int:
        return sum(e.count for e in events if any(name in e.key for name in named))

    return {
        "device_ms": round(sum(e.self_device_time_total for e in events) / 1e3, 1),
        "launches": calls("cudaLaunchKernel", "cuLaunchKernel"),
        "copies": calls("cudaMemcpyAsync"),
        "waits": calls("cudaStreamSynchronize", "cudaEventSynchronize", "cudaDeviceSynchronize"),
    }


def _replica(
    device: torch.device, d: int, settings: Any, group: Any = None
) -> tuple[nn.Module, tw.LocalSGD]:
    torch.manual_seed(0)
    # Square matrices, since the default method does not orthogonalize vectors.
    count = min(16, d // SMALL)
    side = math.isqrt(d // count)
    model = nn.ParameterList(torch.randn(side, side, device=device) for _ in range(count))
    inner = torch.optim.SGD(model.parameters(), lr=0.125)
    return model, tw.LocalSGD(model, inner, group=group, **settings)


def _gradients(model: nn.Module, seed: int) -> None:
    for number, p in enumerate(model.parameters()):
        draws = torch.Generator().manual_seed(1000 * seed + number)
        p.grad = torch.randn(p.shape, generator=draws).to(p.device)
