"""Scripts that know of one machine only, as `thinwire run --join` runs them."""

from __future__ import annotations

import copy
import gc
import json
import os
import sys
import time
from contextlib import nullcontext, suppress
from dataclasses import replace
from datetime import timedelta
from itertools import islice
from types import SimpleNamespace
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

import thinwire as tw
from tests.helpers.optimizers import classifier, noise
from tests.integration.groups import field_jobs
from thinwire.base.command import VARIABLE
from thinwire.base.ending import has_failed
from thinwire.local_steps.join_protocol.rounds import opening
from thinwire.script import prefix
from thinwire.script.libraries.torch import follower, machine_data

ROWS, BATCH = 1440, 8
X = noise(5, ROWS, 32)
Y = (X @ noise(6, 32, 5)).argmax(1)


def enter(me, sizes, H=4, **more):
    """Makes this process a rank of one of the machines of these sizes; returns both numbers."""
    machine, rank = [(m, r) for m, size in enumerate(sizes) for r in range(size)][me.rank]
    join = {"where": str(me.folder / "run"), "machine": machine, "machines": len(sizes)}
    join |= {"seed": 7, "own_data": False, **more}
    options = {"preset": None, "arguments": {"H": H} if H else {}, "settings": {}, "join": join}
    os.environ[VARIABLE] = json.dumps(options)
    if (size := sizes[machine]) > 1:
        place = {"RANK": rank, "LOCAL_RANK": rank, "WORLD_SIZE": size, "LOCAL_WORLD_SIZE": size}
        os.environ |= {name: str(value) for name, value in place.items()}
        os.environ |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "1"}
        store = f"file://{me.folder}/store-{me.life}-{machine}"
        dist.init_process_group("gloo", store, timedelta(seconds=120), size, rank)
    prefix.in_torch(torch)
    return machine, rank


def net(width=33):
    torch.manual_seed(0)
    return nn.Sequential(
        nn.Linear(32, width), nn.BatchNorm1d(width), nn.ReLU(), nn.Linear(width, 5)
    )


def wrapped(inside):
    if not dist.is_initialized():
        return net()
    if inside == "ddp":
        return nn.parallel.DistributedDataParallel(net())
    from torch.distributed import fsdp

    if inside == "fsdp1":
        return fsdp.FullyShardedDataParallel(net(), device_id=torch.device("cpu"))
    with torch.device("meta"):
        model = net()
    mesh = dist.device_mesh.init_device_mesh("cpu", (dist.get_world_size(),))
    half = fsdp.MixedPrecisionPolicy(torch.bfloat16, torch.float32, torch.float32)
    fsdp.fully_shard(model[0], mesh=mesh, mp_policy=half)
    fsdp.fully_shard(model, mesh=mesh).to_empty(device="cpu")
    for layer in (model[0], model[1], model[3]):
        layer.reset_parameters()
    return model


def saved(model):
    whole = (getattr(t, "full_tensor", t.detach)() for t in model.state_dict().values())
    return torch.cat([t.flatten() for t in whole]).tolist()


def step(model, optimizer, rows):
    optimizer.zero_grad()
    nn.functional.cross_entropy(model.train()(X[rows]), Y[rows]).backward()
    optimizer.step()


class Stream(IterableDataset):
    def __iter__(self):
        return iter(range(ROWS))


def batches(data):
    if data == "drawn":
        return (torch.randint(ROWS, (BATCH,)) for _ in range(24))
    if data == "listed":
        return torch.arange(ROWS).split(BATCH)[:24]
    if data == "sampler":
        place = () if dist.is_initialized() else (1, 0)
        return DataLoader(range(ROWS), BATCH, sampler=DistributedSampler(range(ROWS), *place))
    if data == "in order, by workers":
        return DataLoader(
            range(ROWS), BATCH, num_workers=2, prefetch_factor=4, multiprocessing_context="fork"
        )
    return DataLoader(Stream() if data == "stream" else range(ROWS), BATCH, data == "shuffled")


