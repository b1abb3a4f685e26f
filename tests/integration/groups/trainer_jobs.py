"""One task under three trainers. None of the programs asks in which way it trains."""

from __future__ import annotations

import gc
import logging
import os
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import torch
import transformers
from accelerate import Accelerator
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins.environments import TorchElasticEnvironment
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader, IterableDataset
from transformers import Trainer, TrainerCallback, TrainingArguments

import thinwire as tw
from tests.integration.groups import settings_jobs
from tests.integration.groups.auto_jobs import dictate_times, schedule_of
from tests.integration.groups.key_jobs import with_key
from tests.integration.groups.loop_jobs import values
from tests.integration.groups.ways import Me, net
from thinwire.huggingface import ThinwireCallback
from thinwire.lightning import ThinwireStrategy
from thinwire.script import prefix

ROWS, BATCH, LR = 512, 8, 0.1
X = torch.randn(ROWS, 16, generator=torch.Generator().manual_seed(3))
SAVES_AT = 5
"""A step between two rounds."""


class Stopped(Exception):
    """Ends a training as a crash would."""


class Rows(IterableDataset):
    def __iter__(self) -> Any:
        return ({"row": row} for row in range(ROWS))


@dataclass
class Plan:
    """What a program asks of its trainer.

    Args:
        steps: of the whole run; the rate falls linearly to 0 in them.
        data: "shuffled", "sequential" or "streamed".
        saves: whether it writes a checkpoint after step `SAVES_AT`.
        stops: whether it then crashes.
        resumes: whether it starts from that checkpoint.
        best: whether it ends with the best checkpoint, which is that one.
        times: how often it trains.
        epoch: if given, Lightning ends and schedules by epochs of so many steps.
        pauses: rank 0 waits before this step of its own, until rank 1 has ended.
        folder: for checkpoints, if not the worker's own.
        wait: if workers are not all there, the seconds that a bucket waits for them.
    """

    steps: int = 41
    data: str = "shuffled"
    saves: bool = False
    stops: bool = False
    resumes: bool = False
    best: bool = False
    times: int = 1
    epoch: int | None = None
    pauses: int | None = None
    folder: str = ""
    wait: float | None = None
    settings: dict[str, Any] = field(default_factory=dict)

    def rate(self, step: int) -> float:
        return max(0.0, 1 - step / self.steps)


class Task(pl.LightningModule):
    """The model of all three trainers; it notes what each step sees."""

    def __init__(self, me: Me, plan: Plan) -> None:
        super().__init__()
        # The tensors have the names that the hub knows.
        for name, layer in net().named_children():
            self.add_module(name, layer)
        self.me, self.plan, self.rounds = me, plan, None
        self.seen: dict[str, Any] = {"rows": [], "rates": [], "draws": [], "agreed": {}}

    def forward(self, row: Tensor, labels: Any = None) -> dict[str, Tensor]:
        x = X[row]
        loss = (nn.Sequential(*self.children())(x) - x[:, :2]).square().mean()
        if not torch.is_grad_enabled():
            # The first evaluation is the best.
            return {"loss": loss * 0 + len(self.seen["rows"])}
        if not self.seen["rows"] and (self.plan.wait is None or self.plan.pauses is not None):
            self.me.meet("joined")
        if self.me.way == "hub" and self.plan.wait is None:
            # Else the slower worker would skip steps, and which ones would be up to the machine.
            self.me.meet(f"step-{len(self.seen['rows'])}-of")
        if len(self.seen["rows"]) == self.plan.pauses and self.me.rank == 0:
            self.me.meet("ended", 2)
        self.seen["rows"].append(row.tolist())
        self.seen["draws"].append(torch.rand(()).item())
        return {"loss": loss}

    def optimizer(self) -> tuple[Any, Any]:
        inner = torch.optim.SGD(self.parameters(), lr=LR, momentum=0.5)
        schedule = LambdaLR(inner, self.plan.rate)
        inner.register_step_post_hook(
            lambda *_: self.seen["rates"].append(inner.param_groups[0]["lr"])
        )
        return inner, schedule

    def note(self, rounds: tw.LocalSGD, step: int) -> None:
        """Is called when training begins, and after each step."""
        self.rounds = rounds
        kept = {"round": rounds.round, "residual": rounds.residual.tolist(), "step": step}
        self.seen.setdefault("began", kept)
        if step == SAVES_AT - 1:
            self.seen["at round"] = values(self.parameters())
        if step == SAVES_AT:
            # The anchor of a rank in a machine has only some rows.
            agreed = self.seen.get("at round") if self.me.each > 1 else rounds.anchor.tolist()
            self.seen |= {"at save": kept, "agreed": agreed}
            self.seen["own"] = values(self.parameters())

    def stop_if_saved(self, step: int) -> None:
        if self.plan.stops and step == SAVES_AT:
            self.me.meet("saved", self.plan.wait and 1)
            raise Stopped

    def training_step(self, batch: Any, _: int) -> Tensor:
        return self(**batch)["loss"]

    def validation_step(self, batch: Any, _: int) -> None:
        self.log("loss", self(**batch)["loss"], batch_size=1)

    def configure_optimizers(self) -> Any:
        inner, schedule = self.optimizer()
        return [inner], [
            {"scheduler": schedule, "interval": "epoch" if self.plan.epoch else "step"}
        ]


