"""Handles a store without a run: waits for a lost run to return, or chooses the seed machine.

The *seed machine* is the machine whose model a new run begins with.
"""

from __future__ import annotations

from thinwire.base.backoff import doubling
from thinwire.base.log import LOG
from thinwire.base.warning import log_warning
from thinwire.coordination.machine.channel import Channel
from thinwire.coordination.membership.peers import holding, seed_machine_from_peers
from thinwire.coordination.membership.waits import FIRST_REMINDER
from thinwire.coordination.state.phases import Phase
from thinwire.coordination.store.calls import (
    MIN_POLL,
    REMINDER_INTERVAL,
    Names,
    Pause,
    Remove,
    StoreCoroutine,
    now,
)
from thinwire.coordination.store.layout import DEFAULT_WAIT, SETTINGS
from thinwire.local_steps.join_protocol.state.members import MachineMembership
from thinwire.local_steps.store_rounds.opening import find_run


def wait_for_lost_run(channel: Channel, machine: int, phase: Phase) -> StoreCoroutine[None]:
    """Returns once the store has the run, or no machine has a model to restore it from."""
    start_time = yield from now()
    pauses = doubling(MIN_POLL, 1.0)
    next_reminder = FIRST_REMINDER
    while SETTINGS not in (yield Names("")):
        holders = holding(channel.view().peers, phase.folder)
        if not holders:
            return
        if (yield Pause(next(pauses))) - start_time > next_reminder:
            next_reminder += REMINDER_INTERVAL
            LOG.info(
                "machine %d waits for machine %d, which has the run's model, and stores it at its "
                "next round", machine, holders[0],
            )  # fmt: skip


def choose_seed_machine(
    membership: MachineMembership, phase: Phase, step: int
) -> StoreCoroutine[int]:
    """Returns the machine with whose model a new run begins.

    Args:
        membership: knows what the other machines have loaded.
        phase: the phase that the run belongs to.
        step: the step count of the checkpoint that the script has loaded; 0 without one.
    """
    start_time = yield from now()
    pauses = doubling(MIN_POLL, 1.0)
    machine = membership.identity.machine
    default = phase.seed_machine
    # Only the first phase begins from what the scripts have loaded.
    local_step = None if phase.folder else step
    while SETTINGS not in (yield Names("")):
        must_decide = (yield from now()) - start_time > DEFAULT_WAIT
        peers = {m: peer for m, peer in membership.peers.items() if membership.is_at_start(m)}
        chosen = seed_machine_from_peers(peers, machine, default, local_step, must_decide)
        if chosen is not None:
            if chosen == machine != default and local_step:
                log_warning(
                    "missing-checkpoint",
                    "machine %d begins a new run from its checkpoint of step %d: machine %d has "
                    "none", machine, local_step, default,
                )  # fmt: skip
            return chosen
        yield Pause(next(pauses))
    return default


def remove_remains(place: str) -> StoreCoroutine[None]:
    """Removes the objects left on a new listener by a machine that died before storing the run.

    Without settings and a model those objects are useless, and they would block a new run.
    """
    folders = yield Names("")
    if {SETTINGS, "state"} & {*folders}:
        return
    remains: list[str] = []
    for top in sorted({"lists", "lives", "rounds", "pieces"} & {*folders}):
        for name in (yield Names(top)):
            if top == "lists":
                remains.append(f"{top}/{name}")
                continue
            entries = yield Names(f"{top}/{name}")
            remains += [f"{top}/{name}/{entry}" for entry in (*entries, "")]
        remains.append(f"{top}/")
    # Check only after the listing, so that none of these objects can belong to a new run.
    if remains and (yield from find_run(place)) is None:
        yield Remove(tuple(remains))
