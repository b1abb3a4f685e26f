"""Machines whose ranks share tensors by their own engine, on the host and on the impostor."""

from __future__ import annotations

import copy
import gc
from collections import Counter
from datetime import timedelta
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn

import thinwire as tw
from tests.helpers.programs import other_engine
from tests.integration.groups import machine_jobs
from tests.integration.groups.loop_jobs import normed, values
from tests.integration.groups.ways import Me, net
from tests.script import join_jobs
from thinwire.algorithm.default_method import orthogonalize
from thinwire.algorithm.exchange.updates import Codec
from thinwire.base import host
from thinwire.local_steps.worker import whole
from thinwire.local_steps.worker.site import Site
from thinwire.script.libraries.torch import follower

SHAPES = [(48, 33), (33,), (48, 33), (48, 33), (), (40, 64), (3, 32, 32)]
OVERLAPPING = ((0, 4, 3, 0),)


def replica(dtype: torch.dtype, **settings: Any) -> tuple[nn.Module, tw.LocalSGD]:
    torch.manual_seed(0)
    model = nn.ParameterList(torch.randn(shape).to(dtype) for shape in SHAPES)
    inner = torch.optim.SGD(model.parameters(), lr=0.125)
    return model, tw.LocalSGD(model, inner, **tw.isoloco(H=3), **settings)


def gradients(model: nn.Module, worker: int, step: int) -> None:
    torch.manual_seed(2 * step + worker)
    for p in model.parameters():
        p.grad = torch.randn_like(p) + p.detach()


def both_models(model: nn.Module) -> dict[str, Any]:
    return {"own": values(model.parameters()), "saved": values(model.state_dict().values())}


def placed(me: Me, engine: str = other_engine.NAME, **settings: Any) -> dict[str, Any]:
    """Like `Me.placed`; outside a process group each machine has one of its own."""
    if me.way == "process group" or me.each == 1:
        return me.placed(**settings)
    store = f"file://{me.folder}/store-{me.life}-{me.rank}"
    other_engine.init_process_group(store, timedelta(seconds=120), me.each, me.local, engine=engine)
    return {**settings, "group": me.group(wait=120), "site": dist.group.WORLD}


def trains_over(me: Me, engine: str, dtype: torch.dtype, **settings: Any) -> dict[str, Any]:
    """Returns the models on the way and at the end, and what went in frames: rows, and parts."""
    model, optimizer = replica(dtype, **placed(me, engine, **settings))
    me.meet("joined")
    shown = []
    with (
        mock.patch.object(Site, "_share", autospec=True, side_effect=Site._share) as rows,
        mock.patch.object(whole, "_send", wraps=whole._send) as parts,
    ):
        for step in range(14):
            gradients(model, me.rank, step)
            optimizer.step()
            shown += [both_models(model)] if step in (6, 7) else []
        optimizer.sync()
    framed = rows.called, any(call.args[0].is_floating_point() for call in parts.call_args_list)
    state = values([optimizer.anchor, optimizer.residual])
    return both_models(model) | {"shown": shown, "state": state, "framed": framed}


def trains_and_resumes(me: Me, dtype: torch.dtype, late: int) -> dict[str, Any]:
    def train(steps: range) -> None:
        for step in steps:
            gradients(model, me.rank, step)
            optimizer.step()

    model, optimizer = replica(dtype, **me.placed(late=late))
    train(range(7))
    saved = copy.deepcopy([model.state_dict(), optimizer.state_dict()])
    model, optimizer = replica(dtype, **me.placed(late=late))
    model.load_state_dict(saved[0])
    optimizer.load_state_dict(saved[1])
    train(range(7, 16))
    return both_models(model) | {"rows": [r.get("in_rows") for r in saved[1].get("on_way", ())]}


def counts(me: Me, late: int, size: tuple[int, ...] = (48, 2, 500), **more: Any) -> dict[str, Any]:
    """Counts a settled round of a narrow GPT-2 with its local steps; bytes are for a parameter."""
    from tests.local_steps.runtime import impostor as fake

    Far, broadcast, evened = fake.Far, dist.broadcast, []
    polar = orthogonalize.orthogonalized
    dist.broadcast = lambda tensor, *given: broadcast(fake.near(tensor), *given)
    dist.get_backend_config = lambda group: "cuda:nccl"
    orthogonalize.orthogonalized = lambda X: evened.append(X.numel()) or polar(X)
    encode, compressed = Codec.encode, []
    Codec.encode = lambda codec, u: compressed.append(len(u)) or encode(codec, u)
    method = tw.isoloco(H=4)
    method |= {"compressor": method["compressor"].settled, "outer": tw.Evened(plain=("0", "1"))}
    settings, shapes = placed(me, **method, late=late, **more), fake.language_model(*size)
    with fake.impostor(interpreted=False), fake.with_streams() as card:
        model = nn.ParameterList(nn.Parameter(Far(torch.zeros(shape))) for shape in shapes)
        inner, d = torch.optim.SGD(model.parameters(), lr=0.1), sum(p.numel() for p in model)
        torch.manual_seed(me.rank)
        inner.register_step_post_hook(
            lambda *_: [p.near.add_(torch.randn(p.shape)) for p in model] and None
        )
        optimizer = tw.LocalSGD(model, inner, **settings)
        me.meet("joined")
        waits, held = [], 0
        for step in range(19):
            if step == 15:  # Round 3 is the first in which the ranks do not compare their copies.
                Far.counts.clear()
                evened.clear()
                compressed.clear()
            before, card.ms = card.streams[0].waits, card.ms + 250
            optimizer.step()
            waits.append(card.streams[0].waits - before)
            if step % 4 == 0:
                optimizer.anchor.sum()
                optimizer.runner.finish_begun()
            if step >= 16:
                gc.collect()
                held = max(held, Far.held)
        found = Counter(Far.counts)
    return {
        "to_device": found["to_device"] / d,
        "waits": found["waits"] + found["blocking"],
        "step_waits": waits[-3:],
        "step": optimizer.runner.pacer.step_seconds,
        "held": held / d - 4,
        "evened": sum(evened) / (12 * size[0] ** 2 * size[1]),
        "compressed": sum(compressed) / d,
        "races": card.races,
        "streams": len(card.streams),
    }


