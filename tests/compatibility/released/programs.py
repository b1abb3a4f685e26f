"""The programs that wrote the samples, and that open them again as a user's program would.

python -m tests.released.programs FOLDER    # writes the sample that the folder's name stands for
"""

from __future__ import annotations

import json
import math
import shutil
import sys
import tempfile
import zlib
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import torch
from torch import nn

import thinwire as tw

SIGNTOPK = tw.TopK(density=0.25) >> tw.Sign()
NESTEROV = tw.Nesterov(lr=0.7, momentum=0.9)
SNAPSHOTS = {
    "snapshot-sync": {
        "H": 2, "compressor": SIGNTOPK, "exchange": tw.Server(tw.Feedback()), "buffers": "average",
        "outer": NESTEROV, "clear_residual_at_drop": 0.5,
    },
    "snapshot-frozen": {"H": 2, "compressor": SIGNTOPK, "exchange": tw.Gather(tw.Feedback())},
}  # fmt: skip


def wave(n: int, phase: float) -> torch.Tensor:
    return torch.tensor([round(math.sin(1.7 * i + phase), 4) for i in range(n)])


def net(start: float = 0.0, frozen: bool = False) -> nn.Module:
    """Returns a small model whose first values use no RNG; `frozen` freezes its first layer."""
    model = nn.Sequential(nn.Linear(6, 5), nn.BatchNorm1d(5), nn.Tanh(), nn.Linear(5, 2))
    with torch.no_grad():
        for number, p in enumerate(model.parameters()):
            p.copy_(wave(p.numel(), number + start).view(p.shape))
    model[0].requires_grad_(not frozen)
    return model


def trained(model: nn.Module) -> list[nn.Parameter]:
    return [p for p in model.parameters() if p.requires_grad]


def gradients(model: nn.Module, step: int, rank: int = 0) -> None:
    for number, p in enumerate(trained(model)):
        p.grad = (0.1 * wave(p.numel(), 3 * number + 5 * step + 7 * rank)).view(p.shape)


def checksum(tensors: Iterable[torch.Tensor]) -> str:
    return f"{zlib.crc32(b''.join(t.detach().contiguous().numpy().tobytes() for t in tensors)):08x}"


def figures(model: nn.Module) -> list[float]:
    """Returns sum, norm and first values, with as many digits as all machines agree on."""
    x = torch.cat([p.detach().flatten().double() for p in model.parameters()])
    return [round(v, 5) for v in (x.sum().item(), x.norm().item(), *x[:4].tolist())]


class Run:
    """Two workers in this process that resume from a folder of snapshots, or start in it.

    Args:
        folder: its name is a key of `SNAPSHOTS`.
        start: decides the first weights, which a snapshot must replace.
    """

    def __init__(self, folder: Path, start: float = 0.0) -> None:
        self.models = [net(start, frozen=folder.name.endswith("frozen")) for _ in range(2)]
        self.workers, self.parts = [], []
        for rank, model in enumerate(self.models):
            inner, books = torch.optim.SGD(trained(model), lr=0.1, momentum=0.9), tw.Ledger()
            group, method = tw.Seat(rank, 2), SNAPSHOTS[folder.name]
            self.workers.append(
                worker := tw.LocalSGD(model, inner, group=group, ledger=books, **method)
            )
            self.parts.append({
                "schedule": torch.optim.lr_scheduler.StepLR(worker, 4, 0.5),
                "noise": torch.Generator().manual_seed(rank + int(start)),
                "counts": worker.stats,
                "books": books,
            })  # fmt: skip
        self.keepers = [tw.Snapshots(folder, every=1000, keep=1, signals=()) for _ in range(2)]
        self.cluster = tw.LockStep(self.workers)
        each = zip(self.keepers, self.models, self.workers, self.parts, strict=True)
        self.cluster.run([k.resume_talk(m, w, **parts) for k, m, w, parts in each])

    def train(self, steps: int) -> list[list[float]]:
        for _ in range(steps):
            for rank, model in enumerate(self.models):
                gradients(model, self.keepers[0].step, rank)
                model[1].running_mean += 0.01 * (rank + 1)
            self.cluster.step()
            for parts in self.parts:
                parts["schedule"].step()
            self.cluster.run([k.after_step_talk() for k in self.keepers])
        return [figures(m) for m in self.models]

    def state(self) -> dict[str, Any]:
        """Returns what a snapshot must restore exactly."""
        return {
            "step": self.keepers[0].step,
            "round": [w.round for w in self.workers],
            # Each worker's own tensors: amid a round, a plain state_dict() gives the agreed model.
            "model": [checksum(m.state_dict(keep_vars=True).values()) for m in self.models],
            "anchor": [checksum([w.anchor]) for w in self.workers],
            "residual": [checksum([w.residual]) for w in self.workers],
            "uplink": [w.stats.uplink for w in self.workers],
            "lr": self.parts[0]["schedule"].get_last_lr(),
            "draws": [checksum([parts["noise"].get_state()]) for parts in self.parts],
        }

    def close(self) -> None:
        for keeper in self.keepers:
            keeper.close()


