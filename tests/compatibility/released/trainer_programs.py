"""The programs that wrote the samples of trainers' checkpoints, and that resume from them.

python -m tests.compatibility.released.trainer_programs FOLDER    # its name is a key of `TRAINERS`
"""

from __future__ import annotations

import json
import shutil
import sys
import tempfile
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader

import thinwire as tw
from tests.compatibility.released.programs import SIGNTOPK, figures, net, wave

SAVED, LAST = 5, 12
"""The step of the checkpoint, which lies between two rounds, and the last step."""
METHOD = tw.qsparse_local_sgd(H=2, compressor=SIGNTOPK)
X = wave(24, 1).view(4, 6)


class Loss(nn.Module):
    """The loss of one fixed batch, so that no trainer's order of data matters."""

    def __init__(self, start: float) -> None:
        super().__init__()
        self.net = net(start)

    def forward(self, unused: Any = None) -> dict[str, torch.Tensor]:
        return {"loss": (self.net(X) - X[:, :2]).square().mean()}


def sgd(model: nn.Module) -> torch.optim.SGD:
    return torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5)


def accelerate(model: Loss, folder: Path, scratch: Path) -> None:
    from accelerate import Accelerator

    accelerator, resumes = Accelerator(cpu=True), folder.exists()
    model, optimizer = accelerator.prepare(model, sgd(model))
    rounds = tw.attach(model, optimizer, **METHOD)
    if resumes:
        accelerator.load_state(str(folder))
    for step in range(SAVED * resumes, LAST):
        if step == SAVED and not resumes:
            accelerator.save_state(str(folder))
        optimizer.zero_grad()
        accelerator.backward(model()["loss"])
        optimizer.step()
    rounds.finish()


def huggingface(model: Loss, folder: Path, scratch: Path) -> None:
    from transformers import Trainer, TrainingArguments

    from thinwire.huggingface import ThinwireCallback

    args = TrainingArguments(
        str(scratch), max_steps=LAST, save_steps=SAVED, per_device_train_batch_size=1,
        lr_scheduler_type="constant", use_cpu=True, report_to=[], disable_tqdm=True,
    )  # fmt: skip
    trainer = Trainer(
        model, args, train_dataset=[{"unused": 0}] * LAST, optimizers=(sgd(model), None),
        callbacks=[ThinwireCallback(**METHOD)],
    )  # fmt: skip
    trainer.train(resume_from_checkpoint=str(folder) if folder.exists() else None)
    if not folder.exists():
        # The arguments are a pickle of transformers' classes, which resuming does not read.
        skipped = shutil.ignore_patterns("training_args.bin", "*lock")
        shutil.copytree(scratch / f"checkpoint-{SAVED}", folder, ignore=skipped)


def lightning(model: Loss, folder: Path, scratch: Path) -> None:
    import lightning as L

    from thinwire.lightning import ThinwireStrategy

    file, resumes = folder / "saved.ckpt", folder.exists()

    class Module(L.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.loss = model

        def training_step(self, batch: Any) -> torch.Tensor:
            return self.loss()["loss"]

        def on_train_epoch_end(self) -> None:
            if self.global_step == SAVED and not resumes:
                self.trainer.save_checkpoint(file)

        def configure_optimizers(self) -> torch.optim.SGD:
            return sgd(self)

    trainer = L.Trainer(
        accelerator="cpu", strategy=ThinwireStrategy(**METHOD), max_steps=LAST, logger=False,
        enable_checkpointing=False, enable_progress_bar=False, default_root_dir=scratch,
    )  # fmt: skip
    trainer.fit(Module(), DataLoader(range(SAVED)), ckpt_path=file if resumes else None)


TRAINERS = {f"trainer-{train.__name__}": train for train in (accelerate, huggingface, lightning)}


def train(sample: Path) -> list[float]:
    """Resumes from the sample's checkpoint, or writes it; returns the figures of the last model."""
    folder = sample / "checkpoint"
    model = Loss(start=9 if folder.exists() else 0)
    with tempfile.TemporaryDirectory() as scratch:
        TRAINERS[sample.name](model, folder, Path(scratch))
    return figures(model)


if __name__ == "__main__":
    out = Path(sys.argv[1])
    train(out)
    with tempfile.TemporaryDirectory() as copy:
        resumed = train(Path(shutil.copytree(out, Path(copy, out.name))))
    (out / "expected.json").write_text(json.dumps(resumed) + "\n")