def reads_in_forward_passes(me: Me) -> list[bool]:
    """Returns whether a forward pass copies to the host: in usual steps, then after a load."""
    model, optimizer = machine_jobs.wrapped(me, H=4)
    machine_jobs.train(model, optimizer, range(2))
    reads = []
    for step in range(5):
        if step == 4:
            model.module.load_state_dict(net(1).state_dict())
        with mock.patch.object(host, "to_cpu", wraps=host.to_cpu) as to_cpu:
            loss = model(torch.randn(4, 16) + me.rank).sum()
        reads.append(to_cpu.called)
        loss.backward()
        optimizer.step()
    return reads


def skips_alone(me: Me, late: int, sends: bool, passes: int = 1) -> dict[str, Any]:
    """Single ranks skip steps that begin a round, that apply one, that do neither, and the last."""
    model, optimizer = machine_jobs.wrapped(me, normed(), H=4, late=late)
    skipped = {1: (3, 5, 11, 18, 19), 2: (7, 14, 23)}.get(me.process, ())
    for step in range(24):
        for number in range(passes):
            batch = machine_jobs.rows(step, slice(me.process, me.process + 1))
            loss = machine_jobs.loss_of(model, batch)
            if not number:
                optimizer.zero_grad(set_to_none=step < 12)
            loss.backward()
        if step not in skipped:
            optimizer.step()
        if sends:
            dist.all_reduce(loss.detach())
    model.finish()
    return {"end": values(model.parameters()), "position": model.rounds[0].position}


def skips_alone_when_joined(me: Me) -> dict[str, Any]:
    join_jobs.enter(me, (2, 1), own_data=True)
    model = join_jobs.wrapped("ddp")
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    for step, batch in enumerate(join_jobs.X.split(8)[me.rank :: 3][:18]):
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        if step not in ((3, 5, 11), (7, 14, 15), ())[me.rank]:
            optimizer.step()
    taken = follower().rounds[0].script_steps
    follower().end(60.0)
    return {"end": join_jobs.saved(model), "taken": taken}


def loads_alone(me: Me) -> dict[str, Any]:
    """One rank trains on from other weights while its machine has a round to apply together."""
    model, optimizer = machine_jobs.wrapped(me, H=4, late=3)
    machine_jobs.train(model, optimizer, range(5))
    if me.process == 1:
        model.module.load_state_dict(net(1).state_dict())
    machine_jobs.train(model, optimizer, range(5, 6))
    kept = [None] * 4
    dist.all_gather_object(kept, model.rounds[0].runner.applies_in_site)
    assert kept == [True] * 4
    machine_jobs.train(model, optimizer, range(6, 12))
    model.finish()
    return {"end": values(model.parameters())}


def freezes_after_a_resume(me: Me) -> dict[str, Any]:
    """All load the first rank's file, so only that rank knows of the round that was on its way."""
    model, optimizer = machine_jobs.wrapped(me, H=OVERLAPPING)
    machine_jobs.train(model, optimizer, range(5))
    assert model.rounds[0].runner.applies_in_site
    held = [copy.deepcopy([model.state_dict(), optimizer.state_dict()])]
    dist.broadcast_object_list(held)
    model, optimizer = machine_jobs.wrapped(me, H=OVERLAPPING)
    model.load_state_dict(held[0][0])
    optimizer.load_state_dict(held[0][1])
    model.module[0].requires_grad_(False)
    machine_jobs.train(model, optimizer, range(5, 12))
    model.finish()
    return {"end": values(model.parameters())}


def scores_alone(me: Me, late: int) -> dict[str, Any]:
    """The first rank of each machine scores; then all write other weights without a sign."""
    model, optimizer = machine_jobs.wrapped(me, H=4, late=late)
    machine_jobs.train(model, optimizer, range(5))
    if not me.local:
        with torch.no_grad():
            model.eval()(torch.ones(1, 16))
    for p, other in zip(model.train().parameters(), net(1).parameters(), strict=True):
        p.data.copy_(other)
    for step in range(5, 11):
        optimizer.zero_grad()
        batch = machine_jobs.rows(step, slice(me.process, me.process + 1))
        machine_jobs.loss_of(model, batch).backward()
        model.rounds[0].state_keeper._checks_at_step = False  # As on a device.
        optimizer.step()
    return both_models(model)
