"""Writes and reads model checkpoints in a store, and removes objects that no worker needs."""

from __future__ import annotations

import io
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor, nn

from thinwire.algorithm.serialization.frame import BUFFER_PART, Address, Kind, unseal
from thinwire.algorithm.serialization.statistics import split_statistics
from thinwire.base import host, piecewise, tensor_file
from thinwire.base.flat import unwrapped_name
from thinwire.base.host import Bytes
from thinwire.base.private_apis.torch import is_sharded, saved_buffers
from thinwire.base.warning import log_warning
from thinwire.coordination.store.calls import Create, Names, Remove, StoreCoroutine, get
from thinwire.coordination.store.layout import FROZEN, OF_A_ROUND, WITH_NOTES, fingerprint, numbers
from thinwire.errors import FrameError
from thinwire.local_steps.runtime.catch_up import ReceivedState, StateTransfer
from thinwire.local_steps.store_rounds.chunks import (
    INDEX_PREFIX,
    CheckpointIndex,
    ModelCopy,
    long_vectors,
)
from thinwire.local_steps.store_rounds.large import create_in_pieces, get_whole
from thinwire.local_steps.store_rounds.opening import Run, frozen_in, write_settings
from thinwire.local_steps.store_rounds.statistics import PostedStatistics
from thinwire.local_steps.store_rounds.whole_model import WholeModel
from thinwire.local_steps.worker.model_files import files_beside
from thinwire.local_steps.worker.parameters import Part
from thinwire.local_steps.worker.site import Named, local
from thinwire.local_steps.worker.whole import Mirror
from thinwire.local_steps.worker.worker import Worker
from thinwire.local_steps.worker.writes import is_quantized

CHECKPOINTS_KEPT = 2
"""The number of model checkpoints to keep, together with the frames since the oldest of them."""
MIN_FROZEN_BUFFER_ENTRIES = 4096
"""A buffer with at least this many elements is stored with frozen parameters, until it changes."""
MAX_BUFFER_BYTES_EVERY_ROUND = 1 << 20
"""Buffers that change are stored in every round if together they are at most this large."""
MIN_BASE_BYTES = 1 << 16
MIN_BASE_SHARE = 0.1
"""Frozen tensors count as a base model if they exceed `MIN_BASE_BYTES` and this share of a model
checkpoint's size. Smaller ones, such as a table of positions, are stored with the model."""


@dataclass(frozen=True, eq=False)
class StoredCheckpoint:
    """A model checkpoint that was read from the store.

    Args:
        round: the number of rounds that were done when it was stored.
        state: the global model and the state of the outer optimizer.
        statistics: the frame with its running statistics, or empty if it has none.
    """

    round: int
    state: ReceivedState
    statistics: bytes = b""


def read_state(
    number: int, like: StateTransfer, run: int
) -> StoreCoroutine[StoredCheckpoint | None]:
    """Returns a model checkpoint, or None if it is lost or damaged.

    Args:
        number: the checkpoint's round.
        like: a state with the shapes that the checkpoint must have.
        run: the run's fingerprint.
    """
    host.make_room()
    data = yield from get_whole(f"state/{number}")
    if data is None:
        return None
    try:
        statistics: Bytes
        if data[: len(INDEX_PREFIX)] == INDEX_PREFIX:
            index = CheckpointIndex.read(data, run, number)
            state, statistics = yield from _read_chunks(index, like)
        else:
            # Views, since a slice of bytes would be another copy of the model.
            model_frame, statistics = split_statistics(memoryview(data))
            state = like.unseal(model_frame, run, 0)
        if statistics:
            unseal(statistics, Address(run, number, 0, BUFFER_PART), Kind.VECTOR)
        if state.history.get("round") != number:
            raise FrameError(f"it is the state of round {state.history.get('round')}")
    except FrameError as error:
        log_warning("damaged-file", "state/%d is damaged, and is not used: %s", number, error)
        return None
    return StoredCheckpoint(number, state, bytes(statistics))


