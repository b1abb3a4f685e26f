"""What the records of the other machines mean for this one's waits. No clock, and no store.

A record lags by a second or two, and rounds may be shorter. So a note names the start of its
machine: a record that still says "starting" then belongs to a machine that is there.
"""

from __future__ import annotations

from collections.abc import Mapping

from thinwire.bucket.membership import RoundMembership
from thinwire.bucket.metadata import RoundMetadata
from thinwire.script.joined.channel import RUNNING, Peer

Peers = Mapping[int, Peer]


class PeerTracker:
    """Decides whom the rounds of one machine wait for.

    Args:
        machine: its number.
        machines: how many the run has.

    Attributes:
        has_stopped: whether a note of the last round has made it the last one.
    """

    def __init__(self, machine: int, machines: int) -> None:
        self._machine, self._machines = machine, machines
        self._lives: dict[int, int] = {}
        self._step, self.has_stopped = 0, False

    def take(self, notes: Mapping[int, RoundMetadata]) -> None:
        """Takes the notes of a round in which this machine has taken part."""
        self._lives |= {machine: note.life for machine, note in notes.items()}
        self._step = notes.get(self._machine, RoundMetadata(step=self._step)).step
        self.has_stopped = any(note.stop for note in notes.values())

    def expected(
        self, peers: Peers, known: set[int], roll: RoundMembership, is_long: bool
    ) -> set[int]:
        """Returns the machines that a round waits for.

        Args:
            peers: the records of the others.
            known: the machines that have taken part, or have just come.
            roll: of the round.
            is_long: whether the round has waited long enough for a machine that has paused.
        """
        running = {machine: peer for machine, peer in peers.items() if peer.state in RUNNING}
        if not (self._lives or any(peer.has_rounds for peer in running.values())):
            # The run begins, or begins again. Else the quickest machine would get ahead for good.
            return {*running} - roll.left

        def will_come(machine: int, peer: Peer) -> bool:
            has_sent = self._lives.get(machine) == peer.life
            is_new = peer.state == "starting" or machine in self._lives
            if is_new and not has_sent and machine not in roll.here:
                return False
            # After a pause at its last step, it saves its model, which must be that of all.
            return not (is_long and 0 < peer.idle_at < max(peer.steps, self._step))

        return {m for m in known if m in running and will_come(m, running[m])}

    def away(self, peers: Peers, there: set[int]) -> list[int]:
        """Returns the machines that have stopped, of those that are not `there` in a round."""
        others = set(range(self._machines)) - there - {self._machine}
        return sorted(m for m in others if m not in peers or peers[m].state not in RUNNING)


def excused(peers: Peers, is_early: bool) -> set[int]:
    """Returns the machines whose records say why they miss a round.

    If a round ends early, the machine that has ended it has read a reason sooner than this one.
    """
    unexplained = ("silent",) if is_early else ("silent", "training")
    return {m for m, peer in peers.items() if peer.state not in unexplained or peer.idle_at}


def just_ended(peers: Peers) -> set[int]:
    """Returns the machines that a new run begins without. An older failure may be mended now."""
    return {m for m, peer in peers.items() if peer.state not in RUNNING and not peer.is_old}


def holding(peers: Peers, folder: str) -> list[int]:
    """Returns the machines that train, and have the model of the phase in this folder."""
    return sorted(m for m, p in peers.items() if p.state == "training" and folder in p.holds)


def seed_machine_of(
    peers: Peers, machine: int, usual: int, own: int | None, now: bool
) -> int | None:
    """Returns the machine with whose model a new run begins; None if it is too early to tell.

    That is the usual one, unless it has stopped, or it has no checkpoint and another one has.

    Args:
        peers: the records of the others.
        machine: this one.
        usual: the founder if nothing else is known.
        own: the steps that this script had when it began; None if checkpoints do not matter.
        now: whether to decide without machines that are still starting.

    Example:
        >>> seed_machine_of({1: Peer("training", first_step=800)}, 0, 0, 0, False)
        1
    """
    steps = {m: peer.first_step for m, peer in peers.items() if peer.state in RUNNING}
    steps[machine] = own or 0
    if own is None:
        return usual if usual in steps else min(steps)
    if steps.get(usual, 0) > 0:
        return usual
    if min(steps.values()) < 0 and not now:
        return None
    return max(steps, key=lambda m: (steps[m], m == usual, -m))
