"""A folder of small images in memory, and the batches that a worker draws from them."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from PIL import Image, UnidentifiedImageError
from torch import Tensor
from torch.nn import functional

SIDE, SHIFT = 32, 2
SUFFIXES = {".jpg", ".jpeg", ".png", ".bmp", ".webp"}
LAYOUT = "expected DIR/train/CLASS/*.png and DIR/test/CLASS/*.png, or JPEG files"


@dataclass(frozen=True, eq=False)
class Images:
    """Images and their classes.

    Args:
        pixels: (n, 32, 32, 3) uint8.
        labels: (n,) int64.
        classes: the folders' names, in the order of the labels.
    """

    pixels: Tensor
    labels: Tensor
    classes: tuple[str, ...]

    def __len__(self) -> int:
        return len(self.labels)

    def batch(self, at: Tensor, draws: torch.Generator | None = None) -> tuple[Tensor, Tensor]:
        """Returns (b, 3, 32, 32) floats and their labels; with `draws`, mirrored and shifted."""
        x = (self.pixels[at].permute(0, 3, 1, 2).float() - 120) / 64
        if draws is not None:
            mirrored = torch.rand(len(at), 1, 1, 1, generator=draws) < 0.5
            down, right = torch.randint(2 * SHIFT + 1, (2,), generator=draws).tolist()
            x = functional.pad(torch.where(mirrored, x.flip(3), x), (SHIFT,) * 4)
            x = x[:, :, down : down + SIDE, right : right + SIDE]
        return x.contiguous(memory_format=torch.channels_last), self.labels[at]


def load(folder: Path) -> Images:
    """Returns the images of a folder that has one folder for each class; exits if it cannot."""
    classes = sorted(each for each in folder.iterdir() if each.is_dir()) if folder.is_dir() else []
    files = [
        (label, file)
        for label, each in enumerate(classes)
        for file in sorted(each.iterdir())
        if file.suffix.lower() in SUFFIXES and not file.name.startswith(".")
    ]
    if not files:
        raise SystemExit(f"{folder} holds no images: {LAYOUT}")
    pixels = torch.from_numpy(np.stack([_pixels(file) for _, file in files]))
    labels = torch.tensor([label for label, _ in files])
    return Images(pixels, labels, tuple(each.name for each in classes))


def _pixels(file: Path) -> np.ndarray:
    try:
        with Image.open(file) as image:
            return np.asarray(image.convert("RGB").resize((SIDE, SIDE)))
    except (UnidentifiedImageError, OSError) as error:
        raise SystemExit(f"{file} is no image that can be read: {error}") from None
