"""A view lists the members of a group. The members agree on each new view in the listener's store.

    steps/5e0c1d2f/3/view    view 3 of that group
    steps/5e0c1d2f/3/2.17    the `Vote` by which machine 2 has given up that view, at exchange 17
    steps/5e0c1d2f/3/2.left  machine 2 has left
    steps/present/2.81723    exists while that incarnation of machine 2 is connected to the listener

A member that has voted completes no further exchange in that view. Once all have voted or are gone,
each proposes the next view. The listener creates an object only once, so the first proposal holds.

An exchange needs a frame from every member, so two votes differ by at most one exchange. If they
differ, a member that has completed the exchange forwards its messages. Otherwise all repeat it.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from itertools import combinations
from typing import NamedTuple

PRESENT = "steps/present"
VIEW = "view"
LEFT = "left"
Members = Sequence[Sequence[int]]
"""The machine number and the incarnation of each member."""


class View(NamedTuple):
    """The members of a group from some exchange on.

    Args:
        group: the group's random name.
        number: counts the group's views, from 1.
        members: the machine number and the incarnation of each member.
        exchange: the index of the first exchange in this view.
        newcomers: the members for which that exchange is their first.
        behind: the members that have not completed the previous exchange.
        donor: the member that forwards its messages to the members in `behind`.
        connected: the pairs of members that keep their connection.
    """

    group: str
    number: int
    members: Members
    exchange: int = 0
    newcomers: Sequence[int] = ()
    behind: Sequence[int] = ()
    donor: int = -1
    connected: Sequence[Sequence[int]] = ()

    def folder(self, later: int = 0) -> str:
        """Returns the store folder of this view, or of the view that comes `later` views after."""
        return f"steps/{self.group}/{self.number + later}"

    def to_bytes(self) -> bytes:
        """Returns the view as a JSON list."""
        return json.dumps(self).encode()


class Vote(NamedTuple):
    """The state that a member reports when it gives up a view.

    Args:
        exchange: the index of the first exchange that the voter has not completed.
        members: the members that the voter has not dismissed.
        connected: the members to which the voter still has a connection.
        newcomers: the members that have not completed an exchange yet.
        admitted: the machines that the voter adds, if it is the leader.
    """

    exchange: int
    members: Sequence[int]
    connected: Sequence[int] = ()
    newcomers: Sequence[int] = ()
    admitted: Members = ()


def next_view(view: View, votes: Mapping[int, Vote]) -> View:
    """Returns the next view, which consists of the members that have voted and any they admit.

    Example:
        >>> view = View("5e0c1d2f", 1, [[0, 70], [1, 71], [2, 72]])
        >>> found = next_view(view, {0: Vote(8, [0, 1, 2]), 1: Vote(9, [0, 1, 2])})
        >>> found.members, found.exchange, found.behind, found.donor
        ([[0, 70], [1, 71]], 9, [0], 1)
    """
    exchange = max(vote.exchange for vote in votes.values())
    ahead = {machine: vote for machine, vote in votes.items() if vote.exchange == exchange}
    staying = sorted(set(votes).intersection(*(vote.members for vote in ahead.values())))
    admitted = [list(each) for vote in ahead.values() for each in vote.admitted]
    earlier = {machine for vote in ahead.values() for machine in vote.newcomers}
    return View(
        group=view.group,
        number=view.number + 1,
        members=[list(each) for each in view.members if each[0] in staying] + admitted,
        exchange=exchange,
        newcomers=sorted(earlier.intersection(staying) | {machine for machine, _ in admitted}),
        behind=[machine for machine in staying if machine not in ahead],
        donor=min(ahead.keys() & staying, key=lambda m: (m in earlier, m)),
        connected=[
            [a, b]
            for a, b in combinations(staying, 2)
            if a in votes[b].connected and b in votes[a].connected
        ],
    )
