"""Shares the script's RNG states among all machines at the start and the end of each epoch.

rng/0/5f3a09c1    the RNG states of rank 0 at one such point, from the first machine to reach it
"""

from __future__ import annotations

from contextlib import suppress
from functools import cache

from thinwire.coordination.store.calls import Create, StoreCoroutine, get, unless_stopped
from thinwire.coordination.store.driver import Driver
from thinwire.errors import ThinwireError
from thinwire.script.join_mode.launcher import launcher_channel
from thinwire.script.join_mode.process.machine import own_ranks
from thinwire.script.join_mode.process.store import open_driver
from thinwire.script.join_mode.watch.generators import States, states_as_text, states_in

TIMEOUT = 10.0
"""Seconds until a machine falls back to its own RNG states. The data checks detect a mismatch."""


def agreed_states(point: int, local_states: States) -> States:
    """Returns the run's RNG states at a point; stores `local_states` if this machine is first.

    `point` identifies the start or the end of an epoch, and must be equal on all machines.
    """
    channel = launcher_channel()
    if channel is not None and not channel.view().is_connected:
        return local_states
    name = f"rng/{own_ranks()[0]}/{point:08x}"
    stored = None
    with suppress(ThinwireError, OSError):
        stored = _driver().drive(unless_stopped(_store_or_read(name, local_states)))
    if stored is None:
        return local_states
    return states_in(stored) or local_states


def _store_or_read(name: str, states: States) -> StoreCoroutine[bytes | None]:
    if (yield Create(name, states_as_text(states).encode())):
        return None
    return (yield from get(name))


@cache
def _driver() -> Driver:
    driver = open_driver(timeout=TIMEOUT)
    driver.offline_after = TIMEOUT
    driver.has_joined = True
    return driver
