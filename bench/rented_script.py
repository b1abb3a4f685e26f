"""An ordinary script for one machine, which `bench/rented.py` runs on several.

It resumes from checkpoint.pt, and saves there on SIGTERM. Its steps sleep, as if a card computed.
A file named `crash` makes it fail, and one named `evaluate` makes it evaluate for so many seconds.
"""

import argparse
import hashlib
import os
import signal
import sys
import time
from pathlib import Path

parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=4)
parser.add_argument("--rows", type=int, default=7680)
parser.add_argument("--pause", type=float, default=0.05)
parser.add_argument("--lr", type=float, default=0.003)
parser.add_argument("--exit-code", type=int, default=0, help="after it has saved on SIGTERM")
parser.add_argument("--wrong-labels", action="store_true")
args = parser.parse_args()
signals = []
signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))

import torch  # noqa: E402
from torch import nn  # noqa: E402


def noise(seed, *shape):
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


def labels(x):
    return ((x @ noise(1, 32, 24) / 4).tanh() @ noise(2, 24, 10)).argmax(1)


def evaluate(seconds=0.0):
    model.eval()
    with torch.no_grad():
        loss = nn.functional.cross_entropy(model(held), labels(held))
    end = time.monotonic() + seconds
    while time.monotonic() < end and not signals:
        time.sleep(0.05)
    model.train()
    return float(loss)


def save():
    state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}
    torch.save(state, "checkpoint.part")
    os.replace("checkpoint.part", "checkpoint.pt")


x, held = noise(3, args.rows, 32), noise(4, 2000, 32)
y = labels(x.flip(0) if args.wrong_labels else x)
loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(x, y), 16, shuffle=True)
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(32, 64), nn.ReLU(), nn.Linear(64, 10))
optimizer, step, done = torch.optim.Adam(model.parameters(), args.lr), 0, 0
if os.path.exists("checkpoint.pt"):
    state = torch.load("checkpoint.pt", weights_only=False)
    model.load_state_dict(state["model"])
    optimizer.load_state_dict(state["optimizer"])
    step = done = state["step"]
each = len(loader)
for epoch in range(done // each, args.epochs):
    for number, (inputs, wanted) in enumerate(loader):
        if epoch * each + number < done:
            continue
        optimizer.param_groups[0]["lr"] = args.lr * min(1, 4 * (1 - step / (args.epochs * each)))
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), wanted).backward()
        time.sleep(args.pause)
        began = time.time()
        optimizer.step()
        step += 1
        print("step", step, began, time.time(), flush=True)
        if Path("crash").exists():
            Path("crash").unlink()
            raise MemoryError("the card is full")
        if Path("evaluate").exists():
            evaluate(float(Path("evaluate").read_text() or 0))
            Path("evaluate").unlink()
        if signals or step % 40 == 0:
            save()
        if signals:
            print("saved", step, len(signals), flush=True)
            sys.exit(args.exit_code)
weights = b"".join(tensor.numpy().tobytes() for tensor in model.state_dict().values())
print("final", evaluate(), hashlib.sha256(weights).hexdigest()[:16], flush=True)
