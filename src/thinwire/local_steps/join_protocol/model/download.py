"""How a machine that is behind gets to the run's newest model, by the way with the fewest bytes.

It may replay the rounds since the model that it holds, since the checkpoint on its own disk, or
since one in the store. If each of these costs much more than a model, it asks for a new checkpoint.
Of a checkpoint it reads only the chunks that are neither in its own model nor on its disk.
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
"""A new checkpoint is asked for if each other way costs so many models, and so many bytes more."""
GUESS_TIMEOUT = 600.0
"""Seconds without any progress after which a machine without heartbeats stops asking."""
KEEP_ALIVE_INTERVAL = 10.0
"""Seconds between two signs of life to the machine's other ranks."""
MISSING_SECONDS = 3.0
"""Seconds for which an object of a round must be missing before a checkpoint is asked for."""


@dataclass(frozen=True)
class Others:
    """What the launcher knows of the other machines.

    Args:
        have_model: returns whether one of them holds the run's model.
        may_get_model: returns whether one of them runs, and so may yet find it on its disk.
        is_guess: whether no heartbeats are behind these answers, as under srun.
    """

    have_model: Callable[[], bool]
    may_get_model: Callable[[], bool]
    is_guess: bool = False


class _Way(NamedTuple):
    """A model from which to replay, and the bytes that lead from here to the run's newest one.

    Args:
        cost: those bytes.
        round: of the model.
        checkpoint: its index; None for the model that the worker holds, or a whole stored one.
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
    return _total_of((yield from read_manifest(config, round - 1)))


class Downloader:
    """One machine's way back to the run's model. It is the `CheckpointSource` of its rounds.

    Args:
        config: the machine's.
        whole: its model.
        cache: on its disk, if it has one.
        others: what it knows of the other machines.
        meter: shows its progress.
        model_bytes: the size of a checkpoint in float32.
        system: has the clock and the random bytes.

    Attributes:
        checkpoints: copies its model, and reads whole checkpoints; set once its frozen tensors are
            the run's.
        damaged: the rounds of the stored checkpoints that could not be read.
    """

    checkpoints: Checkpoints

    def __init__(
        self,
        config: WorkerConfig,
        whole: WholeModel,
        cache: DiskCache | None,
        others: Others,
        meter: TransferMeter,
        model_bytes: int,
        system: System,
    ) -> None:
        self.damaged: set[int] = set()
        self._config = config
        self._whole = whole
        self._disk = cache
        self._others = others
        self._meter = meter
        self._model_bytes = model_bytes
        self._system = system
        self._done = 0
        self._progressed_at = self._kept_alive_at = system.monotonic()
        self._request = ""
        self._own: ModelCopy | None = None
        # The folders of uploads that have broken off, or are damaged.
        self._abandoned: set[str] = set()
        self._missing_since: tuple[int, float] | None = None

    # Progress.

    def advance(self, kind: TransferKind, received: int, left: int) -> None:
        """Counts bytes of the way back, of which so many are left."""
        self._done = (0 if self._meter.current is None else self._done) + received
        self._meter.update(kind, self._done, self._done + left)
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
        return self._others.have_model() and not (self._others.is_guess and is_overdue)

    def backlog(self, round: int) -> StoreCoroutine[int]:
        """Returns the bytes of all updates from a round on."""
        newest = _total_of((yield from self.last_manifest()))
        return max(0, newest - (yield from total_before(self._config, round)))

    def _open_round(self) -> StoreCoroutine[int]:
        """Returns the round that the run has reached, or the one before it."""
        rounds = [0]
        for folder in ("rounds", "rest", "state"):
            rounds += numbers((yield Names(folder)))[-1:]
        return max(rounds)

    def last_manifest(self) -> StoreCoroutine[RoundManifest | None]:
        """Returns that of the store's last decided round."""
        round = yield from self._open_round()
        last = yield from read_manifest(self._config, round - 1)
        while (later := (yield from read_manifest(self._config, round))) is not None:
            last = later
            round += 1
        return last

    # The choice of a way.

    def cheapest(self, own: int | None) -> StoreCoroutine[StoredCheckpoint | None]:
        """Returns the checkpoint from which to replay; None if the worker's own model is best.

        Args:
            own: the round of the worker's model; None if that is not the run's.

        Raises:
            ConfigError: there is no way.
        """
        self._progressed_at = self._system.monotonic()
        return (yield from self._find(-1 if own is None else own, own, must_find=own is None))

    def newest(self, after: int) -> StoreCoroutine[StoredCheckpoint | None]:
        """Returns a checkpoint that is later than a round which cannot be read; else None."""
        time = yield from now()
        if self._missing_since is None or self._missing_since[0] != after:
            self._missing_since = (after, time)
            self._progressed_at = self._system.monotonic()
        # A store may show an object a little late, and that is no reason to move a model.
        if time - self._missing_since[1] < MISSING_SECONDS:
            return None
        return (yield from self._find(after, None, must_find=False))

    def _find(
        self, after: int, own: int | None, must_find: bool
    ) -> StoreCoroutine[StoredCheckpoint | None]:
        began = yield from now()
        pauses = doubling(MIN_POLL, 1.0)
        earliest: int | None = None
        while True:
            open_round = yield from self._open_round()
            way = min((yield from self._ways(after, own, open_round)), key=_cost, default=None)
            is_dear = way is None or way.cost > MAX_MODELS * self._model_bytes + MIN_SAVED_BYTES
            if way is not None and earliest is not None and way.round >= earliest:
                is_dear = False  # It is the one that this machine has asked for.
            # Without heartbeats, all machines might be starting, and each would ask the others.
            may_ask = self._others_have_model() and not self._others.is_guess
            if way is not None and not (is_dear and may_ask):
                if way.round == own and way.checkpoint is None:
                    yield from self._stop_asking()
                    return None
                if found := (yield from self._follow(way)):
                    yield from self._stop_asking()
                    return found
                earliest = None
                began = yield from now()
            elif self._others_have_model():
                if earliest is None:
                    # A folder is named by its content, so a damaged one cannot be written again.
                    earliest = max(after + 1, open_round, *(n + 1 for n in self.damaged))
                self.advance("model", 0, self._model_bytes)
                yield from self._ask_for_checkpoint(earliest)
                began = yield from now()
            elif not must_find:
                yield from self._stop_asking()
                return None
            else:
                self._check_may_come((yield from now()) - began, "the run's model")
            self.keep_ranks_waiting()
            yield Pause(next(pauses))

    def _ways(self, after: int, own: int | None, open_round: int) -> StoreCoroutine[list[_Way]]:
        """Returns the ways whose rounds the store still has."""
        replayable = {open_round, *numbers((yield Names("rounds")))}
        last = yield from self.last_manifest()
        total = _total_of(last)
        ways = []
        if own is not None and (own in replayable or own > open_round):
            ways.append(_Way(total - (yield from total_before(self._config, own)), own))
        index = self._disk.checkpoint() if self._disk else None
        if self._disk is not None and index is not None and index.round > after:
            reached = self._disk.first_missing_round(index.round)
            is_usable = reached in replayable or reached == open_round + 1
            if is_usable and (yield from self._is_of_run(index)):
                rounds = total - (yield from total_before(self._config, reached))
                if self._lacked_bytes(index) == 0:
                    ways.append(_Way(max(0, rounds), index.round, index))
        complete = numbers((yield Names("state")))
        for round in complete:
            if round > after and round in replayable and round not in self.damaged:
                data = yield from get(f"state/{round}")
                index = CheckpointIndex.read(data, self._config.run, round)
                rounds = total - (yield from total_before(self._config, round))
                if index is not None:
                    ways.append(_Way(self._lacked_bytes(index) + rounds, round, index))
                elif data is not None and not data.startswith(INDEX_PREFIX):
                    ways.append(_Way(self._model_bytes + rounds, round))  # Of an earlier release.
        for name in sorted((yield Names("pieces"))) if self._others_have_model() else ():
            for round in numbers([name.partition(".")[0]]):
                is_pending = round not in complete and f"pieces/{name}" not in self._abandoned
                if round > after and round in replayable and is_pending:
                    data = yield from get(f"pieces/{name}/list")
                    index = CheckpointIndex.read(data, self._config.run, round)
                    if index is not None and (yield from self._is_of_run(index)):
                        rounds = total - (yield from total_before(self._config, round))
                        ways.append(_Way(self._lacked_bytes(index) + rounds + 1, round, index))
        base = (last.base or 0) if last else 0
        return [way for way in ways if way.round >= base]

    def _is_of_run(self, index: CheckpointIndex) -> StoreCoroutine[bool]:
        """Returns False for a checkpoint after rounds that a lost store has taken with it."""
        manifest = yield from read_manifest(self._config, index.round - 1)
        return index.after == (manifest.digest if manifest else None)

    def _lacked_bytes(self, index: CheckpointIndex) -> int:
        cached = set(self._disk.names(index.folder)) if self._disk else set()
        return sum(c.nbytes for number, c in enumerate(index.chunks) if str(number) not in cached)

    def _check_may_come(self, waited: float, what: str) -> None:
        timeout = self._config.timeout if self._others.may_get_model() else VISIBILITY_TIMEOUT
        if waited > timeout:
            damaged = "".join(f"state/{number} is damaged, and " for number in sorted(self.damaged))
            raise ModelLost(
                f"{self._config.place}: {damaged}neither the store nor a running machine has "
                f"{what}. Start a machine that has trained in this run and still has its disk. If "
                "there is none, start a new run in another folder, from a script's checkpoint"
            )

    # Requests.

    def _own_model(self) -> ModelCopy:
        """Returns a copy of the worker's model, into which a checkpoint is then written."""
        if self._own is None:
            self._own = self.checkpoints.copy(self._whole.worker, None)
        return self._own

    def _ask_for_checkpoint(self, round: int) -> StoreCoroutine[None]:
        if not (yield from self._has_asked(f"{self._config.rank}.{round}.")):
            held = [chunk.checksum for chunk in self._own_model().index.chunks]
            yield from self._ask(round, held)

    def _has_asked(self, prefix: str) -> StoreCoroutine[bool]:
        # A new listener has lost the request.
        return self._request.startswith(prefix) and self._request in (yield Names(requests.FOLDER))

    def _ask(self, round: int | None, items: Sequence[str]) -> StoreCoroutine[None]:
        yield from requests.withdraw(self._config.rank)
        token = self._system.random_bytes(4).hex()
        self._request = yield from requests.ask(self._config.rank, round, items, token)

    def _stop_asking(self) -> StoreCoroutine[None]:
        self._own = None
        if self._request:
            self._request = ""
            yield from requests.withdraw(self._config.rank)

    # A checkpoint.

    def _follow(self, way: _Way) -> StoreCoroutine[StoredCheckpoint | None]:
        """Returns the checkpoint of a way; None if it turns out to be damaged or abandoned."""
        index = way.checkpoint
        if index is None:
            self._own = None
            self.advance("model", 0, way.cost)
            found = yield from self.checkpoints.newest(after=way.round - 1)
            self.damaged |= self.checkpoints.damaged
            return found
        try:
            if not (yield from self._read_chunks(index, way.cost - self._lacked_bytes(index))):
                return None
            state, statistics = index.unpack(self._own_model().vectors, self._whole.like_state())
        except FrameError as error:
            self.damaged.add(index.round)
            self._abandoned.add(index.folder)
            log_warning("damaged-file", "%s is damaged, and is not used: %s", index.folder, error)
            return None
        if self._disk is not None:
            self._disk.commit(index)
        return self.checkpoints.with_statistics(StoredCheckpoint(index.round, state, statistics))

    def _read_chunks(self, index: CheckpointIndex, later: int) -> StoreCoroutine[bool]:
        """Writes a checkpoint into the copy of the own model; `later` bytes of rounds follow."""
        own = self._own_model()
        if not index.fits(own.vectors):
            raise FrameError("it describes another model")
        cached = set(self._disk.names(index.folder)) if self._disk else set()
        lacking = []
        for number, chunk in enumerate(index.chunks):
            name = f"{index.folder}/{number}"
            data = chunk.encode(own.vectors)
            is_on_disk = False
            if self._disk is not None and str(number) in cached:
                on_disk = self._disk.get(name)
                is_on_disk = chunk.is_in(on_disk)
                if on_disk is not None and is_on_disk:
                    data = on_disk
                else:
                    self._disk.discard(name)
            if not (is_on_disk or chunk.is_in(data)):
                lacking.append((name, chunk))
                continue
            chunk.write(bytes(data), own.vectors)
            if self._disk is not None and not is_on_disk:
                self._disk.put(name, data)
        left = later + sum(chunk.nbytes for _, chunk in lacking)
        # What it holds now, for a request.
        lacked = {chunk for _, chunk in lacking}
        held = ["" if chunk in lacked else chunk.checksum for chunk in index.chunks]
        self._own = replace(own)  # Without its index, which is no longer true.
        for name, chunk in lacking:
            self.advance("model", 0, left)
            received = yield from self._await_chunk(index, name, chunk, held)
            if received is None:
                return False
            chunk.write(received, own.vectors)
            if self._disk is not None:
                self._disk.put(name, received)
            left -= chunk.nbytes
            self.advance("model", chunk.nbytes, left)
        return True

    def _await_chunk(
        self, index: CheckpointIndex, name: str, chunk: Chunk, held: Sequence[str]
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
                yield from self._ask(index.round, held)
            self.keep_ranks_waiting()
            yield Pause(next(pauses))
        if not chunk.is_in(data):
            raise FrameError(f"{name} is missing or has another checksum")
        return data

    # Frozen tensors.

    def read_frozen(self, checksums: dict[int, int]) -> StoreCoroutine[None]:
        """Gives the worker the run's frozen tensors, by their numbers and their checksums there.

        Raises:
            ConfigError: nobody has them.
        """
        frozen = self._whole.worker.frozen
        names = [unwrapped_name(frozen[number][0]) for number in checksums]
        left = sum(frozen[number][1].nbytes for number in checksums)
        for number, checksum in checksums.items():
            name, own = frozen[number]
            full = torch.empty(own.shape, dtype=own.dtype, device=host.CPU)
            for piece_name, piece in frozen_pieces(name, full):
                self.advance("frozen", 0, left)
                write_piece((yield from self._await_frozen(piece_name, names)), piece)
                left -= piece.nbytes
                self.advance("frozen", piece.nbytes, left)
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
        began = yield from now()
        pauses = doubling(MIN_POLL, 1.0)
        while (data := (yield from get(name))) is None:
            if self._others_have_model():
                began = yield from now()
            self._check_may_come(
                (yield from now()) - began, "its frozen tensors, which differ here"
            )
            if not (yield from self._has_asked(f"{self._config.rank}.frozen.")):
                yield from self._ask(None, tensors)
            if why := (yield from requests.refusal_of(self._request)):
                yield from self._stop_asking()
                raise ConfigError(
                    f"this machine's frozen tensor {tensors[0]!r} differs from that of the run in "
                    f"{self._config.place}, and another machine could not store the run's: {why}. "
                    "Load the same weights on all machines"
                )
            self.keep_ranks_waiting()
            yield Pause(next(pauses))
        return data


def _cost(way: _Way) -> int:
    return way.cost


def _total_of(manifest: RoundManifest | None) -> int:
    return (manifest.total or 0) if manifest else 0
