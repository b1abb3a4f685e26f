"""The plan with which a run begins, and the objects that hold its plans.

    machines/speeds/2     what machine 2 knew of its speed at the start; see `Known`
    machines/probes/2     what its matrix products have shown, if they were needed
    machines/plans/0      the first `Plan`; each change adds an object

Each object is created once. So all machines take the same plans, also those that return.
"""

from __future__ import annotations

import hashlib
import json
import math
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import torch

from thinwire.base.backoff import doubling
from thinwire.base.command import command_options
from thinwire.base.warning import log_warning
from thinwire.bucket.calls import MIN_POLL, Create, Get, Names, Pause, StoreCoroutine, get
from thinwire.bucket.layout import SETTINGS
from thinwire.errors import ConfigError
from thinwire.resolve import resolve
from thinwire.runs.machine import processor
from thinwire.script.joined.data.loaders import MachineShape
from thinwire.script.joined.data.roles import is_first_rank
from thinwire.script.joined.data.split import Plan, fits
from thinwire.script.joined.speeds import probe
from thinwire.script.joined.speeds.ratio import EQUAL_BEFORE, Work, speeds_of, steps_for


class Known(NamedTuple):
    """What a machine knows of its speed before any step; 0 stands for nothing.

    Args:
        typed: its `--speed`.
        seconds: what a step took in its last run of this command.
        hardware: see `probe.hardware`.
        rate: the operations a second of one rank.
    """

    typed: float = 0.0
    seconds: float = 0.0
    hardware: str = ""
    rate: float = 0.0

    @staticmethod
    def own() -> Known:
        """Returns what this machine knows."""
        seconds, file = 0.0, _memory()
        with suppress(OSError, ValueError):
            seconds = float(file.read_text()) if file else 0.0
        return Known(command_options()["join"].get("speed") or 0.0, seconds, probe.hardware())

    @staticmethod
    def read(data: bytes | None) -> Known:
        """Returns what an object holds; nothing if it is missing or damaged."""
        with suppress(ValueError, TypeError):
            known = Known(*json.loads(data or b""))
            if all(0 <= number < math.inf for number in (known.typed, known.seconds, known.rate)):
                return known
        return Known()

    def stored(self, machine: int, folder: str = "speeds") -> Create:
        """Returns the call that stores it."""
        return Create(f"machines/{folder}/{machine}", json.dumps(self).encode())


def _memory() -> Path | None:
    if not (command := command_options()["join"].get("command")):
        return None
    # Machines of other kinds may share a home folder.
    name = f"{command} {processor()} {torch.cuda.device_count()}"
    cache = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    return Path(cache, "thinwire", "speeds", hashlib.sha256(name.encode()).hexdigest()[:32])


def remember(seconds: float) -> None:
    """Keeps what a step takes for this machine's next run of the command, if its disk allows."""
    if (file := _memory()) is not None:
        with suppress(OSError):
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(f"{seconds}\n")


def fixed_H() -> int:
    """Returns the H that the command has chosen: 0 for "auto", and 1 for a schedule."""
    H = resolve({}, "wrapper", command_options())["H"]
    return H if isinstance(H, int) else int(H != "auto")


def plans_at_start(
    machine: int, shapes: Sequence[MachineShape], work: Work, has_loader: bool
) -> StoreCoroutine[list[Plan]]:
    """Returns the run's plans, after making the first one if there is none.

    Args:
        machine: this one; all have stored what they know.
        shapes: those of all machines.
        work: what the plan must suit.
        has_loader: whether a loader may be divided, so that a speed is needed before any step.
    """
    known, given = (yield from _of_all("speeds", len(shapes))), command_options()["join"]
    if given.get("speed") not in (None, known[machine].typed) and is_first_rank():
        log_warning(
            "slow-machine",
            "--speed %g is ignored, since this run has begun with another speed for this machine. "
            "It holds for a new run", given["speed"],
        )  # fmt: skip
    if plans := (yield from _read_plans([], work)):
        return plans
    seconds, how = [1.0] * len(shapes), ""
    if SETTINGS in (yield Names("")):
        pass  # An earlier release has begun this run, and has divided its data.
    elif any(each.typed for each in known):
        seconds, how = [1 / (each.typed or 1.0) for each in known], "typed"
    elif work.H or (given["own_data"] and has_loader):
        pass  # H is each machine's steps; and whether own data may be cut is not known yet.
    elif all(each.seconds for each in known):
        seconds, how = [each.seconds for each in known], "remembered"
    elif has_loader and not _are_alike(known):
        probed = yield from _probes(machine, len(shapes))
        if all(each.rate for each in probed) and not _are_alike(probed):
            # Each rank has a card, and a batch, of its own.
            each = zip(shapes, probed, strict=True)
            seconds, how = [(s.batch or 1) * s.accumulates / p.rate for s, p in each], "estimated"
    if how != "remembered":
        seconds = [own / min(seconds) for own in seconds]
    speeds = speeds_of(seconds, 1.0 if how == "typed" else EQUAL_BEFORE)
    return (yield from store_plans([Plan(steps_for(speeds, work), how)], work))


def _are_alike(known: Sequence[Known]) -> bool:
    return all(each.hardware == known[0].hardware != "" for each in known)


def _of_all(folder: str, N: int) -> StoreCoroutine[list[Known]]:
    stored = yield Get(tuple(f"machines/{folder}/{machine}" for machine in range(N)))
    return list(map(Known.read, stored))


def _probes(machine: int, N: int) -> StoreCoroutine[list[Known]]:
    began, pauses = (yield Pause(0)), doubling(MIN_POLL, 1.0)
    yield Known(0, 0, *probe.measured()).stored(machine, "probes")
    while len((yield Names("machines/probes"))) < N:
        if (yield Pause(next(pauses))) - began > probe.PATIENCE:
            break
    return (yield from _of_all("probes", N))


def store_plans(plans: Sequence[Plan], work: Work) -> StoreCoroutine[list[Plan]]:
    """Stores the last of these plans, unless another machine was first; returns all of the run."""
    yield Create(f"machines/plans/{len(plans) - 1}", json.dumps(plans[-1]).encode())
    return (yield from _read_plans(plans[:-1], work))


def _read_plans(known: Sequence[Plan], work: Work) -> StoreCoroutine[list[Plan]]:
    """Returns all plans of the run, given its first ones.

    Raises:
        ConfigError: one is damaged.
    """
    plans = list(known)
    while (data := (yield from get(name := f"machines/plans/{len(plans)}"))) is not None:
        try:
            plans.append(plan_of(json.loads(data), work))
        except (ValueError, TypeError):
            raise ConfigError(
                f"{name} of the run is damaged, so this machine cannot tell which data is its own. "
                "`thinwire export` writes the model; start a new run from it"
            ) from None
    return plans


def plan_of(held: Any, work: Work) -> Plan:
    """Returns the plan in plain data; raises a ValueError or a TypeError if it is none."""
    steps, how, epoch, at = held
    numbers = all(type(n) is int and n >= 0 for n in (*steps, epoch, at))
    if not (numbers and len(steps) == len(work.samples) and 0 < max(steps) <= 64):
        raise ValueError(held)
    if how not in ("", "typed", "remembered", "estimated", "measured"):
        raise ValueError(held)
    if max(steps) > 1 and not fits(work.samples, steps):
        raise ValueError(held)
    return Plan(tuple(steps), how, epoch, at)
