"""Scripts that come in by each way, under the options of `thinwire run`; and what they log."""

from __future__ import annotations

import gc
import io
import json
import os
import sys
from contextlib import redirect_stderr, suppress
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

import thinwire as tw
from tests.integration.groups.loop_jobs import Loop
from tests.integration.groups.ways import Me, net
from thinwire.base.command import ON_ROUNDS, VARIABLE
from thinwire.local_steps.runtime import progress
from thinwire.script import prefix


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
        except tw.ThinwireError as error:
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
    loop.train(stop, pause=0.25 * (me.rank == slow))
    me.meet("trained")
    del loop
    gc.collect()


def ends_badly(me: Me, how: str) -> str:
    """Returns what Python prints of the error that ends the script."""
    if how == "a hook of its own":
        sys.excepthook = lambda *_: print("reported", file=sys.stderr)
    ON_ROUNDS.append(prefix._rounds_begin)
    loop = Loop(me)
    loop.train(2)
    me.meet("trained")
    if me.rank:
        # The harness needs this process. Gloo closes its connections when a wait times out.
        loop.optimizer.worker.abort()
        with suppress(RuntimeError):
            dist.irecv(torch.ones(1), 0).wait(timedelta(milliseconds=1))
        return ""
    try:
        if how == "Ctrl-C":
            raise KeyboardInterrupt
        dist.all_reduce(torch.ones(1)) if how == "a collective" else loop.train(4)
    except BaseException as error:
        sys.last_value = error
    with redirect_stderr(io.StringIO()) as printed:
        sys.excepthook(type(sys.last_value), sys.last_value, sys.last_value.__traceback__)
    loop.optimizer.worker.summary.ended(loop.optimizer.stats, os.getpid())
    return printed.getvalue()
