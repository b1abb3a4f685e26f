"""Builds a training script from parts. It runs alone, or on a machine under `--join`."""

from __future__ import annotations

import random
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial

import numpy as np
import torch
from torch import nn
from torch.utils.data import (
    DataLoader,
    DistributedSampler,
    IterableDataset,
    get_worker_info,
    random_split,
)

from tests.script.join_jobs import X, Y, enter
from tests.script.save_jobs import read
from tests.script.step_scripts import drawn_step

EPOCHS, HELD_OUT = 3, 21
TRAINING = ("shuffled", "in order", "sampler", "buckets", "stream", "shuffled stream")
EVALUATION = ("in order", "shuffled", "stream", "the training loader")
OF_DATA = "--own-data|machines-differ|scores the same model|different-saves"
"""Matches each warning about the machines' data, or about what they save."""


@dataclass(frozen=True)
class Parts:
    """What a script is made of.

    Args:
        batches: the batch size of each machine.
        pairs: whether it draws a second batch from another loader, as for mixup.
        outer_no_grad: whether `no_grad` surrounds an evaluation's loop, or only its forward pass.
        stops_at: the epoch and the batch before which it is stopped, to resume; None for never.
        saves: the way in which it reads its model after each epoch.
        draws_steps: whether its steps have closures, mode switches and failed attempts.
    """

    training: str
    evaluation: str
    size: int
    batches: tuple[int, ...]
    workers: int
    persistent: bool
    pairs: bool
    evaluates_first: bool
    outer_no_grad: bool
    folds: int
    stops_at: tuple[int, int] | None
    saves: str
    draws_steps: bool


class Stream(IterableDataset):
    def __init__(self, rows, shuffles):
        self.rows, self.shuffles = list(rows), shuffles

    def __iter__(self):
        rows = self.rows if (worker := get_worker_info()) is None else self.rows[worker.id :: 2]
        return iter(random.sample(rows, len(rows)) if self.shuffles else rows)


class Buckets:
    """Draws from the global generator for each batch."""

    def __init__(self, size, batch):
        self.size, self.batch = size, batch

    def __len__(self):
        return len(range(0, self.size, self.batch))

    def __iter__(self):
        left = [range(self.size)[n : n + self.batch] for n in range(0, self.size, self.batch)]
        while left:
            yield list(left.pop(np.random.randint(len(left))))


def loader_of(kind, rows, batch, workers=0, persistent=False):
    options = {"num_workers": workers, "persistent_workers": persistent and workers > 0}
    options |= {"multiprocessing_context": "fork"} if workers else {}
    if kind == "buckets":
        return DataLoader(rows, batch_sampler=Buckets(len(rows), batch), **options)
    if kind == "sampler":
        return DataLoader(rows, batch, sampler=DistributedSampler(rows, 1, 0), **options)
    if "stream" in kind:
        return DataLoader(Stream(rows, "shuffled" in kind), batch, **options)
    return DataLoader(rows, batch, kind == "shuffled", **options)


def length(loader):
    return None if isinstance(loader.dataset, Stream) else len(loader)


def draws():
    return torch.rand(()).item(), np.random.random(), random.random()


def loss_of(model, rows):
    return nn.functional.cross_entropy(model(X[rows]), Y[rows])


def evaluate(model, loader, outer_no_grad):
    model.eval()
    with torch.no_grad() if outer_no_grad else nullcontext():
        told, rows, noise = length(loader), [], []
        for batch in loader:
            with torch.no_grad():
                model(X[batch])
            rows.append(batch.tolist())
            noise.append(draws())
    return {"told": told, "rows": rows, "noise": noise}


def script(me, parts, joins):
    """Returns what each fold has drawn, trained on and scored."""
    if joins:
        enter(me, (1,) * len(parts.batches), H=2)
    for seed in (torch.manual_seed, np.random.seed, random.seed):
        seed(3)
    return [fold(me, parts) for _ in range(parts.folds)]


def fold(me, parts):
    batch, file = parts.batches[me.rank], me.folder / f"{me.rank}.pt"
    rows, held_out = random_split(range(parts.size + HELD_OUT), [parts.size, HELD_OUT])
    model = nn.Sequential(nn.Linear(32, 5), nn.Dropout(0.1))
    found = {"rows": sorted(rows), "start": (model[0].weight.tolist(), draws()), "scores": []}
    train = loader_of(parts.training, rows, batch, parts.workers, parts.persistent)
    second = loader_of("shuffled", rows, batch) if parts.pairs else None
    valid = train
    if parts.evaluation != "the training loader":
        valid = loader_of(parts.evaluation, held_out, 4)
    optimizer, first, done = torch.optim.SGD(model.parameters(), 0.05), 0, 0
    found["epochs"] = [{"rows": [], "pairs": [], "noise": []} for _ in range(EPOCHS)]
    kept = model.state_dict()
    if file.exists():
        weights, moments, generator, first, done, found = torch.load(file, weights_only=False)
        model.load_state_dict(weights)
        optimizer.load_state_dict(moments)
        if not (done and "stream" in parts.training):  # There it would ask for a new order.
            torch.set_rng_state(generator)
    elif parts.evaluates_first:
        found["scores"].append(evaluate(model, valid, outer_no_grad=True))
    for epoch in range(first, EPOCHS):
        model.train()
        getattr(train.sampler, "set_epoch", int)(epoch)
        seen, others = found["epochs"][epoch], iter(second or ())
        seen["told"] = length(train)
        for number, own in enumerate(train):
            pair = next(others, own)
            if epoch == first and number < done:
                continue
            if parts.stops_at and not file.exists() and (epoch, number) >= parts.stops_at:
                state = model.state_dict(), optimizer.state_dict(), torch.get_rng_state()
                return torch.save((*state, epoch, number, found), file)
            noise = draws()
            if parts.draws_steps:
                way = random.Random(f"{parts.size} {epoch} {number} {me.rank}")
                drawn_step(way, model, optimizer, partial(loss_of, model, own))
            else:
                optimizer.zero_grad()
                loss_of(model, own).backward()
                optimizer.step()
            for name, value in (("rows", own.tolist()), ("pairs", pair.tolist()), ("noise", noise)):
                seen[name].append(value)
        seen["saved"] = read(parts.saves, model, kept)
        found["scores"].append(evaluate(model, valid, parts.outer_no_grad))
    return found
