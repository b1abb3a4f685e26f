"""A precise regression, with an optimizer that cannot take synchronous steps. It saves OUT.pt.

python regression_script.py lbfgs|manual|in_backward OUT STEPS
"""

import os
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

style, out, steps = sys.argv[1:]
torch.manual_seed(0)
x = torch.randn(int(steps) * 24, 16)
model = nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 16))
first = {name: each.clone() for name, each in model.state_dict().items()}
optimizer = torch.optim.LBFGS(model.parameters(), 0.1, max_iter=3) if style == "lbfgs" else None
if style == "in_backward":
    optimizers = {p: torch.optim.SGD([p], 0.1) for p in model.parameters()}

    def step(p):
        optimizers[p].step()
        optimizers[p].zero_grad()

    for p in model.parameters():
        p.register_post_accumulate_grad_hook(step)

Path(f"{out}.ready").touch()
for _ in range(3000):
    if len(list(Path().glob("machine-*.ready"))) >= int(os.environ.get("MEET", "0")):
        break
    time.sleep(0.1)

for (batch,) in DataLoader(TensorDataset(x), 24):

    def closure(batch=batch):
        model.zero_grad()
        loss = nn.functional.mse_loss(model(batch), batch.roll(1, 1).sin())
        loss.backward()
        return loss

    time.sleep(0.02)
    if optimizer is not None:
        optimizer.step(closure)
    else:
        closure()
    if style == "manual":
        with torch.no_grad():
            for p in model.parameters():
                p.sub_(p.grad, alpha=0.1)
torch.save({"first": first, "last": model.state_dict()}, f"{out}.pt")