def loop(me, sizes, inside="ddp", data="sampler", **options):
    enter(me, sizes, **options)
    model, loader, seen, scores = wrapped(inside), batches(data), [], []
    held_out = DataLoader(range(256), 64, shuffle=data == "shuffled")
    optimizer, length = torch.optim.AdamW(model.parameters(), 0.01), None
    with suppress(TypeError):
        length = len(loader)
    for number, rows in enumerate(loader):
        step(model, optimizer, rows)
        seen += rows.tolist()
        if number in (5, 18):  # Between two rounds.
            held = torch.cat(list(held_out)).sort().values
            with torch.no_grad():
                loss = nn.functional.cross_entropy(model.eval()(X[held]), Y[held])
            scores.append((len(held), float(loss), saved(model)))
    stages = follower().rounds[0].worker.settings.stages
    repeats = getattr(follower().rounds[0].worker.summary, "stages", None) is not None
    follower().end(60.0)
    found = {"seen": seen, "length": length, "scores": scores, "stages": stages and stages.chosen}
    return {"end": saved(model), "repeats": repeats, **found}


def idioms(me, sizes, looks, first):
    """A scaler that overflows on one machine, accumulation, a compiled model, and an EMA."""
    machine, rank = enter(me, sizes, own_data=True)
    model, scaler, found = wrapped("ddp"), torch.amp.GradScaler("cpu"), []
    module, compiled = getattr(model, "module", model), torch.compile(model, backend="eager")
    optimizer, plain = torch.optim.AdamW(model.parameters(), 0.01), net().eval()
    let_come_first(me, machine == first)
    for number in range(14):
        optimizer.zero_grad()
        for half, block in enumerate((getattr(model, "no_sync", nullcontext), nullcontext)):
            rows = torch.arange(BATCH) + BATCH * (6 * number + 2 * me.rank + half)
            with block():
                loss = nn.functional.cross_entropy(compiled.train()(X[rows]), Y[rows])
                scaler.scale(loss * (torch.inf if number == 5 * machine else 1)).backward()
        scaler.step(optimizer)
        scaler.update()
        if looks and rank == 0 and number in (6, 7, 9):
            with torch.no_grad():
                plain.load_state_dict(backup := copy.deepcopy(module.state_dict()))
                found.append(torch.equal(module.eval()(X), plain(X)))
                module.load_state_dict(net().state_dict())
                found.append(torch.equal(module(X), net().eval()(X)))
                found.append(saved(module) == saved(net()))
                module.load_state_dict(backup)
    follower().end(60.0)
    return {"end": saved(model), "found": found}


def let_come_first(me, is_first):
    """Holds the other machines back until one has stored its model, or waits for another's."""
    waits, await_run = me.folder / "waits", opening.await_run

    def noted(*args):
        if not (me.folder / "run/run.json").exists():
            waits.touch()
        return await_run(*args)

    opening.await_run, opening.TURN_DELAY = noted, 600.0  # However long machine 0 compiles.
    machine_data().division.shapes()
    until(lambda: is_first or waits.exists() or (me.folder / "run/state/0").exists())


def slow_line(me, sizes):
    """Steps of 10 ms, or 30 on the last machine; and a line that takes 200 ms for any update."""
    from thinwire.local_steps.runtime.pacer import Pacer

    ended = Pacer.round_ended
    Pacer.step_seconds = 0.03 if me.rank >= sum(sizes[:-1]) else 0.01
    Pacer.quick_step_seconds = Pacer.step_seconds
    Pacer.round_ended = lambda self, round, *_: ended(self, round, 0.001, 0.2)
    return loop(me, sizes, H=None)


def one_slow_link(me, sizes):
    """Has 2 M parameters, and steps of 0.2 s; only the last machine's link is slow."""
    from thinwire.base.traffic import Throttle
    from thinwire.local_steps.runtime.pacer import Pacer
    from thinwire.script.join_mode.process.store import TRAFFIC

    machine, _ = enter(me, sizes, H=None)
    Pacer.step_seconds = Pacer.quick_step_seconds = 0.2
    if machine:
        TRAFFIC.up = Throttle(1e6)
    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(62_500, 32), nn.Linear(32, 1))
    if sizes[machine] > 1:
        model = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    number = 0
    while number < 43:
        number += 1
        draws = torch.Generator().manual_seed(100 * number + me.rank)
        optimizer.zero_grad()
        model(torch.randint(62_500, (999,), generator=draws)).square().mean().backward()
        optimizer.step()
    stages = follower().rounds[0].worker.settings.stages.chosen
    follower().end(60.0)
    return {"end": saved(model)[::1001], "stages": stages}


