"""CIFAR-10 with a small ResNet: an ordinary script for DDP, which knows nothing of thinwire.

    torchrun --nproc-per-node 4 recipes/cifar10/train.py --data DIR
    thinwire run torchrun --nproc-per-node 4 recipes/cifar10/train.py --data DIR

DIR holds train/CLASS/* and test/CLASS/*, as PNG or JPEG files. CIFAR-10 is the work of Alex
Krizhevsky, Vinod Nair and Geoffrey Hinton: https://www.cs.toronto.edu/~kriz/cifar.html. With
torchvision, this writes it in that layout:

    for part in ("train", "test"):
        data = torchvision.datasets.CIFAR10("download", train=part == "train", download=True)
        for n, (image, label) in enumerate(data):
            (folder := Path("DIR", part, data.classes[label])).mkdir(parents=True, exist_ok=True)
            image.save(folder / f"{n}.png")
"""

from __future__ import annotations

import argparse
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from cifar_data import load
from cifar_model import ResNet, score
from torch import nn


def arguments() -> argparse.Namespace:
    p = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    p.add_argument("--data", type=Path, required=True, help="the folder with train/ and test/")
    p.add_argument("--model", default="small", help="small, or one of torchvision's: resnet50")
    p.add_argument("--width", type=int, default=32, help="channels of the small model")
    p.add_argument("--epochs", type=int, default=12)
    p.add_argument("--batch", type=int, default=128, help="images of all ranks in a step")
    p.add_argument("--lr", type=float, default=0.2, help="the peak learning rate")
    p.add_argument("--seed", type=int, default=0)
    p.add_argument("--out", type=Path, help="the file that gets the last model")
    asked = p.parse_args()
    if "RANK" not in os.environ:
        p.error("start it with torchrun, such as `torchrun --nproc-per-node 2 train.py ...`")
    if asked.batch < 1 or asked.batch % int(os.environ["WORLD_SIZE"]):
        p.error(f"--batch {asked.batch} must be a multiple of the {os.environ['WORLD_SIZE']} ranks")
    return asked


def model_of(asked: argparse.Namespace, classes: int) -> nn.Module:
    torch.manual_seed(asked.seed)
    if asked.model == "small":
        return ResNet(asked.width, classes)
    try:
        from torchvision.models import get_model

        return get_model(asked.model, num_classes=classes)
    except (ImportError, RuntimeError, ValueError) as error:
        raise SystemExit(f"--model {asked.model} must be one of torchvision's: {error}") from None


def main() -> None:
    asked, device = arguments(), torch.device("cpu")
    train, test = load(asked.data / "train"), load(asked.data / "test")
    if train.classes != test.classes:
        raise SystemExit(f"{asked.data}: train/ and test/ must have the same folders")
    if len(train) < asked.batch:
        raise SystemExit(f"--batch {asked.batch} is more than the {len(train)} images to learn")
    if torch.cuda.is_available():
        torch.cuda.set_device(device := torch.device("cuda", int(os.environ["LOCAL_RANK"])))
    dist.init_process_group("nccl" if device.type == "cuda" else "gloo")
    rank, N = dist.get_rank(), dist.get_world_size()
    raw = model_of(asked, len(train.classes)).to(device, memory_format=torch.channels_last)
    model = nn.parallel.DistributedDataParallel(raw)
    optimizer = torch.optim.SGD(
        model.parameters(), asked.lr, momentum=0.9, nesterov=True, weight_decay=5e-4
    )
    each_epoch = len(train) // asked.batch
    steps = asked.epochs * each_epoch
    schedule = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda step: min((step + 1) / (0.1 * steps), (steps - step) / (0.9 * steps))
    )
    order, own = (torch.Generator().manual_seed(asked.seed + n) for n in (0, 1000 + rank))
    began = time.monotonic()
    for epoch in range(1, asked.epochs + 1):
        model.train()
        for at in torch.randperm(len(train), generator=order).split(asked.batch)[:each_epoch]:
            x, y = (each.to(device) for each in train.batch(at[rank::N], own))
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(x), y).backward()
            optimizer.step()
            schedule.step()
        if rank == 0:
            loss, right = score(raw, test)
            seconds = time.monotonic() - began
            print(
                f"epoch {epoch}: {right:.2f} % right, loss {loss:.4f}, {seconds:.0f} s", flush=True
            )
    if rank == 0 and asked.out is not None:
        torch.save(raw.state_dict(), asked.out)
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
