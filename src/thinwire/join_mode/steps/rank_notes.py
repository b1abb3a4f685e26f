"""Notes between the equally numbered ranks of machines, where no exchange of gradients has any.

    notes/0/2.81723.0.120.1    of rank 0 of an incarnation of machine 2: its second note after
                               step 120 of optimizer 0

They serve local steps, and machines with several ranks. No frame ends a step here, so a wait is
bounded: a machine whose note has not come is left out until it is at the same step again.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import NamedTuple

from thinwire.bucket.calls import MIN_POLL, Create, Get, Names, Pause, Remove, StoreCoroutine, now
from thinwire.join_mode.machine.channel import RUNNING, ClusterView, Peer
from thinwire.join_mode.machine.identity import MachineId
from thinwire.join_mode.steps.group import MAX_POLL
from thinwire.join_mode.steps.notes import MAX_NOTES, encode_note, numbers_in

NOTES = "notes"
KEPT_NOTES = 16
"""A rank keeps at least so many of its notes, and at most twice as many."""
_NAME = re.compile(r"(\d{1,5})\.(\d{1,12})\.(\d{1,9})\.(\d{1,18})\.(\d{1,9})")


class Turn(NamedTuple):
    """Names a note in the same way on all machines. Later turns are greater."""

    optimizer: int
    step: int
    number: int = 0


class RankNotes:
    """Those of one rank.

    Args:
        identity: of its machine.
        rank: its number there.
        view: returns what the launcher knows of the other machines.

    Attributes:
        missed: the machines that have not come in time, and are not waited for.
    """

    def __init__(self, identity: MachineId, rank: int, view: Callable[[], ClusterView]) -> None:
        self.missed: set[int] = set()
        self._identity = identity
        self._folder = f"{NOTES}/{rank}"
        self._view = view
        self._turn = Turn(-1, 0)
        self._is_open = True
        self._posted: deque[str] = deque()

    def swap(
        self,
        step: Turn,
        takers: Collection[int],
        topic: str,
        numbers: Sequence[float],
        timeout: float,
    ) -> StoreCoroutine[list[list[float]]]:
        """Returns the numbers of each machine that has some, in order; none if no other has.

        Args:
            step: the first turn of the step under way.
            takers: the machines that have a share in it.
            topic: says what the numbers mean.
            numbers: this rank's.
            timeout: the seconds for which it waits.
        """
        previous = self._turn
        is_new_step = step != previous._replace(number=0)
        self._turn = step if is_new_step else previous._replace(number=previous.number + 1)
        self._is_open |= is_new_step
        if not (self._is_open and self._view().is_connected) or self._turn.number >= MAX_NOTES:
            return []
        machine = self._identity.machine
        notes = {}
        if machine in takers:
            notes[machine] = encode_note(topic, numbers)
            yield from self._post(notes[machine])
        others = yield from self._collect({*takers} - {machine}, previous, timeout)
        rows = [numbers_in(note, topic) for _, note in sorted((notes | others).items())]
        self._is_open = bool(others) and all(len(row) == len(numbers) for row in rows)
        return rows if self._is_open else []

    def _name(self, machine: int, incarnation: int) -> str:
        return f"{self._folder}/" + ".".join(map(str, (machine, incarnation, *self._turn)))

    def _post(self, note: bytes) -> StoreCoroutine[None]:
        name = self._name(self._identity.machine, self._identity.incarnation)
        yield Create(name, note)
        self._posted.append(name)
        if len(self._posted) >= 2 * KEPT_NOTES:
            yield Remove(tuple(self._posted.popleft() for _ in range(KEPT_NOTES)))

    def _collect(
        self, machines: set[int], previous: Turn, timeout: float
    ) -> StoreCoroutine[dict[int, bytes]]:
        began = yield from now()
        found: dict[int, bytes] = {}
        while True:
            view = self._view()
            peers = {m: view.peers[m] for m in sorted(machines) if m in view.peers}
            newest = _newest_turns((yield Names(self._folder)), peers)
            self.missed -= {m for m, turn in newest.items() if turn >= previous}
            arrived = [m for m, turn in newest.items() if turn >= self._turn]
            notes = yield Get(tuple(self._name(m, peers[m].incarnation) for m in arrived))
            found |= {m: note for m, note in zip(arrived, notes, strict=True) if note}
            machines = {m for m, peer in peers.items() if _trains(peer)} - {*arrived} - self.missed
            waited = (yield from now()) - began
            if waited >= timeout:
                self.missed |= machines
            if not (machines - self.missed and view.is_connected):
                return found
            yield Pause(min(MAX_POLL, MIN_POLL / 4 + waited / 4))


def _newest_turns(names: Iterable[str], peers: dict[int, Peer]) -> dict[int, Turn]:
    newest: dict[int, Turn] = {}
    for match in filter(None, map(_NAME.fullmatch, names)):
        machine, incarnation, *numbers = map(int, match.groups())
        if machine in peers and peers[machine].incarnation == incarnation:
            turn = Turn(*numbers)
            newest[machine] = max(turn, newest.get(machine, turn))
    return newest


def _trains(peer: Peer) -> bool:
    return peer.state in (*RUNNING, "stopping") and not peer.is_hung
