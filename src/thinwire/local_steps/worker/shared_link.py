"""Sums the byte counts of the ranks that share one link, in a site or on a machine.

No rank can derive that sum from its own frames: in a ring, one rank sends all traffic that leaves
its machine. So after a round these ranks exchange their counts, which does not use the slow link.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from thinwire.algorithm.exchange.consensus import decide, strict
from thinwire.algorithm.serialization.frame import WATCH_PART, Address
from thinwire.algorithm.stats import Stats
from thinwire.base.busiest import SharedLink
from thinwire.local_steps.worker.membership import Membership
from thinwire.local_steps.worker.site import all_in_site
from thinwire.transport.ranks.base import CommCoroutine, CommStep


def link_of(members: Membership, replica: float) -> SharedLink:
    """Describes the ranks that share this rank's link. On a single machine, no link is shared.

    Args:
        members: the rank's membership.
        replica: the size of the whole replica, divided by the size of this rank's part.
    """
    machines, rank, N = members.machines, members.rank, members.N
    if members.is_simulated or len(set(machines)) == 1:
        return SharedLink()
    if not machines:
        return SharedLink((), members.site.size, replica)
    near = near_of(machines, rank)
    ring = (rank + 1) % N not in near, (rank - 1) % N not in near
    return SharedLink(near, members.site.size, replica, N, ring)


def near_of(machines: Sequence[int], rank: int) -> tuple[int, ...]:
    """Returns the ranks that share a link with this one, itself included; () if none does.

    Example:
        >>> near_of((0, 1, 0), 2), near_of((0, 1, 0), 1), near_of((0, 0), 0)
        ((0, 2), (), ())
    """
    near = tuple(other for other, machine in enumerate(machines) if machine == machines[rank])
    return near if 1 < len(near) < len(machines) else ()


def of_machine(members: Membership, stats: Stats, round: int) -> CommCoroutine[list[int]]:
    """Returns the sum of `Stats.crossed` over this rank and its counterparts on this machine.

    Cost: 2 communication steps of about 100 bytes inside the machine, if it has several workers.
    """
    near, own = stats.shared.near, stats.crossed()
    if not near:
        return own
    at = Address(members.run, round, near.index(members.rank), WATCH_PART)
    add = strict(lambda infos: {"crossed": added(infos)})
    verdict = yield from _among(near, decide({"crossed": own}, add, at, len(near)))
    return list(verdict["crossed"])


def add_up(members: Membership, stats: Stats, round: int) -> CommCoroutine[None]:
    """Updates `stats` with the whole link's counts, outside a round; all ranks must call this."""
    own = {"crossed": (yield from of_machine(members, stats, round))}
    infos = yield from all_in_site(own, members.site, Address(members.site_run, round, 0))
    stats.count_link(added(infos))


def added(infos: Sequence[dict[str, Any]]) -> list[int]:
    """Returns the elementwise sum of the ranks' "crossed" counts.

    Example:
        >>> added([{"crossed": [1, 2, 0]}, {"crossed": [10, 0, 0]}])
        [11, 2, 0]
    """
    return [sum(each) for each in zip(*(info["crossed"] for info in infos), strict=True)]


def _among[R](ranks: Sequence[int], coroutine: CommCoroutine[R]) -> CommCoroutine[R]:
    """Runs a coroutine among a subset of the group's ranks, renumbered from 0."""
    answer: Any = None
    while True:
        try:
            step = coroutine.send(answer)
        except StopIteration as stop:
            result: R = stop.value
            return result
        assert isinstance(step, CommStep)
        sends = tuple(replace(send, to=ranks[send.to]) for send in step.sends)
        recvs = tuple(replace(recv, source=ranks[recv.source]) for recv in step.recvs)
        answer = yield CommStep(sends, recvs)
