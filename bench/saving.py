"""How much memory saving, resuming and exporting take, with two workers at GPT-2's shapes.

    python -m bench.saving                      # about two minutes, on Linux

Each figure is how far the resident memory of rank 0 or rank 1 rises during one operation.
"""

from __future__ import annotations

import argparse
import gc
import json
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

import thinwire as tw
from bench import stored_tables
from bench.real_size import SHAPES, shapes_of, watch_peak
from thinwire.base import host
from thinwire.snapshots.export import export

N, H = 2, 2


def worker(millions: int) -> tuple[nn.Module, tw.LocalSGD]:
    shapes = shapes_of(millions)
    model = nn.ParameterDict({name: torch.full(shape, 0.1) for name, shape in shapes.items()})
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    return model, tw.LocalSGD(model, inner, **tw.isoloco(H=H))


def measure(rank: int, folder: Path, millions: int) -> None:
    """Runs one rank, and writes its bytes a parameter for each operation to FOLDER/RANK.json."""
    torch.set_num_threads(1)
    torch.manual_seed(rank)
    dist.init_process_group("gloo", (folder / "store").as_uri(), rank=rank, world_size=N)
    model, optimizer = worker(millions)
    d = sum(p.numel() for p in model.parameters())
    found: dict[str, float] = {}

    @contextmanager
    def peak(operation: str) -> Iterator[None]:
        gc.collect()
        host.trim()  # Memory that the allocator keeps would hide the rise.
        rise = watch_peak()
        yield
        found[operation] = max(0, rise()) / d

    with tw.Snapshots(folder / "run", every=1000) as snapshots:
        snapshots.resume(model, optimizer)
        for p in model.parameters():
            p.grad = torch.randn(p.shape)
        for _ in range(H + 1):
            optimizer.step()
            snapshots.after_step()
        with peak("a snapshot"):
            snapshots.take()
        with peak("`snapshots.export`"):
            snapshots.export(folder / "now")
    del model, optimizer, snapshots, p
    model, optimizer = worker(millions)
    with tw.Snapshots(folder / "run", every=1000) as snapshots, peak("`resume`"):
        snapshots.resume(model, optimizer)
    with peak("`thinwire export`"):
        if rank == 0:
            export(folder / "run", folder / "later")
    with peak("`optimizer.state_dict()`"):
        state = optimizer.state_dict()
    with peak("`optimizer.load_state_dict()`"):
        optimizer.load_state_dict(state)
    del state
    with peak("`model.state_dict()`"):
        model.state_dict()
    with peak("`agreed_model()`"), optimizer.agreed_model():
        pass
    with peak("`finish()` with the exact mean"):
        optimizer.finish(written=True)
    (folder / f"{rank}.json").write_text(json.dumps({"d": d, "found": found}))
    dist.destroy_process_group()


def main() -> None:
    p = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    p.add_argument("--millions", type=int, choices=SHAPES, default=124, help="of parameters")
    c = p.parse_args()
    with tempfile.TemporaryDirectory(prefix="thinwire-saving-") as folder:
        torch.multiprocessing.spawn(measure, (Path(folder), c.millions), N)
        ranks = [json.loads(Path(folder, f"{rank}.json").read_text()) for rank in range(N)]
    lines = ["| operation | bytes a parameter |"]
    lines += [f"| {op} | {max(r['found'][op] for r in ranks):.1f} |" for op in ranks[0]["found"]]
    if c.millions == p.get_default("millions"):
        stored_tables.record("real_size", "saving", "python -m bench.saving", lines)
    else:
        print("\n".join(lines))


if __name__ == "__main__":
    main()