def outlives(me, sizes):
    """The store fails in round 1, and the last machine dies in round 3."""
    from thinwire.local_steps.runtime.pacer import Pacer

    machine, _ = enter(me, sizes, H=None)
    model, measured = wrapped("ddp"), []
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    Pacer.round_ended = lambda _, round, *__: measured.append(round)

    def fails_once(*_, **__):
        del bucket.driver.store.get
        raise ConnectionError

    for number, rows in enumerate(islice(batches("sampler"), 26 if machine else 40)):
        step(model, optimizer, rows)
        runner = follower().rounds[0].runner
        if (me.rank, number) == (0, 10):
            bucket = runner.group
            bucket.driver.store.get = fails_once
        if (me.rank, number) == (0, 26):
            bucket._manifests._config = replace(bucket._config, wait=1.0)
        if (me.rank, number) == (1, 26):  # As if the script had given its group this timeout.
            for lane in runner.worker.members.inside._lanes.groups:
                lane._set_default_timeout(timedelta(seconds=0.2))
    return {"measured": measured, "dense": runner.worker.stats.fewer * runner.worker.stats.uplink}


class Container(torch.optim.Optimizer):
    """Steps other optimizers, and has neither their rates nor their state; as in torchtitan."""

    def __init__(self, *optimizers):
        self.optimizers = list(optimizers)
        super().__init__([p for o in optimizers for p in o.param_groups[0]["params"]], {"lr": 1})

    def step(self):
        for optimizer in self.optimizers:
            optimizer.step()


def returns(me, sizes, contained=False):
    """The last machine starts at step 0 when the other is at step 16. The rate is set by hand."""
    machine, _ = enter(me, sizes)
    model, rates = wrapped("ddp"), []
    optimizer, loader = torch.optim.SGD(model.parameters(), 0.1), batches("sampler")
    len(loader)
    real = torch.optim.SGD._init_group

    def noting(self, group, *args):
        rates.extend([group["lr"]] * (self is optimizer))
        return real(self, group, *args)

    torch.optim.SGD._init_group = noting
    if machine:
        until((me.folder / "run/lists/3").exists)
    else:
        (me.folder / "goodbye").write_text("left")
    stepped = Container(optimizer) if contained else optimizer
    for number, rows in enumerate(islice(loader, 40)):
        optimizer.param_groups[0]["lr"] = 0.1 * (1 - number / 40)
        step(model, stepped, rows)
        if not machine and number == 0:  # So that it need not wait for a minute.
            (me.folder / "run/rounds/0").mkdir(parents=True)
            (me.folder / "goodbye").rename(me.folder / "run/rounds/0/1.1.left")
        if not machine and number == 16:
            until(lambda: any(me.folder.glob("run/rounds/4/1.*.here")))
    follower().end(60.0)
    return {"end": saved(model), "rates": rates}


def shards_on_one_rank(me, sizes):
    """The same script on all machines, so FSDP2 also runs on a machine with one rank."""
    enter(me, sizes)
    if not dist.is_initialized():
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    optimizer = torch.optim.AdamW((model := wrapped("fsdp2")).parameters(), 0.01)
    for rows in islice(batches("sampler"), 8):
        step(model, optimizer, rows)
    return {"end": saved(model)}


def evaluates_before_a_closure(me):
    """As Lightning does. The evaluation leaves FSDP2's root with whole weights."""
    from torch.distributed import fsdp

    enter(me, (2,))
    model = fsdp.fully_shard(net(), mesh=dist.device_mesh.init_device_mesh("cpu", (2,)))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for number, rows in enumerate(islice(batches("sampler"), 8)):
        if number in (0, 5):
            with torch.no_grad():
                model.eval()(X)
        optimizer.zero_grad()
        optimizer.step(
            lambda rows=rows: nn.functional.cross_entropy(
                model.train()(X[rows]), Y[rows]
            ).backward()
        )
    return {"end": saved(model), "rounds": follower().rounds[0].round}


def ends_behind(me):
    """The second machine is two steps behind, so it takes two steps after the last round."""
    machine, _ = enter(me, (1, 1))
    optimizer = torch.optim.SGD((model := net()).parameters(), 0.1)
    for number, rows in enumerate(islice(batches("sampler"), 10 if machine else 8)):
        step(model, optimizer, rows)
        if (machine, number) == (0, 0):
            follower().rounds[0].script_steps += 2  # As if it had resumed from a newer checkpoint.
    with torch.no_grad():
        model.eval()(X)
    end, unsent = saved(model), follower().rounds[0].worker.unsent
    follower().end(60.0)
    unsent.ended()  # As at the exit of a script.
    return {"end": end}


