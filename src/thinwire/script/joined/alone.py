"""A machine with split steps that trains on without the store, and later meets the run again.

    rounds in the store --- no answer for two minutes ------------> alone
            ^           --- no other machine for long ------------>   |
            +------------- the more advanced model is kept <----------+

Alone, it takes whole steps, and its rounds only move the global model to its own weights.
"""

from __future__ import annotations

from thinwire.base.log import LOG
from thinwire.base.schedules import H_at, HSchedule, Stage
from thinwire.base.warning import log_warning
from thinwire.bucket.calls import (
    StoreCoroutine,
)
from thinwire.bucket.checkpoints import StoredCheckpoint
from thinwire.bucket.driver import Driver
from thinwire.bucket.layout import RoundManifest
from thinwire.bucket.manifests import ModelLost
from thinwire.bucket.membership import StoreLost
from thinwire.bucket.metadata import RoundMetadata
from thinwire.errors import ConfigError, TransportError
from thinwire.runtime.round import Round
from thinwire.script.joined.arrival import refuse_after_end
from thinwire.script.joined.channel import RUNNING
from thinwire.script.joined.peers import (
    holding,
    is_model_wanted,
    partners,
)
from thinwire.script.joined.run_state import (
    Metadata,
    MostAdvanced,
    RunState,
    most_advanced_of,
)
from thinwire.script.joined.stored_run import StoredRun
from thinwire.script.joined.waits import OFFLINE_AFTER

MEETING_TIMEOUT = 20.0
"""Seconds for which a machine that is alone retries a call, before it trains on."""


