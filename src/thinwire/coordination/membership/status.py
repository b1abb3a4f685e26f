"""Tracks a script's `Status` for its launcher: the script's steps, and its waiting time.

The launcher, `thinwire run`, publishes the status to the other machines. A *folder* names an
optimizer, or one phase of its training, by its place in the store, such as "/optimizer-1/phase-2".
"""

from __future__ import annotations

import os
from threading import RLock

from thinwire.base.system import REAL, System
from thinwire.coordination.machine.channel import Channel, Status, Transfer
from thinwire.coordination.membership.peers import optimizer_folder

MAX_PHASES = 16
"""The maximum number of phases that a status lists."""


class StatusTracker:
    """Reports each change of one process's status.

    Args:
        channel: the channel to the launcher.
        system: provides the clock.

    Attributes:
        status: the current status. The caller adds steps and losses to it, then calls `step_ends`.
        reports: whether this process reports; only a machine's first rank does.
    """

    def __init__(self, channel: Channel, system: System = REAL) -> None:
        self.status = Status(process=os.getpid())
        self.reports = False
        self._channel = channel
        self._system = system
        self._shown_life_at = 0.0
        self._lock = RLock()  # An overlapped round ends in a thread of its own.

    def begins(self, step: int) -> None:
        """Records the script's step count at its first step; later calls do nothing."""
        if self.status.first_step < 0:
            self.status.first_step = step

    def trains(self, folder: str, is_alone: bool) -> None:
        """Records that the optimizer of this folder has split steps, and whether it is alone."""
        status = self.status
        first_folder = optimizer_folder(folder)
        with self._lock:
            if first_folder not in status.trains:
                status.trains = [*status.trains, first_folder][-MAX_PHASES:]
            alone = {*status.alone, first_folder} if is_alone else {*status.alone} - {first_folder}
            status.alone = sorted(alone)[-MAX_PHASES:]
            if is_alone:
                status.share = 1.0
            self._report()

    def has_trained(self, folder: str) -> None:
        """Records that the optimizer of this folder has finished training."""
        # The folder stays in `alone`, since the store will never have a model trained alone.
        first_folder = optimizer_folder(folder)
        self.status.trains = [name for name in self.status.trains if name != first_folder]
        self._continues()

    def wait_begins(self) -> None:
        """Records that the script waits for other machines."""
        with self._lock:
            if self.reports:
                self.status.waits_since = self.status.waits_since or self._system.monotonic()
                self._channel.report_soon(self.status)

    def wait_ends(self) -> None:
        """Records that the script is no longer waiting."""
        with self._lock:
            status = self.status
            if status.waits_since:
                status.waited += self._system.monotonic() - status.waits_since
            status.waits_since = 0.0
            if self.reports:
                self._channel.report_soon(status)

    def step_ends(self) -> None:
        """Reports a step. The first is reported at once, so that it counts even after a crash."""
        if self.status.taken > 1:
            self.wait_ends()
        else:
            self._continues()

    def _continues(self) -> None:
        """Ends any wait, and reports the status at once."""
        with self._lock:
            self.wait_ends()
            self._report()

    def shows_life(self) -> None:
        """Records that the script is active between steps; each module's forward pass calls it."""
        now = self._system.monotonic()
        if now - self._shown_life_at < 1.0:
            return
        self._shown_life_at = now
        with self._lock:
            self.status.activity += 1
            if self.reports:
                self._channel.report_soon(self.status)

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

    def _report(self) -> None:
        if self.reports:
            self._channel.report(self.status)
