"""Scripts that come in by each way, under the options of `thinwire run`; and what they log."""

from __future__ import annotations

import gc
import json
import os
from typing import Any

import torch

import thinwire as tw
from tests.groups.loop_jobs import Loop
from tests.groups.ways import Me, net
from thinwire.base.command import ON_ROUNDS, VARIABLE
from thinwire.ddp import prefix
from thinwire.hub.endpoint import HubRefused
from thinwire.runtime import progress


def command(preset: str | None = None, settings: Any = (), **arguments: Any) -> str:
    return json.dumps({"preset": preset, "arguments": arguments, "settings": dict(settings)})


def one_step(me: Me, way_in: str, own: dict[str, Any]) -> None:
    model = net()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    if way_in == "LocalSGD":
        optimizer = tw.LocalSGD(model, optimizer, **own)
    elif way_in == "attach":
        tw.attach(model, optimizer, **own)
    elif way_in == "join":
        optimizer = tw.join(me.address, model, optimizer, **own)
    elif way_in == "drop-in":
        model = tw.DistributedDataParallel(model, **own)
    else:
        model = torch.nn.parallel.DistributedDataParallel(model)
    model(torch.full((1, 16), me.rank + 1.0)).sum().backward()
    optimizer.step()


def decides(me: Me, way_in: str, cases: list[Any], step: Any = one_step) -> list[Any]:
    """Returns for each (command, script's arguments) the settings of the rounds, or the error."""
    me.group()
    os.environ["THINWIRE_WAITING"] = ""
    prefix.in_torch(torch)
    made, found = [], []
    ON_ROUNDS.append(made.append)
    for os.environ[VARIABLE], own in cases:
        try:
            step(me, way_in, own)
            settings = made.pop().worker.settings
            found.append({n: (getattr(settings, n), s) for n, s in settings.sources.items()})
        except (tw.ConfigError, HubRefused) as error:
            found.append(str(error))
    return found


def is_watched(me: Me, slow: int, stop: int = 6) -> None:
    """Trains with `--log` and a line after every round; resumes if it has trained before."""
    log = str(me.folder / f"{me.process}.jsonl")
    os.environ |= {VARIABLE: json.dumps({"log": log}), "THINWIRE_WAITING": ""}
    ON_ROUNDS.append(prefix._rounds_begin)
    progress.FIRST = 1e-9
    loop, saved = Loop(me), me.folder / f"{me.process}.pt"
    if saved.exists():
        loop.optimizer.load_state_dict(torch.load(saved))
    else:
        loop.train(3)
        torch.save(loop.optimizer.state_dict(), saved)
    loop.train(stop, pause=0.1 * (me.rank == slow))
    me.meet("trained")
    del loop
    gc.collect()
