"""Measures what a machine of eight ranks takes on its host, in a bucket as under `--join`.

    .venv-cuda/bin/python -m tests.integration.cuda.mock python -m bench.machine_memory

`make cuda` sets up that environment. It needs 16 GB and some minutes. The mock keeps the
cards' memory apart from a process's own, which is read whenever bytes reach or leave the host.
"""

from __future__ import annotations

import argparse
import ctypes
import gc
import json
import multiprocessing
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from math import prod
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import thinwire as tw
from bench import stored_tables
from tests.helpers.waiting import until
from tests.integration.cuda import mock
from tests.local_steps.runtime.impostor import language_model
from thinwire.algorithm.default_method.update import BATCH
from thinwire.base import host
from thinwire.base.encryption import SharedKey, make_key_file
from thinwire.base.store import FolderStore
from thinwire.kernels import cpu
from thinwire.transport.ranks import DistributedTransport

RANKS = 8
WATCHED = (
    (DistributedTransport, "sendrecv"), (FolderStore, "create_of"), (FolderStore, "get"),
    (SharedKey, "encrypt"), (SharedKey, "decrypt"), (host, "to_cpu"), (host, "to_device"),
)  # fmt: skip
"""All that brings bytes to the host, or takes them away. No kernel of the mock runs meanwhile."""
PHASES = ("a blocking round", "an overlapped round", "storing a state", "loading one, at the start")
COMMAND = "python -m tests.integration.cuda.mock python -m bench.machine_memory"


def own_bytes() -> int:
    """Returns this process's memory without files and the mock's cards, which count as shared."""
    _, resident, shared, *_ = Path("/proc/self/statm").read_text().split()
    return (int(resident) - int(shared)) * os.sysconf("SC_PAGE_SIZE")


class Peaks:
    """The most memory that this process takes on the host, in each phase."""

    def __init__(self) -> None:
        self.found: dict[str, int] = {}
        self._peak = 0
        for owner, name in WATCHED:
            setattr(owner, name, self._watching(getattr(owner, name)))
        gc.collect()
        host.make_room()
        self._before = own_bytes()

    def _watching(self, call: Callable[..., Any]) -> Callable[..., Any]:
        def watched(*given: Any, **named: Any) -> Any:
            result = call(*given, **named)
            self._peak = max(self._peak, own_bytes())
            return result

        return watched

    @contextmanager
    def of(self, phase: str) -> Iterator[None]:
        """Notes the peak of a block."""
        self._peak = 0
        yield
        self.found[phase] = self._peak - self._before


def train(folder: Path, rank: int, how: str, shapes: list[Any], peaks: Peaks | None) -> float:
    """Runs each phase; returns the bytes that its round on time copies to the card."""
    machine, device = rank // RANKS, "cuda" if rank < RANKS else "cpu"
    model = nn.Sequential(*(nn.Module() for _ in shapes))
    for layer, shape in zip(model, shapes, strict=True):
        layer.weight = nn.Parameter(torch.zeros(shape, device=device))
    if how == "FSDP2" and not machine:
        fully_shard(model, mesh=init_device_mesh("cuda", (RANKS,)))
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    # To even out matrices takes the mock minutes, and only memory of the cards.
    method = tw.isoloco(H=2) | {"outer": tw.Evened(plain=("*",)), "late": 1}
    method["compressor"] = method["compressor"].settled
    site = None if machine else dist.group.WORLD

    @inner.register_step_post_hook
    def learn(*_: Any) -> None:
        torch.manual_seed(optimizer.position + 1000 * machine)
        noise = torch.randn(1 << 20, device=device)
        for p in model.parameters():
            own = p.detach().to_local() if hasattr(p, "to_local") else p.detach()
            for piece in own.view(-1).split(1 << 20) if optimizer.position % 2 else ():
                piece.add_(noise[: len(piece)])

    def join() -> tw.LocalSGD:
        group = tw.Bucket(folder, machine, 2, wait=3600, every=3, key=folder.with_name("key"))
        return tw.LocalSGD(model, inner, group=group, site=site, **method)

    def steps(phase: str, count: int) -> None:
        with peaks.of(phase) if peaks else nullcontext():
            for _ in range(count):
                optimizer.step()

    # As under --join, the run must have the format that a worker of several ranks gives it.
    until(lambda: not machine or (folder / "state").exists(), 3600)
    optimizer = join()
    optimizer.worker.configure("script", late=0)
    steps("the first round", 2)
    before = mock.copied()
    steps(PHASES[0], 2)
    copied = (mock.copied() - before).to_card
    steps(PHASES[2], 2)
    optimizer.worker.configure("script", late=1)
    steps(PHASES[1], 3)
    optimizer.leave()
    optimizer = None
    gc.collect()
    with peaks.of(PHASES[3]) if peaks else nullcontext():
        join().leave()
    return copied


def one_rank(folder: Path, rank: int, how: str, shapes: list[Any]) -> None:
    if rank < RANKS:
        torch.cuda.set_device(rank)
        dist.init_process_group("nccl", f"file://{folder}/store", world_size=RANKS, rank=rank)
    # A small model first, so that libraries and kernels are loaded.
    train(folder / "small", rank, how, language_model(64, 1, 100), None)
    copied = train(folder / "large", rank, how, shapes, peaks := Peaks())
    (folder / f"{rank}.json").write_text(json.dumps({**peaks.found, "copied": copied}))
    if rank < RANKS:
        dist.barrier(device_ids=[rank])


def row(how: str, shapes: list[Any]) -> str:
    with TemporaryDirectory() as name:
        folder, d = Path(name), sum(map(prod, shapes))
        make_key_file(folder / "key")
        fork = multiprocessing.get_context("fork")
        given = [(folder, rank, how, shapes) for rank in range(RANKS + 1)]
        ranks = [fork.Process(target=one_rank, args=each, daemon=True) for each in given]
        for process in ranks:
            process.start()
        for process in ranks:
            process.join()
            if process.exitcode:
                sys.exit(f"a rank has ended with {process.exitcode}")
        found = [json.loads((folder / f"{rank}.json").read_text()) for rank in range(RANKS)]
    held = (f"{sum(each[phase] for each in found) / d:.1f}" for phase in PHASES)
    copied = max(each["copied"] for each in found) / d
    return f"| {how} | {d / 1e6:.0f} M | {copied:.2f} | {' | '.join(held)} |"


def main() -> None:
    argparse.ArgumentParser(description=__doc__.partition("\n")[0]).parse_args()
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    torch.set_num_threads(1)
    cpu.warm()
    # The mock's kernels run on the host, and what they have freed must not stay with the process.
    host.KEPT = host.SHELF = 0
    ctypes.CDLL(None).mallopt(-3, 1 << 17)  # M_MMAP_THRESHOLD
    BATCH["cuda"] = 1 << 22  # So that eight cards fit into this host.
    lines = [f"| inside | parameters | to a GPU | {' | '.join(PHASES)} |"]
    # Under DDP each card holds the whole model, and eight of GPT-2's size do not fit.
    for how, width in (("FSDP2", 768), ("DDP", 480)):
        lines.append(row(how, language_model(width, 12, 50257 * width // 768)))
        print(lines[-1], flush=True)
    stored_tables.record("gpu_model", "host", COMMAND, lines)


if __name__ == "__main__":
    main()
