"""What a user's loop tells its launcher, and the log."""

from __future__ import annotations

import math
from pathlib import Path

from thinwire.base.log import LOG
from thinwire.base.traffic import Traffic
from thinwire.base.units import format_seconds, format_size
from thinwire.base.warning import log_warning
from thinwire.coordination.machine.channel import FolderChannel
from thinwire.local_steps.join_protocol.rounds.status import StatusTracker
from thinwire.sync.common.step_log import LoggedStep, StepLog
from thinwire.sync.costs.choice import LOCAL, MIN_GAIN, StepCosts
from thinwire.sync.reducer.frames import Frames

SLOW_STEPS = 8
"""After so many steps in a row on a slow link, the log says what would be faster."""


class Progress:
    """Follows one run.

    Args:
        channel: to the launcher.
        traffic: of this process.
        log: the file of `--log`.
        parameters: how many train.
    """

    def __init__(
        self, channel: FolderChannel, traffic: Traffic, log: str | None, parameters: int
    ) -> None:
        self.tracker = StatusTracker(channel)
        self.tracker.reports = True
        self._channel = channel
        self._traffic = traffic
        self._log = StepLog(Path(log), parameters) if log else None
        self._logged = LoggedStep(0)
        self._bits = 0
        self._shared_steps = 0
        self._slow_steps = 0
        self._has_warned_of_data = False

    def exchange_ends(self, frames: Frames, bits: int, costs: StepCosts, is_skipped: bool) -> None:
        """Takes an exchange with other machines."""
        self._logged = LoggedStep(0, len(frames), bits, is_skipped)
        if bits != self._bits:
            self._bits = bits
            LOG.info("the machines exchange %d-bit gradients in every step", bits)
        checksums = {each.header.check.data for each in frames.values()} - {0}
        if len(checksums) > 1 and not self._has_warned_of_data:
            self._has_warned_of_data = True
            log_warning(
                "machines-differ",
                "the machines have different batches, so their shares do not add up to one "
                "machine's step. Give all the same data and seeds. A machine that joins later must "
                "find its batch by the step, by run.batches(), or by an argument of connect()",
            )
        if self._slow_steps < SLOW_STEPS:
            is_slow = costs.seconds(bits) > MIN_GAIN * costs.seconds(LOCAL)
            self._slow_steps = self._slow_steps + 1 if is_slow else 0
            if self._slow_steps == SLOW_STEPS:
                _warn_of_slow_link(costs, bits, len(frames))

    def note_loss(self, loss: float) -> None:
        """Takes that of a whole step."""
        if math.isfinite(loss):
            self.tracker.status.loss_sum += loss
            self.tracker.status.losses += 1

    def step_ends(self, steps: int, left: int | None, share: float, is_alone: bool) -> None:
        """Reports that so many steps are taken, and how many are left in their loop."""
        status = self.tracker.status
        status.taken += 1
        status.step = steps
        status.steps = 0 if left is None else steps + left
        status.share = share
        if self._logged.machines > 1:
            self._shared_steps += 1
            status.traffic = self._bytes()
        if is_alone != bool(status.alone):
            self.tracker.trains("", is_alone)
        self.tracker.step_ends()
        if self._log is not None:
            self._log.step_ends(self._logged, status)
        self._logged = LoggedStep(0)

    def close(self, steps: int) -> None:
        """Reports the end, after so many steps of the run."""
        self.tracker.status.step = steps
        self.tracker.has_trained("")
        if self._log is not None:
            self._log.close()
        if self._shared_steps:
            LOG.info(
                "after %s synchronous steps, this machine has sent %s and received %s",
                f"{self._shared_steps:,}", *map(format_size, self._bytes()),
            )  # fmt: skip

    def _bytes(self) -> list[int]:
        return [
            a + b for a, b in zip(self._traffic.on_link(), self._channel.traffic(), strict=True)
        ]


def _warn_of_slow_link(costs: StepCosts, bits: int, machines: int) -> None:
    seconds = costs.seconds(bits)
    alone = ", and so would one machine alone" if seconds > machines * costs.step else ""
    log_warning(
        "slow-rounds",
        "the link adds %s to each step of %s, and the steps stay synchronous. More samples per "
        "step would be faster%s. So would local steps, which `thinwire run --sync updates` gives "
        "a script without connect()",
        format_seconds(seconds - costs.step), format_seconds(costs.step), alone,
    )  # fmt: skip
