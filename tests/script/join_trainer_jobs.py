"""The trainers on one machine each, as `thinwire run --join` runs them."""

from __future__ import annotations

import os
from itertools import count

import accelerate
import lightning.pytorch as pl
import torch
import transformers.trainer
from accelerate import Accelerator
from lightning.pytorch.plugins.environments import TorchElasticEnvironment
from torch import nn
from torch.utils.data import DataLoader

from tests.script import save_jobs
from tests.script.join_jobs import BATCH, Stream, X, Y, enter, net, saved
from thinwire.script import prefix
from thinwire.script.libraries.torch import follower

DATA = [{"rows": row} for row in range(288)]
SEEN, SCORED = [], []


class Model(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = net()

    def forward(self, rows, return_loss=True):
        (SEEN if self.training else SCORED).extend(rows.tolist())
        if self.training:
            # As for a target without dropout: the step must go on with the weights that train.
            before = next(self.parameters()).clone()
            assert torch.equal(next(self.eval().train().parameters()), before)
        return {"loss": nn.functional.cross_entropy(self.net(X[rows]), Y[rows])}

    def training_step(self, batch, _):
        return self(**batch)

    validation_step = training_step

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 0.01)


def trained(me, sizes, trainer, epochs=1):
    machine, _ = enter(me, sizes)
    model, folder, logged = Model(), me.folder / f"out-{machine}", {}
    loaders = DataLoader(DATA, BATCH, shuffle=True), DataLoader(DATA[:64], BATCH)
    if trainer == "Trainer":
        prefix.in_transformers(transformers.trainer)
        args = transformers.TrainingArguments(
            str(folder), per_device_train_batch_size=BATCH, num_train_epochs=1, use_cpu=True,
            eval_strategy="epoch", save_steps=5, report_to=[], disable_tqdm=True,
        )  # fmt: skip
        (own := transformers.Trainer(model, args, None, DATA, DATA[:64])).train()
        logged = own.state.log_history[-1]
    elif trainer == "Lightning":
        prefix.in_lightning(pl)
        several = {"strategy": "ddp", "plugins": [TorchElasticEnvironment()]}
        pl.Trainer(
            max_epochs=epochs, devices=sizes[machine], default_root_dir=folder, logger=False,
            enable_progress_bar=False, num_sanity_val_steps=0,
            **(several if sizes[machine] > 1 else {}),
        ).fit(model, *loaders)  # fmt: skip
    else:
        accelerator = Accelerator(cpu=True)
        wrapped, optimizer, *loaders = accelerator.prepare(
            model, model.configure_optimizers(), *loaders
        )
        for batch in loaders[0]:
            optimizer.zero_grad()
            accelerator.backward(wrapped(**batch)["loss"])
            optimizer.step()
        for batch in loaders[1]:
            with torch.no_grad():
                wrapped.eval()(**batch)
        follower().end(60.0)
    found = {"seen": SEEN, "scored": SCORED, "running": len(follower().rounds), "logged": logged}
    return {"end": saved(model), **found}


def streamed(me, sizes, split):
    """Accelerate's first rank reads a stream for all ranks of its machine."""
    enter(me, sizes)
    prefix.in_accelerate(accelerate.accelerator)
    config = accelerate.DataLoaderConfiguration(split_batches=split)
    accelerator, seen = Accelerator(cpu=True, dataloader_config=config), []
    for rows in accelerator.prepare(DataLoader(Stream(), 3 * BATCH)):
        torch.ones((), requires_grad=True).backward()
        seen.append(rows.tolist())
    return seen


