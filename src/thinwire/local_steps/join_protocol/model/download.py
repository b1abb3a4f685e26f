"""Brings a machine that is behind to the run's newest model, with the fewest bytes.

A *way* is a starting model plus the rounds to replay from there. The starting model may be the
machine's current model, the checkpoint on its disk, or a checkpoint in the store. If every way
costs much more than a model, the machine requests a new checkpoint. It downloads only those chunks
of a checkpoint that are neither in its current model nor on its disk.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import torch

from thinwire.base import host, piecewise
from thinwire.base.backoff import doubling
from thinwire.base.flat import unwrapped_name
from thinwire.base.system import System
from thinwire.base.warning import log_warning
from thinwire.coordination.machine.channel import TransferKind
from thinwire.coordination.machine.transfers import TransferMeter
from thinwire.coordination.store.calls import (
    MIN_POLL,
    VISIBILITY_TIMEOUT,
    Names,
    Pause,
    StoreCoroutine,
    get,
    now,
)
from thinwire.coordination.store.layout import RoundManifest, numbers
from thinwire.errors import ConfigError, FrameError
from thinwire.local_steps.join_protocol.model import requests
from thinwire.local_steps.store_rounds.cache import DiskCache
from thinwire.local_steps.store_rounds.checkpoints import Checkpoints, StoredCheckpoint
from thinwire.local_steps.store_rounds.chunks import (
    INDEX_PREFIX,
    CheckpointIndex,
    Chunk,
    ModelCopy,
    frozen_pieces,
    write_piece,
)
from thinwire.local_steps.store_rounds.manifests import ModelLost, WorkerConfig
from thinwire.local_steps.store_rounds.whole_model import WholeModel

MAX_MODELS = 1.05
MIN_SAVED_BYTES = 1 << 20
"""A new checkpoint is requested if every way costs over `MAX_MODELS` models plus these bytes."""
GUESS_TIMEOUT = 600.0
"""Seconds without any progress after which a machine without heartbeats stops asking."""
KEEP_ALIVE_INTERVAL = 10.0
"""Seconds between two signs of life to the machine's other ranks."""
MISSING_SECONDS = 3.0
"""Seconds for which an object of a round must be missing before a checkpoint is asked for."""


@dataclass(frozen=True)
class PeerQueries:
    """Queries about the other machines, answered from their heartbeats.

    Args:
        have_model: returns whether any other machine holds the run's model.
        may_get_model: returns whether any is running, and so may yet find the model on its disk.
        is_guess: whether no heartbeats are behind these answers, as under srun.
    """

    have_model: Callable[[], bool]
    may_get_model: Callable[[], bool]
    is_guess: bool = False


class _Way(NamedTuple):
    """A starting model, and the cost of reaching the run's newest model from it.

    Args:
        cost: the bytes to download.
        round: the round of the starting model.
        checkpoint: that model's index; None for the worker's model, or an unchunked checkpoint.
    """

    cost: int
    round: int
    checkpoint: CheckpointIndex | None = None


def read_manifest(config: WorkerConfig, round: int) -> StoreCoroutine[RoundManifest | None]:
    """Returns the manifest of a round; None if there is none."""
    if round < 0:
        return None
    return RoundManifest.read((yield from get(f"lists/{round}")), config.run, round, config.place)


def total_before(config: WorkerConfig, round: int) -> StoreCoroutine[int]:
    """Returns the bytes of all updates before a round; 0 if that is not known."""
    return _total_bytes((yield from read_manifest(config, round - 1)))


