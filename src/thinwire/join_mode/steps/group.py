"""The machines that take synchronous steps together, and one exchange among them.

    steps/5e0c1d2f/17/2     the frame of machine 2 in exchange 17 of that group
    steps/5e0c1d2f/17/2-3   its bucket 3, which it has sent ahead, during its backward pass
    steps/5e0c1d2f/17/2-n0  its first note: some numbers that the others need before that pass
    steps/present/2.81723   exists while that incarnation of machine 2 is connected to the listener

Each member creates its frame, and the listener pushes it to the others. If a member is gone,
another one creates `GONE` under that name. An object is created once, so all members find the same
frames, without a further message. A member that finds `GONE` in its own place was dropped.
The same holds for a bucket that a frame names: without it, that frame counts for no member.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from typing import Protocol

from thinwire.base.host import Bytes
from thinwire.bucket.calls import Create, Get, Names, Pause, Remove, StoreCoroutine, now
from thinwire.bucket.layout import numbers
from thinwire.wire.frame import Address, Kind, seal, unseal

GONE = b"gone"
"""Stands in the place of a frame: its machine has left the group, or was dropped."""
PRESENT = "steps/present"
RECONNECT_SECONDS = 5.0
"""A member whose connection has ended gets so long to return, and ten times an exchange's time."""
MAX_POLL = 1.0


class Dropped(Exception):
    """This machine is no member of its group any more, or the listener has lost the group."""


class Absences(Protocol):
    """What an exchange asks while it waits."""

    def is_gone(self, machine: int, incarnation: int, waited: float) -> bool:
        """Returns whether to give up a member whose frame has not come in so many seconds."""

    def check_listener(self) -> StoreCoroutine[None]:
        """Raises `Dropped` if the listener has lost its memory."""


