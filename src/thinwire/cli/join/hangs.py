"""Distinguishes a hung script from a script that is evaluating, saving or waiting.

A hung script keeps its process alive, so its launcher must notice that it makes no progress.
supervisor.py gives a `HangWatch` the script's status and the time. This module itself uses neither
a clock nor a store.
"""

from __future__ import annotations

from collections.abc import Iterable

from thinwire.cli.join.heartbeat import Heartbeat
from thinwire.coordination.machine.channel import RUNNING, Status

HANG_TIMEOUT = 300.0
"""Seconds without any progress after which a script counts as hung."""
PAUSE_FACTOR = 3.0
"""The timeout is at least this multiple of the longest pause that the script has recovered from."""
KILL_FACTOR = 2.0
"""With `--restart`, a hung script is killed after this multiple of its timeout."""


class HangWatch:
    """Detects hangs during one start of a script.

    A training step, an evaluation batch and a transfer all count as progress.

    Args:
        earlier_kills: how many times this launcher has killed the script for hanging. Each kill
            doubles the timeout, in case the script is just busy with a long task that the launcher
            cannot observe.

    Attributes:
        is_hung: whether the script has made no progress for longer than its timeout.
        is_stalled: like `is_hung`, but also covers the script's first step and the time after its
            last step, when other members may be waiting for it, too.
        should_kill: whether the hang has lasted `KILL_FACTOR` times the timeout, while another
            machine is working, waiting or has finished.
        seconds: the time since the script last made progress.
    """

    def __init__(self, earlier_kills: int = 0) -> None:
        self.is_hung = False
        self.is_stalled = False
        self.should_kill = False
        self.seconds = 0.0
        self._timeout = HANG_TIMEOUT * 2**earlier_kills
        self._progress: tuple[object, ...] = ()
        self._looked_at = 0.0
        # These two are `seconds` and `_timeout` for `is_stalled`.
        self._stalled_seconds = 0.0
        self._stall_timeout = self._timeout

    def look(self, status: Status, machines: Iterable[Heartbeat], now: float) -> None:
        """Updates the attributes from the script's status and the other machines' heartbeats."""
        peers = list(machines)
        progress = (status.taken, status.rounds, status.activity, tuple(status.transfer))
        # Waiting for a round is not a hang, unless that round ended long ago. A machine without a
        # share of the samples stands by, and the rounds go on without it.
        is_current = all(peer.round <= status.round + 2 for peer in peers)
        is_waiting = status.waits_since and (is_current or status.share == 0)
        # Before its first step and after its last, a command may do anything. `taken` counts this
        # process's steps, and `holds` or `trains` is non-empty while it has a model in the run.
        is_training = (
            status.taken and (status.holds or status.trains) and status.step != status.steps
        )
        is_left_behind = any(peer.state == "finished" and peer.step > status.step for peer in peers)
        # Once the run has finished, a script that has not taken a step can hang, too.
        must_progress = is_training or (is_left_behind and not status.taken)
        # `moving_since` is nonzero during a store call that may move many bytes.
        is_active = progress != self._progress or is_waiting or status.moving_since
        self._progress = progress
        # Cap the increment, so that time spent suspended does not count as a hang.
        elapsed = min(now - self._looked_at, HANG_TIMEOUT / 4)
        self._looked_at = now
        if is_active or not must_progress:
            self._timeout = max(self._timeout, PAUSE_FACTOR * self.seconds)
            self.seconds = 0.0
        else:
            self.seconds += elapsed
        if is_active or not status.trains:
            self._stall_timeout = max(self._stall_timeout, PAUSE_FACTOR * self._stalled_seconds)
            self._stalled_seconds = 0.0
        else:
            self._stalled_seconds += elapsed
        self.is_hung = self.seconds > self._timeout
        self.is_stalled = self.is_hung or self._stalled_seconds > self._stall_timeout
        # If all scripts are stalled, they may just be busy with a long task.
        has_working_peer = any(peer.state in RUNNING and not peer.is_hung for peer in peers)
        has_lasted = self.seconds > KILL_FACTOR * self._timeout
        self.should_kill = has_lasted and (has_working_peer or is_left_behind)
