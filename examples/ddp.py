"""A plain DDP script: a small model learns to predict the next letter of Python's built-in help.

python examples/ddp.py                                     # alone
torchrun --nproc-per-node 2 examples/ddp.py                # with DDP
thinwire run torchrun --nproc-per-node 2 examples/ddp.py   # with compressed rounds
"""

import argparse
import os
from pydoc_data.topics import topics

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int, default=600, help="steps that each rank takes")
if (steps := parser.parse_args().steps) < 1:
    parser.error(f"--steps must be at least 1, not {steps}")

if "RANK" in os.environ:
    dist.init_process_group("gloo")
else:
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
rank, ranks = dist.get_rank(), dist.get_world_size()


def samples(paragraphs: list[str]) -> torch.Tensor:
    """Returns rows of 9 letters: 8 that the model reads, and the one that follows."""
    return torch.tensor(list(" ".join(paragraphs).encode("ascii", "ignore"))).unfold(0, 9, 1)


texts = sorted({" ".join(p.split()) for text in topics.values() for p in text.split("\n\n")})
test = samples(texts[::20])
train = samples([p for n, p in enumerate(texts) if n % 20])[rank::ranks]

torch.manual_seed(0)
layers = nn.Embedding(128, 16), nn.Flatten(), nn.Linear(128, 256), nn.ReLU(), nn.Linear(256, 128)
model = DistributedDataParallel(nn.Sequential(*layers))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)

torch.manual_seed(1 + rank)
for step in range(1, steps + 1):
    batch = train[torch.randint(len(train), (128,))]
    loss = nn.functional.cross_entropy(model(batch[:, :8]), batch[:, 8])
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    schedule.step()
    if rank == 0 and (step == 1 or step % 200 == 0):
        print(f"step {step}: loss {loss.item():.3f}")

model.eval()
with torch.no_grad():
    accuracy = (model(test[:, :8]).argmax(1) == test[:, 8]).float().mean().item()
if rank == 0:
    print(f"test accuracy {accuracy:.1%}")
dist.destroy_process_group()
