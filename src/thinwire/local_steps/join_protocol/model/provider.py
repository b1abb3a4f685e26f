"""Decides when a machine that has the model stores it: in the run's store, and on its own disk."""

from __future__ import annotations

from collections.abc import Callable
from threading import Event

from thinwire.base.system import System
from thinwire.coordination.store.calls import Names, Pause, StoreCoroutine, now
from thinwire.coordination.store.layout import RoundManifest, numbers
from thinwire.local_steps.join_protocol.model.download import total_before
from thinwire.local_steps.join_protocol.model.requests import Request, read_requests
from thinwire.local_steps.join_protocol.model.upload import Upload, Uploader
from thinwire.local_steps.store_rounds.cache import DiskCache
from thinwire.local_steps.store_rounds.checkpoints import Checkpoints
from thinwire.local_steps.store_rounds.chunks import ModelCopy
from thinwire.local_steps.store_rounds.manifests import Frames, WorkerConfig
from thinwire.local_steps.worker.worker import Worker

CHECKPOINT_INTERVAL = 100
"""A checkpoint that no machine has requested is stored only at multiples of this round count."""
CHECKPOINT_MODELS = 2
"""An unrequested checkpoint is stored only if the updates since the last checkpoint total this many
model sizes. This bounds the size of the store, and the time that an export takes."""
MIN_CACHED_BYTES = 1 << 20
"""The updates in a machine's cache may total the model's size, or this many bytes if larger."""
LISTENER_STORE_WAIT = 2.0
"""Seconds for which a machine that has finished waits for the listener to store the final model.
After that it keeps its cache, from which `thinwire export` can restore the model."""