class Downloader:
    """Downloads the run's model for one machine. It is the `CheckpointSource` of its rounds.

    Args:
        config: this machine's configuration.
        whole: this machine's model, across all its ranks.
        cache: the cache on this machine's disk, if any.
        others: answers queries about the other machines.
        meter: reports the download's progress.
        model_bytes: the size of a checkpoint in float32.
        system: provides the clock and the random bytes.

    Attributes:
        checkpoints: copies the model, and reads whole checkpoints; set once this machine has the
            run's frozen tensors.
        damaged: the rounds of the stored checkpoints that could not be read.
    """

    checkpoints: Checkpoints

    def __init__(
        self,
        config: WorkerConfig,
        whole: WholeModel,
        cache: DiskCache | None,
        others: PeerQueries,
        meter: TransferMeter,
        model_bytes: int,
        system: System,
    ) -> None:
        self.damaged: set[int] = set()
        self._config = config
        self._whole = whole
        self._disk = cache
        self._other_machines = others
        self._meter = meter
        self._model_bytes = model_bytes
        self._system = system
        self._received_bytes = 0
        self._progressed_at = self._kept_alive_at = system.monotonic()
        self._request = ""
        self._local_copy: ModelCopy | None = None
        # The folders of uploads that have broken off, or are damaged.
        self._abandoned: set[str] = set()
        self._missing_since: tuple[int, float] | None = None

    # Progress.

    def advance(self, kind: TransferKind, received: int, bytes_left: int) -> None:
        """Records that `received` more bytes have arrived, and that `bytes_left` remain."""
        self._received_bytes = (
            0 if self._meter.current is None else self._received_bytes
        ) + received
        self._meter.update(kind, self._received_bytes, self._received_bytes + bytes_left)
        if received:
            self._progressed_at = self._system.monotonic()
        self.keep_ranks_waiting()

    def keep_ranks_waiting(self) -> None:
        """Keeps the machine's other ranks from timing out while the first one waits for a link."""
        if self._system.monotonic() - self._kept_alive_at > KEEP_ALIVE_INTERVAL:
            self._kept_alive_at = self._system.monotonic()
            self._whole.keep_alive()

    def _others_have_model(self) -> bool:
        is_overdue = self._system.monotonic() - self._progressed_at > GUESS_TIMEOUT
        return self._other_machines.have_model() and not (
            self._other_machines.is_guess and is_overdue
        )

    def backlog(self, round: int) -> StoreCoroutine[int]:
        """Returns the bytes of all updates from a round on."""
        newest = _total_bytes((yield from self.last_manifest()))
        return max(0, newest - (yield from total_before(self._config, round)))

    def _open_round(self) -> StoreCoroutine[int]:
        """Returns the round that the run has reached, or the one before it."""
        rounds = [0]
        for folder in ("rounds", "rest", "state"):
            rounds += numbers((yield Names(folder)))[-1:]
        return max(rounds)

    def last_manifest(self) -> StoreCoroutine[RoundManifest | None]:
        """Returns the manifest of the store's last decided round."""
        round = yield from self._open_round()
        last = yield from read_manifest(self._config, round - 1)
        while (later := (yield from read_manifest(self._config, round))) is not None:
            last = later
            round += 1
        return last

    # The choice of a way.

    def cheapest(self, local_round: int | None) -> StoreCoroutine[StoredCheckpoint | None]:
        """Returns the checkpoint from which to replay; None if the worker's own model is best.

        Args:
            local_round: the round of the worker's model; None if that model is not from this run.

        Raises:
            ConfigError: neither the store nor any machine can provide the model.
        """
        self._progressed_at = self._system.monotonic()
        after = -1 if local_round is None else local_round
        return (yield from self._find(after, local_round, must_find=local_round is None))

    def newest(self, after: int) -> StoreCoroutine[StoredCheckpoint | None]:
        """Returns a checkpoint later than the unreadable round `after`; None if there is none."""
        time = yield from now()
        if self._missing_since is None or self._missing_since[0] != after:
            self._missing_since = (after, time)
            self._progressed_at = self._system.monotonic()
        # A store may show an object a little late, and that is no reason to move a model.
        if time - self._missing_since[1] < MISSING_SECONDS:
            return None
        return (yield from self._find(after, None, must_find=False))

    def _find(
        self, after: int, local_round: int | None, must_find: bool
    ) -> StoreCoroutine[StoredCheckpoint | None]:
        """Downloads and returns the checkpoint of the cheapest way to the run's newest model.

        If there is no way, or only expensive ones, it asks the other machines for a new checkpoint,
        and polls the store until that checkpoint appears.

        Args:
            after: only checkpoints of later rounds are considered.
            local_round: the round of the worker's model; None if that model cannot be used.
            must_find: whether to keep waiting if there is no way, and no machine has the model.

        Returns:
            The checkpoint. None if replaying from the worker's model is cheapest, or if nothing was
            found and `must_find` is False.

        Raises:
            ModelLost: `must_find` is True, and the model has not become available in time.
        """
        start_time = yield from now()
        pauses = doubling(MIN_POLL, 1.0)
        earliest: int | None = None
        while True:
            open_round = yield from self._open_round()
            way = min(
                (yield from self._ways(after, local_round, open_round)), key=_cost, default=None
            )
            is_expensive = (
                way is None or way.cost > MAX_MODELS * self._model_bytes + MIN_SAVED_BYTES
            )
            if way is not None and earliest is not None and way.round >= earliest:
                is_expensive = False  # This machine has requested that checkpoint.
            # Without heartbeats, all machines might be starting, and each would ask the others.
            may_ask = self._others_have_model() and not self._other_machines.is_guess
            if way is not None and not (is_expensive and may_ask):
                if way.round == local_round and way.checkpoint is None:
                    yield from self._stop_asking()
                    return None
                if found := (yield from self._follow(way)):
                    yield from self._stop_asking()
                    return found
                earliest = None
                start_time = yield from now()
            elif self._others_have_model():
                if earliest is None:
                    # A folder is named by its content, so a damaged one cannot be written again.
                    earliest = max(after + 1, open_round, *(n + 1 for n in self.damaged))
                self.advance("model", 0, self._model_bytes)
                yield from self._ask_for_checkpoint(earliest)
                start_time = yield from now()
            elif not must_find:
                yield from self._stop_asking()
                return None
            else:
                self._check_may_come((yield from now()) - start_time, "the run's model")
            self.keep_ranks_waiting()
            yield Pause(next(pauses))

    def _ways(
        self, after: int, local_round: int | None, open_round: int
    ) -> StoreCoroutine[list[_Way]]:
        """Returns the ways whose rounds the store still has."""
        replayable = {open_round, *numbers((yield Names("rounds")))}
        last = yield from self.last_manifest()
        total = _total_bytes(last)
        ways = []
        if local_round is not None and (local_round in replayable or local_round > open_round):
            ways.append(
                _Way(total - (yield from total_before(self._config, local_round)), local_round)
            )
        index = self._disk.checkpoint() if self._disk else None
        if self._disk is not None and index is not None and index.round > after:
            reached = self._disk.first_missing_round(index.round)
            is_usable = reached in replayable or reached == open_round + 1
            if is_usable and (yield from self._is_of_run(index)):
                rounds = total - (yield from total_before(self._config, reached))
                if self._missing_bytes(index) == 0:
                    ways.append(_Way(max(0, rounds), index.round, index))
        complete = numbers((yield Names("state")))
        for round in complete:
            if round > after and round in replayable and round not in self.damaged:
                data = yield from get(f"state/{round}")
                index = CheckpointIndex.read(data, self._config.run, round)
                rounds = total - (yield from total_before(self._config, round))
                if index is not None:
                    ways.append(_Way(self._missing_bytes(index) + rounds, round, index))
                elif data is not None and not data.startswith(INDEX_PREFIX):
                    ways.append(_Way(self._model_bytes + rounds, round))  # An earlier release's.
        for name in sorted((yield Names("pieces"))) if self._others_have_model() else ():
            for round in numbers([name.partition(".")[0]]):
                is_pending = round not in complete and f"pieces/{name}" not in self._abandoned
                if round > after and round in replayable and is_pending:
                    data = yield from get(f"pieces/{name}/list")
                    index = CheckpointIndex.read(data, self._config.run, round)
                    if index is not None and (yield from self._is_of_run(index)):
                        rounds = total - (yield from total_before(self._config, round))
                        ways.append(_Way(self._missing_bytes(index) + rounds + 1, round, index))
        base = (last.base or 0) if last else 0
        return [way for way in ways if way.round >= base]

    def _is_of_run(self, index: CheckpointIndex) -> StoreCoroutine[bool]:
        """Returns False for a checkpoint that follows rounds which were lost with a store."""
        manifest = yield from read_manifest(self._config, index.round - 1)
        return index.after == (manifest.digest if manifest else None)

    def _missing_bytes(self, index: CheckpointIndex) -> int:
        cached = set(self._disk.names(index.folder)) if self._disk else set()
        return sum(c.nbytes for number, c in enumerate(index.chunks) if str(number) not in cached)

    def _check_may_come(self, waited: float, description: str) -> None:
        timeout = (
            self._config.timeout if self._other_machines.may_get_model() else VISIBILITY_TIMEOUT
        )
        if waited > timeout:
            damaged = "".join(f"state/{number} is damaged, and " for number in sorted(self.damaged))
            raise ModelLost(
                f"{self._config.place}: {damaged}neither the store nor a running machine has "
                f"{description}. Start a machine that has trained in this run and still has its "
                "disk. If there is none, start a new run in another folder, from a script's "
                "checkpoint"
            )

    # Requests.

    def _local_model(self) -> ModelCopy:
        """Returns a copy of the worker's model, into which a checkpoint is then written."""
        if self._local_copy is None:
            self._local_copy = self.checkpoints.copy(self._whole.worker, None)
        return self._local_copy

    def _ask_for_checkpoint(self, round: int) -> StoreCoroutine[None]:
        if not (yield from self._has_asked(f"{self._config.rank}.{round}.")):
            local_checksums = [chunk.checksum for chunk in self._local_model().index.chunks]
            yield from self._ask(round, local_checksums)

    def _has_asked(self, prefix: str) -> StoreCoroutine[bool]:
        # A new listener has lost the request.
        return self._request.startswith(prefix) and self._request in (yield Names(requests.FOLDER))

    def _ask(self, round: int | None, items: Sequence[str]) -> StoreCoroutine[None]:
        yield from requests.withdraw(self._config.rank)
        token = self._system.random_bytes(4).hex()
        self._request = yield from requests.ask(self._config.rank, round, items, token)

    def _stop_asking(self) -> StoreCoroutine[None]:
        self._local_copy = None
        if self._request:
            self._request = ""
            yield from requests.withdraw(self._config.rank)

    # A checkpoint.

    def _follow(self, way: _Way) -> StoreCoroutine[StoredCheckpoint | None]:
        """Returns the checkpoint of a way; None if it turns out to be damaged or abandoned."""
        index = way.checkpoint
        if index is None:
            self._local_copy = None
            self.advance("model", 0, way.cost)
            found = yield from self.checkpoints.newest(after=way.round - 1)
            self.damaged |= self.checkpoints.damaged
            return found
        try:
            if not (yield from self._read_chunks(index, way.cost - self._missing_bytes(index))):
                return None
            state, statistics = index.unpack(self._local_model().vectors, self._whole.like_state())
        except FrameError as error:
            self.damaged.add(index.round)
            self._abandoned.add(index.folder)
            log_warning("damaged-file", "%s is damaged, and is not used: %s", index.folder, error)
            return None
        if self._disk is not None:
            self._disk.commit(index)
        return self.checkpoints.with_statistics(StoredCheckpoint(index.round, state, statistics))

    def _read_chunks(self, index: CheckpointIndex, replay_bytes: int) -> StoreCoroutine[bool]:
        """Writes a checkpoint into the local model's copy; `replay_bytes` of rounds follow."""
        local_copy = self._local_model()
        if not index.fits(local_copy.vectors):
            raise FrameError("it describes another model")
        cached = set(self._disk.names(index.folder)) if self._disk else set()
        missing = []
        for number, chunk in enumerate(index.chunks):
            name = f"{index.folder}/{number}"
            data = chunk.encode(local_copy.vectors)
            is_on_disk = False
            if self._disk is not None and str(number) in cached:
                on_disk = self._disk.get(name)
                is_on_disk = chunk.is_in(on_disk)
                if on_disk is not None and is_on_disk:
                    data = on_disk
                else:
                    self._disk.discard(name)
            if not (is_on_disk or chunk.is_in(data)):
                missing.append((name, chunk))
                continue
            chunk.write(bytes(data), local_copy.vectors)
            if self._disk is not None and not is_on_disk:
                self._disk.put(name, data)
        bytes_left = replay_bytes + sum(chunk.nbytes for _, chunk in missing)
        # The chunks that this machine has now, in case it must send a request.
        missing_chunks = {chunk for _, chunk in missing}
        local_checksums = [
            "" if chunk in missing_chunks else chunk.checksum for chunk in index.chunks
        ]
        self._local_copy = replace(local_copy)  # Drops the cached index, which is out of date.
        for name, chunk in missing:
            self.advance("model", 0, bytes_left)
            received = yield from self._await_chunk(index, name, chunk, local_checksums)
            if received is None:
                return False
            chunk.write(received, local_copy.vectors)
            if self._disk is not None:
                self._disk.put(name, received)
            bytes_left -= chunk.nbytes
            self.advance("model", chunk.nbytes, bytes_left)
        return True

    def _await_chunk(
        self, index: CheckpointIndex, name: str, chunk: Chunk, local_checksums: Sequence[str]
    ) -> StoreCoroutine[bytes | None]:
        """Returns a chunk once it is stored; None if its upload has been given up."""
        pauses = doubling(MIN_POLL, 1.0)
        while (data := (yield from get(name))) is None:
            if str(index.round) in (yield Names("state")):
                # The upload may have ended just now.
                data = yield from get(name)
                break
            folders = yield Names("pieces")
            rounds = numbers(folder.partition(".")[0] for folder in folders)
            if max(rounds, default=0) > index.round:  # Only one upload runs at a time.
                self._abandoned.add(index.folder)
                return None
            if index.folder.removeprefix("pieces/") not in folders or not self._others_have_model():
                return None
            if not (yield from self._has_asked(f"{self._config.rank}.")):
                yield from self._ask(index.round, local_checksums)
            self.keep_ranks_waiting()
            yield Pause(next(pauses))
        if not chunk.is_in(data):
            raise FrameError(f"{name} is missing or has another checksum")
        return data

    # Frozen tensors.

    def read_frozen(self, checksums: dict[int, int]) -> StoreCoroutine[None]:
        """Gives the worker the run's frozen tensors, given the run's checksum for each number.

        Raises:
            ConfigError: neither the store nor any machine has those tensors.
        """
        frozen = self._whole.worker.frozen
        names = [unwrapped_name(frozen[number][0]) for number in checksums]
        bytes_left = sum(frozen[number][1].nbytes for number in checksums)
        for number, checksum in checksums.items():
            name, local_tensor = frozen[number]
            full = torch.empty(local_tensor.shape, dtype=local_tensor.dtype, device=host.CPU)
            for piece_name, piece in frozen_pieces(name, full):
                self.advance("frozen", 0, bytes_left)
                write_piece((yield from self._await_frozen(piece_name, names)), piece)
                bytes_left -= piece.nbytes
                self.advance("frozen", piece.nbytes, bytes_left)
            if piecewise.checksum(full) != checksum:
                raise ConfigError(
                    f"this machine's frozen tensor {name!r} differs from that of the run in "
                    f"{self._config.place}, and the stored one is damaged or has changed since the "
                    "run began. Load the same weights on all machines"
                )
            self._whole.write_frozen(number, full)
        self._whole.accept_frozen()
        yield from self._stop_asking()

    def _await_frozen(self, name: str, tensors: Sequence[str]) -> StoreCoroutine[bytes]:
        start_time = yield from now()
        pauses = doubling(MIN_POLL, 1.0)
        while (data := (yield from get(name))) is None:
            if self._others_have_model():
                start_time = yield from now()
            self._check_may_come(
                (yield from now()) - start_time, "its frozen tensors, which differ here"
            )
            if not (yield from self._has_asked(f"{self._config.rank}.frozen.")):
                yield from self._ask(None, tensors)
            if reason := (yield from requests.read_refusal(self._request)):
                yield from self._stop_asking()
                raise ConfigError(
                    f"this machine's frozen tensor {tensors[0]!r} differs from that of the run in "
                    f"{self._config.place}, and another machine could not store the run's "
                    f"tensors: {reason}. Load the same weights on all machines"
                )
            self.keep_ranks_waiting()
            yield Pause(next(pauses))
        return data


def _cost(way: _Way) -> int:
    return way.cost


def _total_bytes(manifest: RoundManifest | None) -> int:
    return (manifest.total or 0) if manifest else 0