def _read_chunks(
    index: CheckpointIndex | None, like: StateTransfer
) -> StoreCoroutine[tuple[ReceivedState, bytes]]:
    """Reads a chunked checkpoint and its statistics; raises a FrameError if it is damaged."""
    vectors = {name: host.empty(len(like.anchor)) for name in long_vectors(like.anchor, like.outer)}
    if index is None or not index.fits(vectors):
        raise FrameError("its index is damaged, or describes another model")
    for number, chunk in enumerate(index.chunks):
        data = yield from get(f"{index.folder}/{number}")
        if data is None or not chunk.is_in(data):
            raise FrameError(f"{index.folder}/{number} is missing or damaged")
        chunk.write(data, vectors)
    return index.unpack(vectors, like)


class Checkpoints:
    """Stores one worker's model checkpoints in its run, and finds the newest one there.

    Args:
        whole: the worker's whole model, which its ranks may hold in shards.
        run: the run's settings.
        statistics: writes and reads the worker's running statistics.

    Attributes:
        damaged: the rounds of the model checkpoints that could not be read.
        has_base: whether the frozen tensors are stored only on request, as in join mode.
    """

    def __init__(self, whole: WholeModel, run: Run, statistics: PostedStatistics) -> None:
        worker = whole.worker
        self._whole = whole
        self._run = run
        self._fingerprint = fingerprint(run)
        self._statistics = statistics
        self.damaged: set[int] = set()
        # During an overlapped round, FSDP2 replaces its shards with gathered tensors.
        shards = _named_parameters(worker)
        self._shards = shards if any(is_sharded(p) for _, p in shards) else None
        untrained = self._untrained_tensors(worker)
        least = max(MIN_BASE_BYTES, MIN_BASE_SHARE * 4 * worker.whole_spans.d)
        self.has_base = bool(run.get("notes")) and self.frozen_bytes(worker) > least
        # Tracking a base model's changes would read all of it from the GPU, again and again.
        self._initial = {
            name: (t.dtype, _checksum(t))
            for name, t in untrained.items()
            if not (self.has_base and isinstance(t, nn.Parameter))
        }
        self._changed: set[str] = set()
        self._has_small = True

    def newest(self, after: int) -> StoreCoroutine[StoredCheckpoint | None]:
        """Returns the newest intact model checkpoint that is later than a round, or None."""
        for number in numbers((yield Names("state")))[::-1]:
            if number <= after or number in self.damaged:
                continue
            found = yield from read_state(number, self._whole.like_state(), self._fingerprint)
            if found is None:
                self.damaged.add(number)
                continue
            return self.with_statistics(found)
        return None

    def store(self, worker: Worker) -> StoreCoroutine[bool]:
        """Stores a checkpoint of the model after the last round.

        Returns:
            Whether this call created it; False if another worker was first.
        """
        number = worker.round
        # The settings are stored first, so that no checkpoint is without them.
        yield from self.store_beside(worker)
        state = StateTransfer(_history(worker), *self._whole.state(), host.empty(0)).pieces(
            self._fingerprint, 0
        )
        statistics = self._statistics.behind_state(number)
        created = yield from self._create(
            f"state/{number}", (*state, statistics), f"pieces/{number}"
        )
        del state
        host.make_room()
        if not created:
            return False
        if self.frozen_bytes(worker) and FROZEN.rpartition("/")[2] not in (yield Names("frozen")):
            saved = _serialize({"rest": _to_host(self.frozen(worker))})
            yield from self._create(FROZEN, (saved,), "frozen/pieces")
        return True

    def copy(self, worker: Worker, after: int | None) -> ModelCopy:
        """Returns a copy of the global model, given the `digest` of its last round's manifest."""
        host.make_room()
        anchor, outer = self._whole.copy_state()
        vectors = long_vectors(anchor, outer)
        small = {name: value for name, value in outer.items() if name not in vectors}
        state = StateTransfer(_history(worker), host.empty(0), small, host.empty(0))
        head = state.seal(self._fingerprint, 0) + self._statistics.behind_state(worker.round)
        dtypes = [str(p.dtype).removeprefix("torch.") for _, p in worker.named]
        sizes = worker.whole_spans.sizes
        return ModelCopy(self._fingerprint, worker.round, after, head, vectors, sizes, dtypes)

    def store_beside(self, worker: Worker) -> StoreCoroutine[None]:
        """Stores the small objects that belong to a checkpoint of the model as it is now."""
        yield write_settings(self._run, f"settings/{worker.round}")
        self._track_changes(self._untrained_tensors(worker))
        yield self._create_rest(worker)

    def frozen_bytes(self, worker: Worker) -> int:
        """Returns the size in bytes of the tensors that `frozen` returns."""
        return sum(t.nbytes for t in self._untrained_tensors(worker).values() if _is_frozen(t))

    def frozen(self, worker: Worker) -> dict[str, Tensor]:
        """Returns the frozen parameters and the large buffers; sharded ones are gathered."""
        frozen = {name: t for name, t in self._untrained_tensors(worker).items() if _is_frozen(t)}
        return self._whole.with_whole_shards(frozen) if frozen else {}

    def frozen_as_in_run(self, worker: Worker) -> tuple[dict[str, Tensor], bool]:
        """Returns the `frozen` tensors that are loaded in the run's dtype, and whether all are."""
        dtypes = {name: f"torch.{each.dtype}" for name, each in frozen_in(self._run).items()}
        frozen = self.frozen(worker)
        held = {
            name: t
            for name, t in frozen.items()
            if not t.is_meta and dtypes.get(unwrapped_name(name), str(t.dtype)) == str(t.dtype)
        }
        return held, len(held) == len(frozen)

    def with_statistics(self, found: StoredCheckpoint) -> StoredCheckpoint:
        """Returns a checkpoint whose state has the running statistics of its frame."""
        buffers = self._statistics.of_state(found.statistics, found.round)
        if buffers is None:
            return found
        return replace(found, state=replace(found.state, buffers=buffers))

    def _create(self, name: str, data: Sequence[Bytes], folder: str) -> StoreCoroutine[bool]:
        host.make_room()  # An object store needs the data in one piece, which is a copy.
        if self._run.get("format", 1) > WITH_NOTES:
            return (yield from create_in_pieces(name, data, folder))
        return bool((yield Create(name, tuple(data))))

    def store_buffers(self, worker: Worker, leaves: bool = False) -> StoreCoroutine[None]:
        """Stores the untrained tensors that have changed, such as BatchNorm's statistics.

        If they are large, they are stored only after 1, 2, 4, ... rounds, and when the worker
        leaves.
        """
        is_power_of_two = worker.round & (worker.round - 1) == 0
        includes_large = leaves or is_power_of_two
        if not (includes_large or self._has_small or self._changed):
            return  # Most models have no such tensor, and a search for new ones visits each module.
        untrained = self._untrained_tensors(worker)
        small = {name: t for name, t in untrained.items() if not _is_frozen(t)}
        self._has_small = bool(small)
        self._track_changes(untrained if includes_large else small)
        size = sum(_nbytes(t) for n, t in untrained.items() if n in small or n in self._changed)
        if self._changed and (includes_large or size <= MAX_BUFFER_BYTES_EVERY_ROUND):
            yield self._create_rest(worker)

    def _untrained_tensors(self, worker: Worker) -> dict[str, Tensor]:
        """Returns the tensors of the model's `state_dict` that no round updates, by name.

        Quantized weights are left out: only their own library can read them again.
        """
        if (module := _module_of(worker)) is None:
            return {}
        trained = {id(p) for _, p in worker.named}
        named = self._shards or _named_parameters(worker)
        found = {n: p for n, p in named if id(p) not in trained and not is_quantized(local(p))}
        for prefix, inner in module.named_modules(remove_duplicate=False):
            for name, buffer in saved_buffers(inner).items():
                found[f"{prefix}.{name}".lstrip(".")] = buffer
        return found

    def _track_changes(self, tensors: dict[str, Tensor]) -> None:
        """Records which of these tensors have changed since the worker joined."""
        for name in tensors.keys() - self._changed:
            tensor = tensors[name]
            dtype, checksum = self._initial.get(name, (None, None))
            # A script may cast its base model, or merge adapters into a new one, before it saves.
            is_followed = tensor.dtype == dtype or not _is_frozen(tensor)
            if is_followed and _checksum(tensor) != checksum:
                self._changed.add(name)

    def _create_rest(self, worker: Worker) -> Create:
        """Returns the call that stores the data for an export besides `state/` and `frozen/`."""
        untrained = self._untrained_tensors(worker)
        own = {n: t for n, t in untrained.items() if n in self._changed or not _is_frozen(t)}
        # Local steps during an overlapped round have changed the model's statistics, so the
        # global model's copies are stored.
        global_copies = worker.shared.agreed_copies()
        own = {name: global_copies.get(id(tensor), tensor) for name, tensor in own.items()}
        named = self._shards or _named_parameters(worker)
        trained_names = {id(p): name for name, p in named if name in worker.spans.names}
        module = _original_module(worker)
        rest = {
            "rest": _to_host(own),
            "frozen": sorted(untrained.keys() - own.keys()),
            "tied": {name: trained_names[id(p)] for name, p in named if id(p) in trained_names},
            "files": {} if module is None else files_beside(module),
        }
        return Create(f"rest/{worker.round}", bytes(_serialize(rest)))


