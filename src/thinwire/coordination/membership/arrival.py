"""Decides at an optimizer's first split step whether it trains alone, or with whom it begins."""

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
from thinwire.coordination.store.calls import Pause, StoreCoroutine, now

ASSUMED_LINK = 50e6 / 8
"""Bytes a second, before any link is measured."""
MIN_WAIT = 5.0
"""Seconds by which machines that were started together may differ, with their heartbeats."""
NO_MODEL_YET = "it has not shared its model yet. If that takes more than one step, its log says why"


@dataclass(frozen=True)
class Arrival:
    """One optimizer on its way into a run.

    Args:
        identity: its machine's.
        channel: to the launcher.
        folder: the optimizer's.
        has_run: returns whether the store has rounds for it.
    """

    identity: MachineId
    channel: Channel
    folder: str
    has_run: Callable[[], StoreCoroutine[bool]]

    def await_first_machine(self) -> StoreCoroutine[None]:
        """Lets the machine that was started first define the run, though it loads for longer."""

        def earlier(peers: Peers) -> list[int]:
            if partners(peers, self.folder):
                return []
            machine = self.identity.machine
            return [m for m, peer in peers.items() if m < machine and peer.state == "starting"]

        if not (yield from self.has_run()):
            yield from self._wait(earlier, START_TIMEOUT, "was started first")

    def first_members(
        self, step: int, model_bytes: int, known: Collection[int] = (), awaits_models: bool = True
    ) -> StoreCoroutine[list[int]]:
        """Returns the machines that would begin a new run together; none if this one is alone.

        Args:
            step: the steps that the script has.
            model_bytes: the size of the tensors that it trains.
            known: the machines that have shared the script's earlier steps.
            awaits_models: False if machines that train alone give their state on request.
        """

        def coming(peers: Peers) -> list[int]:
            running = (m for m, peer in peers.items() if peer.state in RUNNING)
            soon = [m for m in running if peers[m].state == "starting" or m in known]
            return [] if partners(peers, self.folder) else soon

        is_new = self.identity.is_elastic and not (yield from self.has_run())
        if is_new:
            # Machines that begin together need no model from each other. So a further wait pays for
            # about as long as sending one would take.
            timeout = min(START_TIMEOUT, MIN_WAIT + model_bytes / ASSUMED_LINK)
            yield from self._wait(coming, timeout, "is about to begin, too")
        if awaits_models:
            yield from self.await_models()
        peers = self.channel.view().peers
        others = partners(peers, self.folder)
        if is_new and not others and not (yield from self.has_run()):
            # With a later optimizer it has a model, and may finish, too.
            if awaits_models and not self.folder:
                refuse_after_end(peers)
            return []
        at_same_step = (m for m in others if peers[m].first_step == step or m in known)
        return sorted([self.identity.machine, *at_same_step])

    def await_models(self) -> StoreCoroutine[None]:
        """Stands by until the machines that train alone have stored their models."""

        def without_stored_model(peers: Peers) -> StoreCoroutine[set[int]]:
            alone = training_alone(peers, self.folder)
            held = {optimizer_folder(each) for machine in alone for each in peers[machine].holds}
            # One that has just created the run waits for this machine's probe of the link.
            if alone and (yield from self.has_run()) and self.folder not in held:
                return set()
            return alone

        return stand_by(self.channel, without_stored_model, NO_MODEL_YET, 4 * FIRST_REMINDER)

    def _wait(
        self, awaited: Callable[[Peers], list[int]], timeout: float, why: str
    ) -> StoreCoroutine[None]:
        began = yield from now()
        reminder = FIRST_REMINDER
        while machines := awaited(self.channel.view().peers):
            waited = (yield Pause(POLL_INTERVAL)) - began
            if waited >= timeout:
                return
            if waited > reminder:
                reminder = math.inf
                LOG.info("waiting up to %.0f s for machine %d, which %s", timeout, machines[0], why)


def await_earlier_machines(machine: int, channel: Channel, why: str) -> StoreCoroutine[None]:
    """Stands by while an earlier machine trains a script whose model no other machine can get.

    Args:
        machine: this machine's number.
        channel: the channel to the launcher.
        why: the reason for the log.

    Raises:
        ConfigError: another machine has finished the training.
    """

    def earlier(peers: Peers) -> StoreCoroutine[list[int]]:
        yield from ()
        active = [m for m, peer in peers.items() if peer.state in (*RUNNING, "stopping")]
        return [m for m in active if m < machine]

    yield from stand_by(channel, earlier, why, offline_after=OFFLINE_AFTER)
    refuse_after_end(channel.view().peers, reports_steps=False)
