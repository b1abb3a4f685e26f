"""Lets a machine *stand by*: it keeps its state, and waits while other machines train.

The reasons vary: its steps or its link are too slow, its script cannot catch up, the steps cannot
be split, or the others have refused it. The end is always the same: it takes over if a machine that
it waits for leaves, and is otherwise tried again after `seconds_to_retry`.

A `StoreCoroutine` yields requests to a driver, which answers a `Pause` with the time after it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection

from thinwire.base.log import LOG
from thinwire.coordination.machine.channel import Channel
from thinwire.coordination.membership.peers import Peers
from thinwire.coordination.plans.slowdown import seconds_to_retry
from thinwire.coordination.store.calls import Pause, StoreCoroutine, now

POLL_INTERVAL = 0.25
LONG_POLL_INTERVAL = 2.0
NO_GAIN = "the run is no faster with this machine"


class Standby:
    """Whom a machine stands by for, and until when; for a caller that polls by itself.

    Attributes:
        trainers: the machines that train meanwhile; empty if this machine does not stand by.
        tries: the number of times that this machine has stood by.
    """

    def __init__(self) -> None:
        self.trainers: frozenset[int] = frozenset()
        self.tries = 0
        self._until = -math.inf
        self._has_logged = False

    def begin(self, trainers: Collection[int], reason: str, time: float, cost: float) -> None:
        """Begins to stand by. Another try would delay the `trainers` by `cost` seconds."""
        self.trainers = frozenset(trainers)
        self.tries += 1
        self._until = time + seconds_to_retry(self.tries, cost)
        if trainers and not self._has_logged:
            self._has_logged = True
            _log_standby(trainers, reason)

    def end_at(self, time: float) -> None:
        """Replaces the time of the next try."""
        self._until = time

    def end_if_due(self, running: Collection[int], time: float) -> None:
        """Ends the wait if its time is over, or if one of the trainers is not running."""
        if time >= self._until or not self.trainers.issubset(running):
            self.trainers = frozenset()

    def machine_trains(self) -> None:
        """Records that this machine trains again, so that its next wait is logged."""
        self.trainers = frozenset()
        self._has_logged = False


def stand_by(
    channel: Channel,
    awaited: Callable[[Peers], StoreCoroutine[Collection[int]]],
    reason: str,
    log_after: float = 0.0,
    offline_after: float = math.inf,
) -> StoreCoroutine[None]:
    """Waits until `awaited` returns no machines, or the store has been offline for too long.

    Args:
        channel: the channel to the launcher, which reads the heartbeats.
        awaited: returns the machines to wait for, given the heartbeats.
        reason: the reason for standing by, which is logged.
        log_after: the seconds after which the wait is logged.
        offline_after: the seconds without the store after which the other machines count as gone.
    """
    start_time = connected_at = time = yield from now()
    has_logged = False
    while machines := (yield from awaited((view := channel.view()).peers)):
        if not has_logged and time - start_time >= log_after:
            has_logged = True
            _log_standby(machines, reason)
        time = yield Pause(LONG_POLL_INTERVAL if has_logged else POLL_INTERVAL)
        if view.is_connected:
            connected_at = time
        elif time - connected_at > offline_after:
            return


def _log_standby(trainers: Collection[int], reason: str) -> None:
    LOG.info(
        "this machine stands by while machine %d trains, and takes over if that machine "
        "leaves: %s",
        min(trainers), reason,
    )  # fmt: skip
