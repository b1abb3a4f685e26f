"""Builds scripts from a loop and a way to save. They run in DDP mode or in join mode."""

from __future__ import annotations

import copy
import gc
import io
import json
import os
import pickle
from datetime import timedelta
from functools import partial
from itertools import chain, count, pairwise

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

from tests.script.join_jobs import X, Y, enter
from thinwire.base.command import VARIABLE
from thinwire.script import prefix
from thinwire.script.libraries.torch import follower

STEPS = 13
"""Those of an epoch. No multiple of H ends one."""
LATE = [[0, 8, 8, 0]]
SIZES = {"join": (1, 1), "join, two ranks": (2, 2), "ddp": (2,)}


def begin(me, mode, H=8):
    gc.freeze()
    if mode != "ddp":
        enter(me, SIZES[mode], H=H)
        return
    os.environ[VARIABLE] = json.dumps({"preset": None, "arguments": {"H": H}, "settings": {}})
    store = f"file://{me.folder}/store-{me.life}"
    dist.init_process_group("gloo", store, timedelta(seconds=120), 2, me.rank)
    prefix.in_torch(torch)


def end():
    """Does what the end of a process does."""
    follower().script_ends()
    follower().saves.log_last_line()


# Ways to save. Each takes the model, and a state from before the first step.


def through_a_file(value):
    torch.save(value, file := io.BytesIO())
    return torch.load(io.BytesIO(file.getvalue()), weights_only=False)


WAYS = {
    "state_dict": lambda model, _: model.state_dict().values(),
    "parameters": lambda model, _: model.parameters(),
    "attributes": lambda model, kept: map(model.get_parameter, kept),
    "deepcopy": lambda model, _: copy.deepcopy(model).state_dict().values(),
    "pickle": lambda model, _: pickle.loads(pickle.dumps(model)).parameters(),
    "whole module": lambda model, _: through_a_file(model).parameters(),
    "kept state": lambda _, kept: through_a_file(kept).values(),
}


def read(way, model, kept):
    return torch.cat([t.detach().flatten() for t in WAYS[way](model, kept)]).tolist()


class Net(nn.Module):
    """Only one chosen step gives its first parameter a gradient."""

    def __init__(self):
        super().__init__()
        self.late = nn.Parameter(torch.zeros(1))
        self.layers = nn.Sequential(nn.Linear(32, 8), nn.Tanh(), nn.Linear(8, 5))

    def forward(self, rows, is_chosen=False):
        loss = nn.functional.cross_entropy(self.layers(X[rows]), Y[rows])
        return loss + self.late.sum() * is_chosen


class Script:
    def __init__(self, me, mode, way="state_dict", chosen=2 * STEPS, **settings):
        torch.manual_seed(0)
        self.model = self.wrapped = Net()
        if dist.is_initialized():
            self.wrapped = nn.parallel.DistributedDataParallel(self.model)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), 0.01, **settings)
        self.read = partial(read, way, self.model, self.model.state_dict())
        self.rank = me.rank
        self.chosen = chosen
        self.shards = 1 if mode == "ddp" else 2
        self.steps = 0

    def loader(self, batches=STEPS):
        return DataLoader(range(4 * batches * self.shards), 4, shuffle=True)

    def backward(self):
        rows = torch.arange(4) + 4 * self.steps + 300 * self.rank
        self.wrapped(rows, self.steps + 1 == self.chosen).backward()

    def step(self):
        self.backward()
        self.optimizer.step()
        self.model.zero_grad()
        self.steps += 1

    def continues(self):
        return self.steps < self.chosen


# Loops. Each returns what it has read right after step 2 * STEPS.


def after_an_epoch(script, batches=None):
    loader = script.loader()
    found = []
    for _ in range(3):
        for _batch in batches() if batches else loader:
            script.step()
        found.append(script.read())
    return found[1]


class Stream(IterableDataset):
    def __init__(self, size):
        self.size = size

    def __iter__(self):
        return iter(range(self.size))


def after_a_stream(script):
    return after_an_epoch(script, DataLoader(Stream(STEPS * script.shards)).__iter__)


def after_a_loader_that_reads_ahead(script):
    loader = script.loader()
    return after_an_epoch(script, lambda: pairwise(chain(loader, [None])))


def after_an_epoch_with_batches_left_over(script):
    loader = script.loader(2 * STEPS + 1)
    found = []
    for _epoch in range(3):
        for number, _ in enumerate(loader):
            (script.step if number % 2 else script.backward)()
        found.append(script.read())
    return found[1]


def after_an_epoch_without_a_loader(script):
    found = []
    for _epoch in range(3):
        [script.step() for _ in range(STEPS)]
        found.append(script.read())
    return found[1]


