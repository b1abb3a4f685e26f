"""The trainers under `--batch split`. A worker beyond the last machine runs without thinwire."""

from __future__ import annotations

import time

import accelerate
import lightning.pytorch as pl
import torch
import transformers.trainer
from lightning.pytorch.plugins.environments import TorchElasticEnvironment
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

from tests.script.join_jobs import X, Y, saved
from tests.script.split_jobs import enter_split, made
from thinwire.script import prefix
from thinwire.script.libraries.torch import follower

# A row has up to three labelled tokens, and some have none.
TOKENS = [
    {"rows": n, "labels": torch.where(torch.arange(3) < n * n % 7, Y[n], -100)} for n in range(104)
]
DATA = [{"rows": n, "labels": Y[n]} for n in range(104)]
STEPS = []


class Stream(IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return iter(self.rows)


class Model(pl.LightningModule):
    """Notes the rows of each step in `STEPS`."""

    pace = 0.0

    def __init__(self):
        super().__init__()
        self.net, self.sgd = made()
        self.rows = []
        self.sgd.register_step_post_hook(self.stepped)

    def stepped(self, *_):
        STEPS.append(self.rows)
        self.rows = []

    def logits(self, rows):
        self.rows += rows.tolist()
        time.sleep(self.pace)
        return self.net(X[rows])

    def forward(self, rows, labels):
        return {"loss": nn.functional.cross_entropy(self.logits(rows), Y[rows])}

    def training_step(self, batch, _):
        return self(**batch)

    def on_train_batch_end(self, outputs, *_):
        assert outputs["loss"] > 0

    def configure_optimizers(self):
        return self.sgd


class TokenModel(Model):
    def forward(self, rows, labels, **given):
        logits = self.logits(rows)[:, :, None].expand(-1, -1, 3)
        total = nn.functional.cross_entropy(logits, labels, reduction="sum")
        return {"loss": total / given["num_items_in_batch"]}


def trainer_of(model, folder, batch, window, data=DATA, **options):
    args = transformers.TrainingArguments(
        str(folder), per_device_train_batch_size=batch, gradient_accumulation_steps=window,
        max_grad_norm=0, warmup_steps=3, use_cpu=True, report_to=[], disable_tqdm=True,
        **{"max_steps": 20, "save_strategy": "no", **options},
    )  # fmt: skip
    return transformers.Trainer(model, args, None, data, optimizers=(model.sgd, None))


def fit_of(ranks, window, epochs=2):
    several = {"strategy": "ddp", "plugins": [TorchElasticEnvironment()]} if ranks > 1 else {}
    return pl.Trainer(
        max_epochs=epochs, devices=ranks, accumulate_grad_batches=window, logger=False,
        enable_progress_bar=False, enable_checkpointing=False, use_distributed_sampler=False,
        **several,
    )  # fmt: skip


def accelerated(model, batch, window):
    accelerator = accelerate.Accelerator(cpu=True, gradient_accumulation_steps=window)
    model, optimizer, loader = accelerator.prepare(model, model.sgd, DataLoader(DATA, batch))
    held_out = accelerator.prepare(DataLoader(DATA[:8], 2))
    for _ in range(2):
        total = 0.0
        for each in loader:
            with accelerator.accumulate(model):
                loss = model(**each)["loss"]
                total += loss.item()
                accelerator.backward(loss)
                optimizer.step()
                optimizer.zero_grad()
            with torch.no_grad():
                assert len([*held_out]) * accelerator.num_processes == 4
        mean = total / len(loader)
    with torch.no_grad():
        assert sum(len(each["rows"]) for each in loader) * accelerator.num_processes == len(DATA)
    return mean


def entered(me, sizes=(1, 1), **options):
    if is_joined := enter_split(me, sizes, **options):
        prefix.in_accelerate(accelerate.accelerator)
        prefix.in_transformers(transformers.trainer)
        prefix.in_lightning(pl)
    return is_joined


def trained(me, size, kind, batch, window):
    is_joined = entered(me, (size, size), is_exact=True)
    ranks = size if is_joined else 1
    batch //= ranks
    model = TokenModel() if "tokens" in kind else Model()
    loss = 1.0
    if kind == "Lightning":
        loader = DataLoader(DATA[me.rank % ranks :: ranks], batch)
        assert len(loader) * batch * ranks >= len(DATA)  # As for a schedule, before any trainer.
        fit_of(ranks, window).fit(model, loader)
    elif kind == "Accelerate":
        loss = accelerated(model, batch, window)
    else:
        rows = TOKENS if "tokens" in kind else DATA
        data = Stream(rows) if "stream" in kind else rows
        workers = {"dataloader_num_workers": 1, "dataloader_multiprocessing_context": "fork"}
        options = workers if "worker" in kind else {}
        loss = trainer_of(model, me.folder, batch, window, data, **options).train().training_loss
    if is_joined:
        follower().end(60.0)
    return {"seen": STEPS, "end": saved(model), "loss": loss}


def resumed(me, machines, top, source):
    """Resumes the checkpoint `source`, and saves its own under the number of its machines."""
    entered(me, (1,) * machines, is_exact=True)
    model = Model()
    options = {"max_steps": -1, "num_train_epochs": 2, "save_strategy": "steps", "save_steps": 5}
    trainer_of(model, top / f"{machines}-{me.rank}", 2, 4, **options).train(source)
    return saved(model)


def slow_for_a_while(me, kind):
    """Returns the rows of each step by its number. Machine 1 is far too slow at first."""
    entered(me)
    model = Model()
    numbers = []

    def step_begins(*_):
        numbers.append(trainer.global_step if kind == "Lightning" else trainer.state.global_step)
        model.pace = 0.25 if me.rank == 1 and numbers[-1] < 30 else 0.02 * (me.rank < 2)

    model.sgd.register_step_pre_hook(step_begins)
    if kind == "Lightning":
        trainer = fit_of(1, 2, epochs=4)
        trainer.fit(model, DataLoader(DATA, 1))
    else:
        trainer = trainer_of(model, me.folder, 1, 2, max_steps=208)
        trainer.train()
    return {"seen": dict(zip(numbers, STEPS, strict=True)), "end": saved(model)}
