"""A plain script for DDP over NCCL, which `script.py` starts under `thinwire run`.

    python ddp_script.py FOLDER cuda [fsdp2]

It writes a checkpoint between two rounds, or resumes from it. With "cpu" in place of "cuda", Gloo
stands in for NCCL under another name. With "fsdp2" it shards the model, and writes no checkpoint.
"""

from __future__ import annotations

import hashlib
import json
import os
import sys
from datetime import timedelta
from importlib import import_module
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

STEPS, SAVES_AT = 43, 13


def train(folder: Path, kind: str, shards: bool) -> None:
    """Trains, and writes this rank's losses and a digest of its last model to a file."""
    rank, N = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    device, engine = torch.device("cpu"), "standin"
    if kind == "cuda":
        device, engine = torch.device("cuda", rank % torch.cuda.device_count()), "nccl"
        torch.cuda.set_device(device)
        # NCCL refuses two ranks on one card, unless it takes them for two hosts.
        os.environ["NCCL_HOSTID"] = f"thinwire-{rank}"
    else:
        dist.Backend.register_backend(engine, dist.ProcessGroupGloo, devices=["cpu"])
    dist.init_process_group(engine, timeout=timedelta(minutes=2))
    torch.manual_seed(0 if shards else rank)
    # With --join, each machine counts its ranks from 0.
    own = 1000 * int(os.environ.get("THINWIRE_MACHINE", "0")) + rank
    raw = nn.Sequential(nn.Linear(32, 300), nn.BatchNorm1d(300), nn.ReLU(), nn.Linear(300, 4))
    ids = [device] if kind == "cuda" else None
    model: nn.Module = raw.to(device)
    if shards:
        mesh = import_module("torch.distributed.device_mesh").init_device_mesh(kind, (N,))
        import_module("torch.distributed.fsdp").fully_shard(model, mesh=mesh)
    else:
        model = nn.parallel.DistributedDataParallel(model, device_ids=ids)
    optimizer, first = torch.optim.AdamW(model.parameters(), lr=0.003), 0
    if (file := folder / f"checkpoint-{rank}.pt").exists():
        weights, state, first = torch.load(file, "cpu", weights_only=True)
        model.load_state_dict(weights)
        optimizer.load_state_dict(state)

    def loss_of(seed: int) -> torch.Tensor:
        x = torch.randn(64, 32, generator=torch.Generator().manual_seed(seed)).to(device)
        return nn.functional.mse_loss(model(x), x[:, :4])

    def score() -> float:
        model.eval()
        with torch.no_grad():
            return float(loss_of(1 << 20))

    scores = [score()]
    for step in range(first, STEPS):
        model.train()
        optimizer.zero_grad()
        loss_of(step * N + own).backward()  # type: ignore[no-untyped-call]
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        if step + 1 == SAVES_AT and not shards:
            if rank == 0:
                score()
            torch.save([model.state_dict(), optimizer.state_dict(), SAVES_AT], file)
            dist.barrier()
    scores.append(score())
    whole = (getattr(t, "full_tensor", t.detach)() for t in model.state_dict().values())
    held = b"".join(t.cpu().numpy().tobytes() for t in whole)
    found = {"first": first, "scores": scores, "digest": hashlib.sha256(held).hexdigest()}
    (folder / f"end-{rank}.json").write_text(json.dumps(found))
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    train(Path(sys.argv[1]), sys.argv[2], "fsdp2" in sys.argv[3:])
