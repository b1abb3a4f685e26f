"""Finds out which ranks of a process group share a machine, and therefore share its link."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple
from weakref import WeakKeyDictionary

import torch.distributed as dist

from thinwire.base.machine_name import machine_name
from thinwire.base.private_apis.torch import make_group


class RankGroups(NamedTuple):
    """The process groups in which one rank averages its gradients.

    Args:
        local: the ranks on this machine, which sum their uncompressed gradients on the first rank.
            None if each rank sends its own compressed gradient.
        senders: the ranks that exchange compressed gradients; None if this rank is not among them.
    """

    local: dist.ProcessGroup | None
    senders: dist.ProcessGroup | None


_GROUPS: WeakKeyDictionary[dist.ProcessGroup, RankGroups] = WeakKeyDictionary()
"""Each communicator takes GPU memory, so all hooks on one process group share their subgroups."""


def machine_id() -> int:
    """Returns a number that is equal for the ranks of one machine, and fits into an int64."""
    return int(machine_name(), 16) >> 1


def first_ranks(machine_ids: Sequence[int]) -> list[int]:
    """Returns the ranks that send compressed gradients, given the `machine_id` of each rank.

    If all ranks share one machine, all of them send, since the link between devices is the limit.

    Example:
        >>> first_ranks([7, 7, 9, 9, 9]), first_ranks([7, 7])
        ([0, 2], [0, 1])
    """
    firsts = sorted(map(machine_ids.index, set(machine_ids)))
    return firsts if len(firsts) > 1 else [*range(len(machine_ids))]


def rank_groups(group: dist.ProcessGroup, machine_ids: Sequence[int], token: int) -> RankGroups:
    """Returns this rank's groups. All ranks must call this together.

    Args:
        group: the process group of all ranks.
        machine_ids: the `machine_id` of each rank.
        token: a number that is the same on all ranks, and that no earlier call has used.
    """
    firsts = first_ranks(machine_ids)
    if len(firsts) == len(machine_ids):
        return RankGroups(None, group)
    if group not in _GROUPS:
        rank = dist.get_rank(group)
        neighbours = [
            other_rank
            for other_rank, other_id in enumerate(machine_ids)
            if other_id == machine_ids[rank]
        ]

        def subgroup(ranks: Sequence[int], name: str) -> dist.ProcessGroup:
            global_ranks = [dist.get_global_rank(group, group_rank) for group_rank in ranks]
            new_group: dist.ProcessGroup = make_group(global_ranks, f"{token:x}-{name}", group)
            return new_group

        local = subgroup(neighbours, f"machine-{neighbours[0]}") if len(neighbours) > 1 else None
        _GROUPS[group] = RankGroups(local, subgroup(firsts, "senders") if rank in firsts else None)
    return _GROUPS[group]
