"""A view lists the members of a group. The members agree on each new view in the listener's store.

    steps/5e0c1d2f/3.907/2.17         the `Vote` by which machine 2 gives up view 3, at exchange 17
    steps/5e0c1d2f/3.907/2.without.9  its consent; the bits of 0x9 index the view's members
    steps/5e0c1d2f/3.907/2.left       machine 2 has left
    steps/5e0c1d2f/3.907/next.0       the first view that was proposed to follow
    steps/5e0c1d2f/3.907/adopted.512  a copy of a following view, written by one of its members
    steps/present/2.81723.3.907       exists while that incarnation of machine 2 is in that view,
                                      and is connected to the listener

The *listener* is the machine that serves the store, an *exchange* is one all-reduce, and an
*incarnation* is one start of a machine. A member *votes* to give up a view, and then completes no
further exchange in it. Its *consent* names the members that it has stopped waiting for.

Two rules keep members together for as long as they wait for each other:

1. A view's successor leaves a member out only if all who stay have consented; see `who_stays`.
2. A successor binds only its own members. Those that it leaves out agree on another one.

The listener creates an object only once, so all members read the proposals in the same order. Each
adopts the first successor that includes it, and looks at the adopted ones first.

The store may lose these objects, or another machine's store may take its place. Each member then
writes its own objects again. Since a view may have several successors, names and messages carry a
view's *token*, here 907, which is a checksum of the view and of its history. A member adopts only
one successor, so members of two such *rival* views never exchange gradients.

An exchange needs a message from every member, so two votes differ by at most one exchange. If they
differ, a member that has completed the exchange forwards its messages. Otherwise all repeat it.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from itertools import combinations
from typing import NamedTuple
from zlib import crc32

PRESENT = "steps/present"
NEXT = "next"
ADOPTED = "adopted"
LEFT = "left"
WITHOUT = "without"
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
        token: a positive 32-bit number that distinguishes the view from its rivals.
        previous_token: the token of the view that this one follows; 0 for a group's first view.
    """

    group: str
    number: int
    members: Members
    exchange: int = 0
    newcomers: Sequence[int] = ()
    behind: Sequence[int] = ()
    donor: int = -1
    connected: Sequence[Sequence[int]] = ()
    token: int = 1
    previous_token: int = 0

    @property
    def name(self) -> str:
        """The view's number and token, as they appear in the store."""
        return f"{self.number}.{self.token}"

    @property
    def folder(self) -> str:
        """The store folder of this view's votes, and of its successors."""
        return f"steps/{self.group}/{self.name}"

    @property
    def previous_folder(self) -> str:
        """The `folder` of the view that this one follows."""
        return f"steps/{self.group}/{self.number - 1}.{self.previous_token}"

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


def who_stays(members: Collection[int], consents: Mapping[int, Collection[int]]) -> set[int]:
    """Returns the largest set of voters that have all consented to leave out the other members.

    Args:
        members: the members of a view that have neither left nor been put into a successor.
        consents: for each member that has voted, the members that it has stopped waiting for.

    Example:
        >>> who_stays([0, 1, 2], {0: [2], 1: [2]})
        {0, 1}
        >>> who_stays([0, 1, 2], {0: [2], 1: []})
        set()
    """
    staying = consents.keys() & members
    while waiting := {m for m in staying if {*members} - staying - {*consents[m]}}:
        staying -= waiting
    return staying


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
    # A voter stays unless one that is ahead has dismissed it.
    staying = sorted(set(votes).intersection(*(vote.members for vote in ahead.values())))
    admitted = [list(member) for vote in ahead.values() for member in vote.admitted]
    earlier_newcomers = {machine for vote in ahead.values() for machine in vote.newcomers}
    new_view = View(
        group=view.group,
        number=view.number + 1,
        members=[list(member) for member in view.members if member[0] in staying] + admitted,
        exchange=exchange,
        newcomers=sorted(
            earlier_newcomers.intersection(staying) | {machine for machine, _ in admitted}
        ),
        behind=[machine for machine in staying if machine not in ahead],
        donor=min(ahead.keys() & staying, key=lambda m: (m in earlier_newcomers, m)),
        connected=[
            [a, b]
            for a, b in combinations(staying, 2)
            if a in votes[b].connected and b in votes[a].connected
        ],
        previous_token=view.token,
    )
    return new_view._replace(token=crc32(new_view.to_bytes()) or 1)  # 0 stands for no view.
