"""Keeps the `Status` of a script for its launcher: steps, rounds, and the time that it waits."""

from __future__ import annotations

from functools import partial
from threading import RLock

from thinwire.base.schedules import H_at
from thinwire.base.system import REAL, System
from thinwire.coordination.machine.channel import Channel, Status, Transfer
from thinwire.coordination.membership.peers import optimizer_folder
from thinwire.local_steps.join_protocol.rounds.protocol import JoinProtocol
from thinwire.local_steps.runtime.runner import RoundRunner

MAX_PHASES = 16
"""The most phases that a status names."""


class StatusTracker:
    """Follows the rounds of one process, and reports each change.

    Args:
        channel: to the launcher.
        system: has the clock.

    Attributes:
        status: its owner adds the steps and losses, and then calls `step_ends`.
        reports: whether this process reports; only a machine's first rank does.
    """

    def __init__(self, channel: Channel, system: System = REAL) -> None:
        self.status = Status()
        self.reports = False
        self._channel = channel
        self._system = system
        self._open_rounds = 0
        self._shown_life_at = 0.0
        self._lock = RLock()  # An overlapped round ends in a thread of its own.

    def begins(self, step: int) -> None:
        """Records the steps that the script has at its first one."""
        if self.status.first_step < 0:
            self.status.first_step = step

    def trains(self, folder: str, is_alone: bool) -> None:
        """Records that the optimizer of this folder has split steps, and whether it is alone."""
        status = self.status
        own = optimizer_folder(folder)
        with self._lock:
            if own not in status.trains:
                status.trains = [*status.trains, own][-MAX_PHASES:]
            alone = {*status.alone, own} if is_alone else {*status.alone} - {own}
            status.alone = sorted(alone)[-MAX_PHASES:]
            if is_alone:
                status.share = 1.0
            self._report()

    def has_trained(self, folder: str) -> None:
        """Records that it has ended. If it was alone, the store will never have its model."""
        own = optimizer_folder(folder)
        self.status.trains = [each for each in self.status.trains if each != own]
        self._continues()

    def _follow_shares(self, protocol: JoinProtocol) -> None:
        if protocol.membership.takes_over:
            self.status.share = protocol.state.assignment.newest.fractions[protocol.rank]
            self.trains(protocol.phase.folder, protocol.state.is_alone)

    def joins(self, protocol: JoinProtocol, step: int) -> None:
        """Records that an optimizer with so many steps is about to join its run."""
        protocol.driver.on_transfer = self.set_moving
        protocol.transfers.on_change = self.set_transfer
        protocol.uploads.on_change = self._set_upload
        self.begins(step)
        if protocol.membership.takes_over:
            self.trains(protocol.phase.folder, protocol.state.is_alone)
        self.wait_begins()

    def has_joined(self, protocol: JoinProtocol, runner: RoundRunner) -> None:
        """Follows the rounds of an optimizer that now has the run's model."""
        self.status.holds = [*self.status.holds, protocol.phase.folder][-MAX_PHASES:]
        self.status.round = runner.applied
        self._follow_shares(protocol)
        protocol.on_round_end.append(partial(self._follow_shares, protocol))
        runner.on_begin.append(partial(self._count_open_rounds, 1))
        protocol.on_round_end.append(partial(self._count_open_rounds, -1))
        runner.on_wait.append(lambda _: self._wait_for_round_begins())
        runner.on_applied.append(
            lambda report: self._round_is_applied(report.round, protocol, runner)
        )
        self._continues()

    def has_left(self, protocol: JoinProtocol) -> None:
        """Records that an optimizer has no rounds any more."""
        folder = protocol.phase.folder
        self.status.holds = [each for each in self.status.holds if each != folder]
        self.has_trained(folder)

    def wait_ends(self) -> None:
        """Records that the script runs."""
        with self._lock:
            status = self.status
            if status.waits_since:
                status.waited += self._system.monotonic() - status.waits_since
            status.waits_since = 0.0
            self._report_soon()

    def step_ends(self) -> None:
        """Reports a step. The first one is progress that even a crash right after it must show."""
        if self.status.taken > 1:
            self.wait_ends()
        else:
            self._continues()

    def _continues(self) -> None:
        with self._lock:
            self.wait_ends()
            self._report()

    def shows_life(self) -> None:
        """Records that the script works between its steps; each module's forward pass calls it."""
        now = self._system.monotonic()
        if now - self._shown_life_at < 1.0:
            return
        self._shown_life_at = now
        with self._lock:
            self.status.activity += 1
            self._report_soon()

    def set_moving(self, is_moving: bool) -> None:
        """Records whether a call to the store is moving many bytes."""
        with self._lock:
            self.status.moving_since = self._system.monotonic() if is_moving else 0.0
            self.status.activity += 1
            self._report()

    def set_transfer(self, transfer: Transfer | None) -> None:
        """Records the transfer for which the script waits; None once it has ended."""
        with self._lock:
            if not self.status.transfer:
                self.status.transfer_since = self._system.monotonic()
            self.status.transfer = transfer or ()
            self._report()

    def _set_upload(self, transfer: Transfer | None) -> None:
        with self._lock:
            self.status.upload = transfer or ()
            self._report()

    def _report(self) -> None:
        if self.reports:
            self._channel.report(self.status)

    def _report_soon(self) -> None:
        if self.reports:
            self._channel.report_soon(self.status)

    def _round_is_applied(self, round: int, protocol: JoinProtocol, runner: RoundRunner) -> None:
        self.status.H = H_at(runner.worker.settings.H, round)
        if protocol.link_meter is not None and self.reports:
            self.status.traffic = protocol.link_meter.total()
        self.status.round = round + 1
        self.status.rounds += 1
        self._continues()

    def _count_open_rounds(self, change: int) -> None:
        """Ends a wait with the last open round: the script may evaluate before it applies that."""
        with self._lock:
            self._open_rounds += change
            self.status.has_open_round = self._open_rounds > 0
            if self._open_rounds:
                self._report()
            else:
                self._continues()

    def _wait_for_round_begins(self) -> None:
        with self._lock:
            if self._open_rounds:
                self.wait_begins()

    def wait_begins(self) -> None:
        """Records that the script waits for other machines."""
        with self._lock:
            if self.reports:
                self.status.waits_since = self.status.waits_since or self._system.monotonic()
                self._report_soon()
