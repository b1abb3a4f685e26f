"""Scripts for DDP with the default settings, on a line whose times the test dictates."""

from __future__ import annotations

import itertools
import json
import logging
import os
import time
from typing import Any

import torch
from torch import nn

import thinwire as tw
from tests.integration.groups.loop_jobs import Loop, values
from tests.integration.groups.ways import Me
from thinwire.base.command import VARIABLE
from thinwire.local_steps.runtime.pacer import Pacer


def wide() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(16, 64), nn.Linear(64, 32), nn.Tanh(), nn.Linear(32, 2))


def dictate_times(me: Me) -> None:
    """A step takes a second. The line is slow until round 9, then fast; ranks measure unequally."""
    logging.getLogger("thinwire").setLevel(logging.DEBUG)  # Only that level shows the stages.
    ended, ticks = Pacer.round_ended, itertools.count()

    def round_ended(self: Pacer, round: int, *_: float) -> None:
        ended(self, round, 0.01, (40 / (1 + round) if round < 9 else 0.01) * (1 + me.process / 10))

    init = Pacer.__init__
    Pacer.round_ended = round_ended
    Pacer.__init__ = lambda self, worker, *_: init(self, worker, lambda: next(ticks))


def schedule_of(rounds: tw.LocalSGD) -> Any:
    return tuple(map(tuple, rounds.H.chosen)) if hasattr(rounds.H, "chosen") else rounds.H


def script(
    me: Me, stop: int = 160, load: str = "", thaw_at: int = 0, reads: bool = False, **given: Any
) -> dict[str, Any]:
    """Trains until a step, and saves; `load` is "own" or "first" to resume from a rank's file."""
    dictate_times(me)
    model = tw.DistributedDataParallel(
        wide(), group=me.group(), find_unused_parameters=True, **given
    )
    optimizer, first = torch.optim.AdamW(model.parameters(), lr=0.003), 0
    if load:
        weights, state, first = torch.load(me.folder / f"{me.process * (load == 'own')}.pt")
        model.load_state_dict(weights)
        optimizer.load_state_dict(state)
    # The loop does not show its end, so that its file is like one from amid a longer run.
    steps = iter(range(first, stop))
    for step in steps:
        model.module[0].requires_grad_(step >= thaw_at)
        x = torch.randn(8, 16, generator=torch.Generator().manual_seed(100 * step + me.process))
        optimizer.zero_grad()
        (loss := (model(x) - x[:, :2]).square().mean()).backward()
        optimizer.step()
        if reads:
            model.state_dict()
        if step == stop - 1 and not load:
            state = model.state_dict(), optimizer.state_dict(), stop
            torch.save(state, me.folder / f"{me.process}.pt")
    model.finish()
    (rounds,) = model.rounds
    return {
        "end": values(model.parameters()),
        "loss": float(loss.detach()),
        "H": schedule_of(rounds),
        "outer": type(rounds.outer).__name__,
        "position": rounds.position,
    }


def on_a_capped_link(me: Me, H: Any = "auto") -> dict[str, Any]:
    """Has 2 M parameters, and steps of 0.2 s on a link of 1 Mbit/s: a budget of 0.1."""
    options = {"preset": None, "arguments": {}, "settings": {}, "max_bandwidth": 1e6}
    os.environ[VARIABLE] = json.dumps(options)
    os.environ["LOCAL_WORLD_SIZE"] = str(me.each)
    Pacer.step_seconds = 0.2
    torch.manual_seed(0)
    raw = nn.Sequential(nn.Embedding(62_500, 32), nn.Linear(32, 1))
    model = tw.DistributedDataParallel(raw, group=me.group(), H=H)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    began = time.monotonic()
    step = 0
    while step < 43:
        step += 1
        draws = torch.Generator().manual_seed(100 * step + me.process)
        optimizer.zero_grad()
        model(torch.randint(62_500, (9999,), generator=draws)).square().mean().backward()
        optimizer.step()
    model.finish()
    (rounds,) = model.rounds
    return {
        "end": values(model.parameters())[::101],
        "H": schedule_of(rounds),
        "rounds": rounds.round,
        "bits_a_second": 8 * me.each * sum(rounds.stats.sent.values()) / (time.monotonic() - began),
    }


def keeps_snapshots(me: Me, stop: int, disk: str = "disk", **given: Any) -> dict[str, Any]:
    dictate_times(me)
    loop = Loop(me, wide(), **{**tw.isoloco("auto"), **given})
    with tw.Snapshots(me.folder / disk, every=2) as snapshots:
        snapshots.resume(loop.model, loop.optimizer, draws=loop.draws)
        while snapshots.step < stop:
            loop.step()
            snapshots.after_step()
    loop.optimizer.finish()
    return {"end": loop.held(), "H": schedule_of(loop.optimizer)}


def joins_an_older_run(me: Me) -> dict[str, Any]:
    """Worker 0 has the defaults of an earlier release, and comes first."""
    if me.rank == 1 and me.way == "bucket":
        me.meet("created")
    loop = Loop(me, wide(), together=False, **tw.isoloco(2, lr=None if me.rank else 2.5))
    if me.rank == 0 and me.way == "bucket":
        me.meet("created")
    me.meet("joined")
    return {"end": loop.train(4), "outer": type(loop.optimizer.outer).__name__}


def chooses_lateness(me: Me, **given: Any) -> dict[str, Any]:
    dictate_times(me)
    loop, behind = Loop(me, wide(), **{**tw.isoloco(8), **given}), []
    loop.optimizer.on_round = lambda _: behind.append(loop.steps + 1)
    for _ in range(200):
        loop.step()
    loop.optimizer.finish()
    stages = getattr(loop.optimizer.worker.summary, "stages", None)
    late = [step - 8 * (round + 1) for round, step in enumerate(behind[:24])]
    return {"end": loop.held(), "late": late, "H": stages and tuple(map(tuple, stages.chosen))}
