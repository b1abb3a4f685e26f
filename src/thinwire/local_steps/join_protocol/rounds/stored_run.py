"""Writes a machine's state into a store that lacks it: after a loss, or after training alone.

A model that was trained alone replaces the run's model in a special round. That round's manifest is
created once, like any other, so machines agree on which model is kept. It names no stored update,
so a machine that reads it asks for a checkpoint.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, replace

from thinwire.base.backoff import doubling
from thinwire.base.schedules import Stages
from thinwire.base.system import System
from thinwire.base.warning import log_warning
from thinwire.coordination.plans.planner import Assignment
from thinwire.coordination.store.calls import (
    MIN_POLL,
    Create,
    Names,
    Pause,
    StoreCoroutine,
    get,
    now,
)
from thinwire.coordination.store.layout import RoundManifest, numbers
from thinwire.errors import ConfigError
from thinwire.local_steps.join_protocol.model.sync import ModelSync
from thinwire.local_steps.join_protocol.rounds.links import STAGES
from thinwire.local_steps.join_protocol.state.members import MachineMembership
from thinwire.local_steps.join_protocol.state.run_state import (
    STAGES_IN_MANIFEST,
    MostAdvanced,
    RunState,
)
from thinwire.local_steps.store_rounds.checkpoints import StoredCheckpoint
from thinwire.local_steps.store_rounds.manifests import (
    Manifests,
    WorkerConfig,
)
from thinwire.local_steps.store_rounds.membership import Incarnation, RoundMembership
from thinwire.local_steps.store_rounds.opening import (
    write_settings,
)
from thinwire.local_steps.store_rounds.site import WholeWorker
from thinwire.local_steps.store_rounds.statistics import PostedStatistics
from thinwire.local_steps.worker.worker import Worker

START = "start"
"""Holds the running statistics with which the run began."""


@dataclass
class StoredRun:
    """A run that a machine has opened, with the objects through which it writes to the store."""

    config: WorkerConfig
    site: WholeWorker
    incarnation: Incarnation
    manifests: Manifests
    statistics: PostedStatistics
    model: ModelSync
    membership: MachineMembership
    system: System

    def share_first_statistics(self, is_created: bool, timeout: float) -> StoreCoroutine[None]:
        """Shares the initial running statistics among machines with the run's initial weights."""
        local_statistics = self.statistics.behind_state(0)
        # A store that was lost has neither those statistics nor the first round.
        if not local_statistics or numbers((yield Names("rounds")))[:1] not in ([], [0]):
            return
        start_time = yield from now()
        pauses = doubling(MIN_POLL, 1.0)
        while (frame := (yield from get(START))) is None:
            if is_created or (yield Pause(next(pauses))) - start_time > timeout:
                yield Create(START, local_statistics)
        self.site.whole.write_statistics(self.statistics.of_state(frame, 0))

    def restore(self, worker: Worker) -> StoreCoroutine[StoredCheckpoint | None]:
        """Writes this machine's copy of the run into a store that has lost the run.

        Several machines may do so, each at its own round. Machines that are behind then find a
        later checkpoint, as after any lost manifest. If other machines have already passed this
        machine's round with different updates, their model wins, and its checkpoint is returned.
        """
        log_warning(
            "unreachable",
            "machine %d: %s has lost the run, so this machine stores it again, as of round %d",
            self.config.rank, self.config.place, worker.round,
        )  # fmt: skip
        last = self.manifests.last
        empty_round = RoundMembership.of([], None)
        # Write these first: a machine that finds the settings must see how far the run has got.
        if last is not None:
            yield Create(f"lists/{worker.round - 1}", last.to_bytes())
            yield empty_round.mark(worker.round, self.config.rank, "here")
        # Without these markers, a later machine would continue to train a finished model.
        finished = {
            machine for machine, peer in self.membership.peers.items() if peer.state == "finished"
        }
        for machine in sorted((finished | self.manifests.left) - {self.config.rank}):
            yield empty_round.mark(worker.round, machine, "left")
        if last is None and (statistics := self.statistics.behind_state(0)):
            yield Create(START, statistics)
        if last is None and isinstance(H := self.site.H, Stages) and H.auto:
            # Otherwise a new listener would choose other stages, without this machine's overlap.
            yield Create(STAGES, json.dumps(H.since(0)).encode())
        yield from self.incarnation.put_back()
        stored = None if last is None else (yield from self.manifests.read(worker.round - 1))
        if last is not None and stored is not None and stored.digest != last.digest:
            if self.site.round is None:
                return None
            return (yield from self.model.downloader.cheapest(None))
        # The manifests that lead on from the cached model are lost. Once the settings are stored,
        # no new run can begin, so the model must outlive this process by then.
        self.model.provider.save_in_cache(worker, last)
        # Of the machines at one round, the first one stores the model.
        if (yield write_settings(self.incarnation.run, f"settings/{worker.round}")):
            yield from self.model.provider.store_again(worker, last)
        return None

    def replace_model(
        self, state: RunState, local_model: MostAdvanced, last: RoundManifest | None
    ) -> StoreCoroutine[RoundManifest | None]:
        """Makes the worker's model the run's model, and begins to store it.

        Args:
            state: this machine's run state.
            local_model: this machine's number, and its model's step count and learning rates.
            last: the store's last manifest.

        Returns:
            The new manifest; None if the others have decided a further round meanwhile.
        """
        worker = self.site.worker
        # In a store that has lost the run, machines that are behind must find a later round.
        round = last.of[1] + 1 if last and last.of else worker.round
        before = state.assignment.with_stored(last.shares if last else None, None)
        shares, planner = Assignment.of([before.newest.only_for(local_model.rank)]).to_json()
        stages = last.stages if last else state.stages
        manifest = RoundManifest(
            ranks=[local_model.rank],
            sums=[self.system.random_bits(31)],  # So that no other manifest has its digest.
            of=[self.config.run, round],
            after=last.digest if last else None,
            front=[*local_model],
            stages=stages and stages[-STAGES_IN_MANIFEST:],
            total=last.total if last else 0,
            shares=shares,
            planner=planner,
            base=round + 1,
        )
        if not (yield Create(f"lists/{round}", manifest.to_bytes())):
            # The answer to a first try may have been lost.
            stored = yield from self.manifests.read(round)
            if stored is None:
                raise ConfigError(f"{self.config.place}: lists/{round} is damaged")
            if stored.digest != manifest.digest:
                return None
        if state.trains_unpublished and worker.round > round + 1:
            # This machine has counted rounds meanwhile, and its logged numbers must not go back.
            round = worker.round - 1
            manifest = replace(manifest, of=[self.config.run, round], base=round + 1)
            yield Create(f"lists/{round}", manifest.to_bytes())
        self.site.renumber(round + 1)
        self.manifests.last = manifest
        yield RoundMembership.of([], None).mark(round + 1, local_model.rank, "here")
        provider = self.model.provider
        copy = yield from provider.store_again(worker, manifest, state.trains_unpublished)
        provider.renew_cache(worker, manifest, copy)
        return manifest
