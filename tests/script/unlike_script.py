"""A script for machines that differ; it knows nothing of thinwire, and saves OUT.pt.

    python unlike_script.py TRAITS OUT STEPS

TRAITS is a list such as "fused,1:scaler". One with a number holds only for that machine.
"""

import os
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

out = sys.argv[2]
steps = int(sys.argv[3])
traits = {each.removeprefix(f"{out[-1]}:") for each in sys.argv[1].split(",")}
torch.manual_seed(0)
x = torch.randn(steps * 24, 16)
data = TensorDataset(x, (x @ torch.randn(16, 4)).argmax(1))
norm = nn.BatchNorm1d(32) if "statistics" in traits else nn.Identity()
model = wrapped = nn.Sequential(nn.Linear(16, 32), norm, nn.Tanh(), nn.Linear(32, 4))
if "spectral" in traits:
    nn.utils.parametrizations.spectral_norm(model[0])
if "centre" in traits:
    model.register_buffer("centre", torch.zeros(16))
dtype = torch.bfloat16 if "bfloat16" in traits else torch.float32
model.to(dtype)
first = {name: each.clone() for name, each in model.state_dict().items()}
loader = DataLoader(data, 24)
if "ranks" in traits:
    torch.distributed.init_process_group("gloo")
    wrapped = nn.parallel.DistributedDataParallel(model)
    loader = DataLoader(data, 12, sampler=torch.utils.data.DistributedSampler(data))


class Heavy(torch.optim.Optimizer):
    """Momentum by hand. It needs every gradient, and counts its steps in two places."""

    def __init__(self, params):
        super().__init__(params, {"lr": 0.1, "k": 0})
        self.calls = 0

    @torch.no_grad()
    def step(self):
        (group,) = self.param_groups
        group["k"] += 1
        self.calls += 1
        for p in group["params"]:
            momentum = self.state[p].setdefault("momentum", torch.zeros_like(p))
            momentum.mul_(0.9).add_(p.grad)
            p.sub_(group["lr"] * momentum / (group["k"] + self.calls) ** 0.5)


def batches():
    """Hides the loop's end."""
    Path(f"{out}.ready").touch()
    for _ in range(3000):
        if len(list(Path().glob("machine-*.ready"))) >= int(os.environ.get("MEET", "0")):
            break
        time.sleep(0.1)
    yield from loader


optimizer = torch.optim.AdamW(model.parameters(), 0.01, fused="fused" in traits)
if "heavy" in traits:
    optimizer = Heavy(model.parameters())
if "spare" in traits:  # With it, only a step shows which optimizer trains.
    spare = torch.optim.SGD(model.parameters(), 0.1)
# Alone, it takes the steps that the machines must agree on.
scaler = torch.amp.GradScaler("cpu", enabled="scaler" in traits or out == "alone")
overflows_at = (1, 2, 17) if "overflows" in traits or out == "alone" else ()
for step, (inputs, labels) in enumerate(batches(), 1):
    if "quiet" not in traits:
        print(f"computed {len(labels)}", flush=True)
        time.sleep(0.2 if Path("held").exists() else 0.0005 * len(labels))
    if "centre" in traits:
        model.centre += 1 + out.endswith("1")
    output = wrapped(inputs.to(dtype))
    if step in overflows_at or "always" in traits:
        output.register_hook(lambda grad: grad * torch.inf)
    scaler.scale(cross_entropy(output.float(), labels)).backward()
    if "clips" in traits:
        scaler.unscale_(optimizer)
    if "clips" in traits and step > 1:
        nn.utils.clip_grad_norm_(model.parameters(), 0.3)
    scaler.step(optimizer)
    scaler.update()
    optimizer.zero_grad()
    if "rounds" in traits:
        model[3].weight.data *= 1 + 2**-22
    if "strays" in traits and step == 2:
        model[3].weight.data *= 1.02
    if "breaks" in traits and step == 10:
        model[3].bias.data[1] = torch.nan
    if "saves" in traits and step % 3 == 0:
        model.state_dict()
    if "evaluates" in traits and step == 20:
        print("evaluates", flush=True)
        for _ in range(600):
            time.sleep(0 if Path("seen").exists() else 0.1)
    if "stops" in traits and step * 2 > steps:
        break
if os.environ.get("RANK", "0") == "0":
    last = {name: each.clone() for name, each in model.state_dict().items()}
    torch.save({"first": first, "last": last}, f"{out}.pt")