def after_an_epoch(me, mode, trainer):
    """Returns the parameters after the first of two epochs."""
    if mode == "ddp":
        os.environ |= dict.fromkeys(("RANK", "LOCAL_RANK"), str(me.rank))
        os.environ |= dict.fromkeys(("WORLD_SIZE", "LOCAL_WORLD_SIZE"), "2")
        os.environ |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "1"}
    save_jobs.begin(me, mode)
    prefix.in_transformers(transformers.trainer)
    prefix.in_lightning(pl)
    found = []
    steps = count(1)

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = save_jobs.Net()

        def forward(self, rows):
            return {"loss": self.net(rows, next(steps) == save_jobs.STEPS)}

        def training_step(self, batch, _):
            return self(**batch)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), 0.01, eps=1e-8 * (1 + me.rank))

        def on_train_epoch_end(self):
            found.append(save_jobs.read("parameters", self, None))

    class Reader(transformers.TrainerCallback):
        def on_epoch_end(self, *_, model, **__):
            model.on_train_epoch_end()

    torch.manual_seed(0)
    module = Module()
    rows = [{"rows": row} for row in range(16 * save_jobs.STEPS)]
    if trainer == "Trainer":
        args = transformers.TrainingArguments(
            str(me.folder / str(me.rank)), use_cpu=True, num_train_epochs=2, save_strategy="epoch",
            adam_epsilon=1e-8 * (1 + me.rank), report_to=[], disable_tqdm=True,
        )  # fmt: skip
        transformers.Trainer(module, args, train_dataset=rows, callbacks=[Reader()]).train()
    else:
        ranks = {"devices": 2, "strategy": "ddp", "plugins": [TorchElasticEnvironment()]}
        ranks = ranks if mode == "ddp" else {}
        fitter = pl.Trainer(accelerator="cpu", max_epochs=2, barebones=True, **ranks)
        fitter.fit(module, DataLoader(rows, 8))
    return found[0]


class OwnAverage(pl.Callback):
    """Reads `parameters()`, as the callbacks of many projects do."""

    def on_train_start(self, _, module):
        self.means = [p.detach().clone() for p in module.parameters()]

    def on_train_batch_end(self, _, module, *__):
        for mean, p in zip(self.means, module.parameters(), strict=True):
            mean.lerp_(p.detach(), 0.2)

    def on_train_end(self, _, module):
        for mean, p in zip(self.means, module.parameters(), strict=True):
            p.data.copy_(mean)


def averages(me, H):
    """Returns `fits_with_averages` of this machine alone, and of the two."""
    alone = fits_with_averages(me, 2 * BATCH)
    save_jobs.begin(me, "join", H)
    prefix.in_lightning(pl)
    return alone, fits_with_averages(me, BATCH)


def fits_with_averages(me, batch):
    """Returns, for each kind of average, the final model, its loss, and the checkpoint's model."""
    callbacks = {
        "none": pl.Callback(),
        "EMA": pl.callbacks.EMAWeightAveraging(decay=0.8),
        "SWA": pl.callbacks.StochasticWeightAveraging(0.01, swa_epoch_start=2),
        "own": OwnAverage(),
    }
    found = {}
    for name, callback in callbacks.items():
        module = Model()
        fitter = pl.Trainer(
            accelerator="cpu", max_epochs=3, callbacks=[callback], logger=False,
            enable_progress_bar=False, default_root_dir=me.folder / f"{name}-{batch}-{me.rank}",
        )  # fmt: skip
        fitter.fit(module, DataLoader(DATA, batch, shuffle=True))
        with torch.no_grad():
            loss = nn.functional.cross_entropy(module.net.eval()(X[:288]), Y[:288]).item()
        file = torch.load(fitter.checkpoint_callback.best_model_path, weights_only=False)
        found[name] = saved(module), loss, [t.tolist() for t in file["state_dict"].values()]
    return found


def resumes_from_one_machine(me):
    """Takes a fixed number of steps, from a checkpoint that it has saved without thinwire."""

    def trainer_of(steps):
        args = transformers.TrainingArguments(
            str(me.folder / str(me.rank)), use_cpu=True, max_steps=steps, report_to=[]
        )
        return transformers.Trainer(Model(), args, train_dataset=DATA)

    trainer_of(4).train()
    save_jobs.begin(me, "join", H=None)
    prefix.in_transformers(transformers.trainer)
    trainer_of(18).train(resume_from_checkpoint=True)
