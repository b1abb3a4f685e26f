"""Decides which model a run keeps, when a machine joins with one that it has trained on its own.

The more advanced one wins. It replaces the run's by a manifest of its own; see stored_run.py.
"""

from __future__ import annotations

from thinwire.base.log import LOG
from thinwire.base.schedules import H_at, HSchedule, Stage
from thinwire.base.warning import log_warning
from thinwire.coordination.machine.ending import refuse_after_end
from thinwire.coordination.membership.peers import holding, partners
from thinwire.coordination.store.calls import (
    StoreCoroutine,
)
from thinwire.coordination.store.layout import RoundManifest
from thinwire.local_steps.join_protocol.rounds.stored_run import StoredRun
from thinwire.local_steps.join_protocol.state.run_state import (
    Metadata,
    MostAdvanced,
    RunState,
    most_advanced_of,
)
from thinwire.local_steps.store_rounds.manifests import ModelLost


class ModelContest:
    """Compares one machine's model with the run's.

    Attributes:
        dropped_step: that of a model which it has given up, until a round has told the others.
    """

    def __init__(self, run: StoredRun) -> None:
        self._run = run
        self._machine = run.config.rank
        self.dropped_step = 0
        self._has_logged_own = False

    def refuse_older_model(self, base: int, step: int) -> StoreCoroutine[None]:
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
            if kept is not None and each.sender.dropped and machine != self._machine:
                if not self._has_logged_own and each.sender.dropped <= kept.step:
                    _log_kept_model(kept, each.sender.dropped)
                self._has_logged_own = False

    def publish(self, state: RunState) -> StoreCoroutine[RoundManifest | None]:
        """Replaces the run's model by the one that this machine has trained while others stood by.

        Returns:
            The new manifest; None if another machine has taken over, and has a model as advanced.
        """
        own = state.most_advanced
        assert own is not None
        while True:
            last = yield from self._run.model.downloader.last_manifest()
            theirs = most_advanced_of(last)
            # An earlier try of this machine may have broken off after its manifest.
            if theirs is not None and theirs.step >= own.step and theirs.rank != self._machine:
                log_warning(
                    "different-weights",
                    "machine %d has taken over, and the run keeps its model of step %d. This "
                    "machine's model of step %d differs from that. If this script ends here, get "
                    "the run's model with `thinwire export`", theirs.rank, theirs.step, own.step,
                )  # fmt: skip
                return None
            if manifest := (yield from self._run.replace_model(state, own, last)):
                return manifest

    # A machine that joins.

    def replace_if_ahead(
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
            if manifest := (yield from self._replace(state, step, last)):
                return manifest

    def has_better_partner(self, step: int) -> bool:
        """Returns whether another machine's checkpoint should replace a lost model."""
        peers = self._run.membership.peers
        others = partners(peers, self._run.membership.folder)
        is_better = any((peers[m].first_step, -m) > (step, -self._machine) for m in others)
        return is_better and self._run.site.round is None

    def replace_lost(self, state: RunState, step: int) -> StoreCoroutine[RoundManifest]:
        """Replaces a model that nobody has by the script's, or by the last that could be read."""
        run = self._run
        refuse_after_end(run.membership.peers)
        if run.site.round is not None:
            run.site.end_empty_round()
            step = state.step
        while True:
            last = yield from run.model.downloader.last_manifest()
            if manifest := (yield from self._replace(state, step, last)):
                return manifest

    def _replace(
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
