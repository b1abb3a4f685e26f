"""Two ranks with a disk each resume after disks were lost or swapped: `lost_disks.py FOLDER KIND`.

Each story's step, rate and final weights are left in FOLDER/end-RANK.pt.
"""

from __future__ import annotations

import logging
import os
import shutil
import sys
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

import thinwire as tw

RANK = int(os.environ["RANK"])
STORIES = {
    "calm": ("first", "second"),
    "swapped": ("second", "first"),
    "second is new": ("first", None),
    "first is new": (None, "second"),
    "the second has the first's disk": (None, "first"),
}


def disk_of(top: Path, story: str) -> Path:
    """Returns this rank's folder in a story, a copy of what a machine of the first run left."""
    own, source = top / story / str(RANK), STORIES[story][RANK]
    shutil.copytree(top / source, own) if source else own.mkdir(parents=True)
    dist.barrier()
    return own


def huggingface(top: Path) -> dict[str, Any]:
    from transformers import TrainerCallback

    from tests.trainers.huggingface_cases import trainer, vector
    from thinwire.huggingface import last_checkpoint

    class Steps(TrainerCallback):
        def __init__(self) -> None:
            self.rates: dict[int, float] = {}

        def on_step_begin(self, args, state, control, optimizer, **_) -> None:
            self.rates[state.global_step] = optimizer.param_groups[0]["lr"]

    def train(folder: Path, saves: str = "no") -> dict[str, Any]:
        held, rounds = trainer(folder, steps := Steps(), save_strategy=saves, save_steps=6)
        held.train(resume_from_checkpoint=last_checkpoint(folder))
        return {"rates": steps.rates, "end": vector(held.model), "rounds": rounds.rounds.round}

    found = {"never stopped": train(own := top / STORIES["calm"][RANK], "steps")}
    dist.barrier()
    shutil.rmtree(own / "checkpoint-10")
    dist.barrier()
    return found | {story: train(disk_of(top, story)) for story in STORIES}


def lightning(top: Path) -> dict[str, Any]:
    from lightning.pytorch.callbacks import ModelCheckpoint

    from tests.trainers.lightning_cases import Net, data, flat, trainer

    class Scheduled(Net):
        def __init__(self) -> None:
            super().__init__()
            self.rates: dict[int, float] = {}

        def configure_optimizers(self) -> Any:
            optimizer = super().configure_optimizers()
            return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)]

        def on_train_batch_start(self, *_: Any) -> None:
            self.rates[self.global_step] = self.trainer.optimizers[0].param_groups[0]["lr"]

    def fit(folder: Path, last: str | None = "last", every: int = 9) -> dict[str, Any]:
        saves = ModelCheckpoint(folder, "last", every_n_epochs=every, enable_version_counter=False)
        # All ranks use rank 0's path, so one name must lead each rank to its own disk.
        folder.mkdir(parents=True, exist_ok=True)
        os.chdir(folder)
        saves.dirpath = "."
        (held := trainer(folder, saves)).fit(module := Scheduled(), data(), ckpt_path=last)
        return {"rates": module.rates, "end": flat(module), "rounds": held.strategy.rounds[0].round}

    own = top / STORIES["calm"][RANK]
    found: dict[str, Any] = {"never stopped": fit(own, None, every=2)}
    dist.barrier()
    found |= {story: fit(disk_of(top, story)) for story in STORIES}
    try:
        fit(top / "second" if RANK else top / "empty", last=None)
    except tw.ConfigError as error:
        found["afresh"] = str(error)
    return found


def accelerate(top: Path) -> dict[str, Any]:
    from accelerate import Accelerator

    def train(folder: Path, saves: bool = False) -> dict[str, Any]:
        accelerator, rates = Accelerator(cpu=True), {}
        torch.manual_seed(0)
        inner = torch.optim.Adam((model := torch.nn.Linear(8, 2)).parameters(), 0.1)
        schedule = torch.optim.lr_scheduler.StepLR(inner, 6, 0.5)
        model, optimizer, schedule = accelerator.prepare(model, inner, schedule)
        rounds = tw.attach(model, optimizer, **tw.qsparse_local_sgd(H=4, density=0.3))
        if (folder / "model.safetensors").exists():
            accelerator.load_state(str(folder))
        while rounds.position < 10:
            x = torch.full((2, 8), RANK + rounds.position / 10)
            accelerator.backward(model(x).square().mean())
            optimizer.step()
            rates[rounds.position - 1] = inner.param_groups[0]["lr"]
            schedule.step()
            optimizer.zero_grad()
            if saves and rounds.position == 6:
                accelerator.save_state(str(folder))
        rounds.finish()
        rounds.detach()
        end = torch.nn.utils.parameters_to_vector(model.parameters()).detach().clone()
        return {"rates": rates, "end": end, "rounds": rounds.round}

    found = {"never stopped": train(top / STORIES["calm"][RANK], saves=True)}
    dist.barrier()
    whole = [story for story, disks in STORIES.items() if "first" in disks]
    return found | {story: train(disk_of(top, story)) for story in whole}


if __name__ == "__main__":
    for name in ("lightning.pytorch", "lightning.fabric"):
        logging.getLogger(name).setLevel(logging.ERROR)
    torch.set_num_threads(1)
    root, kinds = Path(sys.argv[1]), (huggingface, lightning, accelerate)
    ended = {kind.__name__: kind(root / "disks") for kind in kinds if kind.__name__ == sys.argv[2]}
    torch.save(ended[sys.argv[2]], root / f"end-{RANK}.pt")
    dist.barrier()
