"""Chooses a run's first plan, from speeds that are set by the user, remembered or estimated.

    machines/probes/2     the result of machine 2's benchmark, if one was needed
    machines/plans/why    why steps are not split, although the command has asked for it

A *plan* gives each machine its share of the work; later ones come from
coordination/plans/planner.py. The generators here yield store requests, which a `Driver` runs.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import torch

from thinwire.base.command import command_options
from thinwire.base.warning import log_warning
from thinwire.coordination.membership.rendezvous import SpeedInfo
from thinwire.coordination.plans.cut import Cut
from thinwire.coordination.plans.plan import Plan
from thinwire.coordination.plans.ratio import (
    EQUAL_IF_ESTIMATED,
    Workload,
    relative_speeds,
    step_ratio_for,
)
from thinwire.coordination.plans.shape import MachineShape
from thinwire.coordination.plans.shares import shares_for
from thinwire.coordination.plans.stored import read_plans, store_plans
from thinwire.coordination.store.calls import (
    Create,
    Get,
    Names,
    Pause,
    StoreCoroutine,
    get,
    next_poll,
)
from thinwire.coordination.store.layout import SETTINGS
from thinwire.local_steps.resolve import resolve
from thinwire.runs.machine import processor
from thinwire.script.join_mode.data.division import InitialPlans
from thinwire.script.join_mode.process import probe
from thinwire.script.join_mode.requested import asks_for_local_steps
from thinwire.script.join_mode.watch.roles import is_first_rank

WHY_SHARDED = "machines/plans/why"


def own_speed() -> SpeedInfo:
    """Returns this machine's user-set speed, cached step time and hardware name."""
    step_seconds = 0.0
    file = _cache_file()
    if file is not None:
        with suppress(OSError, ValueError):
            step_seconds = float(file.read_text())
    user_speed = command_options()["join"].get("speed") or 0.0
    return SpeedInfo(user_speed, step_seconds, probe.hardware())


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
    """Returns the run's plans, after choosing the initial plan if there is none.

    Args:
        machine: this machine's index. All machines have already stored their `SpeedInfo`.
        shapes: the ranks, batch size and gradient accumulation of each machine.
        work: the workload that the plan must fit.
        has_loader: whether a loader may be sharded, which needs the speeds before the first step.
        cut: how all machines can split a step.
    """
    speed_infos = yield from _read_all("speeds", len(shapes))
    options = command_options()["join"]
    speed_has_changed = options.get("speed") not in (None, speed_infos[machine].user_speed)
    if speed_has_changed and is_first_rank():
        log_warning(
            "slow-machine",
            "--speed %g is ignored, since this run started with another speed for this machine. "
            "Start a new run to change it", options["speed"],
        )  # fmt: skip
    plans = yield from read_plans(work)
    if plans:
        reason = yield from get(WHY_SHARDED)
        return InitialPlans(plans, (reason or b"").decode(errors="replace"))

    if cut.unit != "batch":
        # Shares can change in any round, so no estimate of the speeds is needed.
        may_shard = asks_for_local_steps()
        speeds = [info.user_speed or 1.0 for info in speed_infos]
        shares = shares_for(speeds, cut, kept=None if may_shard else 0)
        source = "typed" if any(info.user_speed for info in speed_infos) else ""
        if max(shares) < sum(shares) or not may_shard:  # Shards are better than a single share.
            yield from store_plans([Plan.of_all(cut.unit, shares, source)])
            # Another machine may have stored its plan first, so read back the one that counts.
            return InitialPlans((yield from read_plans(work)))
    elif options.get("batch") == "split":
        yield Create(WHY_SHARDED, cut.reason.encode())

    if SETTINGS in (yield Names("")):
        # An earlier release started this run without a plan, and already sharded its data.
        plan = Plan.of_all("batch", (1,) * len(shapes))
    else:
        plan = yield from _sharded_plan(machine, shapes, speed_infos, work, has_loader)
    yield from store_plans([plan])
    return InitialPlans((yield from read_plans(work)), cut.reason)


def _sharded_plan(
    machine: int,
    shapes: Sequence[MachineShape],
    infos: Sequence[SpeedInfo],
    work: Workload,
    has_loader: bool,
) -> StoreCoroutine[Plan]:
    """Returns the step ratio for the known speeds as a plan, after a benchmark if needed."""
    options = command_options()["join"]
    step_times = [1.0] * len(shapes)
    source = ""
    if any(info.user_speed for info in infos):
        step_times = [1 / (info.user_speed or 1.0) for info in infos]
        source = "typed"
    elif work.H or (options["own_data"] and has_loader):
        # With a fixed H, every machine takes H steps. With --own-data, it is not known yet whether
        # a slower machine may read only a part of its data.
        pass
    elif all(info.step_seconds for info in infos):
        step_times = [info.step_seconds for info in infos]
        source = "remembered"
    elif has_loader and not _have_same_hardware(infos):
        probed = yield from _benchmark_all(machine, len(shapes))
        if all(result.flops for result in probed) and not _have_same_hardware(probed):
            # The number of ranks does not matter, since each has its own GPU and its own batch.
            step_times = [
                (shape.batch or 1) * shape.accumulates / result.flops
                for shape, result in zip(shapes, probed, strict=True)
            ]
            source = "estimated"
    if source != "remembered":
        # These times are only ratios: `relative_speeds` must not take them for a few milliseconds.
        step_times = [seconds / min(step_times) for seconds in step_times]
    speeds = relative_speeds(step_times, 1.0 if source == "typed" else EQUAL_IF_ESTIMATED)
    steps = step_ratio_for(speeds, work, exclude_slow=source == "typed")
    return Plan.of_all("batch", steps, source)


def _have_same_hardware(infos: Sequence[SpeedInfo]) -> bool:
    """Returns whether the hardware of all machines is known, and the same."""
    first = infos[0].hardware
    return first != "" and all(info.hardware == first for info in infos)


def _read_all(folder: str, N: int) -> StoreCoroutine[list[SpeedInfo]]:
    """Returns the `SpeedInfo` that each of the N machines has stored in a folder."""
    stored = yield Get(tuple(f"machines/{folder}/{machine}" for machine in range(N)))
    return list(map(SpeedInfo.read, stored))


def _benchmark_all(machine: int, N: int) -> StoreCoroutine[list[SpeedInfo]]:
    """Runs this machine's benchmark, and returns the results of all machines, up to a timeout."""
    start = now = yield Pause(0)  # A pause returns the current time.
    yield SpeedInfo(0, 0, *probe.measured()).stored(machine, "probes")
    while len((yield Names("machines/probes"))) < N:
        now = yield next_poll(now - start, longest=1.0)
        if now - start > probe.TIMEOUT_SECONDS:
            break
    return (yield from _read_all("probes", N))
