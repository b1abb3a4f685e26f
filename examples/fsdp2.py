"""A sharded model on thin wires: two sites of two ranks, FSDP2 inside each, rounds between them.

torchrun --nproc-per-node 4 examples/fsdp2.py
"""

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import thinwire as tw

dist.init_process_group("gloo")  # "nccl" on GPUs, and "cuda" in the next line
mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("sites", "gpus"))

torch.manual_seed(0)
model = nn.Sequential(nn.Linear(32, 64), nn.ReLU(), nn.Linear(64, 4))
for layer in (model[0], model[2], model):
    fully_shard(layer, mesh=mesh["gpus"])
inner = torch.optim.AdamW(model.parameters(), lr=0.005)
optimizer = tw.LocalSGD(model, inner, group=mesh["sites"], **tw.isoloco(H=8))

task = torch.randn(32, 4, generator=torch.Generator().manual_seed(1))
draws = torch.Generator().manual_seed(100 + dist.get_rank())
for _ in range(200):
    x = torch.randn(32, 32, generator=draws)
    loss = nn.functional.cross_entropy(model(x), (x @ task).argmax(1))
    optimizer.zero_grad()
    loss.backward()
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
optimizer.finish()  # A last round, if steps are left that no round has carried.

if dist.get_rank() == 0:
    print(f"loss {loss.item():.3f}; for this rank's half of the model, {optimizer.stats}")
dist.destroy_process_group()
