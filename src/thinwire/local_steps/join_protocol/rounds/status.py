"""Adds a script's rounds to the `Status` that its launcher reads."""

from __future__ import annotations

from functools import partial

from thinwire.base.schedules import H_at
from thinwire.base.system import REAL, System
from thinwire.coordination.machine.channel import Channel, Transfer
from thinwire.coordination.membership.status import MAX_PHASES, StatusTracker
from thinwire.local_steps.join_protocol.rounds.protocol import JoinProtocol
from thinwire.local_steps.runtime.runner import RoundRunner


class RoundStatusTracker(StatusTracker):
    """A `StatusTracker` that also follows the rounds of its process."""

    def __init__(self, channel: Channel, system: System = REAL) -> None:
        super().__init__(channel, system)
        self._open_rounds = 0

    def _follow_shares(self, protocol: JoinProtocol) -> None:
        if protocol.membership.takes_over:
            self.status.unpublished_step = protocol.state.unpublished_step
            self.status.share = protocol.state.assignment.newest.fractions[protocol.rank]
            self.trains(protocol.phase.folder, protocol.state.is_alone)

    def joins(self, protocol: JoinProtocol, step: int) -> None:
        """Records that an optimizer that has taken `step` steps is about to join its run."""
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
        self.status.holds = [name for name in self.status.holds if name != folder]
        self.status.unpublished_step = protocol.state.unpublished_step
        self.has_trained(folder)

    def _set_upload(self, transfer: Transfer | None) -> None:
        with self._lock:
            self.status.upload = transfer or ()
            self._report()

    def _round_is_applied(self, round: int, protocol: JoinProtocol, runner: RoundRunner) -> None:
        self.status.H = H_at(runner.worker.settings.H, round)
        if protocol.link_meter is not None and self.reports:
            self.status.traffic = protocol.link_meter.total()
        self.status.round = round + 1
        self.status.rounds += 1
        self._continues()

    def _count_open_rounds(self, change: int) -> None:
        """Updates the count of open rounds, and ends the wait when the last open round ends.

        The script may evaluate before it applies that round, which must not count as waiting.
        """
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
