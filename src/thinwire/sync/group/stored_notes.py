"""Carries notes through the store, for ranks that have no connection to other machines.

    notes/0/2.81723.0.120.1    from rank 0 of machine 2, in its incarnation (start) 81723: the
                               second note after step 120 of optimizer 0

A *note* is a few numbers that machines send each other during a step; see notes.py. Machines with
several ranks send theirs through the store. No message marks the end of a step here, so waits are
bounded: a machine whose note has not arrived is left out until it is at the same step again.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable, Collection, Iterable
from typing import NamedTuple

from thinwire.coordination.machine.channel import RUNNING, ClusterView, Peer
from thinwire.coordination.machine.identity import MachineId
from thinwire.coordination.store.calls import (
    MIN_POLL,
    Create,
    Get,
    Names,
    Pause,
    Remove,
    StoreCoroutine,
    now,
)
from thinwire.sync.group.quorum import MAX_POLL

NOTES = "notes"
KEPT_NOTES = 16
"""A rank keeps at least this many of its notes in the store, and at most twice as many."""
_NAME = re.compile(r"(\d{1,5})\.(\d{1,12})\.(\d{1,9})\.(\d{1,18})\.(\d{1,9})")


class Turn(NamedTuple):
    """Names a note in the same way on all machines. Later turns are greater."""

    optimizer: int
    step: int
    number: int = 0


class NoteFolder:
    """The store folder in which the ranks with the same number on all machines swap notes.

    Args:
        identity: the identity of this rank's machine.
        rank: this rank's number on its machine.
        view: returns the launcher's latest status of the other machines.

    Attributes:
        missed: the machines whose notes have not arrived in time, and are no longer waited for.
    """

    def __init__(self, identity: MachineId, rank: int, view: Callable[[], ClusterView]) -> None:
        self.missed: set[int] = set()
        self._identity = identity
        self._folder = f"{NOTES}/{rank}"
        self._view = view
        self._turn = Turn(-1, 0)  # The turn of the latest call; at first, one before all others.
        self._posted: deque[str] = deque()

    def all_gather(
        self, step: Turn, active_machines: Collection[int], note: bytes, timeout: float
    ) -> StoreCoroutine[dict[int, bytes]]:
        """Returns the note of each machine that has one. The k-th calls of a step belong together.

        Args:
            step: the first turn of the current step.
            active_machines: the machines that have a share in that step.
            note: the note that this rank sends.
            timeout: the maximum number of seconds to wait.
        """
        previous = self._turn
        is_new_step = step != previous._replace(number=0)
        self._turn = step if is_new_step else previous._replace(number=previous.number + 1)
        if not self._view().is_connected:
            return {}
        machine = self._identity.machine
        local_notes = {}
        if machine in active_machines:
            local_notes[machine] = note
            yield from self._post(note)
        remote_notes = yield from self._collect({*active_machines} - {machine}, previous, timeout)
        return local_notes | remote_notes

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
        """Polls for this turn's notes, until each machine has answered, ended or timed out."""
        start_time = yield from now()
        notes_by_machine: dict[int, bytes] = {}
        while True:
            view = self._view()
            peers = {m: view.peers[m] for m in sorted(machines) if m in view.peers}
            newest = _newest_turns((yield Names(self._folder)), peers)
            # A machine that has reached this rank's previous turn has caught up.
            self.missed -= {m for m, turn in newest.items() if turn >= previous}
            # A machine that is past this turn may have no note for it, and will post none.
            arrived = [m for m, turn in newest.items() if turn >= self._turn]
            notes = yield Get(tuple(self._name(m, peers[m].incarnation) for m in arrived))
            notes_by_machine |= {m: note for m, note in zip(arrived, notes, strict=True) if note}
            training = {m for m, peer in peers.items() if _trains(peer)}
            machines = training - {*arrived} - self.missed  # Only these are polled again.
            waited = (yield from now()) - start_time
            if waited >= timeout:
                self.missed |= machines
            if not (machines - self.missed and view.is_connected):
                return notes_by_machine
            # A step waits for this, so poll fast at first, and back off by a quarter of the wait.
            yield Pause(min(MAX_POLL, MIN_POLL / 4 + waited / 4))


def _newest_turns(names: Iterable[str], peers: dict[int, Peer]) -> dict[int, Turn]:
    """Returns each peer's latest turn, ignoring the notes of its earlier incarnations."""
    newest: dict[int, Turn] = {}
    for match in filter(None, map(_NAME.fullmatch, names)):
        machine, incarnation, *numbers = map(int, match.groups())
        if machine in peers and peers[machine].incarnation == incarnation:
            turn = Turn(*numbers)
            newest[machine] = max(turn, newest.get(machine, turn))
    return newest


def _trains(peer: Peer) -> bool:
    return peer.state in (*RUNNING, "stopping") and not peer.is_hung
