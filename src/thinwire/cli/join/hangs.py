"""Tells a script that hangs from one that evaluates, saves or waits. No clock, and no store."""

from __future__ import annotations

from collections.abc import Iterable

from thinwire.cli.join.heartbeat import Heartbeat
from thinwire.coordination.machine.channel import RUNNING, Status

HANG_TIMEOUT = 300.0
"""Seconds without any progress after which a script counts as hung."""
PAUSE_FACTOR = 3.0
"""It must also be so many times the longest pause from which the script has come back."""
KILL_FACTOR = 2.0
"""With `--restart`, it is killed after so many times that timeout."""


class HangWatch:
    """Follows one start of a script. Progress is a step, an evaluation's batch, or a transfer.

    Args:
        earlier_kills: how often this launcher has killed it. Each doubles the timeout, in case the
            script only does something long that we cannot see.

    Attributes:
        is_hung: whether it has made no progress for longer than its timeout.
        is_hopeless: whether that has lasted, and another machine works, waits or has finished.
        seconds: since its last progress.
    """

    def __init__(self, earlier_kills: int = 0) -> None:
        self.is_hung = False
        self.is_hopeless = False
        self.seconds = 0.0
        self._timeout = HANG_TIMEOUT * 2**earlier_kills
        self._progress: tuple[object, ...] = ()
        self._looked_at = 0.0

    def look(self, status: Status, machines: Iterable[Heartbeat], now: float) -> None:
        """Takes the script's status, and the newest heartbeats of the other machines."""
        others = list(machines)
        progress = (status.taken, status.rounds, status.activity, tuple(status.transfer))
        # A wait for a round is sound, unless that round is long over.
        waits = status.waits_since and all(each.round <= status.round + 2 for each in others)
        # Before its first step and after its last, a command may do anything.
        trains = status.taken and (status.holds or status.trains) and status.step != status.steps
        is_left_behind = any(e.state == "finished" and e.step > status.step for e in others)
        # Once the run is done, a script that has not even begun is of no use.
        must_progress = trains or (is_left_behind and not status.taken)
        if progress != self._progress or waits or status.moving_since or not must_progress:
            self._timeout = max(self._timeout, PAUSE_FACTOR * self.seconds)
            self._progress = progress
            self.seconds = 0.0
        else:
            # A machine that was suspended has not hung.
            self.seconds += min(now - self._looked_at, HANG_TIMEOUT / 4)
        self._looked_at = now
        self.is_hung = self.seconds > self._timeout
        # If all scripts stand still, they may just do something long.
        is_only_one = any(each.state in RUNNING and not each.is_hung for each in others)
        has_lasted = self.seconds > KILL_FACTOR * self._timeout
        self.is_hopeless = has_lasted and (is_only_one or is_left_behind)
