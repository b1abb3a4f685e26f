"""A joined machine's cache on its own disk, which lets it rejoin with little traffic.

It holds one model checkpoint and the updates of the rounds since, under the names that they have in
the run's store. The checkpoint is renewed when these updates are as large as a model. So the cache
holds up to two models in float32, and three while it is renewed.

Nothing in it is trusted. A chunk is used only if it matches the checksum in its index, an index
only if the run has the manifest that it follows, and an update only if the run's manifest names it.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress

from thinwire.base.files import is_full
from thinwire.base.host import Bytes
from thinwire.base.store import Store
from thinwire.base.warning import log_warning
from thinwire.coordination.store.layout import frame_name, numbers
from thinwire.errors import ConfigError
from thinwire.local_steps.store_rounds.chunks import CheckpointIndex, ModelCopy


class DiskCache:
    """The cache of one machine in one run. A disk error only disables it, with one warning.

    Args:
        store: the store that holds the cached objects.
        run: the run's fingerprint.
    """

    def __init__(self, store: Store, run: int) -> None:
        self.store = store
        self._run = run
        self._is_off = False

    @contextmanager
    def _failing_softly(self) -> Iterator[None]:
        try:
            yield
        except (OSError, ConfigError) as error:
            if not self._is_off:
                log_warning(
                    "cannot-write",
                    "%s: %s. Training continues, but after a restart this machine may need the "
                    "whole model again. Make room there, or set XDG_CACHE_HOME to another disk",
                    self.store, error,
                )  # fmt: skip
            self._is_off = True
            if is_full(error):
                self.clear()  # The script's own checkpoints need the room.

    def get(self, name: str) -> bytes | None:
        """Returns an object; None if it is missing or unreadable."""
        with suppress(OSError):
            return self.store.get(name)
        return None

    def names(self, folder: str) -> list[str]:
        """Returns the names in a folder; none if it is unreadable."""
        with suppress(OSError):
            return self.store.names(folder)
        return []

    def put(self, name: str, data: Bytes) -> None:
        """Stores an object, replacing any other object with that name."""
        if not self._is_off:
            with self._failing_softly():
                if not self.store.create_of(name, (data,)):
                    self.store.remove([name])
                    self.store.create_of(name, (data,))

    def discard(self, name: str) -> None:
        """Removes an object that has turned out to be damaged."""
        log_warning("damaged-file", "%s/%s is damaged, and is replaced", self.store, name)
        with self._failing_softly():
            self.store.remove([name])

    def checkpoint(self) -> CheckpointIndex | None:
        """Returns the index of the newest cached checkpoint whose chunks have all been written."""
        for round in reversed(numbers(self.names("state"))):
            if index := CheckpointIndex.read(self.get(f"state/{round}"), self._run, round):
                return index
        return None

    def save(self, copy: ModelCopy) -> None:
        """Stores a checkpoint."""
        for number, chunk in enumerate(copy.index.chunks):
            if self._is_off:
                return
            self.put(f"{copy.index.folder}/{number}", chunk.encode(copy.vectors))
        self.commit(copy.index)

    def commit(self, index: CheckpointIndex) -> None:
        """Commits a fully written checkpoint, and removes other checkpoints and earlier rounds."""
        self.put(f"state/{index.round}", index.to_bytes())
        if self._is_off:
            return
        with self._failing_softly():
            self.store.remove(
                f"state/{r}" for r in numbers(self.names("state")) if r != index.round
            )
            folders = [f"pieces/{name}" for name in self.names("pieces")]
            folders += [f"rounds/{r}" for r in numbers(self.names("rounds")) if r < index.round]
            self._remove_folders([folder for folder in folders if folder != index.folder])

    def frames(self, round: int) -> dict[int, bytes]:
        """Returns the cached updates of a round, by machine."""
        ranks = numbers(self.names(f"rounds/{round}"))
        found = {rank: self.get(frame_name(round, rank)) for rank in ranks}
        return {rank: frame for rank, frame in found.items() if frame}

    def add_round(self, round: int, frames: dict[int, bytes]) -> None:
        """Stores the updates that a round has included."""
        for rank, frame in frames.items():
            self.put(frame_name(round, rank), frame)

    def first_missing_round(self, round: int) -> int:
        """Returns the first round, from `round` on, for which no updates are cached."""
        kept = set(numbers(self.names("rounds")))
        while round in kept:
            round += 1
        return round

    def turn_off(self) -> None:
        """Stops all further writes; a checkpoint that is being saved is left incomplete."""
        self._is_off = True

    def clear(self) -> None:
        """Removes all cached objects."""
        with suppress(OSError):
            inside = [f"{top}/{name}" for top in ("pieces", "rounds") for name in self.names(top)]
            self._remove_folders([*inside, "state", "pieces", "rounds"])
            self.store.remove(["./"])

    def _remove_folders(self, folders: list[str]) -> None:
        for folder in folders:
            self.store.remove([*(f"{folder}/{name}" for name in self.names(folder)), f"{folder}/"])
