"""Lets a machine wait, without training, while other machines train."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection

from thinwire.base.log import LOG
from thinwire.coordination.machine.channel import Channel
from thinwire.coordination.membership.peers import Peers
from thinwire.coordination.store.calls import Pause, StoreCoroutine, now

POLL_INTERVAL = 0.25
LONG_POLL_INTERVAL = 2.0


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
            log_standby(machines, reason)
        time = yield Pause(LONG_POLL_INTERVAL if has_logged else POLL_INTERVAL)
        if view.is_connected:
            connected_at = time
        elif time - connected_at > offline_after:
            return


def log_standby(trainers: Collection[int], reason: str) -> None:
    """Logs that this machine leaves the training to the `trainers`."""
    LOG.info(
        "this machine stands by while machine %d trains, and takes over if that machine "
        "leaves: %s",
        min(trainers), reason,
    )  # fmt: skip
