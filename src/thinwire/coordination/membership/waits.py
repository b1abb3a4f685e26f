"""Tells a machine whose bytes are moving from an absent one, and says what a round waits for."""

from __future__ import annotations

import math
from collections.abc import Sequence

from thinwire.base.log import LOG
from thinwire.base.system import System
from thinwire.coordination.machine.channel import Peer, Transfer
from thinwire.coordination.membership.peers import Peers
from thinwire.coordination.store.calls import REMINDER_INTERVAL

FIRST_REMINDER = 5.0
"""Seconds after which the log says what a machine waits for."""
OFFLINE_AFTER = 120.0
"""Seconds without its store after which a machine with split steps continues alone."""
MAX_LINE_INTERVAL = 600.0
"""The most seconds between two such lines; each gap is twice as long as the one before."""


class TransferWaits:
    """One machine's waits for the transfers of others.

    Args:
        name: the machine's, for the log.
        system: has the clock.
    """

    def __init__(self, name: str, system: System) -> None:
        self._name = name
        self._system = system
        self._seen: dict[int, Transfer | None] = {}
        self._next_line = -math.inf
        self._line_interval = REMINDER_INTERVAL / 2

    def busy(self, peers: Peers, silent: Sequence[int], uploads: bool) -> list[int]:
        """Returns those of the `silent` machines whose bytes are moving, or are being uploaded.

        Args:
            peers: what the heartbeats say.
            silent: the machines whose updates a round lacks.
            uploads: whether this machine is storing the model.
        """
        is_served = uploads or any(peer.uploads for peer in peers.values())
        busy = []
        for machine in (each for each in silent if each in peers):
            transfer = peers[machine].transfer
            has_moved = transfer is not None and transfer != self._seen.get(machine)
            self._seen[machine] = transfer
            if peers[machine].is_transferring or has_moved or (transfer and is_served):
                busy.append(machine)
        return busy

    def log(self, round: int, verb: str, machine: int, peer: Peer, waited: float) -> None:
        """Says now and then for which transfer a round has been waiting for so many seconds."""
        now = self._system.monotonic()
        # An update without any progress to show is a part of every round.
        limit = FIRST_REMINDER if peer.transfer else REMINDER_INTERVAL / 2
        if waited <= limit or now < self._next_line:
            return
        self._next_line = now + self._line_interval
        self._line_interval = min(MAX_LINE_INTERVAL, 2 * self._line_interval)
        doing = peer.transfer or "is sending or receiving an update"
        LOG.info("round %d: %s %s machine %d, which %s", round, self._name, verb, machine, doing)
