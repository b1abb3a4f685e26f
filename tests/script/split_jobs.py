"""Plain loops under `--batch split`. A worker beyond the last machine runs without thinwire."""

from __future__ import annotations

import json
import os
import time
from functools import partial

import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

from tests.script.join_jobs import X, Y, enter, saved
from thinwire.algorithm import presets
from thinwire.base.command import VARIABLE
from thinwire.script.libraries.torch import follower

SIZE = 117


def enter_split(me, sizes=(1, 1), is_exact=False, **options):
    """Returns whether this worker has joined. An exact run averages after each step."""
    if me.rank == sum(sizes):
        return False
    enter(me, sizes, **{"batch": "split", "H": 1 if is_exact else 4, **options})
    if is_exact:
        presets.SPARSE = presets.Identity()
        os.environ[VARIABLE] = json.dumps(
            json.loads(os.environ[VARIABLE]) | {"preset": "qsparse_local_sgd"}
        )
    return True


def made(*layers):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(32, 16), *layers, nn.Tanh(), nn.Linear(16, 5))
    return model, torch.optim.SGD(model.parameters(), 0.1)


def shuffled(batch, size=SIZE, **options):
    order = torch.Generator().manual_seed(1)
    return DataLoader(range(size), batch, shuffle=True, generator=order, **options)


class Rows(IterableDataset):
    def __iter__(self):
        return iter(range(SIZE))


def entropy(model, rows, **options):
    return nn.functional.cross_entropy(model(X[rows]), Y[rows], **options)


def epoch(model, optimizer, loader, loss=entropy, least=1):
    """Returns the rows of each batch. Without an optimizer it only looks as if it trained."""
    seen = []
    model.train()
    for rows in loader:
        if len(rows) < least:
            continue
        seen.append(rows.tolist())
        if optimizer is not None:
            optimizer.zero_grad()
            loss(model, rows).backward()
            optimizer.step()
    return seen


def plain(me, sizes, workers=0, speeds=None):
    speed = dict(enumerate(speeds or ())).get(me.rank)
    is_joined = enter_split(me, sizes, is_exact=True, speed=speed)
    model, optimizer = made()
    context = "fork" if workers else None
    loader = shuffled(15, num_workers=workers, multiprocessing_context=context)
    loader.in_order = not is_joined  # Machines must get their batches in order all the same.
    found = {"length": len(loader), "seen": [], "scored": []}
    for _ in range(2):
        found["seen"] += epoch(model, optimizer, loader)
        with torch.no_grad():
            found["scored"] += epoch(model, None, loader)
    if is_joined:
        found["ratio"] = follower().rounds[0].worker.step_ratio
        follower().end(60.0)
    return {**found, "end": saved(model)}


def unusual(me, kind):
    """Returns the sizes of the batches in a second epoch."""
    enter_split(me, batch="keep" if kind == "one flag" and me.rank else "split")
    model, optimizer = made(nn.BatchNorm1d(16) if kind == "BatchNorm" else nn.Identity())
    loss = partial(entropy, reduction="sum") if kind == "sum" else entropy
    batch = {"one sample": 1, "other sizes": 8 + 8 * me.rank}.get(kind, 8)
    loader = DataLoader(Rows(), 8, drop_last=True) if kind == "stream" else shuffled(batch, 48)
    for _ in range(2):
        seen = epoch(model, optimizer, loader, loss, least=8 if kind == "skips" else 1)
    follower().end(60.0)
    return list(map(len, seen))


def draws_its_batches(me):
    enter_split(me, batch="keep", H=None)
    model, optimizer = made()
    step, max_steps = 0, 60
    while step < max_steps:
        optimizer.zero_grad()
        entropy(model, torch.randint(SIZE, (8,))).backward()
        optimizer.step()
        step += 1
    follower().end(60.0)


def looks_like_training(me, speeds=(None, None)):
    enter_split(me, speed=speeds[me.rank])
    model, _ = made()
    return epoch(model, None, shuffled(8))


def paced(me, fixed, each, steps):
    """A step sleeps for `fixed` seconds, and on machine m for `each[m]` more for each sample."""
    from thinwire.local_steps.runtime import forecaster

    forecaster.MIN_SECONDS = 0.1
    enter_split(me, H=None)
    model, optimizer = made()
    times = []

    def loss(model, rows):
        times.append(time.monotonic())
        time.sleep(fixed + each[me.rank] * len(rows))
        return entropy(model, rows % len(X))

    seen = epoch(model, optimizer, shuffled(16, 16 * steps), loss)
    summary = follower().rounds[0].worker.summary
    follower().end(60.0)
    return {"seen": seen, "times": times, "last": summary and summary.speed_up, "end": saved(model)}
