"""The papers' methods on CIFAR-10: the recipe's script for DDP, under `thinwire run --preset`.

    python -m bench.papers.cifar10 --data DIR       # about two hours of one core

Each method first gets its learning rate from short runs, which are scored on training images that
they have not seen. Runs that are stored already are left out, so several processes can share the
methods. recipes/cifar10/train.py says where to get the images.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from dataclasses import astuple
from pathlib import Path
from types import SimpleNamespace

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import thinwire as tw
from bench import ROOT, package_environment, stored
from bench.papers.papers_page import AUTHORS, BATCH, EPOCHS, METHODS, SHORT, SYNCHRONOUS, WORKERS
from bench.papers.settings import NAME
from bench.tuning import climb
from recipes.cifar10 import cifar_data, cifar_model
from thinwire.base.busiest import ddp_link
from thinwire.kernels.gradient_format import BLOCK, blocks_of
from thinwire.sync.gradients.widths import gradient_bytes

COMMAND = "python -m bench.papers.cifar10 --data DIR"
BITS = 4
RATES = (0.025, 0.05, 0.1, 0.2, 0.4, 0.8, 1.6)


def with_method(method: str, model: nn.Module) -> nn.Module:
    """Wraps the recipe's model for a method that `thinwire run` has no options for."""
    if method == AUTHORS:
        preset = tw.qsparse_local_sgd(H=8, compressor=tw.TopK(k=1000) >> tw.Sign())
        return tw.DistributedDataParallel(model, **preset, clear_residual_at_drop=0.5)
    wrapper = DistributedDataParallel(model)
    wrapper.register_comm_hook(tw.GradientHookState(wrapper, bits=BITS), tw.gradient_hook)
    return wrapper


def watch(folder: Path, method: str) -> None:
    """Runs the recipe on decoded images, and notes the bytes so far whenever it scores."""
    import train

    wrappers: list[nn.Module] = []

    def wrap(model: nn.Module) -> nn.Module:
        is_in_code = method in (AUTHORS, SYNCHRONOUS)
        wrappers.append(
            with_method(method, model) if is_in_code else DistributedDataParallel(model)
        )
        return wrappers[0]

    def score(model: nn.Module, images: cifar_data.Images) -> tuple[float, float]:
        loss, right = cifar_model.score(model, images)
        rounds = getattr(wrappers[0], "rounds", ())
        counts = [(r.stats.link, r.stats.uplink) for r in rounds] or [()]
        with (folder / "curve").open("a") as file:
            print(json.dumps([round(right, 2), *counts[0]]), file=file)
        return loss, right

    train.nn = SimpleNamespace(
        **vars(nn) | {"parallel": SimpleNamespace(DistributedDataParallel=wrap)}
    )
    train.load = lambda part: cifar_data.Images(*torch.load(part, mmap=True))
    train.score = score
    train.main()


def decode(data: Path, folder: Path) -> None:
    """Writes the images as tensors, since each rank of each run would else read every file."""
    train, test = cifar_data.load(data / "train"), cifar_data.load(data / "test")
    order = torch.randperm(len(train), generator=torch.Generator().manual_seed(0))
    held, rest = (
        cifar_data.Images(train.pixels[at], train.labels[at], train.classes)
        for at in order.tensor_split([len(train) // 10])
    )
    for epochs, parts in ((EPOCHS, (train, test)), (SHORT, (rest, held))):
        (folder / f"{epochs}").mkdir()
        for name, images in zip(("train", "test"), parts, strict=True):
            torch.save(astuple(images), folder / f"{epochs}" / name)


def measure(method: str, epochs: int, lr: float, seed: int, images: Path) -> stored.Row:
    """Returns the accuracy of a run's saved model, and after each epoch accuracy and bytes."""
    options = METHODS[method]
    prefix = [] if options is None else [sys.executable, "-m", "thinwire.cli", "run"]
    train, test = (cifar_data.Images(*torch.load(images / name)) for name in ("train", "test"))
    model = cifar_model.ResNet(classes=len(test.classes))
    with tempfile.TemporaryDirectory() as folder:
        command = [
            *prefix, *(options or "").split(), sys.executable, "-m", "torch.distributed.run",
            "--standalone", "--local-addr", "127.0.0.1", "--nproc-per-node", WORKERS,
            "-m", __spec__.name,
            "--data", images, "--epochs", epochs, "--batch", BATCH, "--lr", lr, "--seed", seed,
            "--out", Path(folder, "model"),
        ]  # fmt: skip
        given = {**os.environ, **package_environment(), "WATCHED": folder, "OMP_NUM_THREADS": "1"}
        given["METHOD"] = method
        # The recipe is a script that imports its neighbours, so the ranks run in its folder.
        subprocess.run(
            [*map(str, command)], cwd=ROOT / "recipes" / "cifar10", env=given, check=True
        )
        model.load_state_dict(torch.load(Path(folder, "model")))
        curve = [json.loads(line) for line in Path(folder, "curve").read_text().splitlines()]
    d = sum(p.numel() for p in model.parameters())
    for epoch, point in enumerate(curve, 1):
        steps = epoch * (len(train) // BATCH)
        if method == "DDP":
            point.extend((ddp_link(d, WORKERS, steps), 4 * d * steps))
        if method == SYNCHRONOUS:
            entries = BLOCK * sum(blocks_of(p.numel()) for p in model.parameters())
            sent = steps * gradient_bytes(entries, BITS)
            point.extend(((WORKERS - 1) * sent, sent))
    found = {"accuracy": round(cifar_model.score(model, test)[1], 2)}
    return found if epochs == SHORT else {**found, "curve": curve}


def main() -> None:
    p = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    p.add_argument("--data", type=Path, required=True, help="the folder with train/ and test/")
    p.add_argument("--methods", nargs="*", choices=METHODS, default=list(METHODS), metavar="NAME")
    p.add_argument("--seeds", nargs="*", type=int, default=[0])
    asked = p.parse_args()
    torch.set_num_threads(1)
    stored.origin()

    def accuracy(method: str, epochs: int, lr: float, seed: int = 0) -> float:
        key = {"method": method, "epochs": epochs, "lr": lr, "seed": seed}
        if not stored.find(stored.reusable(NAME), **key):
            found = measure(**key, images=Path(folder, f"{epochs}"))
            stored.store(NAME, COMMAND, key, found)
        return stored.find(stored.reusable(NAME), **key)[0]["accuracy"]

    with tempfile.TemporaryDirectory() as folder:
        decode(asked.data, Path(folder))
        for method in asked.methods:
            lr = climb(RATES, 0.2, lambda lr, method=method: accuracy(method, SHORT, lr))
            for seed in asked.seeds:
                accuracy(method, EPOCHS, lr, seed)
                if method == "DDP":
                    # Short runs can favour too high a rate, and a weak baseline flatters all rows.
                    accuracy(method, EPOCHS, lr / 2, seed)
            for epochs in (SHORT, EPOCHS):
                stored.discard_skipped(NAME, method=method, epochs=epochs)
    print("`python -m bench.pages` writes the page")


if __name__ == "__main__":
    if "WATCHED" in os.environ:
        watch(Path(os.environ["WATCHED"]), os.environ["METHOD"])
    else:
        main()
