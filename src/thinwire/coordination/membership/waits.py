"""Distinguishes machines that are transferring data from absent ones, and logs a round's waits.

A *round* is the exchange in which the machines combine their updates after some local steps.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from thinwire.base.log import LOG
from thinwire.base.system import System
from thinwire.base.wait_log import MAX_LINE_INTERVAL
from thinwire.coordination.machine.channel import Peer, Transfer
from thinwire.coordination.membership.peers import Peers
from thinwire.coordination.store.calls import REMINDER_INTERVAL

FIRST_REMINDER = 5.0
"""The seconds after which a machine logs what it is waiting for."""
OFFLINE_AFTER = 120.0
"""The seconds without the store after which a machine with split steps continues alone."""


class TransferWaits:
    """Tracks one machine's waits for the transfers of other machines.

    Args:
        name: this machine's name in the log.
        system: provides the clock.
    """

    def __init__(self, name: str, system: System) -> None:
        self._name = name
        self._system = system
        self._last_transfers: dict[int, Transfer | None] = {}
        self._next_log_time = -math.inf
        self._log_interval = REMINDER_INTERVAL / 2

    def busy(self, peers: Peers, silent: Sequence[int], uploads: bool) -> list[int]:
        """Returns the `silent` machines that are transferring data, or waiting for an upload.

        Args:
            peers: the heartbeats of the other machines.
            silent: the machines whose updates a round lacks.
            uploads: whether this machine is storing the model.
        """
        # A download that does not move may be waiting for the model that someone is storing.
        is_served = uploads or any(peer.uploads for peer in peers.values())
        busy = []
        for machine in (m for m in silent if m in peers):
            transfer = peers[machine].transfer
            has_moved = transfer is not None and transfer != self._last_transfers.get(machine)
            self._last_transfers[machine] = transfer
            if peers[machine].is_transferring or has_moved or (transfer and is_served):
                busy.append(machine)
        return busy

    def log(self, round: int, verb: str, machine: int, peer: Peer, waited: float) -> None:
        """Logs, at growing intervals, the transfer that a round has waited `waited` seconds for."""
        now = self._system.monotonic()
        # Every round has update transfers that report no progress, so those are logged later.
        limit = FIRST_REMINDER if peer.transfer else REMINDER_INTERVAL / 2
        if waited <= limit or now < self._next_log_time:
            return
        self._next_log_time = now + self._log_interval
        self._log_interval = min(MAX_LINE_INTERVAL, 2 * self._log_interval)
        activity = peer.transfer or "is sending or receiving an update"
        LOG.info("round %d: %s %s machine %d, which %s", round, self._name, verb, machine, activity)
