"""A small ResNet with BatchNorm for images of 32 x 32, and its score."""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch
from torch import Tensor, nn
from torch.nn import functional

if TYPE_CHECKING:
    from cifar_data import Images


def conv(inputs: int, outputs: int, *between: nn.Module) -> nn.Sequential:
    layer = nn.Conv2d(inputs, outputs, 3, padding=1, bias=False)
    return nn.Sequential(layer, *between, nn.BatchNorm2d(outputs), nn.ReLU())


class ResNet(nn.Module):
    """Five convolutions with two shortcuts: 70,378 parameters at width 32.

    Args:
        width: channels of the first residual block; the second has twice as many.
        classes: outputs.
    """

    def __init__(self, width: int = 32, classes: int = 10) -> None:
        super().__init__()
        half, double = width // 2, 2 * width
        patches = nn.Conv2d(3, half, 2, 2, bias=False), nn.BatchNorm2d(half), nn.ReLU()
        self.stem = nn.Sequential(*patches, conv(half, width, nn.MaxPool2d(2)))
        self.first = conv(width, width)
        self.down = conv(width, double, nn.MaxPool2d(2))
        self.second = conv(double, double)
        self.head = nn.Linear(double, classes)

    def forward(self, x: Tensor) -> Tensor:
        x = self.stem(x)
        x = self.down(x + self.first(x))
        return self.head((x + self.second(x)).mean((2, 3)))


@torch.no_grad()
def score(model: nn.Module, images: Images) -> tuple[float, float]:
    """Returns the mean cross-entropy and the percentage right; leaves the model in eval mode."""
    model.eval()
    device = next(model.parameters()).device
    batches = (images.batch(at)[0].to(device) for at in torch.arange(len(images)).split(500))
    logits = torch.cat([model(x).cpu() for x in batches])
    right = (logits.argmax(1) == images.labels).float().mean()
    return float(functional.cross_entropy(logits, images.labels)), 100 * float(right)
