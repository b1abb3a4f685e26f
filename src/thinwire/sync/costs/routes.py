"""Chooses which members sum the gradient's shards, given which pairs can connect directly.

A gradient is divided into *shards*, and one member of the group, the shard's *owner*, sums each.
Two members without a direct connection send through the listener, which loads its link. So it can
be faster if a member that is hard to reach owns no shard.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from typing import NamedTuple

from thinwire.sync.costs.estimates import gradients_on_link


class Routes(NamedTuple):
    """The shard owners, and how many gradients the busiest link then carries each way per step."""

    owners: Sequence[int] = ()
    load: float = 1.0


def best_routes(members: Sequence[int], relayed: Collection[tuple[int, int]]) -> Routes:
    """Takes shards away from members that others cannot reach, while that helps.

    Args:
        members: the group's members, at least three.
        relayed: the pairs whose messages cross the listener's link twice.

    Example:
        >>> best_routes(range(4), [(1, 2), (1, 3), (2, 3)])
        Routes(owners=[0], load=3.0)
        >>> best_routes(range(8), [(machine, 7) for machine in range(1, 7)]).owners
        [0, 1, 2, 3, 4, 5, 6]
    """
    pairs = Counter(machine for pair in relayed for machine in pair)
    order = sorted(members, key=lambda machine: (pairs[machine], machine))

    def routes_with_owners(owners: Sequence[int]) -> Routes:
        # A relayed pair swaps two shards (1 / owners of a gradient) for each owner in it.
        through_listener = 2 * sum(pairs[owner] for owner in owners) / len(owners)
        load = gradients_on_link(len(members), len(owners)) + through_listener
        return Routes(sorted(owners), load)

    candidates = (routes_with_owners(order[:count]) for count in range(1, len(order) + 1))
    return min(candidates, key=lambda routes: routes.load)
