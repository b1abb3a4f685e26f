"""Shares the script's RNG states among all machines at the start and the end of each epoch.

rng/0/5f3a09c1    the RNG states of rank 0 at one such point, from the first machine to reach it
"""

from __future__ import annotations

from contextlib import suppress
from functools import cache

from thinwire.base.global_rngs import States
from thinwire.coordination.machine.channel import FIRST_STEP, RUNNING, Channel
from thinwire.coordination.membership.peers import Peers
from thinwire.coordination.membership.standby import stand_by
from thinwire.coordination.store.calls import Create, StoreCoroutine, get, unless_stopped
from thinwire.coordination.store.driver import Driver
from thinwire.errors import ConfigError, ThinwireError
from thinwire.script.join_mode.launcher import launcher_channel
from thinwire.script.join_mode.process.machine import own_identity, own_ranks
from thinwire.script.join_mode.process.store import open_driver
from thinwire.script.join_mode.watch.generators import states_as_text, states_in
from thinwire.script.loads import LOADED_STATES, SCRIPT_STEPS_KEY

TIMEOUT = 10.0
"""Seconds until a machine falls back to its own RNG states. The data checks detect a mismatch."""
IS_AHEAD = "it joins once the run has reached the step of its checkpoint"


def agreed_states(point: int, local_states: States) -> States:
    """Returns the run's RNG states at a point; stores `local_states` if this machine is first.

    `point` identifies the start or the end of an epoch, and must be equal on all machines.
    """
    channel = launcher_channel()
    if channel is not None and not channel.view().is_connected:
        return local_states
    name = f"rng/{own_ranks()[0]}/{point:08x}"
    if channel is not None and own_identity().follows and not channel.has(FIRST_STEP):
        open_driver().drive(_await_listener(name, channel))
    stored = None
    with suppress(ThinwireError, OSError):
        stored = _driver().drive(unless_stopped(_store_or_read(name, local_states)))
    if stored is None:
        return local_states
    return states_in(stored) or local_states


def _await_listener(name: str, channel: Channel) -> StoreCoroutine[None]:
    """Waits while this machine's checkpoint is ahead of the run, whose order it must not set.

    Raises:
        ConfigError: the run cannot begin without this machine.
    """
    steps = max((state.get(SCRIPT_STEPS_KEY, 0) for state in LOADED_STATES.values()), default=0)

    def earlier_listener(peers: Peers) -> StoreCoroutine[list[int]]:
        running = {m: peer for m, peer in peers.items() if peer.listens and peer.state in RUNNING}
        earlier = [m for m, peer in running.items() if peer.first_step < steps]
        if not (steps and earlier) or (yield from get(name)) is not None:
            return []
        if running[earlier[0]].first_step >= 0 and not own_identity().is_elastic:
            raise ConfigError(
                f"this machine has loaded a checkpoint of step {steps:,}, but the run begins at "
                f"step {running[earlier[0]].first_step:,}. Copy the first machine's checkpoint"
            )
        return earlier

    return stand_by(channel, earlier_listener, IS_AHEAD, log_after=TIMEOUT, offline_after=TIMEOUT)


def _store_or_read(name: str, states: States) -> StoreCoroutine[bytes | None]:
    if (yield Create(name, states_as_text(states).encode())):
        return None
    return (yield from get(name))


@cache
def _driver() -> Driver:
    driver = open_driver(timeout=TIMEOUT)
    driver.mark_joined(offline_after=TIMEOUT)
    return driver