def clean_up() -> StoreCoroutine[None]:
    """Removes the run's objects from before the kept checkpoints; stops at the first failure."""
    checkpoints = numbers((yield Names("state")))
    if len(checkpoints) < CHECKPOINTS_KEPT:
        return
    oldest = checkpoints[-CHECKPOINTS_KEPT]
    for folder in ("state", "rest", "settings"):
        old = tuple(f"{folder}/{r}" for r in numbers((yield Names(folder))) if r < oldest)
        if old and not (yield Remove(old)):
            return
    for folder in ("rounds", "ends", "pieces"):
        for name in sorted((yield Names(folder))):
            if any(r < oldest for r in numbers([name.partition(".")[0]])):
                subfolder = f"{folder}/{name}"
                names = yield Names(subfolder)
                own = [f"{subfolder}/{n}" for n in names if OF_A_ROUND.fullmatch(n)]
                if not (yield Remove((*own, f"{subfolder}/"))):
                    return


def _history(worker: Worker) -> dict[str, Any]:
    # Every release expects these keys, although a bucket uses its round manifests instead.
    return {"round": worker.round, "reigns": [], "stamp": 0, **worker.monitor.to_json()}


def _module_of(worker: Worker) -> nn.Module | None:
    """Returns the model, or None if only its parameters were given."""
    return worker.given if isinstance(worker.given, nn.Module) else None