def in_the_last_iteration(script):
    for number in range(2 * STEPS):
        script.step()
        found = script.read() if number == 2 * STEPS - 1 else None
    return found


def in_a_loop_that_asks_a_method(script):
    while script.continues():
        script.step()
        found = None if script.continues() else script.read()
    return found


def after_a_break(script):
    for _epoch in count():
        for _ in [None] * STEPS:
            script.step()
        if str(script.steps) == "26":
            break
    return script.read()


def on_one_rank_after_a_list(script):
    for _epoch in range(2):
        for _ in [None] * STEPS:
            script.step()
    if not dist.is_initialized():
        return script.read()
    found = [None if dist.get_rank() else script.read()]
    dist.broadcast_object_list(found)
    return found[0]


LOOPS = [
    after_an_epoch, after_a_stream, after_a_loader_that_reads_ahead,
    after_an_epoch_with_batches_left_over, after_an_epoch_without_a_loader, in_the_last_iteration,
    in_a_loop_that_asks_a_method, after_a_break, on_one_rank_after_a_list,
]  # fmt: skip


def scripts(me, mode, H, cases):
    def run(case):
        loop, way = case
        found = loop(Script(me, mode, way))
        follower().end(60.0)
        return found

    begin(me, mode, H)
    return [run(case) for case in cases]


def short_epochs(me, mode):
    begin(me, mode)
    script = Script(me, mode)
    loader = script.loader(3)
    kept = script.model.state_dict()
    found = []
    for epoch in range(15):
        for _ in loader:
            script.step()
        found.append(read(list(WAYS)[epoch % len(WAYS)], script.model, kept))
    return found, follower().rounds[0].round


def unequal_loaders(me):
    begin(me, "ddp")
    script = Script(me, "ddp")
    batches = chain.from_iterable([script.loader(STEPS + 5 * me.rank)] * 9)
    for _ in range(43):
        next(batches)
        script.step()
    return script.read(), follower().rounds[0].round


def files(me, mode, kind):
    begin(me, mode)
    script = Script(me, mode, weight_decay=0.1 * me.rank * (kind == "settings"))
    loader = script.loader()
    average = copy.deepcopy(script.model).requires_grad_(False)
    for epoch in range(3):
        for _ in loader:
            script.step()
            for mean, p in zip(average.parameters(), script.model.parameters(), strict=True):
                mean.lerp_(p.detach(), 0.1)
        if epoch <= (me.rank if kind == "best" else 1):
            best = copy.deepcopy(script.model.state_dict())
    state = {
        "model": best,
        "adam": script.optimizer.state_dict(),
        "loss": torch.tensor(me.rank / 2),
    }
    if kind == "average":
        state["average"] = average.state_dict()
    torch.save(state, me.folder / f"best-{me.rank}.pt")
    if mode != "ddp":
        follower().saves.post()  # Without a launcher, no machine waits for another.
    me.meet("saved")
    end()


def steps_in_backward(me, mode):
    """Returns the models and the rounds of one optimizer, and of one for each parameter."""

    def step(p):
        optimizers[p].step()
        optimizers[p].zero_grad()

    begin(me, mode)
    found = []
    for in_backward in (False, True):
        script = Script(me, mode)
        if in_backward:
            optimizers = {p: torch.optim.AdamW([p], 0.01) for p in script.model.parameters()}
            for p in optimizers:
                p.register_post_accumulate_grad_hook(step)
        for number in range(2 * STEPS):
            script.steps = number
            (script.backward if in_backward else script.step)()
            if in_backward and number == STEPS:
                weights = through_a_file(script.model.state_dict())
                states = through_a_file([each.state_dict() for each in optimizers.values()])
                assert ["thinwire" in state for state in states] == [True] + [False] * 4
                script.model.load_state_dict(weights)
                for optimizer, state in zip(optimizers.values(), states, strict=True):
                    optimizer.load_state_dict(state)
        found.append((script.read(), [rounds.round for rounds in follower().rounds]))
        follower().end(60.0)
    return found


class CountsItself(DataLoader):
    def __len__(self):
        return self.dataset.size


class PassesOn(CountsItself):
    def __iter__(self):
        yield from super().__iter__()


class Twice(DataLoader):
    def __len__(self):
        return 2 * super().__len__()

    def __iter__(self):
        for batch in super().__iter__():
            yield from (batch, batch)


class Miscounts(CountsItself):
    def __len__(self):
        return super().__len__() + 6


def lengths(me, kind):
    begin(me, "join")
    script = Script(me, "join")
    loader = kind(range(24) if kind is Twice else Stream(24))
    told = len(loader)
    for _ in loader:
        script.step()
    return told, script.steps
