"""Chooses a run's initial plan, and reads and writes its plans in the store.

    machines/speeds/2     what machine 2 knew about its speed at the start; see `SpeedInfo`
    machines/probes/2     the result of its benchmark, if one was needed
    machines/plans/0      the initial `StepRatioPlan`; each rebalancing adds an object
    machines/plans/voted  replaces the initial plan, if the machines have voted for shards
    machines/plans/why    why steps are not split, although the command has asked for it

Each object is created once and never overwritten. So all machines follow the same plans, including
those that rejoin.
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
from thinwire.script.joined.data.loaders import InitialPlans, MachineShape
from thinwire.script.joined.data.roles import is_first_rank
from thinwire.script.joined.data.shards import StepRatioPlan, groups_fit
from thinwire.script.joined.phases import discard_first_phase
from thinwire.script.joined.speeds import probe
from thinwire.script.joined.speeds.ratio import (
    EQUAL_IF_ESTIMATED,
    MAX_STEPS_IN_RATIO,
    Workload,
    speeds_of,
    step_ratio_for,
)
from thinwire.script.joined.split.choice import NO_GAIN
from thinwire.script.joined.split.cuts import Cut
from thinwire.script.joined.split.shares import shares_for
from thinwire.script.joined.split.vote import result_of_vote

VOTED_PLAN = "machines/plans/voted"
WHY_SHARDED = "machines/plans/why"


class SpeedInfo(NamedTuple):
    """What a machine knows about its speed before its first step; 0 means unknown.

    It is stored as a JSON list, so the order of the fields must not change.

    Args:
        user_speed: the value of its `--speed`.
        step_seconds: the time of one step in its last run of this command.
        hardware: see `probe.hardware`.
        flops: the floating-point operations per second of one rank.
    """

    user_speed: float = 0.0
    step_seconds: float = 0.0
    hardware: str = ""
    flops: float = 0.0

    @staticmethod
    def own() -> SpeedInfo:
        """Returns what this machine knows about its speed."""
        step_seconds = 0.0
        file = _cache_file()
        if file is not None:
            with suppress(OSError, ValueError):
                step_seconds = float(file.read_text())
        user_speed = command_options()["join"].get("speed") or 0.0
        return SpeedInfo(user_speed, step_seconds, probe.hardware())

    @staticmethod
    def read(data: bytes | None) -> SpeedInfo:
        """Parses a stored object; returns the defaults if it is missing or corrupt."""
        with suppress(ValueError, TypeError):
            known = SpeedInfo(*json.loads(data or b""))
            numbers = (known.user_speed, known.step_seconds, known.flops)
            if all(0 <= number < math.inf for number in numbers):
                return known
        return SpeedInfo()

    def stored(self, machine: int, folder: str = "speeds") -> Create:
        """Returns the request that writes this to the store."""
        return Create(f"machines/{folder}/{machine}", json.dumps(self).encode())


def _cache_file() -> Path | None:
    """Returns the file that caches this command's step time; None if the command is unknown."""
    command = command_options()["join"].get("command")
    if not command:
        return None
    # The hardware is part of the key, since different machines may share a home folder.
    key = f"{command} {processor()} {torch.cuda.device_count()}"
    cache = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    return Path(cache, "thinwire", "speeds", hashlib.sha256(key.encode()).hexdigest()[:32])


def cache_step_time(seconds: float) -> None:
    """Saves the step time for this machine's next run of the command; ignores disk errors."""
    file = _cache_file()
    if file is not None:
        with suppress(OSError):
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(f"{seconds}\n")


def fixed_H() -> int:
    """Returns the sync interval H that the command sets: 0 for "auto", and 1 for a schedule."""
    H = resolve({}, "wrapper", command_options())["H"]
    if isinstance(H, int):
        return H
    return 0 if H == "auto" else 1


def plans_at_start(
    machine: int, shapes: Sequence[MachineShape], work: Workload, has_loader: bool, cut: Cut
) -> StoreCoroutine[InitialPlans]:
    """Returns the run's plans, after choosing the initial one if there is none.

    A plan that splits steps is stored only at the first step; see split/fallback.py.

    Args:
        machine: this machine's index. All machines have already stored their `SpeedInfo`.
        shapes: the ranks, batch size and gradient accumulation of each machine.
        work: the workload that the plan must fit.
        has_loader: whether a loader may be sharded, which needs the speeds before the first step.
        cut: how all machines can split a step.
    """
    known = yield from _read_all("speeds", len(shapes))
    options = command_options()["join"]
    speed_has_changed = options.get("speed") not in (None, known[machine].user_speed)
    if speed_has_changed and is_first_rank():
        log_warning(
            "slow-machine",
            "--speed %g is ignored, since this run has begun with another speed for this machine. "
            "It holds for a new run", options["speed"],
        )  # fmt: skip
    plans = yield from _read_plans([], work)
    has_split = bool(plans and plans[0].shares)
    if has_split and (optimizers := (yield from result_of_vote(machine, len(shapes)))):
        for optimizer in range(optimizers):
            yield from discard_first_phase(optimizer)
        yield Create(WHY_SHARDED, NO_GAIN.encode())
        plan = yield from _sharded_plan(machine, shapes, known, work, has_loader)
        yield Create(VOTED_PLAN, _encoded(plan))
        plans = yield from _read_plans([], work)
    if plans:
        why = yield from get(WHY_SHARDED)
        return InitialPlans(plans, (why or b"").decode(errors="replace"))

    if cut.unit != "nothing":
        # Shares can change in any round, so no estimate of the speeds is needed.
        shares = shares_for([each.user_speed or 1.0 for each in known], cut)
        how = "typed" if any(each.user_speed for each in known) else ""
        if max(shares) < sum(shares):
            return InitialPlans([StepRatioPlan((1,) * len(shares), how, shares=shares)])
    elif options.get("batch") == "split":
        yield Create(WHY_SHARDED, cut.why.encode())

    if SETTINGS in (yield Names("")):
        # An earlier release started this run without a plan, and already sharded its data.
        plan = StepRatioPlan((1,) * len(shapes))
    else:
        plan = yield from _sharded_plan(machine, shapes, known, work, has_loader)
    plans = yield from store_plans([plan], work)
    return InitialPlans(plans, cut.why)


