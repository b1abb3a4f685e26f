"""Decides, at an optimizer's first split step, which other machines it begins with, if any.

A step is *split* if each machine computes a part of its gradient. `Peers` are the other machines'
heartbeats, which this machine's launcher (`thinwire run`) passes on through the `Channel`.
A `StoreCoroutine` yields requests to a driver, which answers a `Pause` with the time after it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from dataclasses import dataclass

from thinwire.base.log import LOG
from thinwire.coordination.machine.channel import RUNNING, Channel
from thinwire.coordination.machine.ending import refuse_after_end
from thinwire.coordination.machine.identity import MachineId
from thinwire.coordination.membership.peers import Peers, optimizer_folder, partners, training_alone
from thinwire.coordination.membership.rendezvous import START_TIMEOUT
from thinwire.coordination.membership.standby import POLL_INTERVAL, stand_by
from thinwire.coordination.membership.waits import FIRST_REMINDER, OFFLINE_AFTER
from thinwire.coordination.store.calls import StoreCoroutine, next_poll, now

ASSUMED_LINK = 50e6 / 8
"""The assumed link bandwidth in bytes per second, before any link has been measured."""
MIN_WAIT = 5.0
"""The seconds by which machines that were started together may lag, including heartbeat delays."""
NO_MODEL_YET = "it has not shared its model yet. If that takes more than one step, its log says why"


@dataclass(frozen=True)
class Arrival:
    """The waits and decisions of one optimizer that is joining a run.

    Callers run `await_first_machine` if needed, report that they train, and run `first_members`.

    Args:
        identity: this machine's identity.
        channel: the channel to the launcher.
        folder: the optimizer's folder in the store.
        has_run: returns whether the store has rounds for the optimizer.
    """

    identity: MachineId
    channel: Channel
    folder: str
    has_run: Callable[[], StoreCoroutine[bool]]

    def await_first_machine(self) -> StoreCoroutine[None]:
        """Waits for the machine that was started first to define the run, even if it is slower."""

        def earlier(peers: Peers) -> list[int]:
            if partners(peers, self.folder):
                return []
            machine = self.identity.machine
            return [m for m, peer in peers.items() if m < machine and peer.state == "starting"]

        if not (yield from self.has_run()):
            yield from self._wait(earlier, START_TIMEOUT, "was started first")

    def first_members(
        self,
        step: int,
        model_bytes: int,
        earlier_members: Collection[int] = (),
        awaits_models: bool = True,
    ) -> StoreCoroutine[list[int]]:
        """Returns the machines that would begin a new run together; empty if this one is alone.

        Args:
            step: the script's current step count.
            model_bytes: the total size of the tensors that the script trains.
            earlier_members: the machines that have shared the script's earlier steps.
            awaits_models: False if machines that train alone provide their state on request.
        """

        def coming(peers: Peers) -> list[int]:
            running = (m for m, peer in peers.items() if peer.state in RUNNING)
            expected = [m for m in running if peers[m].state == "starting" or m in earlier_members]
            return [] if partners(peers, self.folder) else expected

        is_new = self.identity.is_elastic and not (yield from self.has_run())
        if is_new:
            # Machines that begin together need not send each other a model. So it is worth waiting
            # for about as long as sending the model would take.
            timeout = min(START_TIMEOUT, MIN_WAIT + model_bytes / ASSUMED_LINK)
            yield from self._wait(coming, timeout, "is about to begin, too")
        if awaits_models:
            yield from self.await_models()
        peers = self.channel.view().peers
        partner_machines = partners(peers, self.folder)
        if is_new and not partner_machines and not (yield from self.has_run()):
            # Only the first optimizer has the folder "". With a later optimizer, this machine
            # already has a model, and may finish training too.
            if awaits_models and not self.folder:
                refuse_after_end(peers)
            return []
        at_same_step = (
            m for m in partner_machines if peers[m].first_step == step or m in earlier_members
        )
        return sorted([self.identity.machine, *at_same_step])

    def await_models(self) -> StoreCoroutine[None]:
        """Stands by until the machines that train alone have stored their models."""

        def without_stored_model(peers: Peers) -> StoreCoroutine[set[int]]:
            alone = training_alone(peers, self.folder)
            held_folders = {
                optimizer_folder(folder) for machine in alone for folder in peers[machine].holds
            }
            # A machine that has just created the run waits for this machine's probe of the link.
            if alone and (yield from self.has_run()) and self.folder not in held_folders:
                return set()
            return alone

        return stand_by(self.channel, without_stored_model, NO_MODEL_YET, 4 * FIRST_REMINDER)

    def _wait(
        self, awaited: Callable[[Peers], list[int]], timeout: float, reason: str
    ) -> StoreCoroutine[None]:
        """Polls until `awaited` returns no machines or the time is up; logs a long wait once."""
        start_time = yield from now()
        reminder = FIRST_REMINDER
        waited = 0.0
        while machines := awaited(self.channel.view().peers):
            waited = (yield next_poll(waited, POLL_INTERVAL)) - start_time
            if waited >= timeout:
                return
            if waited > reminder:
                reminder = math.inf
                LOG.info(
                    "waiting up to %.0f s for machine %d, which %s", timeout, machines[0], reason
                )


def await_earlier_machines(machine: int, channel: Channel, reason: str) -> StoreCoroutine[None]:
    """Stands by while an earlier machine trains a script whose model no other machine can get.

    Args:
        machine: this machine's number.
        channel: the channel to the launcher.
        reason: the reason for standing by, which is logged.

    Raises:
        ConfigError: another machine has finished the training.
    """

    def earlier(peers: Peers) -> StoreCoroutine[list[int]]:
        yield from ()  # `stand_by` needs a generator.
        active = [m for m, peer in peers.items() if peer.state in (*RUNNING, "stopping")]
        return [m for m in active if m < machine]

    yield from stand_by(channel, earlier, reason, offline_after=OFFLINE_AFTER)
    refuse_after_end(channel.view().peers, reports_steps=False)
