"""Two ranks that are one worker of a hub: `hub_site_program.py ADDRESS fsdp|copies FOLDER`."""

from __future__ import annotations

import sys
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

import thinwire as tw

IN, OUT = 6, 2


def net(seed: int = 0) -> nn.Module:
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(IN, 5), nn.BatchNorm1d(5), nn.Tanh(), nn.Linear(5, OUT))


def train(model: nn.Module, optimizer: tw.LocalSGD, steps: range) -> None:
    """Takes local steps on the same data wherever it is called."""
    for step in steps:
        draws = torch.Generator().manual_seed(step)
        x = torch.randn(8, IN, generator=draws)
        y = torch.randint(OUT, (8,), generator=draws)
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()


def lives(
    address: str, model: nn.Module, whole: Callable[[], torch.Tensor], **settings: Any
) -> dict[str, Any]:
    """Joins, trains and leaves, twice: the second time with what the first has saved."""
    held = []
    inner = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
    optimizer = tw.join(address, model, inner, worker="it", **settings)
    held.append(whole())
    train(model, optimizer, range(7))
    optimizer.sync()
    held.append(whole())
    saved = optimizer.state_dict()
    optimizer.leave()
    optimizer = tw.join(address, model, inner, worker="it", resume=saved, **settings)
    train(model, optimizer, range(7, 11))
    held.append(whole())
    optimizer.leave()
    return {"held": torch.stack(held), "round": optimizer.round, "sent": optimizer.stats.uplink}


def main(address: str, kind: str, folder: Path) -> None:
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    mesh = init_device_mesh("cpu", (2,), mesh_dim_names=("gpus",))
    model = net(seed=1 + dist.get_rank())
    if kind == "fsdp":
        fully_shard(model, mesh=mesh)

    def whole() -> torch.Tensor:
        each = (p.full_tensor() if kind == "fsdp" else p for p in model.parameters())
        return torch.cat([p.detach().flatten() for p in (*each, *model.buffers())])

    found = lives(address, model, whole, **({} if kind == "fsdp" else {"site": mesh["gpus"]}))
    torch.save(found, folder / f"rank{dist.get_rank()}.pt")


if __name__ == "__main__":
    torch.set_num_threads(1)
    dist.init_process_group("gloo", timeout=timedelta(seconds=60))
    main(sys.argv[1], sys.argv[2], Path(sys.argv[3]))
    dist.destroy_process_group()
