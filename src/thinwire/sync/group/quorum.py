"""One member's part in agreeing on a view: it votes, and decides whom not to wait for."""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Mapping
from typing import NamedTuple

from thinwire.coordination.machine.channel import RUNNING, Channel
from thinwire.coordination.machine.identity import MachineId
from thinwire.coordination.store.calls import (
    Create,
    Get,
    Names,
    Pause,
    Remove,
    StoreCoroutine,
    get,
    now,
)
from thinwire.sync.group.view import LEFT, PRESENT, VIEW, View, Vote, next_view

RECONNECT_SECONDS = 5.0
"""The seconds that a member gets to return after it has also lost its listener connection."""
VOTE_TIMEOUT = 60.0
"""The seconds that a member gets to vote if it has lost only its connection to this member."""
HEARTBEAT_LAG = 10.0
"""Seconds by which a heartbeat may lag, and in which a script that stops may take a last step."""
MAX_POLL = 1.0


class Dropped(Exception):
    """This machine is no longer a member of its group, or the listener has lost the group."""


class _Ballot(NamedTuple):
    """The exchange at which each member has voted, and the members that have left."""

    voted: Mapping[int, int]
    left: Collection[int]


class Quorum:
    """Votes in the listener's store for this machine. `channel` provides the others' heartbeats."""

    def __init__(self, identity: MachineId, channel: Channel) -> None:
        self._machine = identity.machine
        self._name = f"{identity.machine}.{identity.incarnation}"
        self._channel = channel

    def show_presence(self) -> StoreCoroutine[list[str]]:
        """Marks this machine as connected, and returns the names of all connected machines."""
        present: list[str] = yield Names(PRESENT)
        if self._name not in present:
            yield Create(f"{PRESENT}/{self._name}", b"")
        return present

    def is_called_for(
        self, view: View, exchange: int, awaited: Collection[int]
    ) -> StoreCoroutine[bool]:
        """Returns whether a member that waits at this exchange must vote.

        Raises:
            Dropped: the view no longer exists in the store.
        """
        yield from self.show_presence()
        ballot = yield from self._ballot(view)
        # A member that is ahead has already sent everything that this exchange needs.
        has_votes = any(at <= exchange for at in ballot.voted.values())
        is_over = VIEW in (yield Names(view.folder(1)))
        return has_votes or is_over or any(machine in ballot.left for machine in awaited)

    def gone(self, view: View, awaited: Collection[int], waited: float) -> set[int]:
        """Returns the `awaited` members whose heartbeats show them gone after `waited` seconds."""
        peers = self._channel.view().peers

        def is_gone(machine: int, incarnation: int) -> bool:
            peer = peers.get(machine)
            if peer is None or peer.incarnation != incarnation or peer.state == "stopping":
                return waited > HEARTBEAT_LAG
            if peer.state not in RUNNING or peer.is_hung:
                return True
            # The machine's training has ended, although its script is still running.
            return waited > VOTE_TIMEOUT and not peer.trains

        return {m for m, incarnation in view.members if m in awaited and is_gone(m, incarnation)}

    def agree(
        self, view: View, vote: Vote, is_connected: Callable[[int], bool], waited: float
    ) -> StoreCoroutine[View]:
        """Votes, and returns the next view. This member has already waited `waited` seconds.

        Raises:
            Dropped: that view lacks this machine, or the listener has lost the group.
        """
        yield from self._ballot(view)
        yield Create(f"{view.folder()}/{self._machine}.{vote.exchange}", json.dumps(vote).encode())
        began = (yield from now()) - waited
        incarnations = {each[0]: each[1] for each in view.members}
        cut_off: dict[int, float] = {}
        absent: dict[int, float] = {}
        while (agreed := (yield from get(f"{view.folder(1)}/{VIEW}"))) is None:
            present = yield from self.show_presence()
            ballot = yield from self._ballot(view)
            time = yield from now()
            awaited = {*vote.members} - {*ballot.voted, *ballot.left}
            awaited -= self.gone(view, awaited, time - began)
            cut_off = {m: cut_off.get(m, time) for m in awaited if not is_connected(m)}
            away = (m for m in cut_off if f"{m}.{incarnations[m]}" not in present)
            absent = {m: absent.get(m, time) for m in away}
            awaited -= {m for m, since in cut_off.items() if time - since > VOTE_TIMEOUT}
            awaited -= {m for m, since in absent.items() if time - since > RECONNECT_SECONDS}
            if awaited:
                yield Pause(MAX_POLL)
            else:
                yield from self._propose(view, ballot)
        following = View(*json.loads(agreed))
        if [self._machine, incarnations[self._machine]] not in following.members:
            raise Dropped
        return following

    def leave(self, view: View) -> StoreCoroutine[None]:
        """Tells the others not to wait for this machine's vote."""
        yield Create(f"{view.folder()}/{self._machine}.{LEFT}", b"")

    def _propose(self, view: View, ballot: _Ballot) -> StoreCoroutine[None]:
        voted = {m: at for m, at in ballot.voted.items() if m not in ballot.left}
        found = yield Get(tuple(f"{view.folder()}/{m}.{at}" for m, at in voted.items()))
        if self._machine not in voted or None in found:
            raise Dropped
        votes = {m: Vote(*json.loads(data)) for m, data in zip(voted, found, strict=True)}
        if (yield Create(f"{view.folder(1)}/{VIEW}", next_view(view, votes).to_bytes())):
            yield Remove((f"{view.folder(-1)}/",))

    def _ballot(self, view: View) -> StoreCoroutine[_Ballot]:
        names = yield Names(view.folder())
        if VIEW not in names:
            raise Dropped
        pairs = [name.split(".") for name in sorted(names) if name != VIEW]
        voted = {int(machine): int(word) for machine, word in pairs if word != LEFT}
        return _Ballot(voted, [int(machine) for machine, word in pairs if word == LEFT])