def dataset(plan: Plan) -> Any:
    return Rows() if plan.data == "streamed" else [{"row": row} for row in range(ROWS)]


def loader(plan: Plan) -> DataLoader:
    return DataLoader(dataset(plan), BATCH, shuffle=plan.data == "shuffled")


def huggingface(task: Task, plan: Plan, folder: Path, settings: dict[str, Any]) -> Any:
    rounds = ThinwireCallback(**settings)

    class Look(TrainerCallback):
        def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            task.note(rounds.rounds, state.global_step)
            task.stop_if_saved(state.global_step)

    every = "steps" if plan.saves else "no"
    args = TrainingArguments(
        str(folder), max_steps=plan.steps, per_device_train_batch_size=BATCH, use_cpu=True,
        report_to=[], disable_tqdm=True, max_grad_norm=0, save_strategy=every, save_steps=SAVES_AT,
        eval_strategy=every if plan.best else "no", eval_steps=SAVES_AT,
        load_best_model_at_end=plan.best, remove_unused_columns=False,
        train_sampling_strategy="sequential" if plan.data == "sequential" else "random",
    )  # fmt: skip

    class Scheduled(Trainer):
        def create_scheduler(self, num_training_steps: int, optimizer: Any = None) -> Any:
            self.optimizer.param_groups[0]["lr"] = LR
            self.lr_scheduler = LambdaLR(self.optimizer.optimizer, plan.rate)

    trainer = Scheduled(
        task, args, train_dataset=dataset(plan), eval_dataset=[{"row": 0, "labels": 0}] * 2,
        optimizers=(task.optimizer()[0], None), callbacks=[rounds, Look()],
    )  # fmt: skip
    checkpoint = folder / f"checkpoint-{SAVES_AT}"
    for _ in range(plan.times):
        trainer.train(str(checkpoint) if plan.resumes else None)
    task.rounds = rounds.rounds
    return plan.saves and load_file(checkpoint / "model.safetensors")