def key_for(folder: Path, scratch: Path) -> Path | None:
    """Returns a file with the sample's key, which is no secret; None if it is not encrypted."""
    if not folder.name.endswith("encrypted"):
        return None
    key = scratch / "sample.key"
    key.write_text(f"thinwire-key-1 {bytes(range(32)).hex()}\n")
    key.chmod(0o600)
    return key


def in_bucket(folder: Path, rounds: int) -> tuple[list[Any], list[Any]]:
    """Trains as one worker of two; returns round and figures when it joins, and when it leaves."""
    model = net(frozen="frozen" in folder.name)
    with tempfile.TemporaryDirectory() as scratch:
        key = key_for(folder, Path(scratch))
        group = tw.Bucket(str(folder / "run"), rank=0, N=2, wait=0.1, every=3, key=key)
        inner = torch.optim.SGD(trained(model), lr=0.1)
        optimizer = tw.LocalSGD(model, inner, group=group, **tw.sparseloco(H=2))
    found = [optimizer.round, figures(model)]
    for step in range(2 * rounds):
        gradients(model, step)
        if "statistics" in folder.name:
            model[1].running_mean += 0.25
        optimizer.step()
    optimizer.leave()
    return found, [optimizer.round, figures(model)]


def write_hub(folder: Path) -> dict[str, Any]:
    """Writes a hub with statistics in its snapshot, and more of them in its journal."""
    from tests.hub.live_hub import join, live

    with tempfile.TemporaryDirectory() as scratch:
        for life in range(2):
            with live(Path(scratch), model=net()) as hub:
                optimizer, model = join(hub, model=net(), worker="one")
                for step in range(4):
                    gradients(model, step)
                    model[1].running_mean += 0.25
                    optimizer.step()
                if life:
                    shutil.copytree(
                        scratch, folder / "state", ignore=shutil.ignore_patterns("lock")
                    )
                optimizer.leave()
    return {"running_mean": model[1].running_mean.tolist()}


def write_snapshot(folder: Path) -> dict[str, Any]:
    from thinwire.snapshots import frozen

    frozen.APART = 100  # So that even this model's frozen weights get a file of their own.
    with tempfile.TemporaryDirectory() as scratch:
        run = Run(Path(scratch, folder.name))
        run.train(7)
        run.cluster.run([k.take_talk() for k in run.keepers])
        # Copied now, since a run that ends writes one more snapshot.
        shutil.copytree(Path(scratch, folder.name), folder, ignore=shutil.ignore_patterns("lock"))
        expected = {**run.state(), "after": run.train(4)}
        run.close()
    return expected


if __name__ == "__main__":
    out = Path(sys.argv[1])
    write = write_snapshot if out.name in SNAPSHOTS else write_hub
    expected = in_bucket(out, 5)[1] if out.name.startswith("bucket") else write(out)
    (out / "expected.json").write_text(json.dumps(expected, indent=1) + "\n")