def with_other_tensors(me, sizes, inside):
    """The last machine has loaded other values of one frozen tensor, and of one that trains."""
    machine, _ = enter(me, sizes)
    model = net()
    model[0].requires_grad_(False)
    if machine == len(sizes) - 1:
        with torch.no_grad():
            model[0].weight.add_(1.0)
            model[3].bias.add_(1.0)
    if dist.is_initialized() and inside == "ddp":
        model = nn.parallel.DistributedDataParallel(model)
    elif dist.is_initialized():
        mesh = dist.device_mesh.init_device_mesh("cpu", (dist.get_world_size(),))
        from torch.distributed.fsdp import fully_shard

        fully_shard(model, mesh=mesh)
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], 0.01)
    for rows in islice(batches("sampler"), 12):
        step(model, optimizer, rows)
    follower().end(60.0)
    return {"end": saved(model)}


def comes_after_the_end(me):
    enter(me, (2, 1), H=None)
    step(model := wrapped("ddp"), torch.optim.AdamW(model.parameters()), torch.arange(BATCH))
    return {"end": saved(model), "stages": follower().rounds[0].H.since(0)}


def until(holds):
    end = time.monotonic() + 120
    while not holds():
        assert time.monotonic() < end
        time.sleep(0.02)


def checkpoints(me, sizes, resumes):
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

    machine, _ = enter(me, sizes)
    model, folder = wrapped("fsdp2"), me.folder / f"checkpoint-{machine}"
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)

    def state():
        names = "model_state_dict", "optim_state_dict"
        return dict(zip(names, get_state_dict(model, optimizer), strict=True))

    if resumes:
        dcp.load(loaded := state(), checkpoint_id=folder)
        set_state_dict(model, optimizer, **loaded)
    first = saved(model)
    for rows in islice(batches("sampler"), 10 * resumes, 10 + 10 * resumes):
        step(model, optimizer, rows)
    dcp.save(state(), checkpoint_id=folder)
    return {"first": first, "end": saved(model), "taken": follower().rounds[0].script_steps}


def site_of_a_bucket(me, steps):
    """New code with `tw.Bucket`: two ranks with DDP are one worker, and one rank is the other."""
    worker, site = me.rank // 2, None
    if not worker:
        dist.init_process_group("gloo", f"file://{me.folder}/{me.life}", world_size=2, rank=me.rank)
        site = dist.group.WORLD
    model, group = wrapped("ddp"), tw.Bucket(me.folder / "run", worker, 2)
    inner = torch.optim.AdamW(model.parameters(), 0.01)
    optimizer = tw.LocalSGD(model, inner, group=group, site=site, **tw.isoloco(H=4))
    with tw.Snapshots(me.folder / f"snapshots-{worker}", every=4) as snapshots:
        snapshots.resume(model, optimizer)
        first = optimizer.residual.tolist()
        me.meet("resumed")
        while optimizer.position < steps:
            step(model, optimizer, torch.arange(BATCH) + BATCH * (3 * optimizer.position + me.rank))
            snapshots.after_step()
    with torch.no_grad():
        for p in model.parameters():
            p.fill_(worker)
    optimizer.finish()
    means = {value for p in model.parameters() for value in p.flatten().tolist()}
    return {"first": first, "last": optimizer.residual.tolist(), "means": means}


def unfreezes(me, sizes, steps):
    """The first layer trains from step 6, and the last until step 9. It resumes if it can."""
    enter(me, sizes, own_data=True)
    model = module = net()
    if dist.is_initialized():
        model = nn.parallel.DistributedDataParallel(module, find_unused_parameters=True)
    optimizer, file = torch.optim.AdamW(model.parameters(), 0.01), me.folder / f"saved-{me.rank}"
    for each, state in zip((model, optimizer), torch.load(file) if steps[0] else (), strict=False):
        each.load_state_dict(state)
    for number in steps:
        module[0].requires_grad_(number >= 6)
        module[3].requires_grad_(number < 9)
        step(model, optimizer, torch.arange(BATCH) + BATCH * (3 * number + me.rank))
    torch.save((model.state_dict(), optimizer.state_dict()), file)
    return {"end": saved(model), "position": follower().rounds[0].position}