def _sharded_plan(
    machine: int,
    shapes: Sequence[MachineShape],
    known: Sequence[SpeedInfo],
    work: Workload,
    has_loader: bool,
) -> StoreCoroutine[StepRatioPlan]:
    """Returns the step ratio for what is known of the speeds, after a benchmark if need be."""
    options = command_options()["join"]
    step_times = [1.0] * len(shapes)
    source = ""
    if any(each.user_speed for each in known):
        step_times = [1 / (each.user_speed or 1.0) for each in known]
        source = "typed"
    elif work.H or (options["own_data"] and has_loader):
        # With a fixed H, every machine takes H steps. With --own-data, it is not known yet whether
        # a slower machine may read only a part of its data.
        pass
    elif all(each.step_seconds for each in known):
        step_times = [each.step_seconds for each in known]
        source = "remembered"
    elif has_loader and not _have_same_hardware(known):
        probed = yield from _benchmark_all(machine, len(shapes))
        if all(each.flops for each in probed) and not _have_same_hardware(probed):
            # The number of ranks does not matter, since each has its own GPU and its own batch.
            step_times = [
                (shape.batch or 1) * shape.accumulates / result.flops
                for shape, result in zip(shapes, probed, strict=True)
            ]
            source = "estimated"
    if source != "remembered":
        # These times are only relative, and `speeds_of` must not take them for a few milliseconds.
        step_times = [each / min(step_times) for each in step_times]
    speeds = speeds_of(step_times, 1.0 if source == "typed" else EQUAL_IF_ESTIMATED)
    steps = step_ratio_for(speeds, work, exclude_slow=source == "typed")
    return StepRatioPlan(steps, source)


def _have_same_hardware(known: Sequence[SpeedInfo]) -> bool:
    """Returns whether the hardware of all machines is known, and the same."""
    first = known[0].hardware
    return first != "" and all(each.hardware == first for each in known)


def _read_all(folder: str, N: int) -> StoreCoroutine[list[SpeedInfo]]:
    """Returns what each of the N machines has stored in a folder."""
    stored = yield Get(tuple(f"machines/{folder}/{machine}" for machine in range(N)))
    return list(map(SpeedInfo.read, stored))


def _benchmark_all(machine: int, N: int) -> StoreCoroutine[list[SpeedInfo]]:
    """Runs this machine's benchmark, waits for the others until a timeout, and returns all."""
    start = yield Pause(0)
    pauses = doubling(MIN_POLL, 1.0)
    yield SpeedInfo(0, 0, *probe.measured()).stored(machine, "probes")
    while len((yield Names("machines/probes"))) < N:
        now = yield Pause(next(pauses))
        if now - start > probe.TIMEOUT_SECONDS:
            break
    return (yield from _read_all("probes", N))


def store_plans(
    plans: Sequence[StepRatioPlan], work: Workload
) -> StoreCoroutine[list[StepRatioPlan]]:
    """Stores the last of these plans unless another machine was first; returns the run's plans."""
    yield Create(f"machines/plans/{len(plans) - 1}", _encoded(plans[-1]))
    return (yield from _read_plans(plans[:-1], work))


def _encoded(plan: StepRatioPlan) -> bytes:
    # Earlier releases read a plan without shares, and refuse one that has some.
    return json.dumps(plan if plan.shares else plan[:-1]).encode()


def _read_plans(
    already_read: Sequence[StepRatioPlan], work: Workload
) -> StoreCoroutine[list[StepRatioPlan]]:
    """Returns all plans of the run, given its first ones.

    Raises:
        ConfigError: a stored plan is corrupt.
    """
    plans = list(already_read)
    while True:
        name = f"machines/plans/{len(plans)}"
        data = yield from get(name)
        if data is None:
            return plans
        if not plans and (voted := (yield from get(VOTED_PLAN))):
            name = VOTED_PLAN
            data = voted
        try:
            plans.append(parse_plan(json.loads(data), work))
        except (ValueError, TypeError):
            raise ConfigError(
                f"{name} of the run is damaged, so this machine cannot tell which data is its own. "
                "`thinwire export` writes the model; start a new run from it"
            ) from None


def parse_plan(fields: Any, work: Workload) -> StepRatioPlan:
    """Builds a plan from decoded JSON; raises a ValueError or a TypeError if that is invalid."""
    steps, source, epoch, position, *optional = fields
    (shares,) = optional or [()]
    if shares and (len(shares) != len(steps) or not any(shares)):
        raise ValueError(fields)
    if not all(type(n) is int and n >= 0 for n in (*steps, *shares, epoch, position)):
        raise ValueError(fields)
    if len(steps) != len(work.samples) or not 0 < max(steps) <= MAX_STEPS_IN_RATIO:
        raise ValueError(fields)
    if source not in ("", "typed", "remembered", "estimated", "measured", "timing"):
        raise ValueError(fields)
    if max(steps) > 1 and not groups_fit(work.samples, steps):
        raise ValueError(fields)
    return StepRatioPlan(tuple(steps), source, epoch, position, tuple(shares))