class ModelProvider:
    """One machine's part in keeping the model available. The round's thread calls all methods.

    Args:
        config: this machine's configuration.
        checkpoints: copies the model.
        uploader: stores such copies.
        cache: the cache on this machine's disk, if any.
        model_bytes: the size of a checkpoint in float32.
        is_local: whether the store is on this machine, so that an upload crosses no link.
        system: provides the threads.
    """

    def __init__(
        self,
        config: WorkerConfig,
        checkpoints: Checkpoints,
        uploader: Uploader,
        cache: DiskCache | None,
        model_bytes: int,
        is_local: bool,
        system: System,
    ) -> None:
        self.uploader = uploader
        self._config = config
        self._checkpoints = checkpoints
        self._disk = cache
        self._model_bytes = model_bytes
        self._is_local = is_local
        self._system = system
        self._served: set[str] = set()
        self._cached_bytes = 0
        self._cache_is_idle = Event()
        self._cache_is_idle.set()

    def _copy(self, worker: Worker, last: RoundManifest | None) -> ModelCopy:
        return self._checkpoints.copy(worker, last.digest if last else None)

    # The store.

    def store_if_missing(
        self, worker: Worker, last: RoundManifest | None
    ) -> StoreCoroutine[ModelCopy | None]:
        """Begins to store a missing checkpoint or frozen tensors; returns any new model copy."""
        if self.uploader.is_busy:
            return None
        copy = None
        if not (yield from _has_checkpoint(last)):
            copy = yield from self._store_checkpoint(worker, last)
        yield from self._store_frozen_if_missing(worker)
        return copy

    def store_again(
        self, worker: Worker, last: RoundManifest | None, is_only_copy: bool = False
    ) -> StoreCoroutine[ModelCopy]:
        """Begins to store the model in a store whose rounds do not lead to it; returns the copy.

        With `is_only_copy`, the whole model is stored, however long that takes.
        """
        # The rounds that lead on from any earlier checkpoint are lost.
        self.uploader.drop_unrequested()
        copy = yield from self._store_checkpoint(worker, last, is_only_copy)
        yield from self._store_frozen_if_missing(worker)
        return copy

    def _store_checkpoint(
        self, worker: Worker, last: RoundManifest | None, is_only_copy: bool = False
    ) -> StoreCoroutine[ModelCopy]:
        yield from self._checkpoints.store_beside(worker)
        copy = self._copy(worker, last)
        is_justified = self._is_local or is_only_copy
        self.uploader.add(Upload(copy, is_justified, is_only_copy=is_only_copy))
        return copy

    def _store_frozen_if_missing(self, worker: Worker) -> StoreCoroutine[None]:
        if (yield from self._lacks_frozen(worker)):
            self._store_frozen(worker, [])

    def _store_frozen(self, worker: Worker, requests: list[Request]) -> None:
        tensors, is_whole = self._checkpoints.frozen_as_in_run(worker)
        is_base = self._checkpoints.has_base
        self.uploader.add(
            Upload(tensors, self._is_local, requests, is_base=is_base, is_whole=is_whole)
        )

    def _lacks_frozen(self, worker: Worker) -> StoreCoroutine[bool]:
        """Returns whether the store lacks frozen tensors that go with each model checkpoint."""
        if self._checkpoints.has_base or not self._checkpoints.frozen_bytes(worker):
            return False
        return not {"list", "tensors"} & {*(yield Names("frozen"))}

    def store_if_due(self, worker: Worker, last: RoundManifest) -> StoreCoroutine[None]:
        """Begins to store a checkpoint if the updates since the last one justify its bytes."""
        if worker.round % CHECKPOINT_INTERVAL or self.uploader.is_busy:
            return
        newest = max(numbers((yield Names("state"))), default=0)
        total = last.total or 0
        since = total - (yield from total_before(self._config, newest))
        if since >= CHECKPOINT_MODELS * self._model_bytes:
            yield from self._checkpoints.store_beside(worker)
            self.uploader.add(Upload(self._copy(worker, last), is_justified=True))
            yield from self._store_frozen_if_missing(worker)

    def serve(
        self, worker: Worker, last: RoundManifest | None, may_begin: Callable[[Request], bool]
    ) -> StoreCoroutine[None]:
        """Serves new requests with a running upload, or with a new one if `may_begin` allows."""
        self._served -= self.uploader.take_failed()
        for request in (yield from read_requests(self._served)):
            if not self.uploader.attach(request):
                if (request.round or 0) > worker.round:
                    continue
                if request.round is not None:
                    self.uploader.drop_unrequested()
                if not may_begin(request):
                    continue
                if request.round is None:
                    self._store_frozen(worker, [request])
                elif self.uploader.holds_a_copy:
                    continue  # A second copy would double the memory, and wait for the first.
                else:
                    yield from self._checkpoints.store_beside(worker)
                    self.uploader.add(Upload(self._copy(worker, last), self._is_local, [request]))
            self._served.add(request.name)

    # The machine's own disk.

    def start_cache(
        self, worker: Worker, last: RoundManifest | None, copy: ModelCopy | None
    ) -> None:
        """Ensures that the cache can restore the worker's model; `copy` is that model, or None."""
        if self._disk is None:
            return
        index = self._disk.checkpoint()
        leads_here = (
            index is not None
            and index.round >= ((last.base or 0) if last else 0)
            and index.round <= worker.round <= self._disk.first_missing_round(index.round)
        )
        if not leads_here:
            self.renew_cache(worker, last, copy)

    def cache_round(self, worker: Worker, last: RoundManifest, new: Frames, nbytes: int) -> None:
        """Caches the `new` updates of the round just applied, whose updates total `nbytes`."""
        if self._disk is None:
            return
        self._disk.add_round(worker.round - 1, new)
        self._cached_bytes += nbytes
        if self._cached_bytes >= max(self._model_bytes, MIN_CACHED_BYTES):
            self.renew_cache(worker, last, None)

    def renew_cache(
        self, worker: Worker, last: RoundManifest | None, copy: ModelCopy | None
    ) -> None:
        """Begins to save the worker's model in the cache, unless an earlier one is being saved."""
        cache = self._disk
        if cache is None or not self._cache_is_idle.is_set():
            return
        model = copy or self._copy(worker, last)

        def save() -> None:
            try:
                cache.save(model)
            finally:
                self._cache_is_idle.set()

        self._cached_bytes = 0
        self._cache_is_idle.clear()
        try:
            self._system.start_thread(save, "thinwire-cache")
        except RuntimeError:  # Python is shutting down, and the run is over.
            self._cache_is_idle.set()

    def save_in_cache(self, worker: Worker, last: RoundManifest | None) -> None:
        """Like `renew_cache`, but returns only when the model is on the disk."""
        self._system.wait(self._cache_is_idle)
        self.renew_cache(worker, last, None)
        self._system.wait(self._cache_is_idle)

    # The end.

    def finish(
        self, worker: Worker, last: RoundManifest | None, stores: bool, has_listener: bool
    ) -> StoreCoroutine[None]:
        """Ends all uploads, and removes the cache unless it has the only model for an export.

        Args:
            worker: the worker, which has finished training.
            last: the manifest of its last round.
            stores: whether this machine is the one to store a model that the store lacks.
            has_listener: whether another machine is the listener, which can store it locally.
        """
        self.uploader.drop_base()
        lacks_model = not (yield from _has_checkpoint(last))
        is_needed = lacks_model or (yield from self._lacks_frozen(worker))
        if not self._is_local:
            self.uploader.only_quick()
        # Other ranks may have exited, so only a machine with one rank can copy its model now.
        may_store = stores and worker.site.size == 1
        if lacks_model and may_store and (self._is_local or not self._takes_long()):
            yield from self.store_if_missing(worker, last)
        self.uploader.finish(is_needed)
        if self._disk is None:
            return
        # The listener stores the model now, but may fail before it has done so.
        if (yield from _await_checkpoint(last, LISTENER_STORE_WAIT if has_listener else 0.0)):
            self._disk.turn_off()
            self._system.wait(self._cache_is_idle)
            self._disk.clear()
        else:
            self._system.wait(self._cache_is_idle)

    def _takes_long(self) -> bool:
        return self.uploader.takes_long(self._model_bytes)

    def stop(self) -> None:
        """Gives up all uploads, so that no thread works while the process exits."""
        self.uploader.stop()
        if self._disk is not None:
            self._disk.turn_off()
        self._system.wait(self._cache_is_idle, timeout=0.5)


def _await_checkpoint(last: RoundManifest | None, seconds: float) -> StoreCoroutine[bool]:
    """Returns whether `_has_checkpoint` becomes true within these seconds."""
    deadline = (yield from now()) + seconds
    while not (yield from _has_checkpoint(last)):
        if (yield from now()) >= deadline:
            return False
        yield Pause(LISTENER_STORE_WAIT / 10)
    return True


def _has_checkpoint(last: RoundManifest | None) -> StoreCoroutine[bool]:
    """Returns whether the store has a checkpoint from which rounds can be replayed to `last`."""
    base = (last.base or 0) if last else 0
    return any(round >= base for round in numbers((yield Names("state"))))
