"""Scripts on machines of unequal speed. Each is told what its steps take, so none sleeps."""

from __future__ import annotations

import math
import os
from itertools import count

import torch
import torch.distributed as dist
from torch import nn
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.data import DataLoader, DistributedSampler

from tests.helpers.optimizers import KINDS, classifier, noise
from tests.script.join_jobs import BATCH, ROWS, Stream, X, Y, enter, saved, step, wrapped
from thinwire.local_steps.runtime.pacer import Pacer
from thinwire.script.join_mode.process import probe
from thinwire.script.libraries.torch import follower

STEPS = 160


def begin(me, seconds, sizes=None, typed=False, wire=1e-4, H=None, cards=None, **options):
    """Makes this process a machine whose steps, and rounds, seem to take so many seconds."""
    sizes = sizes or (1,) * len(seconds)
    machine = [m for m, size in enumerate(sizes) for _ in range(size)][me.rank]
    ended, Pacer.step_seconds = Pacer.round_ended, seconds[machine]
    Pacer.quick_step_seconds = seconds[machine]
    Pacer.round_ended = lambda self, round, *_: ended(self, round, 1e-4, wire)
    if cards:
        probe.hardware, probe.measured = lambda: "", lambda: (f"card {machine}", cards[machine])
    os.environ["XDG_CACHE_HOME"] = str(me.folder.parent / f"cache-{machine}")
    speed = 1 / seconds[machine] if typed else None
    enter(me, sizes, H, speed=speed, command="of this test", **options)
    return machine


def found(model, **more):
    """Returns what a script saves after its loop, and what its rounds were."""
    own = {"end": saved(model), "ratios": [p.steps for p in follower().world._data.plans]}
    rounds = follower().rounds[0]
    stages = rounds.worker.settings.stages
    own |= {"stage": stages and stages.chosen[-1], "corrects": rounds.worker.drift.has_begun}
    follower().end(60.0)
    return own | more


def epochs(me, data="shuffled", asks=False, accumulates=1, count=3, skips=None, **given):
    """Counts epochs. If it `asks` for the loader's length, its schedule comes from that."""
    begin(me, **given)
    model, sampler = wrapped("ddp"), None
    if dist.is_initialized():
        sampler = DistributedSampler(range(ROWS))
    more = {"num_workers": 2, "multiprocessing_context": "fork"} if data == "workers" else {}
    rows = Stream() if data == "stream" else range(ROWS)
    shuffles = data != "stream" and sampler is None
    loader = DataLoader(rows, BATCH, shuffles, sampler, **more)
    if any(size > 1 for size in given.get("sizes", ())) and sampler is None:
        loader = DataLoader(rows, BATCH, sampler=DistributedSampler(rows, 1, 0))
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    length = len(loader) if asks else None
    total = count * length // accumulates if asks else math.inf
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda n: 1 - n / total)
    seen, means, models = [], [], []
    for epoch in range(count):
        seen.append([])
        for number, rows in enumerate(loader, 1):
            seen[-1] += rows.tolist()
            if asks and number > length - length % accumulates:
                continue  # No step follows, and a pass would change this machine's statistics.
            nn.functional.cross_entropy(model(X[rows]), Y[rows]).backward()
            if number % accumulates == 0:
                if (me.rank, epoch, number) != skips:
                    optimizer.step()
                schedule.step()
                optimizer.zero_grad()
        means.append(None if data == "stream" else number / len(loader))
        models.append(saved(model))
    return found(model, seen=seen, length=length, means=means, models=models)


def accelerated(me, **given):
    """Accelerate adds up five batches, and steps at the end of each epoch, too."""
    import accelerate

    from thinwire.script import prefix

    begin(me, **given)
    prefix.in_accelerate(accelerate.accelerator)
    accelerator = accelerate.Accelerator(cpu=True, gradient_accumulation_steps=5)
    model, loader = wrapped("ddp"), DataLoader(range(ROWS), BATCH, shuffle=True)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
    seen = []
    for _ in range(8):
        seen.append([])
        for rows in loader:
            seen[-1] += rows.tolist()
            with accelerator.accumulate(model):
                accelerator.backward(nn.functional.cross_entropy(model(X[rows]), Y[rows]))
                optimizer.step()
                optimizer.zero_grad()
    return found(model, seen=seen, position=follower().rounds[0].position)


def steps(me, data="drawn", **given):
    """Counts steps, with a warm-up and a decay; notes the rate that each step has had."""
    begin(me, **given)
    model, rates, seen = wrapped("ddp"), [], []
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda n: min(n / 16, 1 - n / STEPS))
    batches = (torch.randint(ROWS, (BATCH,)) for _ in count())
    if data == "loader":
        loader = DataLoader(range(ROWS), BATCH, shuffle=True)
        batches = (rows for _ in count() for rows in loader)

    @optimizer.register_step_post_hook
    def _(*_):
        rounds = follower().rounds[0]
        if not rounds.state_keeper.run_has_ended:
            rates.append((rounds.position, optimizer.param_groups[0]["lr"]))
            seen.extend(rows.tolist())

    for _ in range(STEPS):
        step(model, optimizer, rows := next(batches))
        schedule.step()
    return found(model, rates=rates, seen=seen)


def own_classes(me, **given):
    """Each machine has classes of its own; returns the loss on all."""
    machine, model = begin(me, own_data=True, **given), classifier()
    optimizer = KINDS["AdamW"](model.parameters())

    def loss_on(seed, labels):
        x = noise(seed, len(labels), 32) + 0.6 * noise(3, 10, 32)[labels]
        return nn.functional.cross_entropy(model(x), labels)

    for number in range(2 * STEPS):
        optimizer.zero_grad()
        loss_on(100 + 2 * number + machine, torch.arange(30) % 5 + 5 * machine).backward()
        optimizer.step()
    with torch.no_grad():
        model.eval()
        return found(model, loss=float(loss_on(7, torch.arange(2000) % 10)))


def trainer(me, name, most, **given):
    """A trainer that takes at `most` so many steps; with None two epochs, with "len" as many."""
    import lightning.pytorch as pl
    import transformers.trainer

    from tests.script.join_trainer_jobs import DATA, SEEN, Model
    from thinwire.script import prefix

    machine, model, rates = begin(me, **given), Model(), []
    folder = me.folder / f"out-{machine}"
    register_optimizer_step_post_hook(lambda own, *_: rates.append(own.param_groups[0]["lr"]))
    if name == "Trainer":
        prefix.in_transformers(transformers.trainer)
        args = transformers.TrainingArguments(
            str(folder), per_device_train_batch_size=2, gradient_accumulation_steps=2,
            num_train_epochs=2, max_steps=most or -1, use_cpu=True, report_to=[],
            disable_tqdm=True, save_strategy="no", learning_rate=0.01,
        )  # fmt: skip
        (own := transformers.Trainer(model, args, None, DATA)).train()
        last = own.state.global_step
    else:
        prefix.in_lightning(pl)
        loader = DataLoader(DATA, 4, shuffle=True)
        end = {"max_steps": 2 * len(loader) if most == "len" else most} if most else {}
        own = pl.Trainer(
            **(end or {"max_epochs": 2}), default_root_dir=folder, logger=False,
            enable_progress_bar=False, enable_checkpointing=False, limit_val_batches=0,
        )  # fmt: skip
        own.fit(model, loader)
        last = own.global_step
    return {"end": saved(model), "seen": SEEN, "last": last, "rate": rates[-1]}
