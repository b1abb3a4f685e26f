"""One member's part in agreeing on a view: it votes, and decides whom not to wait for.

A *view* lists a group's members, and a member *votes* to give it up. Its *consent* names the
members that it has stopped waiting for; view.py describes the protocol. The *listener* is the
machine that serves the store. A *presence* is an object in that store that exists while a member is
connected to it. An *incarnation* is one start of a machine.

If the listener is lost, the store *moves* to another machine, where it starts empty. Each member
then writes its presence, its vote and a copy of its view again.

`StepGroup` polls `gone` and `must_vote` while it waits, and calls `agree` if either says so. The
coroutines yield store requests such as `Create`, and get the answers; see
coordination/store/calls.py.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from thinwire.base.wait_log import WaitLog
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
from thinwire.sync.group.view import (
    ADOPTED,
    LEFT,
    NEXT,
    PRESENT,
    WITHOUT,
    View,
    Vote,
    next_view,
    who_stays,
)

RECONNECT_SECONDS = 5.0
"""The seconds that a member gets to return after it has also lost its listener connection."""
VOTE_TIMEOUT = 60.0
"""The seconds that a member gets to vote if it has lost only its connection to this member."""
HEARTBEAT_LAG = 10.0
"""Seconds by which a heartbeat may lag, and in which a script that stops may take a last step."""
MAX_POLL = 1.0
"""The longest pause between two polls of the store, in seconds."""
_PRESENCE_NAME = re.compile(r"(\d{1,5})\.(\d{1,12})\.(\d{1,12})\.(\d{1,12})")


class Dropped(Exception):
    """This machine is no longer a member of its group."""


class Presence(NamedTuple):
    """A machine that is connected to the listener, and the number and the token of its view."""

    machine: int
    incarnation: int
    number: int
    token: int


def read_presences() -> StoreCoroutine[list[Presence]]:
    """Returns the members of all groups that are connected to the listener."""
    matches = map(_PRESENCE_NAME.fullmatch, (yield Names(PRESENT)))
    return [Presence(*map(int, match.groups())) for match in matches if match]


class _Ballot(NamedTuple):
    """The status of a view's members, as read from the store.

    Args:
        voted: the exchange at which each member has voted.
        consents: for each member that has voted, the members that it has stopped waiting for.
        left: the members that have left.
        present: the members that are in this view, and are connected to the listener.
        elsewhere: the members that are in a later view, or in a rival of this one.
        is_over: whether the view has a successor.
    """

    voted: Mapping[int, int]
    consents: Mapping[int, Collection[int]]
    left: Collection[int]
    present: Collection[int]
    elsewhere: Collection[int]
    is_over: bool


@dataclass
class _Outages:
    """The times since which members have had no connection to this member, and to the listener."""

    disconnected_since: dict[int, float] = field(default_factory=dict)
    absent_since: dict[int, float] = field(default_factory=dict)

    def overdue(self, time: float, disconnected: set[int], absent: set[int]) -> set[int]:
        """Records the current outages, and returns the members whose time is up."""
        self.disconnected_since = {m: self.disconnected_since.get(m, time) for m in disconnected}
        self.absent_since = {m: self.absent_since.get(m, time) for m in absent}
        unreachable = {m for m in disconnected if time - self.disconnected_since[m] > VOTE_TIMEOUT}
        return unreachable | {m for m in absent if time - self.absent_since[m] > RECONNECT_SECONDS}


class Quorum:
    """Votes in the listener's store for this machine.

    Args:
        identity: this machine.
        channel: provides the others' heartbeats.
        read_ungrouped: returns the machines that have told the store that they are in no group.
    """

    def __init__(
        self,
        identity: MachineId,
        channel: Channel,
        read_ungrouped: Callable[[], StoreCoroutine[set[int]]],
    ) -> None:
        self._read_ungrouped = read_ungrouped
        self._machine = identity.machine
        self._incarnation = identity.incarnation
        self._name = f"{identity.machine}.{identity.incarnation}"
        self._channel = channel
        self._waits = WaitLog()
        self._presence_name = ""
        self._presence_listener = ""
        # After the store has lost the presences, these members have not shown theirs again yet.
        self._not_back: set[int] = set()

    def show_presence(self, view: View) -> StoreCoroutine[None]:
        """Marks this machine as connected to the listener, and as a member of a view."""
        copy_name = f"{ADOPTED}.{view.token}"
        if view.previous_token and copy_name not in (yield Names(view.previous_folder)):
            # Other members may not have read this view before the store lost it.
            yield Create(f"{view.previous_folder}/{copy_name}", view.to_bytes())
        presence_name = f"{self._name}.{view.name}"
        names = yield Names(PRESENT)
        has_vanished = self._presence_name and self._presence_name not in names
        # A presence that was on its way during a move has arrived in the new store.
        listener = self.listener()
        has_moved = self._presence_name and listener != self._presence_listener
        self._presence_listener = listener
        if has_vanished or has_moved:
            self._not_back = {machine for machine, _ in view.members}
        if presence_name not in names:
            yield Create(f"{PRESENT}/{presence_name}", b"")
            self._presence_name = presence_name
            yield from self._remove_presences(kept_name=presence_name)

    def withdraw(self) -> StoreCoroutine[None]:
        """Shows that this machine is in no group, so that nobody waits for its vote."""
        if self._presence_name:
            yield from self._remove_presences(kept_name="")
            self._presence_name = ""

    def must_vote(
        self, view: View, exchange: int, awaited: Collection[int]
    ) -> StoreCoroutine[bool]:
        """Returns whether a member that waits at this exchange must vote."""
        ballot = yield from self._ballot(view)
        # A member that is ahead has already sent everything that this exchange needs.
        has_votes = any(vote_exchange <= exchange for vote_exchange in ballot.voted.values())
        are_lost = any(m in ballot.left or m in ballot.elsewhere for m in awaited)
        return has_votes or ballot.is_over or are_lost

    def late(self) -> set[int]:
        """Returns the machines whose heartbeats are overdue."""
        return {machine for machine, peer in self._channel.view().peers.items() if peer.is_late}

    def listener(self) -> str:
        """Returns a value that changes when another port takes over the run."""
        return self._channel.view().deputy

    def gone(self, view: View, awaited: Collection[int], waited: float) -> set[int]:
        """Returns the `awaited` members whose heartbeats show them gone after `waited` seconds."""
        peers = self._channel.view().peers

        def is_gone(machine: int, incarnation: int) -> bool:
            peer = peers.get(machine)
            if peer is None or peer.incarnation != incarnation or peer.state == "stopping":
                return waited > HEARTBEAT_LAG
            if peer.state not in RUNNING or peer.is_stalled:
                return True
            # The machine's training has ended, although its script is still running.
            return waited > VOTE_TIMEOUT and not peer.trains

        return {m for m, incarnation in view.members if m in awaited and is_gone(m, incarnation)}

    def agree(
        self, view: View, vote: Vote, connected: Callable[[], Collection[int]], waited: float
    ) -> StoreCoroutine[View]:
        """Votes, and returns the next view.

        Until a successor of `view` includes this member, each pass of the loop renews this member's
        consent. If the consents allow a successor with this member, it proposes that.

        Args:
            view: the view that this member gives up.
            vote: this member's vote.
            connected: returns the members to which this member still has a connection.
            waited: the seconds for which this member has already waited.

        Raises:
            Dropped: the others have continued without this machine, and none is left to join it.
        """
        start_time = (yield from now()) - waited
        outages = _Outages()
        while True:
            successors, free_name = yield from _read_successors(view)
            for successor in successors:
                if [self._machine, self._incarnation] in successor.members:
                    return successor
            ballot = yield from self._ballot(view)
            if self._machine in ballot.left:
                raise Dropped
            if self._machine not in ballot.voted:
                name = f"{view.folder}/{self._machine}.{vote.exchange}"
                yield Create(name, json.dumps(vote).encode())
                outages = _Outages()  # If the store has changed, the others need time to reach it.
                continue
            moved_on = {machine for successor in successors for machine, _ in successor.members}
            members = {machine for machine, _ in view.members} - moved_on - {*ballot.left}
            others = members.intersection(vote.members) - {self._machine}
            awaited = others - (
                yield from self._lost(view, ballot, others, connected, start_time, outages)
            )
            if successors and not awaited:
                raise Dropped
            consent = members - awaited - {self._machine}
            staying = who_stays(members, {**ballot.consents, self._machine: consent})
            if self._machine in staying:
                yield from _propose(view, {m: ballot.voted[m] for m in staying}, free_name)
            elif consent != ballot.consents[self._machine]:
                yield from self._post_consent(view, consent)
            else:
                undecided = awaited - ballot.voted.keys() or awaited
                time = yield from now()
                self._waits.remind(start_time, time, undecided, "to agree on the group's members")
                yield Pause(MAX_POLL)

    def _lost(
        self,
        view: View,
        ballot: _Ballot,
        others: set[int],
        connected: Callable[[], Collection[int]],
        start_time: float,
        outages: _Outages,
    ) -> StoreCoroutine[set[int]]:
        """Returns those of `others` that are not worth waiting for since `start_time` any more.

        A member is given up:

            at once                    if it is `gone`
            at once                    if it is disconnected from this member, and also has a late
                                       heartbeat or was given up by another voter
            after RECONNECT_SECONDS    if it has no presence, and is disconnected or late
            after VOTE_TIMEOUT         if it is only disconnected, and is no running voter
        """
        time = yield from now()
        peers = self._channel.view().peers
        running = {m for m, start in view.members if m in peers and peers[m].incarnation == start}
        # A voter that is still here may be waiting for a third member, so it has no time limit.
        voting = others & running & ballot.voted.keys() & {*ballot.present}
        gone = self.gone(view, voting, 0.0) | self.gone(view, others - voting, time - start_time)
        disconnected = others - gone - ({*connected()} - {*ballot.elsewhere})
        # A member without the store cannot vote, even if its connection to this member works.
        late = others & self.late()
        # A member shows its presence in a new store only when it next waits for the group. If
        # its heartbeats arrive, it may just be in a long step, or be sending its state.
        if self._not_back & disconnected:
            self._not_back -= yield from self._read_ungrouped()
        absent = ((disconnected - self._not_back) | late) - {*ballot.present}
        # Another voter may have seen a fault sooner, unless it was itself cut off from this member.
        consents = (ballot.consents[m] for m in voting if self._machine not in ballot.consents[m])
        reported = {m for consent in consents for m in consent} - voting
        overdue = outages.overdue(time, disconnected - voting, absent)
        return gone | (disconnected & (late | reported)) | overdue

    def _post_consent(self, view: View, consent: Collection[int]) -> StoreCoroutine[None]:
        """Replaces the set of members that this member has stopped waiting for."""
        prefix = f"{self._machine}.{WITHOUT}."
        names = yield Names(view.folder)
        if old_names := [name for name in names if name.startswith(prefix)]:
            yield Remove(tuple(f"{view.folder}/{name}" for name in old_names))
        if mask := sum(1 << bit for bit, (m, _) in enumerate(view.members) if m in consent):
            yield Create(f"{view.folder}/{prefix}{mask:x}", b"")

    def _remove_presences(self, kept_name: str) -> StoreCoroutine[None]:
        names = yield Names(PRESENT)
        if old_names := [
            name for name in names if name.startswith(f"{self._name}.") and name != kept_name
        ]:
            yield Remove(tuple(f"{PRESENT}/{name}" for name in old_names))

    def _ballot(self, view: View) -> StoreCoroutine[_Ballot]:
        """Restores this member's objects if the store lacks them, and reads all members' votes."""
        yield from self.show_presence(view)
        members = {(machine, incarnation) for machine, incarnation in view.members}
        all_presences = yield from read_presences()
        presences = [p for p in all_presences if (p.machine, p.incarnation) in members]
        present = {presence.machine for presence in presences if presence.token == view.token}
        not_behind = {presence.machine for presence in presences if presence.number >= view.number}
        elsewhere = not_behind - present
        self._not_back -= {presence.machine for presence in presences}
        voted: dict[int, int] = {}
        masks: dict[int, int] = {}
        left = []
        is_over = False
        for name in sorted((yield Names(view.folder))):
            author, kind, *mask = name.split(".")
            if author in (NEXT, ADOPTED):
                is_over = True
            elif kind == LEFT:
                left.append(int(author))
            elif kind == WITHOUT:
                masks[int(author)] = int(mask[0], 16)
            else:
                voted[int(author)] = int(kind)
        consents = {
            voter: {m for bit, (m, _) in enumerate(view.members) if masks.get(voter, 0) >> bit & 1}
            for voter in voted
        }
        return _Ballot(voted, consents, left, present, elsewhere, is_over)


def _read_successors(view: View) -> StoreCoroutine[tuple[list[View], str]]:
    """Returns a view's successors, the adopted ones first, and the name for the next proposal."""
    proposed: list[bytes] = []
    while data := (yield from get(free_name := f"{view.folder}/{NEXT}.{len(proposed)}")):
        proposed.append(data)
    names = sorted((yield Names(view.folder)))
    copies = tuple(f"{view.folder}/{name}" for name in names if name.startswith(ADOPTED))
    adopted = (yield Get(copies)) if copies else []
    return [View(*json.loads(data)) for data in (*adopted, *proposed) if data], free_name


def _propose(view: View, voted: Mapping[int, int], name: str) -> StoreCoroutine[None]:
    """Stores the view that follows from some votes as `name`, unless another member is faster."""
    voters = sorted(voted)
    vote_data = yield Get(tuple(f"{view.folder}/{m}.{voted[m]}" for m in voters))
    if None in vote_data:  # The store has changed since the ballot was read.
        return
    votes = {m: Vote(*json.loads(data)) for m, data in zip(voters, vote_data, strict=True)}
    if (yield Create(name, next_view(view, votes).to_bytes())):
        yield Remove((f"{view.previous_folder}/",))


def mark_as_left(view: View, machine: int) -> StoreCoroutine[None]:
    """Tells the members of a view not to wait for a machine."""
    yield Create(f"{view.folder}/{machine}.{LEFT}", b"")