def behind(me, by, unfreezes_at):
    """Both scripts save at step 23; the first has resumed, and is so many steps ahead."""
    machine, _ = enter(me, (1, 1), own_data=True)
    optimizer, first = torch.optim.SGD((model := net()).parameters(), 0.1), by * (not machine)
    optimizer.load_state_dict({**optimizer.state_dict(), "thinwire": {"steps_of_script": first}})
    for number in range(first, 23):
        model[0].requires_grad_(number >= unfreezes_at)
        step(model, optimizer, torch.arange(BATCH) + BATCH * (2 * number + me.rank))
    end = saved(model)
    follower().end(60.0)
    return {"end": end}


def of_a_field(me, sizes, field, **given):
    """Runs a script of field_jobs.py, with torch's own DDP."""
    machine, rank = enter(me, sizes, H=8, own_data=True)
    if not dist.is_initialized():
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    kind = nn.parallel.DistributedDataParallel
    kind.rounds = follower().rounds
    field_jobs.wrapped = lambda _: (
        model := kind(classifier()),
        torch.optim.AdamW(model.parameters(), 0.01),
    )
    return field(SimpleNamespace(rank=machine, process=rank), **given)


def by_hand_from_copies(me):
    """Each update overwrites the model from master weights, and so would undo the rounds."""
    enter(me, (1, 1), own_data=True)
    model = net()
    masters = [p.detach().clone() for p in model.parameters()]
    for number in range(80):
        model.zero_grad()
        rows = torch.arange(BATCH) + BATCH * (2 * number + me.rank)
        nn.functional.cross_entropy(model(X[rows]), Y[rows]).backward()
        for master, p in zip(masters, model.parameters(), strict=True):
            p.data.copy_(master.sub_(p.grad, alpha=0.02))


def other_weights(me):
    machine, _ = enter(me, (1, 1))
    nn.init.constant_((model := net())[3].bias, machine)
    let_come_first(me, machine == 1)
    step(model, torch.optim.SGD(model.parameters(), 0.1), torch.arange(BATCH))
    return model.state_dict()["3.bias"].tolist()


def attacks(me):
    """Each step makes an optimizer for its inputs. Returns how often all objects were searched."""
    enter(me, (1,))
    optimizer = torch.optim.AdamW((model := net()).parameters())
    step(model, optimizer, torch.arange(BATCH))
    with mock.patch("gc.get_objects", wraps=gc.get_objects) as searches:
        for _ in range(3):
            model(x := X[:BATCH].clone().requires_grad_()).sum().backward()
            torch.optim.SGD([x], 0.1).step()
    with suppress(SystemExit):
        sys.exit(3)
    failed = has_failed()
    step(model, optimizer, torch.arange(BATCH))
    return searches.call_count, failed, has_failed()


def stateful(me):
    """For each sampler: the batches after a checkpoint, without and with a resume from it."""
    from torchdata.stateful_dataloader import StatefulDataLoader, sampler

    enter(me, (1, 1))
    torch.manual_seed(0)
    rows, found = range(48), []

    def read(loader):
        for batch in loader:
            torch.ones((), requires_grad=True).backward()
            yield batch.tolist(), copy.deepcopy(loader.state_dict())

    for made in (
        lambda: sampler.RandomSampler(rows, generator=torch.Generator().manual_seed(1)),
        lambda: sampler.StatefulDistributedSampler(rows, 1, 0),
        lambda: torch.utils.data.RandomSampler(rows),
    ):
        first, second = (StatefulDataLoader(rows, 4, sampler=made()) for _ in range(2))
        whole, states = zip(*read(first), *read(first), *read(first), strict=True)
        second.load_state_dict(states[7])
        found.append((whole[8:], tuple(batch for _ in range(2) for batch, _ in read(second))))
    return found


def other_model(me):
    machine, _ = enter(me, (1, 1))
    model, loader = net(33 + machine), batches("sampler")
    len(loader)
    until(lambda: not machine or (me.folder / "run/run.json").exists())
    step(model, torch.optim.AdamW(model.parameters()), next(iter(loader)))


def two_optimizers(me):
    enter(me, (1, 1))
    model = net()
    both = [torch.optim.AdamW(model[:2].parameters()), torch.optim.SGD(model[3].parameters(), 0.1)]
    for rows in islice(batches("shuffled"), 10):
        both[1].zero_grad()
        step(model, both[0], rows)
        both[1].step()
        with torch.no_grad():
            model[3].weight.clamp_(-0.1, 0.1)
    follower().end(60.0)
    return saved(model)
