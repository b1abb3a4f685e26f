"""FSDP2, distributed checkpoints: `torchrun --nproc-per-node 4 examples/fsdp2_checkpoints.py`."""

import os
import shutil
from tempfile import gettempdir

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import get_model_state_dict, set_model_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import thinwire as tw

dist.init_process_group("gloo")  # "nccl" on GPUs, and "cuda" in the next line
mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("sites", "gpus"))
folder = f"{gettempdir()}/thinwire-{os.getppid()}"  # of torchrun, the same for all ranks


def start() -> tuple[nn.Module, torch.optim.Optimizer, tw.LocalSGD]:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(32, 64), nn.ReLU(), nn.Linear(64, 4))
    for layer in (model[0], model[2], model):
        fully_shard(layer, mesh=mesh["gpus"])
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.005)
    rounds = tw.attach(model, optimizer, group=mesh["sites"], **tw.isoloco(H=8))
    return model, optimizer, rounds


def train(model: nn.Module, optimizer: torch.optim.Optimizer, first: int, last: int) -> float:
    task = torch.randn(32, 4, generator=torch.Generator().manual_seed(1))
    for step in range(first, last):
        x = torch.randn(32, 32, generator=torch.Generator().manual_seed(4 * step + dist.get_rank()))
        loss = nn.functional.cross_entropy(model(x), (x @ task).argmax(1))
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    return loss.item()


model, optimizer, rounds = start()
train(model, optimizer, 0, 28)
rounds.sync()  # What is saved is the model that all sites agree on.
dcp.save({"model": get_model_state_dict(model), "rounds": tw.PerRank(rounds)}, checkpoint_id=folder)
once = train(model, optimizer, 28, 56)
rounds.sync()

model, optimizer, rounds = start()
state = {"model": get_model_state_dict(model), "rounds": tw.PerRank(rounds)}
dcp.load(state, checkpoint_id=folder)
set_model_state_dict(model, state["model"])
again = train(model, optimizer, 28, 56)
rounds.finish()  # A last round, for the steps that no round has carried yet.
if dist.get_rank() == 0:
    shutil.rmtree(folder)
    print(f"loss {once:.6f}, and {again:.6f} from the checkpoint on; {rounds.round} rounds")
dist.destroy_process_group()
