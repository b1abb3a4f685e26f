"""Scripts under `--join` in which the ranks of a machine do different things."""

from __future__ import annotations

from contextlib import nullcontext, suppress

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.join import Join
from torch.nn.parallel import DistributedDataParallel as DDP

from tests.script.join_jobs import BATCH, X, Y, enter, net, saved, step, wrapped
from thinwire.script.libraries.torch import follower


def rows_of(me, number):
    return torch.arange(BATCH) + BATCH * (4 * number + me.rank)


def loss_of(me, model, number):
    return nn.functional.cross_entropy(model(X[rows := rows_of(me, number)]), Y[rows])


def ended(model):
    own = torch.cat([p.detach().flatten() for p in model.parameters()]).tolist()
    taken = [rounds.script_steps for rounds in follower().rounds]
    last = saved(model)
    follower().end(60.0)
    return {"end": saved(model), "last": last, "own": own, "taken": taken}


def uneven(me, H, joins):
    """Each rank runs out in one epoch. Without `joins` it takes the same steps with zero loss."""
    machine, rank = enter(me, (2, 1), H=H, own_data=True)
    (module := net())[1] = nn.Identity()
    model = module if machine else torch.compile(DDP(module), backend="eager")
    block = Join([model]) if joins and not machine else nullcontext()
    both = [torch.optim.AdamW(module[n].parameters(), weight_decay=1.0) for n in (0, 3)]
    for epoch in range(3):
        # Its end does not show, or the run without a block would have closing rounds.
        numbers = iter(range(11 * epoch, 11 * epoch + 11))
        with block:
            for number in numbers:
                idle = not machine and rank == epoch and number % 11 > 1
                if idle and joins:
                    break
                model.zero_grad()
                with getattr(model, "no_sync", nullcontext)():
                    (loss_of(me, model, number) * (not idle)).backward()
                (loss_of(me, model, number + 1) * (not idle)).backward()
                for optimizer in both if machine or number != 5 else ():
                    optimizer.param_groups[0]["lr"] = 0.1 / (5 + number)
                    optimizer.step()
    return ended(module)


def in_blocks(me, how):
    """A machine's first rank has fewer inputs in one block, its second in the next."""
    from torch.distributed.optim import ZeroRedundancyOptimizer

    machine, _ = enter(me, (2, 2), own_data=True)
    model = DDP(module := net(), find_unused_parameters=True)
    optimizer, joinables = torch.optim.AdamW(model.parameters(), 0.01), [model]
    if how == "sharded optimizer":
        joinables += [optimizer := ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW)]
    for steps in (range(14 if me.rank else 5), range(14, 26 - 3 * (me.rank == 1))):
        with Join(joinables):
            for number in steps:
                module[0].requires_grad_(how != "new phase" or number >= (14, 6)[machine])
                optimizer.zero_grad()
                loss_of(me, model, number).backward()
                if (how, me.rank, number) != ("lone skip", 1, 3):
                    optimizer.step()
    return ended(model)


def after_a_block(me):
    """Returns the gradient of a pass after a block, which is 1 if it is the ranks' mean."""
    enter(me, (2,))
    optimizer = torch.optim.SGD((model := DDP(nn.Linear(1, 1))).parameters(), 0.1)

    def train(steps):
        for _ in range(steps):
            optimizer.zero_grad()
            model(torch.ones(1, 1)).sum().backward()
            optimizer.step()

    with suppress(RuntimeError), model.join(throw_on_early_termination=True):
        train(2 + 8 * me.rank)
    with model.join(divide_by_initial_world_size=False):
        train(1 + 4 * me.rank)
    train(1)
    return float(model.module.bias.grad), follower().rounds[0].script_steps


def cannot_follow(me, wrappers, batches):
    enter(me, (2,))
    model = nn.Sequential(*(DDP(nn.Linear(32, 32)) for _ in range(wrappers)))
    with Join(list(model)):
        optimizer = torch.optim.AdamW(model.parameters())
        for number in range(batches + 8 * me.rank):
            step(model, optimizer, rows_of(me, number))


def scores_alone(me, looks):
    """One rank calls the wrapper of a model with BatchNorm, with and without gradients."""
    enter(me, (2, 1), own_data=True)
    optimizer, same = torch.optim.AdamW((model := wrapped("ddp")).parameters(), 0.01), []
    for number in range(14):
        step(model, optimizer, rows_of(me, number))
        if looks and me.rank == 0 and number in (0, 3, 5, 10):
            (plain := net()).load_state_dict(model.module.state_dict())
            with torch.set_grad_enabled(number % 2 == 1):
                same.append(torch.equal(model.eval()(X), plain.eval()(X)))
    return ended(model) | {"same": same[1:]}


class Centred(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("mean", torch.zeros(()))

    def forward(self, x):
        if self.training:
            self.mean.lerp_(x.detach().mean(), 0.5)
        return x - self.mean


def all_score(me, centred):
    """Epochs end amid an accumulation, and each step moves a scheduler. Returns their scores."""
    enter(me, (2,))
    model, scores = DDP(nn.Sequential(net(), Centred()) if centred else net()), []
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    for batches, joins in ((6, False), (3, False), (6, True), (4 + 5 * me.rank, True), (18, True)):
        model.train().zero_grad()
        with model.join(enable=joins):
            for number in range(batches):
                loss_of(me, model, number).backward()
                if number % 2:
                    optimizer.step()
                    schedule.step()
                    optimizer.zero_grad()
        with torch.no_grad():
            scored = model.module if joins else model
            scores.append(float(scored.eval()(X).sum()))
    return scores, follower().rounds[0].script_steps


def drifts(me):
    enter(me, (2, 1), own_data=True)
    optimizer = torch.optim.AdamW((model := wrapped("ddp")).parameters(), 0.01)
    for number in range(9):
        step(getattr(model, "module", model), optimizer, rows_of(me, number))
    return ended(model)


def shards_skip(me):
    """The sharded machine skips three steps, each of two passes."""
    enter(me, (2, 1), own_data=True)
    optimizer = torch.optim.AdamW((model := wrapped("fsdp2")).parameters(), 0.01)
    for number in range(18):
        optimizer.zero_grad()
        for half in range(2):
            loss_of(me, model, 2 * number + half).backward()
        if not (dist.is_initialized() and number in (3, 9, 10)):
            optimizer.step()
    return {"end": saved(model), "taken": follower().rounds[0].script_steps}


def resumes(me, place, files, steps):
    """Loads this machine's file, if it has one, and saves one that is named after the place."""
    enter(me, (1, 1), own_data=True, where=str(me.folder / place), seed=ord(place))
    optimizer = torch.optim.AdamW((model := net()).parameters(), 0.01)
    states = torch.load(me.folder / f"{files[me.rank]}.pt") if files[me.rank] else ()
    for each, state in zip((model, optimizer), states, strict=False):
        each.load_state_dict(state)
    for number in range(steps):
        step(model, optimizer, rows_of(me, number))
    if me.rank == 0:
        torch.save((model.state_dict(), optimizer.state_dict()), me.folder / f"{place}.pt")
