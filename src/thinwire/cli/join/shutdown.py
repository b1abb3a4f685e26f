"""Ends the launcher's command after `thinwire stop`, or when the run is done.

There are two reasons to end a command that is still running:

- `thinwire stop` was called. The script first gets time for a last exchange with the other
  machines, which stores its progress. It then sets the channel's flag `HALTED`.
- Another machine has finished the run, and this script would take long to reach its own end.

In both cases the command gets a SIGTERM, and is killed if it has not ended `SAVE_TIMEOUT` seconds
later. The supervisor calls the methods of `Shutdown` repeatedly, from its heartbeat thread. It
passes this machine's own `Heartbeat`, and the `Status` that the script has last reported.
"""

from __future__ import annotations

import math
import signal
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

from thinwire.base.units import format_seconds
from thinwire.base.warning import log_warning
from thinwire.cli.join.heartbeat import BY_REQUEST, Heartbeat
from thinwire.cli.join.host import Command
from thinwire.cli.join.registry import STATES, TRAINED, Registry
from thinwire.coordination.machine.channel import HALTED, STOPPING, Status, parse_transfer

LAST_ROUND_TIMEOUT = 600.0
SAVE_TIMEOUT = 300.0
"""Seconds that `thinwire stop` gives a script for its last round, and then for saving."""
MAX_STEPS_TO_ROUND = 1024
"""Rounds may be long, so each step restarts `LAST_ROUND_TIMEOUT`, for up to this many steps."""
CATCH_UP_TIMEOUT = 300.0
"""A script that lags behind a finished run is ended if it needs more seconds than this to end."""
MAX_STEPS_AFTER_END = 8
"""A script of unknown length lags behind if it takes more steps than this after the run's end."""


class _CommandState(Enum):
    """What `Shutdown` has done to the command. The states follow each other in this order."""

    RUNNING = auto()
    SIGNALLED = auto()
    KILLED = auto()


class _RunEnd(Enum):
    """What this machine knows of the run's end. The states follow each other in this order."""

    UNSEEN = auto()
    """No machine has been seen to finish."""
    POSSIBLE = auto()
    """A machine has finished its script, but the run may continue without it."""
    CERTAIN = auto()
    """The run is done."""


@dataclass
class _StopRequest:
    """The script's progress since this machine has learned of `thinwire stop`.

    Args:
        first_steps: the number of steps that the script had taken then.
        latest_steps: that number at the latest check.
        active_at: when the script last made progress towards its last exchange.
    """

    first_steps: int
    latest_steps: int
    active_at: float


class _LastRound(NamedTuple):
    """When a script's latest round was first seen after the run's end, and its counters then."""

    time: float
    steps_taken: int
    rounds: int