def trains_a_mirror(worker: Worker) -> bool:
    """Returns whether the worker's tensors mirror another model's tensors, as under ZeRO-3."""
    return _original_module(worker) is not _module_of(worker)


def _original_module(worker: Worker) -> nn.Module | None:
    """Returns the user's model, if the worker trains a `Mirror` of it; else the worker's model."""
    module = _module_of(worker)
    while True:
        inner = module.module if isinstance(module, Part) else module
        if not isinstance(inner, Mirror):
            return module
        module = inner.original()


def _named_parameters(worker: Worker) -> Named:
    """Returns the model's parameters, tied ones under each of their names."""
    module = _module_of(worker)
    return [] if module is None else list(module.named_parameters(remove_duplicate=False))


def _is_frozen(tensor: Tensor) -> bool:
    """Returns whether an untrained tensor is stored once, in `frozen/`, until it changes."""
    return tensor.layout == torch.strided and (
        isinstance(tensor, nn.Parameter)
        or is_sharded(tensor)
        or tensor.numel() >= MIN_FROZEN_BUFFER_ENTRIES
    )


def _nbytes(tensor: Tensor) -> int:
    """Returns a tensor's size; a sparse one has no `nbytes`, and counts as dense."""
    return tensor.numel() * tensor.element_size()


def _checksum(tensor: Tensor) -> int:
    """Returns a checksum; 0 for a tensor whose bytes this rank cannot read."""
    plain = tensor.layout == torch.strided and not tensor.is_meta and not is_quantized(tensor)
    return piecewise.checksum(tensor) if plain and not is_sharded(tensor) else 0


def _to_host(tensors: dict[str, Tensor]) -> dict[str, Tensor]:
    """Returns the tensors on the host; tied ones stay tied, and so are stored once."""
    unique = {id(t): t for t in tensors.values()}
    # Not into pinned memory, which rounds need and torch never releases.
    moved = {key: t.detach().to(host.CPU) for key, t in unique.items()}
    return {name: moved[id(t)] for name, t in tensors.items()}


def _serialize(content: dict[str, Any]) -> memoryview:
    file = io.BytesIO()
    tensor_file.save(content, file)
    return file.getbuffer()
