"""An Accelerate loop on thin wires: `torchrun --nproc-per-node 2 examples/accelerate_loop.py`."""

import torch
from accelerate import Accelerator
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import thinwire as tw

accelerator = Accelerator(cpu=not torch.cuda.is_available(), gradient_accumulation_steps=2)
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(32, 64), nn.ReLU(), nn.Linear(64, 4))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
x = torch.randn(4096, 32)
y = (x @ torch.randn(32, 4)).argmax(1)
loader = DataLoader(TensorDataset(x, y), batch_size=32, shuffle=True)
model, optimizer, loader = accelerator.prepare(model, optimizer, loader)

rounds = tw.attach(model, optimizer, **tw.isoloco(H=8))  # The loop stays as it was.
for _ in range(4):
    for inputs, targets in loader:
        with accelerator.accumulate(model):
            loss = nn.functional.cross_entropy(model(inputs), targets)
            accelerator.backward(loss)
            optimizer.step()
            optimizer.zero_grad()
rounds.finish()  # A last round, for the steps that no round has carried yet.

accelerator.print(f"loss {loss.item():.3f} after {rounds.round} rounds")
accelerator.print(f"sent {rounds.stats.uplink} bytes")
accelerator.end_training()