class Shutdown:
    """Decides when one start of the command must end, and ends it.

    Attributes:
        reason: why the command was told to stop: `BY_REQUEST`, or a text saying that the run is
            done. It is empty until then.
    """

    def __init__(self, registry: Registry, command: Command) -> None:
        self.reason = ""
        self._registry = registry
        self._command = command
        self._channel = command.channel
        self._state = _CommandState.RUNNING
        self._signalled_at = math.inf
        self._stop_request: _StopRequest | None = None
        self._run_end = _RunEnd.UNSEEN
        self._last_round: _LastRound | None = None

    def stop_reason(self) -> str:
        """Returns the heartbeat's reason for a machine that was told to stop."""
        if self.reason or self._channel.has(HALTED):
            return self.reason or BY_REQUEST
        with suppress(ValueError):
            return f"by {signal.Signals(int(self._channel.text_of(STOPPING))).name}"
        return "by a signal"

    def kill_if_overdue(self, now: float) -> None:
        """Kills the command if it still runs `SAVE_TIMEOUT` seconds after its SIGTERM."""
        if self._state is _CommandState.SIGNALLED and now - self._signalled_at > SAVE_TIMEOUT:
            log_warning(
                "stopped",
                "the command still runs %.0f s after its SIGTERM, and is killed", SAVE_TIMEOUT,
            )  # fmt: skip
            self._state = _CommandState.KILLED
            self._command.kill()

    def obey_stop(self, heartbeat: Heartbeat, status: Status, now: float) -> None:
        """Ends the command after a last exchange, if `thinwire stop` was called."""
        is_halted = self._channel.has(HALTED)
        if self._state is not _CommandState.RUNNING or not (self._registry.stop or is_halted):
            return
        if self._stop_request is None:
            log_warning(
                "stopped", "`thinwire stop` was called, so this machine ends after a last exchange"
            )
            self._stop_request = _StopRequest(status.taken, status.taken, now)
        request = self._stop_request
        if self._approaches_last_exchange(request, heartbeat, status):
            request.active_at = now
        request.latest_steps = status.taken
        is_overdue = now - request.active_at > LAST_ROUND_TIMEOUT
        can_exchange = not is_halted and self._run_end is not _RunEnd.CERTAIN
        if is_overdue or not (can_exchange and _needs_last_exchange(heartbeat, status)):
            self._end_command(BY_REQUEST)

    def _approaches_last_exchange(
        self, request: _StopRequest, heartbeat: Heartbeat, status: Status
    ) -> bool:
        """Returns whether the script has stepped since the latest check, or a transfer runs."""
        max_steps = request.first_steps + MAX_STEPS_TO_ROUND
        is_stepping = request.latest_steps < status.taken <= max_steps
        # A listener's own store calls are fast, so only its peers' heartbeats show the transfer.
        peers = self._channel.view().peers.values()
        is_transferring = heartbeat.is_transferring or any(peer.is_transferring for peer in peers)
        return is_stepping or is_transferring

    def end_if_done(
        self, heartbeat: Heartbeat, status: Status, has_read_all: bool, now: float
    ) -> None:
        """Ends a command that can add nothing to a finished run, and would take long to end."""
        registry = self._registry
        if self._state is not _CommandState.RUNNING or not registry.some_machine_has_finished():
            return
        # Finding the finisher reads all heartbeats, so repeat it only when they were read anyway.
        if self._run_end is _RunEnd.UNSEEN:
            self._run_end = _RunEnd.POSSIBLE
        elif not has_read_all:
            return
        finisher = registry.finisher()
        if finisher is None:
            return
        self._run_end = _RunEnd.CERTAIN
        reason = self._reason_to_end_early(
            heartbeat, status, registry.seen[finisher].heartbeat.step, now
        )
        if reason:
            log_warning(
                "uneven-end",
                "machine %d has finished the run, and %s. Stopping the command on this machine",
                finisher, reason,
            )  # fmt: skip
            self._end_command(f"machine {finisher} has finished the run")

    def _reason_to_end_early(
        self, heartbeat: Heartbeat, status: Status, final_step: int, now: float
    ) -> str:
        """Returns why the script should be ended early; "" if it should run to its end."""
        if self._last_round is None or self._last_round.rounds != status.rounds:
            self._last_round = _LastRound(now, status.taken, status.rounds)
        has_stepped = status.taken > self._last_round.steps_taken + MAX_STEPS_AFTER_END
        is_training = bool(heartbeat.holds or heartbeat.trains)
        keeps_stepping = is_training and not heartbeat.idle_at and has_stepped
        # `heartbeat.steps` is the step at which the script should end; 0 if that is unknown.
        if heartbeat.speed and is_training and (heartbeat.steps or keeps_stepping):
            # With a part of the data, a slower machine's script may end at an earlier step.
            last_step = min(heartbeat.steps or math.inf, final_step)
            # `speed` includes the time spent waiting for other machines, which is now over.
            seconds_left = (last_step - heartbeat.step) * (1 - heartbeat.waiting) / heartbeat.speed
            if seconds_left > CATCH_UP_TIMEOUT:
                return f"this script would need {format_seconds(seconds_left)} to reach its end"
        if keeps_stepping and now - self._last_round.time > CATCH_UP_TIMEOUT:
            return f"this script still takes steps after {format_seconds(CATCH_UP_TIMEOUT)}"
        transfer = parse_transfer(heartbeat.transfer)
        if (
            transfer is not None
            and transfer.catches_up
            and transfer.seconds_left > CATCH_UP_TIMEOUT
        ):
            return (
                f"this machine would need {format_seconds(transfer.seconds_left)} to get its model"
            )
        # A run with rounds has the object `TRAINED`, and one with synchronous steps has `STATES`.
        if not status.taken and {TRAINED, STATES}.isdisjoint(self._registry.store.names("")):
            return "the run's model is no longer available"
        return ""

    def _end_command(self, reason: str) -> None:
        self.reason = reason
        self._signalled_at = self._registry.system.monotonic()
        self._state = _CommandState.SIGNALLED
        self._command.signal(signal.SIGTERM)


def _needs_last_exchange(heartbeat: Heartbeat, status: Status) -> bool:
    """Returns whether a script that must stop has progress that only a further exchange stores."""
    # A script that has no model in the run yet has nothing to store.
    has_model = bool(status.holds or (status.trains and status.taken))
    # A script that has paused its steps is not waited for, with two exceptions. Without rounds, it
    # stores its progress only at its next step. While the other machines stand by, it stores its
    # progress only in its next round.
    is_idle = heartbeat.idle_at > 0 and status.rounds > 1 and not status.unpublished_step
    return has_model and not is_idle
