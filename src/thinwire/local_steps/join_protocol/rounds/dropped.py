"""Handles a run that has dropped machines to become faster; slowdown.py decides when to drop.

A dropped machine *stands by*: it waits without training. If only one machine is left, it posts no
updates. When the store needs its model, it *publishes* the whole model with a special manifest; see
contest.py.
"""

from __future__ import annotations

import math

from thinwire.base.log import LOG
from thinwire.base.warning import log_warning
from thinwire.coordination.machine.channel import Channel
from thinwire.coordination.membership.peers import Peers, at_work
from thinwire.coordination.membership.standby import NO_GAIN, stand_by
from thinwire.coordination.plans.plan import FEWER
from thinwire.coordination.store.calls import Offline, StoreCoroutine
from thinwire.coordination.store.driver import Driver
from thinwire.coordination.store.layout import RoundManifest
from thinwire.errors import ConfigError
from thinwire.local_steps.join_protocol.model.download import Downloader
from thinwire.local_steps.join_protocol.model.upload import STOP_UPLOAD_TIMEOUT, Uploader
from thinwire.local_steps.join_protocol.rounds.contest import ModelContest
from thinwire.local_steps.join_protocol.state.members import MachineMembership
from thinwire.local_steps.join_protocol.state.run_state import RunState, most_advanced_machine
from thinwire.local_steps.store_rounds.membership import read_membership


class DroppedMachine:
    """One wait of a machine that stands by.

    It replays no round meanwhile, since the other machines would have to leave room on its link.

    Args:
        state: this machine's run state.
        active_machines: the machines that keep training.
        channel: the channel to the launcher.
        downloader: reads the run's manifests.
    """

    def __init__(
        self, state: RunState, active_machines: set[int], channel: Channel, downloader: Downloader
    ) -> None:
        self._state = state
        self._active_machines = active_machines
        self._channel = channel
        self._downloader = downloader
        # The highest `unpublished_step` in the heartbeats of the active machines.
        self._unpublished_step = 0

    def wait(self) -> StoreCoroutine[RoundManifest | None]:
        """Waits until the run tries this machine again, or the training machines have left.

        Returns:
            The store's last manifest.

        Raises:
            ConfigError: a machine has finished the training, and has not published its model.
        """
        try:
            yield from stand_by(self._channel, self._awaited, NO_GAIN)
            last = yield from self._downloader.last_manifest()
        except Offline:
            self._refuse_after_unpublished_end(self._state.step)
            self._warn_of_lost_steps(self._state.step)
            raise
        stored = most_advanced_machine(last)
        step = self._state.step if stored is None else stored.step
        self._refuse_after_unpublished_end(step)
        if not self._active_machines & at_work(self._channel.view().peers):
            self._warn_of_lost_steps(step)
        return last

    def _awaited(self, peers: Peers) -> StoreCoroutine[set[int]]:
        if self._channel.view().stop:
            self._channel.halt()
        self._downloader.keep_ranks_waiting()
        active_peers = {
            machine: peers[machine] for machine in self._active_machines if machine in peers
        }
        steps = [peer.unpublished_step for peer in active_peers.values()]
        self._unpublished_step = max([self._unpublished_step, *steps])
        last = yield from self._downloader.last_manifest()
        if last is None or last.of is None:
            return set()  # A new listener has lost the run.
        # A script that handles a signal publishes its model when it exits.
        publishing = {
            machine
            for machine, peer in active_peers.items()
            if peer.state == "stopping" and (peer.unpublished_step or peer.uploads)
        }
        if self._state.assignment.with_stored(last.shares, None).newest.how != FEWER:
            return publishing
        left = (yield from read_membership(last.of[1] + 1, last)).left
        return ((self._active_machines & at_work(peers)) | publishing) - left

    def _refuse_after_unpublished_end(self, stored_step: int) -> None:
        for machine, peer in self._channel.view().peers.items():
            if peer.state == "finished" and peer.unpublished_step > stored_step:
                raise ConfigError(
                    f"machine {machine} has finished the training, and could not store its model "
                    f"of step {peer.unpublished_step}. Take the model that its script has saved"
                )

    def _warn_of_lost_steps(self, step: int) -> None:
        if self._unpublished_step > step:
            log_warning(
                "missing-checkpoint",
                "this machine cannot get the model of step %d from machine %d, so it takes over "
                "from step %d, and repeats %d steps",
                self._unpublished_step, min(self._active_machines), step,
                self._unpublished_step - step,
            )  # fmt: skip


class LoneTrainer:
    """Decides when the only active machine must publish its model, and publishes it.

    Args:
        membership: tracks the other machines.
        contest: replaces the run's model.
        uploader: stores the model.
        driver: makes the machine's calls to the store.
    """

    def __init__(
        self,
        membership: MachineMembership,
        contest: ModelContest,
        uploader: Uploader,
        driver: Driver,
    ) -> None:
        self._membership = membership
        self._contest = contest
        self._uploader = uploader
        self._driver = driver
        # The number and the incarnation of each machine that stands by.
        self._standby_machines: set[tuple[int, int]] = set()
        self._has_published = False

    def begin_if_due(self, state: RunState, retry_at: float, may_drop: bool) -> None:
        """Sets `trains_unpublished` if no machine needs this machine's updates any more."""
        if self._membership.trains_for_all and not state.trains_unpublished:
            self._standby_machines = self._membership.incarnations
            state.trains_unpublished = may_drop and not self.model_is_due(retry_at, may_drop)

    def model_is_due(self, retry_at: float, may_drop: bool) -> bool:
        """Returns whether the store needs this machine's model.

        Args:
            retry_at: the time at which the dropped machines are tried again.
            may_drop: whether this machine still lets the run drop machines.
        """
        view = self._membership.view
        running = self._membership.incarnations
        is_retry = bool(running) and self._driver.system.monotonic() >= retry_at
        is_requested = view.stop or view.wants_model or bool(running - self._standby_machines)
        return view.is_connected and (is_retry or is_requested or not may_drop)

    def publish(self, state: RunState) -> StoreCoroutine[RoundManifest | None]:
        """Like `ModelContest.publish`, but a signal to stop does not cut it short."""
        usual_grace = self._driver.stop_grace
        self._driver.stop_grace = STOP_UPLOAD_TIMEOUT
        try:
            manifest = yield from self._contest.publish(state)
        finally:
            self._driver.stop_grace = usual_grace
        self._has_published |= manifest is not None
        return manifest

    def await_upload_at_stop(self) -> None:
        """Gives the published model time to reach the store, before this machine stops."""
        if self._has_published and self._uploader.is_busy:
            LOG.info(
                "only this machine has the newest model, so it stores the model before it stops, "
                "for up to %.0f s", STOP_UPLOAD_TIMEOUT,
            )  # fmt: skip
            self._uploader.wait(STOP_UPLOAD_TIMEOUT)

    def await_upload_at_end(self) -> None:
        """Waits for the published model's upload, which the machines that have stood by need."""
        if self._has_published and self._membership.incarnations:
            self._uploader.wait(math.inf)


def warn_of_unpublished_model(step: int) -> None:
    """Warns that the ranks of the only active machine have ended without publishing the model."""
    log_warning(
        "missing-checkpoint",
        "this machine's ranks have not reached the script's end together, so they cannot "
        "store their model of step %d. The other machines and `thinwire export` lack it: keep the "
        "model that this script saves", step,
    )  # fmt: skip