class StepGroup:
    """One machine's view of its group.

    Args:
        name: random; it tells the group from earlier ones.
        machine: this machine's number.
        members: the incarnation of each member, with this machine.
        index: of its next exchange.

    Attributes:
        link_seconds: for which the last exchange has moved bytes, without its waits for machines.
    """

    def __init__(self, name: str, machine: int, members: Mapping[int, int], index: int) -> None:
        self.name = name
        self.members = dict(members)
        self.index = index
        self.link_seconds = 0.0
        self._machine = machine
        self._have_posted: set[int] = set()
        self._grace = RECONNECT_SECONDS

    @property
    def leader(self) -> int:
        """The member that admits newcomers, and stores the state."""
        return min(self.members)

    def address(self, machine: int, part: int = 0) -> Address:
        """Returns that of a machine's frame in the next exchange."""
        return Address(int(self.name, 16) >> 1, self.index, machine, part)

    @property
    def folder(self) -> str:
        """That of the next exchange."""
        return f"steps/{self.name}/{self.index}"

    def name_of(self, machine: int, piece: str = "") -> str:
        """Returns the name of a machine's frame in the next exchange, or of a piece before it."""
        return f"{self.folder}/{machine}{piece}"

    def post(self, frame: bytes) -> StoreCoroutine[None]:
        """Posts this machine's frame; raises `Dropped` if the others have given it up."""
        self._grace = RECONNECT_SECONDS + 10 * self.link_seconds
        yield from self._disconnected({})
        began = yield from now()
        if not (yield Create(self.name_of(self._machine), frame)):
            raise Dropped
        self.link_seconds = (yield from now()) - began

    def collect(
        self, members: Mapping[int, int], absences: Absences
    ) -> StoreCoroutine[dict[int, bytes]]:
        """Returns the frames of these machines, without those that are gone."""
        return self._await(members, absences, "")

    def bucket_to_post(self, bucket: int, body: Bytes) -> Create:
        """Returns the call that sends a bucket ahead."""
        frame = seal(Kind.UPDATE, self.address(self._machine, bucket + 1), body)
        return Create(self.name_of(self._machine, f"-{bucket}"), frame)

    def buckets_of(
        self, machine: int, buckets: Sequence[int], absences: Absences
    ) -> StoreCoroutine[dict[int, Bytes] | None]:
        """Returns what another machine has sent ahead of its frame; None if some is gone.

        Raises:
            FrameError: one of them is damaged.
        """
        bodies: dict[int, Bytes] = {}
        for bucket in buckets:
            found = yield from self._await({machine: self.members[machine]}, absences, f"-{bucket}")
            if not found:
                return None
            address = self.address(machine, bucket + 1)
            _, bodies[bucket] = unseal(found[machine], address, Kind.UPDATE)
        return bodies

    def swap_notes(
        self, number: int, note: bytes, absences: Absences
    ) -> StoreCoroutine[dict[int, bytes]]:
        """Posts a note, and returns the notes of that number of the members that have one."""
        piece = f"-n{number}"
        yield Create(self.name_of(self._machine, piece), note)
        return (yield from self._await(self.members, absences, piece, is_note=True))

    def await_leader(
        self, piece: str, absences: Absences, timeout: float = math.inf
    ) -> StoreCoroutine[bool]:
        """Returns whether the leader posts a piece before it goes on with its step, or is gone."""
        leader = self.leader
        began = yield from now()
        while f"{leader}{piece}" not in (posted := (yield Names(self.folder))):
            own_notes = sum(name.startswith(f"{self._machine}-n") for name in posted)
            waits_for_this = f"{leader}" in posted or f"{leader}-n{own_notes}" in posted
            yield from absences.check_listener()
            absent = yield from self._disconnected({leader: self.members[leader]})
            newest = max(numbers((yield Names(f"steps/{self.name}"))), default=0)
            waited = (yield from now()) - began
            is_gone = absent or absences.is_gone(leader, self.members[leader], waited)
            if waits_for_this or newest > self.index or is_gone or waited > timeout:
                # It may have come since the first look.
                return f"{leader}{piece}" in (yield Names(self.folder))
            yield Pause(MAX_POLL)
        return True

    def _await(
        self, members: Mapping[int, int], absences: Absences, piece: str, is_note: bool = False
    ) -> StoreCoroutine[dict[int, bytes]]:
        """Returns one object of each of these machines, without those that are gone."""
        began = yield from now()
        found: dict[int, bytes] = {}
        absent_since: dict[int, float] = {}
        while missing := [m for m in members if m not in found and m != self._machine]:
            # A machine writes no note after its frame, so that ends the wait, too.
            have_gone_on = numbers((yield Names(self.folder))) if is_note else []
            asked_at = yield from now()
            objects = yield Get(tuple(self.name_of(m, piece) for m in missing))
            time = yield from now()
            arrived = {m: GONE for m in missing if m in have_gone_on}
            arrived |= {m: data for m, data in zip(missing, objects, strict=True) if data}
            found |= arrived
            if arrived:
                self.link_seconds += 0.0 if is_note else time - asked_at
                continue
            yield from absences.check_listener()
            if (yield from self._is_left_behind(piece if is_note else "")):
                raise Dropped
            absent = yield from self._disconnected({m: members[m] for m in missing})
            absent_since = {m: absent_since.get(m, time) for m in absent}
            gone = {m for m in absent if time - absent_since[m] > self._grace}
            gone |= {m for m in missing if absences.is_gone(m, members[m], time - began)}
            for machine in sorted(gone):
                yield Create(self.name_of(machine, "" if is_note else piece), GONE)
            if not gone:
                yield Pause(MAX_POLL)
        self._have_posted |= found.keys()
        return {machine: data for machine, data in found.items() if data != GONE}

    def _is_left_behind(self, piece: str) -> StoreCoroutine[bool]:
        """Returns whether the others have gone on, and have removed this machine's last object."""
        newest = max(numbers((yield Names(f"steps/{self.name}"))), default=0)
        posted = yield Names(self.folder)
        return newest > self.index + 1 or f"{self._machine}{piece}" not in posted

    def _disconnected(self, members: Mapping[int, int]) -> StoreCoroutine[list[int]]:
        """Shows that this machine is connected, and returns those of these that no longer are."""
        present = yield Names(PRESENT)
        own = f"{self._machine}.{self.members[self._machine]}"
        if own not in present:
            yield Create(f"{PRESENT}/{own}", b"")
        known = self._have_posted & members.keys()
        return [machine for machine in known if f"{machine}.{members[machine]}" not in present]

    def exchange_ends(self, present: Collection[int]) -> StoreCoroutine[None]:
        """Keeps these members. The leader removes the frames that all of them have read."""
        self.members = {m: each for m, each in self.members.items() if m in present}
        self._have_posted &= self.members.keys()
        self.index += 1
        if self.members and self.leader == self._machine and self.index > 1:
            yield from remove_folder(f"steps/{self.name}/{self.index - 2}")

    def leave(self) -> StoreCoroutine[None]:
        """Tells the others not to wait for this machine."""
        yield Create(self.name_of(self._machine), GONE)


def remove_folder(folder: str) -> StoreCoroutine[None]:
    """Removes a folder of steps/ with all that is in it."""
    yield Remove((f"{folder}/",))
