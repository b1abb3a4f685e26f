"""What scripts of other fields do: other optimizers, masks, rollouts, decisions of one rank."""

from __future__ import annotations

import copy
import io
import math

import torch
import torch.distributed as dist
from torch import nn

import thinwire as tw
from tests.helpers.optimizers import KINDS, classifier, loss_of, noise, score

STEPS = 240


def wrapped(me, module=None, kind="AdamW", H=8, **options):
    model = tw.DistributedDataParallel(module or classifier(), group=me.group(), H=H, **options)
    return model, KINDS[kind](model.parameters())


def train(me, model, optimizer, steps):
    for step in steps:
        model.zero_grad()
        loss_of(model, 100 + 2 * me.each * step + me.process).backward()
        optimizer.step()


def saved(model):
    return torch.cat([t.flatten() for t in model.state_dict().values()]).tolist()


def each_optimizer(me):
    found = {}
    for kind in KINDS:
        model, optimizer = wrapped(me, kind=kind)
        train(me, model, optimizer, range(STEPS))
        getattr(optimizer, "eval", int)()
        found[kind] = score(model), model.rounds[0].round
    return found


def by_class(me, late):
    """Each worker has five classes. Returns the loss on all, and the end of a resumed run."""

    def loss_on(model, seed, labels):
        x = noise(seed, len(labels), 32) + 0.6 * noise(3, 10, 32)[labels]
        return nn.functional.cross_entropy(model(x), labels)

    ends, stored = [], None
    for first in (0, 129):
        model, optimizer = wrapped(me, kind="signs", late=late)
        for each, state in zip((model, optimizer), stored or (), strict=False):
            each.load_state_dict(state)
        for step in range(first, 152):
            model.zero_grad()
            loss_on(
                model, 100 + 4 * step + me.process, torch.arange(30) % 5 + 5 * me.rank
            ).backward()
            optimizer.step()
            if step == 128:
                stored = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
        ends.append(saved(model))
    with torch.no_grad():
        return {"saved": ends, "loss": float(loss_on(model.eval(), 7, torch.arange(2000) % 10))}


def masters(me):
    model, optimizer = wrapped(me, kind="listed masters", H=2)
    train(me, model, optimizer, range(8))
    model.finish()
    return all(map(torch.equal, model.parameters(), optimizer.masters))


def scaler_as_an_argument(me):
    (model, optimizer), scaler = wrapped(me, kind="subclass"), torch.amp.GradScaler("cpu")
    for step in range(16):
        model.zero_grad()
        scaler.scale(
            loss_of(model, step + me.rank) * (math.inf if step == 3 * me.rank else 1)
        ).backward()
        if step % 2:
            scaler.unscale_(optimizer)
        scaler.step(optimizer)
        scaler.update()
    assert max(float(own["exp_avg"].abs().max()) for own in optimizer.state.values()) < 1
    return {"saved": saved(model), "rounds": model.rounds[0].round, "scale": scaler.get_scale()}


def pruned(me, H):
    (model, optimizer), keep = (
        wrapped(me, classifier().append(nn.BatchNorm1d(10)), H=H),
        noise(0, 64, 32) > 0.5,
    )
    keep[32:] = True  # The rows of a machine's second rank.
    for step in range(61):
        train(me, model, optimizer, [step])
        model.module[0].weight.data.mul_(keep if step > 10 else 1)
    return {
        "saved": saved(model),
        "pruned": float(model.state_dict()["module.0.weight"][~keep].norm()),
    }


def rollouts(me, eval_mode):
    """Returns whether each rollout saw what trains, and whether each score is of what is saved."""
    (model, optimizer), found, plain = wrapped(me), [], classifier()
    for turn in range(6):
        seen = noise(10 + 4 * turn + me.process, 64, 32)
        with torch.no_grad():
            model.train(not eval_mode)
            old = torch.cat([model.module[2](model.module[:2](part)) for part in seen.chunk(2)])
        for update in range(3):
            model.zero_grad()
            new = model.train()(seen.flip(0)[:32])
            found += [] if update else [torch.allclose(new, old.flip(0)[:32], atol=1e-6)]
            new.square().mean().backward()
            optimizer.step()
        plain.load_state_dict(model.module.state_dict())
        found.append(score(model) == score(plain))
    return found


def scores_its_training_set(me):
    (model, optimizer), found, plain = wrapped(me), [], classifier()
    for _ in range(7):
        model.zero_grad()
        (loss_of(model, 7, 2000) * (1 + me.rank)).backward()
        optimizer.step()
        plain.load_state_dict(model.module.state_dict())
        found.append(score(model) == score(plain))
    return found


