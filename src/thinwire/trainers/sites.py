"""Makes the ranks of each machine one worker: a site, with `DistributedDataParallel` inside.

Sites must be equally large, since each rank runs the rounds of its part with one counterpart in
every other site. So every rank's batch also counts the same, as under DDP.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any
from weakref import WeakKeyDictionary

import torch.distributed as dist

from thinwire.base.arguments import whole
from thinwire.base.log import show_log
from thinwire.base.schedules import Timed
from thinwire.base.warning import log_warning
from thinwire.errors import ConfigError
from thinwire.local_steps.resolve import RANKS, resolve
from thinwire.local_steps.runtime.group import Group
from thinwire.local_steps.worker.connect import group_of_ranks, ranks_across, with_key
from thinwire.local_steps.worker.machines import here, numbered, ranks_by_machine
from thinwire.local_steps.worker.site import Site
from thinwire.trainers.values import all_gather_values
from thinwire.transport.ranks import Paced, Private
from thinwire.transport.ranks.groups import group_of
from thinwire.transport.ranks.waits import waiting

HOW = f"{RANKS}= (thinwire run --ranks-per-worker)"

_LOGGED: WeakKeyDictionary[Any, set[str]] = WeakKeyDictionary()
"""The lines that were logged for each default process group; a script may wrap many models."""


def check_size(size: int | None) -> None:
    """Raises a ConfigError if `size` is not a valid `ranks_per_worker`."""
    if size is not None:
        whole("thinwire", RANKS, size, 1, 1 << 20)


def process_group_of(group: Any) -> dist.ProcessGroup | None:
    """Returns the process group inside a `group=` argument of `LocalSGD`; None if there is none."""
    if isinstance(group, Group) or ranks_across(group) is None:
        return None
    while isinstance(group, (Paced, Private)):
        group = group.group
    return group_of(group) or dist.group.WORLD


def description(size: int | None) -> list[Any]:
    """Returns this rank's machine and `ranks_per_worker` as JSON, for ranks to form sites."""
    return [here(), size]


def with_sites(
    settings: Mapping[str, Any], size: int | None, described: Sequence[Any] | None = None
) -> dict[str, Any]:
    """Returns the arguments of `LocalSGD` with `site` and `group` of this rank's machine.

    The arguments stay unchanged if each rank is a worker. All ranks of the group must call this.

    Args:
        settings: the arguments of `LocalSGD`.
        size: the number of ranks per worker; None for the ranks of one machine.
        described: each rank's `description`, if the ranks have exchanged them already.

    Raises:
        ConfigError: the ranks cannot be divided into such workers; raised on every rank.
    """
    check_size(size)
    group = process_group_of(settings.get("group"))
    if group is None or settings.get("site") is not None:
        if size not in (None, 1):
            raise ConfigError(f"{RANKS}={size} needs a process group as group=, and no site=")
        return dict(settings)
    if described is None:
        described = [description(size)] * group.size()
        if group.size() > 1:
            with waiting("finding out which ranks share a machine"):
                described = all_gather_values(description(size), group)
    for rank, (_, theirs) in enumerate(described):
        if theirs != described[0][1]:
            raise ConfigError(
                f"rank {rank} differs from rank 0 in {RANKS}: {theirs} against "
                f"{described[0][1]}; all ranks must be given the same"
            )
    machines = numbered([machine for machine, _ in described])
    chosen = resolve(settings)
    # The ranks of a site would apply such a round after different steps.
    apart = size is None and isinstance(chosen["H"], Timed) and bool(chosen["late"])
    sites = divided(machines, 1 if apart else size)
    if group.rank() == 0:
        _log(machines, sites, size, apart, isinstance(with_key(settings.get("group")), Private))
    if len(sites[0]) == 1:
        return dict(settings)
    ranks = dist.get_process_group_ranks(group)
    own = next(site for site in sites if group.rank() in site)
    number, within = own.index(group.rank()), tuple(ranks[rank] for rank in own)
    site = Site(number, len(own), within, group_of_ranks(within, group), formed=True)
    across = group_of_ranks([ranks[each[number]] for each in sites], group)
    return {**settings, "site": site, "group": _around(settings.get("group"), across)}


def divided(machines: Sequence[int], size: int | None) -> list[list[int]]:
    """Returns the ranks of each worker.

    Args:
        machines: the machine of each rank.
        size: the number of ranks per worker. None chooses the most that divide every machine's
            ranks evenly, or 1 on a single machine, which would otherwise have no peer for rounds.

    Raises:
        ConfigError: the ranks do not form two or more workers of this size.

    Example:
        >>> divided((0, 1, 0, 1), None), divided((0, 0), None)
        ([[0, 2], [1, 3]], [[0], [1]])
        >>> divided((0, 0, 0, 0, 1, 1), None), divided((0, 0, 0, 0), 2)
        ([[0, 1], [2, 3], [4, 5]], [[0, 1], [2, 3]])
    """
    each, N = ranks_by_machine(machines), len(machines)
    if size is None:
        size = math.gcd(*map(len, each)) if len(each) > 1 else 1
    if size > 1 and (N % size or size == N):
        fit = ", ".join(str(n) for n in range(1, max(2, N)) if N % n == 0)
        raise ConfigError(
            f"{RANKS}={size}: {N} ranks do not make two or more workers of that size. Choose "
            f"from {fit}, or leave it out for a worker on each machine"
        )
    ranks = [rank for machine in each for rank in machine]
    return [ranks[first : first + size] for first in range(0, N, size)]


def _around(given: Any, group: dist.ProcessGroup) -> Any:
    """Returns `group` inside the same wrappers as the given one."""
    if isinstance(given, (Paced, Private)):
        return replace(given, group=_around(given.group, group))
    return group


def _log(
    machines: Sequence[int], sites: list[list[int]], size: int | None, apart: bool, private: bool
) -> None:
    """Logs which ranks are one worker; as a warning if a link carries more than it needs to."""
    sizes, S = [len(ranks) for ranks in ranks_by_machine(machines)], len(sites[0])
    inside = f"{len(sites)} workers of {S} ranks, each with DDP inside"
    mild, text = False, ""
    if size is None and len(sizes) > 1 and max(sizes) > S:
        why = (
            f"the machines have {', '.join(map(str, sizes))} ranks, but workers must be of one size"
        )
        way_out = "Start as many ranks on each machine, and each is one worker"
        if apart:
            why, way_out = "late= with H=Timed needs a worker for each rank", "Leave out late="
        text = (
            f"{why}. So {inside if S > 1 else f'{len(sites)} workers of one rank'} train, and a "
            f"machine's link carries the updates of up to {max(sizes) // S} workers. {way_out}"
        )
    elif any(len({machines[rank] for rank in site}) > 1 for site in sites):
        plain = ", unencrypted" * private
        text = (
            f"with {RANKS}={size} a worker spans several machines, and its gradients cross the "
            f"network between them at every step{plain}"
        )
    elif S > 1:
        mild, text = True, f"{inside}; rounds run between the workers. To change that, give {HOW}"
    logged = _LOGGED.setdefault(dist.group.WORLD, set())
    if text and text not in logged:
        logged.add(text)
        show_log()
        log_warning("worker-layout", text, mild=mild)
