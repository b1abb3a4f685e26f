"""An ordinary script for one machine: a small convolutional network learns handwritten digits.

python examples/train.py      # alone; `make demo` also runs it on two joined machines
"""

import argparse
import time

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=10)
parser.add_argument("--save", help="a file for the trained weights")
args = parser.parse_args()
if (epochs := args.epochs) < 1:
    parser.error(f"--epochs must be at least 1, not {epochs}")

torch.manual_seed(0)
pixels, digits = map(torch.tensor, load_digits(return_X_y=True))
order = torch.randperm(len(digits))
images, digits = (pixels[order] / 8 - 1).float().view(-1, 1, 8, 8), digits[order]
data = TensorDataset(images[:1440], digits[:1440])
loader = DataLoader(data, batch_size=60, shuffle=True, generator=torch.Generator().manual_seed(0))


def block(inputs: int, outputs: int) -> nn.Module:
    convolution = nn.Conv2d(inputs, outputs, 3, padding=1)
    return nn.Sequential(convolution, nn.GroupNorm(8, outputs), nn.SiLU())


head = nn.AvgPool2d(4), nn.Flatten(), nn.Linear(512, 10)
model = nn.Sequential(block(1, 128), block(128, 128), block(128, 128), block(128, 128), *head)
optimizer = torch.optim.AdamW(model.parameters())
steps = epochs * len(loader)
schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 1e-3, steps, cycle_momentum=False)

began = time.monotonic()
for epoch in range(1, epochs + 1):
    for x, y in loader:
        loss = nn.functional.cross_entropy(model(x), y)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        schedule.step()
    if epoch % 5 == 0:
        print(f"epoch {epoch}: loss {loss.item():.3f}")

model.eval()
with torch.no_grad():
    scores = model(images[1440:])
accuracy = (scores.argmax(1) == digits[1440:]).float().mean().item()
loss = nn.functional.cross_entropy(scores, digits[1440:])
print(f"test accuracy {accuracy:.1%} after {time.monotonic() - began:.1f} s, loss {loss:.4f}")
if args.save:
    torch.save(model.state_dict(), args.save)
