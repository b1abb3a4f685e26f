"""Connects a machine's rounds to its downloads, its uploads and the cache on its disk."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace

from thinwire.base.system import System
from thinwire.coordination.machine.channel import RUNNING
from thinwire.coordination.machine.transfers import TransferMeter
from thinwire.coordination.membership.peers import catching_up, holding, turn_to_store
from thinwire.coordination.store.calls import (
    StoreCoroutine,
    now,
)
from thinwire.coordination.store.driver import Driver
from thinwire.coordination.store.layout import RoundManifest
from thinwire.local_steps.join_protocol.model.download import Downloader, PeerQueries
from thinwire.local_steps.join_protocol.model.provider import ModelProvider
from thinwire.local_steps.join_protocol.model.requests import Request
from thinwire.local_steps.join_protocol.model.upload import Uploader
from thinwire.local_steps.join_protocol.state.members import MachineMembership
from thinwire.local_steps.store_rounds.cache import DiskCache
from thinwire.local_steps.store_rounds.checkpoints import Checkpoints, StoredCheckpoint
from thinwire.local_steps.store_rounds.chunks import long_vectors
from thinwire.local_steps.store_rounds.manifests import (
    Decision,
    Frames,
    WorkerConfig,
)
from thinwire.local_steps.store_rounds.whole_model import WholeModel
from thinwire.local_steps.worker.worker import Worker

REQUEST_INTERVAL = 30.0
"""Seconds between two polls for requests, while no heartbeat shows a machine that catches up."""
STORE_TURN = 20.0
"""Seconds for which a machine leaves a request to each machine that is before it in turn."""
UNSTORED_SECONDS = 60.0
"""Seconds for which a listener stores no model, if all machines begin with the script's initial
model. A restart replays the rounds from the initial model, and an export requests a checkpoint."""
LOST_MODEL_TIMEOUT = 300.0
"""With split steps, the seconds to wait for a starting machine that may have the model."""


class ModelSync:
    """Gets the run's model for one machine, and provides it to the other machines.

    Args:
        config: this machine's configuration.
        whole: this machine's model, across all its ranks.
        open_cache: returns the disk cache, given the run's fingerprint and the model's bytes.
        system: provides the clock and the threads.
        membership: tracks the other machines.
        meter: shows the progress of downloads.

    Attributes:
        nbytes: the size of a checkpoint in float32.
        provider: exists after `set_up`.
        has_chosen_way: whether the current catch-up has compared a replay with a checkpoint.
    """

    provider: ModelProvider

    def __init__(
        self,
        config: WorkerConfig,
        whole: WholeModel,
        open_cache: Callable[[int, int], DiskCache | None],
        system: System,
        membership: MachineMembership,
        meter: TransferMeter,
    ) -> None:
        template = whole.like_state()
        self.nbytes = sum(v.nbytes for v in long_vectors(template.anchor, template.outer).values())
        self.has_chosen_way = False
        self._config = config
        self._system = system
        self._membership = membership
        self._listens = membership.identity.listens
        self._disk = open_cache(config.run, self.nbytes)
        if membership.takes_over:
            config = replace(config, timeout=LOST_MODEL_TIMEOUT)
        self.downloader = Downloader(
            config, whole, self._disk, _peer_queries(membership), meter, self.nbytes,
            system,
        )  # fmt: skip
        self._store_at = math.inf
        self._backlog = 0
        self._cached_frames: Frames = {}
        # The time of the last poll for requests, and the time at which each was first seen.
        self._polled_at = -math.inf
        self._requests_seen: dict[str, float] = {}

    def set_up(
        self, checkpoints: Checkpoints, connect: Callable[[], Driver], meter: TransferMeter
    ) -> None:
        """Prepares uploads, once this machine has the run's frozen tensors."""
        membership = self._membership
        system = self._system
        self.downloader.checkpoints = checkpoints
        uploader = Uploader(
            self._config.run, connect, meter, system, membership.is_running,
            may_clean_up=lambda: not catching_up(membership.peers),
        )  # fmt: skip
        self.provider = ModelProvider(
            self._config, checkpoints, uploader, self._disk, self.nbytes, self._listens, system
        )

    # Catching up.

    def before_replay(self, round: int) -> StoreCoroutine[Frames | StoredCheckpoint]:
        """Chooses the cheapest way at the first missed round; then shows the progress."""
        if self._backlog <= 0:
            self._backlog = yield from self.downloader.backlog(round)
        if not self.has_chosen_way and self._backlog > self.nbytes:
            self.has_chosen_way = True
            checkpoint = yield from self.downloader.cheapest(round)
            if checkpoint is not None:
                self._backlog = 0
                return checkpoint
        self.downloader.advance("rounds", 0, self._backlog)
        self._cached_frames = {} if self._disk is None else self._disk.frames(round)
        return dict(self._cached_frames)

    def has_caught_up(self) -> None:
        """Ends the current catch-up."""
        self.has_chosen_way = False
        self._backlog = 0

    # Providing.

    def provide(
        self, worker: Worker, last: RoundManifest | None, is_created: bool, is_initial: bool
    ) -> StoreCoroutine[None]:
        """Begins to store the model that the machine has just got, where that is due.

        Args:
            worker: the worker that holds the model.
            last: the manifest of the last round that the model includes.
            is_created: whether this machine has created the run.
            is_initial: whether the model is the script's initial model.
        """
        running = [p for p in self._membership.peers.values() if p.state in RUNNING]
        # A listener stores the model without using a link, so the run's creator leaves it to one.
        has_listener = any(p.listens for p in running)
        copy = None
        # With several ranks, one rank may save a checkpoint alone, and cannot copy the model then.
        if self._listens and is_initial and running and worker.site.size == 1:
            self._store_at = (yield from now()) + UNSTORED_SECONDS
        elif self._listens or (is_created and not has_listener):
            copy = yield from self.provider.store_if_missing(worker, last)
        self.provider.start_cache(worker, last, copy)

    @property
    def is_postponed(self) -> bool:
        """Whether this listener has yet to store a first model."""
        return self._store_at < math.inf

    def store_postponed(self, worker: Worker, last: RoundManifest | None) -> StoreCoroutine[None]:
        """Begins to store the first model, if that has been postponed."""
        if self.is_postponed and not self.provider.uploader.is_busy:
            yield from self.provider.store_if_missing(worker, last)
            self._store_at = math.inf

    def after_round(
        self, worker: Worker, decision: Decision, has_posted: bool
    ) -> StoreCoroutine[None]:
        """Caches a round that the worker has applied, and stores what is due."""
        manifest = decision.manifest
        assert manifest is not None
        nbytes = sum(map(len, decision.frames.values()))
        cached_frames, self._cached_frames = self._cached_frames, {}
        new = {
            m: frame for m, frame in decision.frames.items() if cached_frames.get(m) is not frame
        }
        self.provider.cache_round(worker, manifest, new, nbytes)
        if not has_posted:
            self._backlog -= nbytes
            self.downloader.advance("rounds", nbytes, max(0, self._backlog))
            return
        if self._config.rank == manifest.ranks[0]:
            yield from self.downloader.checkpoints.store_buffers(worker)
        is_alone = len(manifest.ranks) < 2
        if self.is_postponed and (is_alone or (yield from now()) >= self._store_at):
            yield from self.store_postponed(worker, manifest)
        if self.stores(manifest) and not catching_up(self._membership.peers):
            yield from self.provider.store_if_due(worker, manifest)
        yield from self.serve_requests(worker, manifest)

    def stores(self, manifest: RoundManifest | None) -> bool:
        """Returns whether this machine stores the model after a round, if that is due."""
        first = manifest.ranks[0] if manifest else self._config.rank
        return self._listens or (not self._has_listener(manifest) and self._config.rank == first)

    def _has_listener(self, manifest: RoundManifest | None) -> bool:
        ranks = manifest.ranks if manifest else []
        return any(peer.listens and m in ranks for m, peer in self._membership.peers.items())

    def finish(self, worker: Worker, last: RoundManifest | None) -> StoreCoroutine[None]:
        """Ends this machine's uploads and caching after the last round."""
        yield from self.provider.finish(worker, last, self.stores(last), self._has_listener(last))

    def serve_requests(self, worker: Worker, last: RoundManifest | None) -> StoreCoroutine[None]:
        """Lets the provider serve the machines that ask for the model."""
        time = yield from now()
        is_likely = self._membership.channel is None or catching_up(self._membership.peers)
        if time - self._polled_at < (1.0 if is_likely else REQUEST_INTERVAL):
            return
        self._polled_at = time

        def may_begin(request: Request) -> bool:
            peers = self._membership.peers
            waited = time - self._requests_seen.setdefault(request.name, time)
            turn = turn_to_store(peers, self._membership.folder, self._config.rank, self._listens)
            is_running = self._membership.is_running(request.machine)
            is_served = any(peer.uploads and peer.state in RUNNING for peer in peers.values())
            if is_served:
                self._requests_seen[request.name] = time
            return is_running and not is_served and waited >= STORE_TURN * turn

        yield from self.provider.serve(worker, last, may_begin)


def _peer_queries(membership: MachineMembership) -> PeerQueries:
    """Returns the queries about the other machines that a download needs."""
    if membership.channel is None:  # Without heartbeats, any of them may have the model.
        return PeerQueries(lambda: membership.size > 1, may_get_model=lambda: False, is_guess=True)
    return PeerQueries(
        have_model=lambda: bool(holding(membership.peers, membership.folder)),
        may_get_model=lambda: any(peer.state in RUNNING for peer in membership.peers.values()),
    )
