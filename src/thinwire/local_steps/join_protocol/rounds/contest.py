"""Decides which model a run keeps, when a machine joins with a model that it has trained alone.

The model with more steps wins. If that is the joining machine's model, the machine writes a special
manifest that replaces the run's model; see stored_run.py.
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
    most_advanced_machine,
)
from thinwire.local_steps.store_rounds.manifests import ModelLost


class ModelContest:
    """Compares one machine's model with the run's model.

    Attributes:
        dropped_step: the step count of a model that this machine has discarded. It is reset to 0
            once a round has reported it to the other machines.
    """

    def __init__(self, run: StoredRun) -> None:
        self._run = run
        self._machine = run.config.rank
        self.dropped_step = 0
        self._has_logged_replacement = False

    def refuse_older_model(self, base: int, step: int) -> StoreCoroutine[None]:
        """Raises `ModelLost` if an older model has replaced this machine's while it was silent."""
        last = yield from self._run.model.downloader.last_manifest()
        run_model = most_advanced_machine(last)
        if last and run_model and (last.base or 0) != base and run_model.step < step:
            raise ModelLost(f"the run has gone back from step {step} to {run_model.step}")

    def drop_model(self, kept_model: MostAdvanced, step: int) -> None:
        """Records and logs that this machine discards its model of `step` for `kept_model`."""
        self.dropped_step = step
        _log_kept_model(kept_model, step)

    def take_round(self, manifest: RoundManifest, metadata: Metadata) -> None:
        """Logs the models that other machines have discarded."""
        if self._machine in metadata:
            self.dropped_step = 0
        kept_model = most_advanced_machine(manifest)
        for machine, entry in metadata.items():
            if kept_model is not None and entry.sender.dropped and machine != self._machine:
                if not self._has_logged_replacement and entry.sender.dropped <= kept_model.step:
                    _log_kept_model(kept_model, entry.sender.dropped)
                self._has_logged_replacement = False

    def publish(self, state: RunState) -> StoreCoroutine[RoundManifest | None]:
        """Replaces the run's model with the model that this machine has trained alone.

        Returns:
            The new manifest; None if another machine has taken over, with at least as many steps.
        """
        local_model = state.most_advanced
        assert local_model is not None
        while True:
            last = yield from self._run.model.downloader.last_manifest()
            run_model = most_advanced_machine(last)
            # An earlier attempt by this machine may have failed after writing its manifest.
            if (
                run_model is not None
                and run_model.step >= local_model.step
                and run_model.rank != self._machine
            ):
                log_warning(
                    "different-weights",
                    "machine %d has taken over, and the run keeps its model of step %d. This "
                    "machine's model of step %d is not part of the run. If this script ends here, "
                    "get the run's model with `thinwire export`",
                    run_model.rank, run_model.step, local_model.step,
                )  # fmt: skip
                return None
            if manifest := (yield from self._run.replace_model(state, local_model, last)):
                return manifest

    # A machine that joins.

    def replace_if_ahead(
        self, state: RunState, step: int, origin: str | None
    ) -> StoreCoroutine[RoundManifest | None]:
        """Replaces the run's model with the script's model of `step`, if the latter is ahead.

        `origin` names the run that the script's checkpoint comes from.
        """
        run = self._run
        membership = run.membership
        is_from_this_run = state.is_alone or (origin and origin == state.origin)
        if not is_from_this_run and holding(membership.peers, membership.folder):
            return None  # The checkpoint may be left over from another experiment.
        while True:
            last = yield from run.model.downloader.last_manifest()
            run_model = most_advanced_machine(last) or MostAdvanced(0, state.first_step, [])
            # A checkpoint from between two rounds counts steps that its weights lack.
            lead = 0 if state.is_alone else 2 * _longest_round(run.site.H, last)
            if step <= run_model.step + lead:
                if last is not None and (state.is_alone or last.base):
                    self.drop_model(run_model, min(step, run_model.step))
                return None
            if manifest := (yield from self._replace(state, step, last)):
                return manifest

    def has_better_partner(self, step: int) -> bool:
        """Returns whether another machine's checkpoint should replace a lost model."""
        peers = self._run.membership.peers
        partner_machines = partners(peers, self._run.membership.folder)
        is_better = any(
            (peers[m].first_step, -m) > (step, -self._machine) for m in partner_machines
        )
        return is_better and self._run.site.round is None

    def replace_lost(self, state: RunState, step: int) -> StoreCoroutine[RoundManifest]:
        """Replaces a lost model with the script's model, or with the last readable model."""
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
        local_model = MostAdvanced(self._machine, step, [])
        run_model = most_advanced_machine(last)
        manifest = yield from self._run.replace_model(state, local_model, last)
        if manifest is not None:
            _log_kept_model(local_model, run_model.step if run_model else state.first_step)
            self._has_logged_replacement = True
        return manifest


def _longest_round(H: HSchedule, last: RoundManifest | None) -> int:
    """Returns the largest H of a run's latest rounds."""
    if last is not None and last.stages:
        return max(Stage(*stage).H for stage in last.stages)
    return H_at(H, last.of[1] if last and last.of else 0)


def _log_kept_model(kept_model: MostAdvanced, dropped_step: int) -> None:
    """Logs which of two models the run continues with."""
    if kept_model.step >= dropped_step:
        LOG.info(
            "the more advanced model is kept: that of machine %d at step %d. The model of step %d "
            "is discarded", kept_model.rank, kept_model.step, dropped_step,
        )  # fmt: skip
    else:
        log_warning(
            "missing-checkpoint",
            "no running machine has the model of step %d, so the run continues with the model of "
            "machine %d at step %d", dropped_step, kept_model.rank, kept_model.step,
        )  # fmt: skip