def lightning(task: Task, plan: Plan, folder: Path, settings: dict[str, Any]) -> Any:
    file = folder / f"{SAVES_AT}.ckpt"
    end = {"max_steps": plan.steps}
    if plan.epoch:
        end = {"max_epochs": plan.steps // plan.epoch, "limit_train_batches": plan.epoch}
    each = {"every_n_train_steps": SAVES_AT, "save_top_k": -1}

    class Look(pl.Callback):
        def on_train_batch_start(self, trainer: Any, *_: Any) -> None:
            task.note(trainer.strategy.rounds[0], trainer.global_step)
            task.stop_if_saved(trainer.global_step)

    for _ in range(plan.times):
        keep = ModelCheckpoint(
            folder, "{step}", auto_insert_metric_name=False, enable_version_counter=False,
            **{"monitor": "loss"} if plan.best else each,
        )  # fmt: skip
        together = torch.distributed.is_initialized()
        ranks = {"devices": task.me.N if together else 1}
        if task.me.each > 1:
            ranks = {"devices": task.me.each, "num_nodes": task.me.N}
        trainer = pl.Trainer(
            accelerator="cpu", **end, **ranks,
            strategy=ThinwireStrategy(**settings), logger=False, enable_progress_bar=False,
            enable_model_summary=False, enable_checkpointing=plan.saves, num_sanity_val_steps=0,
            callbacks=[Look(), *[keep] * plan.saves], limit_val_batches=int(plan.best),
            val_check_interval=SAVES_AT if plan.best else None,
            plugins=[TorchElasticEnvironment()] * together,
        )  # fmt: skip
        test = DataLoader([{"row": 0}] * 2)
        trainer.fit(task, loader(plan), test, ckpt_path=file if plan.resumes else None)
    if plan.best:
        trainer.validate(task, test, ckpt_path="best", verbose=False)
    assert torch.distributed.is_initialized() == together, "a worker alone opens no port"
    task.rounds = trainer.strategy.rounds[0]
    return plan.saves and torch.load(file)["state_dict"]


def accelerate(task: Task, plan: Plan, folder: Path, settings: dict[str, Any]) -> Any:
    accelerator = Accelerator(cpu=True)
    inner, schedule = task.optimizer()
    # Accelerate steps a scheduler once for each process.
    schedule.lr_lambdas = [lambda count: plan.rate(count // accelerator.num_processes)]
    model, optimizer, data, schedule = accelerator.prepare(task, inner, loader(plan), schedule)
    rounds = task.rounds = tw.attach(model, optimizer, **settings)
    if plan.resumes:
        accelerator.load_state(str(folder))
    while rounds.position < plan.steps:
        for batch in data:
            task.note(rounds, rounds.position)
            if plan.saves and not plan.resumes and rounds.position == SAVES_AT:
                accelerator.save_state(str(folder))
            task.stop_if_saved(rounds.position)
            accelerator.backward(model(**batch)["loss"])
            optimizer.step()
            schedule.step()
            optimizer.zero_grad()
            if rounds.position >= plan.steps:
                break
    accelerator.wait_for_everyone()
    saved = plan.saves and load_file(folder / "model.safetensors")
    if plan.best:
        task.load_state_dict(saved)
    rounds.finish()
    rounds.leave()
    return saved


TRAINERS = {"Trainer": huggingface, "Lightning": lightning, "Accelerate": accelerate}


def launched(me: Me, wait: float | None = None) -> Any:
    """Returns `group=`; a rank of a process group first gets what torchrun would give it."""
    transformers.logging.set_verbosity_error()
    logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
    if me.way == "process group":
        ranks = {"RANK": me.rank, "LOCAL_RANK": me.rank, "WORLD_SIZE": me.N, "GROUP_RANK": 0}
        ranks |= {"LOCAL_WORLD_SIZE": me.N, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": 0}
        if me.each > 1:
            ranks |= {"RANK": me.process, "LOCAL_RANK": me.local, "WORLD_SIZE": me.N * me.each}
            ranks |= {"GROUP_RANK": me.rank, "LOCAL_WORLD_SIZE": me.each}
        os.environ |= {"OMP_NUM_THREADS": "1", **{name: str(n) for name, n in ranks.items()}}
    return me.group(wait or 20)


def trains(me: Me, trainer: str, **asked: Any) -> dict[str, Any]:
    plan = Plan(**asked)
    group = launched(me, plan.wait)
    dictate_times(me)
    task = Task(me, plan)
    folder = me.folder / (plan.folder or ("out" if group is None else f"out-{me.rank}"))
    settings = {**me.method(), **plan.settings, "group": group}
    try:
        saved = TRAINERS[trainer](task, plan, folder, settings)
    except Stopped:
        return task.seen
    if plan.pauses is not None and me.rank:
        me.meet("ended", 1)
    saved = saved and values(saved[name] for name, _ in task.named_parameters())
    end = {"end": values(task.parameters()), "round": task.rounds.round}
    return {**task.seen, **end, "saved": saved, "H": schedule_of(task.rounds)}


def trains_with_key(me: Me, key: str, **asked: Any) -> int:
    return with_key(me, trains, [key] * me.N, **asked)


def decides(me: Me, **given: Any) -> list[Any]:
    launched(me)
    prefix.in_transformers(transformers)
    prefix.in_lightning(pl)
    return settings_jobs.decides(me, step=one_step, **given)


def one_step(me: Me, way_in: str, own: dict[str, Any]) -> None:
    task, folder = Task(me, plan := Plan(steps=1)), me.folder / "out"
    if way_in in TRAINERS:
        task.note = lambda *_: None  # Not every method has a residual.
        TRAINERS[way_in](task, plan, folder, own)
    elif way_in == "prefix, Trainer":
        args = TrainingArguments(
            str(folder), max_steps=1, use_cpu=True, report_to=[], save_strategy="no"
        )
        Trainer(task, args, train_dataset=dataset(plan)).train()
    else:
        pl.Trainer(
            accelerator="cpu", devices=me.N, strategy="ddp", max_steps=1, barebones=True,
            plugins=[TorchElasticEnvironment()], limit_val_batches=0,
        ).fit(task, loader(plan))  # fmt: skip


def is_given_localsgd(me: Me, callback: bool) -> dict[str, Any]:
    plan, group = Plan(), launched(me)
    task = Task(me, plan)
    optimizer = tw.LocalSGD(task, task.optimizer()[0], group=group, **me.method())
    args = TrainingArguments(
        str(me.folder / f"out-{me.rank}"), max_steps=plan.steps, use_cpu=True, report_to=[],
        disable_tqdm=True, save_strategy="no", max_grad_norm=0, seed=me.rank,
    )  # fmt: skip
    Trainer(
        task, args, train_dataset=dataset(plan), optimizers=(optimizer, None),
        callbacks=[ThinwireCallback()] * callback,
    ).train()  # fmt: skip
    optimizer.finish()
    optimizer.leave()
    return {"end": values(task.parameters()), "round": optimizer.round}


# Else each worker's first search or collection of objects would copy all pages of this process.
gc.freeze()
