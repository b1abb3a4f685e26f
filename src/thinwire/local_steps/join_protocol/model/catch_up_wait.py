"""Throttles rounds to spare the link of a machine that catches up. It uses no clock or store.

While a machine receives the model or replays rounds, each new round adds to what it must read. So
the other machines add only a small fraction of the bytes that it has received meanwhile. That needs
no estimate of any link, and the backlog shrinks whether the bottleneck is link, disk or processor.

With H="auto" they lengthen the rounds, and wait only if that does not save enough bytes.
"""

from __future__ import annotations

from dataclasses import dataclass

from thinwire.base.schedules import Stage
from thinwire.coordination.membership.peers import Peers

SHARE = 0.15
"""New updates may total this fraction of the received bytes, so one model costs 1.18 models."""
SLACK = 0.02
"""New updates may always total this fraction of the transfer, so a quick one delays no round."""
MAX_H = 32
"""Rounds are lengthened up to this many steps, which still costs little loss."""
STALL_TIMEOUT = 60.0
"""Seconds without any progress after which rounds stop waiting for the machine."""


@dataclass
class _Account:
    """The bytes that a machine has received, and that rounds have added, while it catches up."""

    incarnation: int
    received_before: int
    received: int
    total: int
    progressed_at: float
    added: int = 0


class CatchUpWait:
    """Decides whether this machine's next round must wait for a machine that catches up."""

    def __init__(self) -> None:
        self._accounts: dict[int, _Account] = {}
        self._has_waited = False
        self._stage_before: Stage | None = None

    def proposal(self, stage: Stage, proposed: Stage | None) -> Stage | None:
        """Returns the stage for the next rounds, given the newest and the proposed stage."""
        before = self._stage_before
        if not self._accounts:
            self._stage_before = None
            return proposed or before
        if not self._has_waited or 2 * stage.H > MAX_H:
            return None if before else proposed
        self._stage_before = before or stage
        # Twice as long, so that a round still ends with a step of every machine.
        return stage._replace(H=2 * stage.H)

    def round_adds(self, nbytes: int) -> None:
        """Counts the updates of a round."""
        self._has_waited = False
        for account in self._accounts.values():
            account.added += nbytes

    def waits_for(self, peers: Peers, now: float) -> int | None:
        """Returns the machine for which a round must wait; None if it need not."""
        accounts = {}
        for machine, peer in peers.items():
            transfer = peer.transfer
            if peer.state != "training" or transfer is None or not transfer.catches_up:
                continue
            account = self._accounts.get(machine)
            if account is None or account.incarnation != peer.incarnation:
                account = _Account(peer.incarnation, transfer.done, transfer.done, 0, now)
            if transfer.done != account.received or peer.is_transferring:
                account.progressed_at = now
            account.received_before = min(account.received_before, transfer.done)
            account.received = transfer.done
            account.total = transfer.total
            accounts[machine] = account
        self._accounts = accounts
        for machine, account in sorted(accounts.items()):
            allowed = SHARE * (account.received - account.received_before) + SLACK * account.total
            if account.added > allowed and now - account.progressed_at < STALL_TIMEOUT:
                self._has_waited = True
                return machine
        return None