class Alone:
    """Takes one machine out of its run's rounds, and back into them.

    Attributes:
        dropped_step: that of a model which it has given up, until a round has told the others.
    """

    def __init__(self, run: StoredRun, driver: Driver) -> None:
        self._run = run
        self._driver = driver
        self._machine = run.config.rank
        self._was_cut_off = False
        self.dropped_step = 0
        self._has_logged_own = False
        self._is_for_good = False
        self._total_in_company: int | None = None

    def store_is_needless(self) -> bool:
        """Returns whether so many rounds were its own that a newcomer would replay none."""
        membership = self._run.membership
        last = self._run.manifests.last
        view = membership.view
        if last is None or not membership.identity.is_elastic:
            return False
        has_company = any(peer.state in RUNNING for peer in view.peers.values())
        if has_company or view.stop or view.wants_model or self._total_in_company is None:
            self._total_in_company = last.total or 0
        return (last.total or 0) - self._total_in_company >= self._run.model.nbytes

    def begin(self, state: RunState, why: str = "") -> None:
        """Leaves the store; `why` names the failure that forces this, if any."""
        self._was_cut_off = bool(why)
        self._total_in_company = None
        self._driver.is_offline = True
        state.is_alone = True
        state.shares = [state.shares[-1].only_for(self._machine)]
        state.shares_epochs = True
        state.steps_differ = False
        state.join_blocks = []
        if why:
            log_warning(
                "unreachable",
                "%s, so this machine continues alone, and finishes the training if need be. If it "
                "meets the run again, the more advanced model is kept", why,
            )  # fmt: skip

    def run_round(self, round: Round, state: RunState, own: RoundMetadata) -> None:
        """Applies the worker's own update."""
        site = self._run.site
        round.mark_disturbed()
        site.apply_alone(self._run.statistics.of_own_round())
        site.worker.count_workers(1)
        if own.step >= state.step:
            state.most_advanced = MostAdvanced(self._machine, own.step, own.rates)

    def meet(self, state: RunState) -> StoreCoroutine[RoundManifest | StoredCheckpoint | None]:
        """Compares this machine's model with the run's, if that is due and the store answers.

        Returns:
            The manifest by which its model has become the run's, or the run's better model. With
            None it stays alone.
        """
        view = self._run.membership.view
        is_back = self._was_cut_off and view.is_connected
        if self._is_for_good or not (is_back or is_model_wanted(view, self._run.membership.folder)):
            return None
        driver = self._driver
        driver.is_offline = False
        driver.offline_after = MEETING_TIMEOUT
        kept = None
        try:
            kept = yield from self._choose_model(state)
        except TransportError:
            pass  # It tries again after its next round.
        except ConfigError as error:
            self._is_for_good = True
            log_warning("unreachable", "this machine finishes the training alone: %s", error)
        driver.offline_after = OFFLINE_AFTER
        driver.is_offline = state.is_alone = kept is None
        return kept

    def _choose_model(
        self, state: RunState
    ) -> StoreCoroutine[RoundManifest | StoredCheckpoint | None]:
        run = self._run
        try:
            yield from run.incarnation.check(0.0)
        except StoreLost:
            yield from run.incarnation.put_back()
        rates = state.most_advanced.rates if state.most_advanced else []
        own = MostAdvanced(self._machine, state.step, rates)
        known = run.manifests.last
        while True:
            last = yield from run.model.downloader.last_manifest()
            theirs = most_advanced_of(last)
            has_moved = last is not None and (known is None or last.digest != known.digest)
            if has_moved and theirs is not None and theirs.step >= own.step:
                checkpoint = yield from run.model.downloader.any_checkpoint()
                if checkpoint is not None:
                    self.drop_model(theirs, own.step)
                    return checkpoint
                if theirs.rank in partners(run.membership.peers, run.membership.folder):
                    return None  # Its next heartbeat will say that it has the model.
            manifest = yield from run.replace_model(state, own, last)
            if manifest is not None:
                if self._was_cut_off or has_moved:
                    _log_kept_model(own, theirs.step if theirs else 0)
                    self._has_logged_own = True
                return manifest

    def defend_model(self, base: int, step: int) -> StoreCoroutine[None]:
        """Raises `ModelLost` if an older model has replaced this machine's while it was silent."""
        last = yield from self._run.model.downloader.last_manifest()
        theirs = most_advanced_of(last)
        if last and theirs and (last.base or 0) != base and theirs.step < step:
            raise ModelLost(f"the run has gone back from step {step} to {theirs.step}")

    def drop_model(self, kept: MostAdvanced, step: int) -> None:
        """Logs that this machine's model of some step gives way to another."""
        self.dropped_step = step
        _log_kept_model(kept, step)

    def take_round(self, manifest: RoundManifest, metadata: Metadata) -> None:
        """Logs the models that other machines have given up."""
        if self._machine in metadata:
            self.dropped_step = 0
        kept = most_advanced_of(manifest)
        for machine, each in metadata.items():
            if kept is not None and each.dropped and machine != self._machine:
                if not self._has_logged_own and each.dropped <= kept.step:
                    _log_kept_model(kept, each.dropped)
                self._has_logged_own = False

    # A machine that joins.

    def bring_if_ahead(
        self, state: RunState, step: int, origin: str | None
    ) -> StoreCoroutine[RoundManifest | None]:
        """Replaces the run's model by the script's, if that has trained on alone up to this step.

        `origin` is that of the script's checkpoint.
        """
        run = self._run
        membership = run.membership
        is_of_run = state.is_alone or (origin and origin == state.origin)
        if not is_of_run and holding(membership.peers, membership.folder):
            return None  # It may be left over from another experiment.
        while True:
            last = yield from run.model.downloader.last_manifest()
            theirs = most_advanced_of(last) or MostAdvanced(0, state.first_step, [])
            # A checkpoint from between two rounds counts steps that its weights lack.
            lead = 0 if state.is_alone else 2 * _longest_round(run.site.H, last)
            if step <= theirs.step + lead:
                if last is not None and (state.is_alone or last.base):
                    self.drop_model(theirs, min(step, theirs.step))
                return None
            if manifest := (yield from self._bring(state, step, last)):
                return manifest

    def has_better_partner(self, step: int) -> bool:
        """Returns whether another machine's checkpoint should replace a lost model."""
        peers = self._run.membership.peers
        others = partners(peers, self._run.membership.folder)
        is_better = any((peers[m].first_step, -m) > (step, -self._machine) for m in others)
        return is_better and self._run.site.round is None

    def bring_for_lost(self, state: RunState, step: int) -> StoreCoroutine[RoundManifest]:
        """Replaces a model that nobody has by the script's, or by the last that could be read."""
        run = self._run
        refuse_after_end(run.membership.peers)
        if run.site.round is not None:
            run.site.end_empty_round()
            step = state.step
        while True:
            last = yield from run.model.downloader.last_manifest()
            if manifest := (yield from self._bring(state, step, last)):
                return manifest

    def _bring(
        self, state: RunState, step: int, last: RoundManifest | None
    ) -> StoreCoroutine[RoundManifest | None]:
        own = MostAdvanced(self._machine, step, [])
        theirs = most_advanced_of(last)
        manifest = yield from self._run.replace_model(state, own, last)
        if manifest is not None:
            _log_kept_model(own, theirs.step if theirs else state.first_step)
            self._has_logged_own = True
        return manifest


def _longest_round(H: HSchedule, last: RoundManifest | None) -> int:
    """Returns the most steps that a run's latest rounds have had."""
    if last is not None and last.stages:
        return max(Stage(*stage).H for stage in last.stages)
    return H_at(H, last.of[1] if last and last.of else 0)


def _log_kept_model(kept: MostAdvanced, dropped_step: int) -> None:
    """Logs which of two models the run continues with."""
    if kept.step >= dropped_step:
        LOG.info(
            "the more advanced model is kept: that of machine %d at step %d, and not the one of "
            "step %d", kept.rank, kept.step, dropped_step,
        )  # fmt: skip
    else:
        log_warning(
            "missing-checkpoint",
            "no running machine has the model of step %d, so the run continues with that of "
            "machine %d at step %d", dropped_step, kept.rank, kept.step,
        )  # fmt: skip