def skips(me, bad, sends, **options):
    model, optimizer = wrapped(me, **options)
    one, each = torch.zeros(1), torch.zeros(dist.get_world_size())
    dist.reduce_scatter_tensor(one, each)
    dist.all_gather_into_tensor(each, one)
    dist.reduce(one, 0)
    dist.gather(one, None if me.process else list(each.split(1)))
    dist.scatter(one, None if me.process else list(each.split(1)))
    for step in range(24):
        loss = loss_of(model, 4 * step + me.process)
        if sends:
            dist.all_reduce(loss.detach().clone())
        model.zero_grad()
        (loss * (1000 if step in bad and me.rank else 1)).backward()
        if nn.utils.clip_grad_norm_(model.parameters(), 1.0) < 100:
            optimizer.step()
    return {"saved": saved(model), "position": model.rounds[0].position}


def stops_early(me, barrier, **options):
    """The first worker stops after 11 steps, with its average in the model; the other after 35."""
    model, optimizer = wrapped(me, **options)
    train(me, model, optimizer, range(11 + 24 * me.rank))
    for p in () if me.rank else model.parameters():
        p.data.fill_(0.5)
    loss = score(model)
    if barrier:
        dist.barrier()
    dist.destroy_process_group()
    return {"loss": loss, "end": saved(model), "rounds": model.rounds[0].round}


def second_order(me):
    class Curved(torch.optim.SGD):
        def step(self):
            params = self.param_groups[0]["params"]
            torch.autograd.grad(sum(p.grad.sum() for p in params), params)
            super().step()

    model, _ = wrapped(me)
    loss_of(model, me.rank).backward(create_graph=True)
    Curved(model.parameters()).step()


def line_search(me):
    model, _ = wrapped(me)

    def closure():
        model.zero_grad()
        (loss := loss_of(model, me.rank)).backward()
        dist.all_reduce(loss := loss.detach())
        return loss

    torch.optim.LBFGS(model.parameters(), line_search_fn="strong_wolfe").step(closure)


def checkpoints(me):
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint import state_dict as states

    def moments(optimizer):
        return [t.tolist() for own in optimizer.state.values() for _, t in sorted(own.items())]

    model, optimizer = wrapped(me)
    train(me, model, optimizer, range(13))
    weights, state = states.get_state_dict(model, optimizer)
    dcp.save(state, checkpoint_id=me.folder / "saved")
    found = {"moments": moments(optimizer)}
    model, optimizer = wrapped(me)
    dcp.load(states.get_optimizer_state_dict(model, optimizer), checkpoint_id=me.folder / "saved")
    found["loaded"] = moments(optimizer)
    whole = states.StateDictOptions(full_state_dict=True, broadcast_from_rank0=True)
    states.set_model_state_dict(model, {} if me.process else weights, options=whole)
    states.set_optimizer_state_dict(model, optimizer, {} if me.process else state, options=whole)
    train(me, model, optimizer, range(13, 24))
    return {**found, "saved": saved(model), "position": model.rounds[0].position}


class Filter(nn.Module):
    """Has complex weights, and a buffer that it assigns anew."""

    def __init__(self, centred):
        super().__init__()
        self.weight = nn.Parameter(torch.ones(17, dtype=torch.complex64))
        self.register_buffer("centre", torch.zeros(32) if centred else None)

    def forward(self, x):
        if self.centre is not None and self.training:
            self.centre = self.centre.lerp(x.mean(0), 0.1)
        return torch.fft.irfft(torch.fft.rfft(x) * self.weight)


def filters(me, **options):
    def made():
        return wrapped(me, nn.Sequential(Filter(bool(options)), classifier()), H=2, **options)

    model, optimizer = made()
    train(me, model, optimizer, range(5))
    weights, state = copy.deepcopy([model.state_dict(), optimizer.state_dict()])
    train(me, model, optimizer, range(5, 11))
    found = {"saved": saved(model), "score": score(model)}
    if options:
        model, optimizer = made()
        model.load_state_dict(weights)
        optimizer.load_state_dict(state)
        train(me, model, optimizer, range(5, 11))
        assert saved(model)[:17] == found["saved"][:17]
    return found


def exports(me):
    (model, optimizer), x, plain = wrapped(me), noise(0, 4, 32), classifier()
    for _ in range(8):
        (0 * loss_of(model, me.rank)).backward()
        optimizer.step()
    for step in range(15):
        model.zero_grad()
        loss_of(model, 100 + 2 * step + me.process).backward()
        optimizer.step()
        if step == 12:  # Only inside the loop does a copy hold local steps.
            torch.save(copy.deepcopy(model.module), io.BytesIO())
    plain.load_state_dict(model.module.state_dict())
    exported = torch.export.export(model.module.eval(), (x,))
    return torch.equal(exported.module()(x), plain(x))
