"""The model in a store: stores and reads states, and removes what no worker needs any more."""

from __future__ import annotations

import io
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor, nn

from thinwire.base import host, piecewise
from thinwire.base.host import Bytes
from thinwire.base.warning import log_warning
from thinwire.bucket.calls import Create, Names, Remove, StoreCoroutine
from thinwire.bucket.large import create_in_pieces, get_whole
from thinwire.bucket.layout import FROZEN, OF_A_ROUND, WITH_NOTES, fingerprint, numbers
from thinwire.bucket.opening import Run, write_settings
from thinwire.bucket.statistics import PostedStatistics
from thinwire.bucket.whole_model import WholeModel
from thinwire.errors import FrameError
from thinwire.internals.torch import saved_buffers
from thinwire.replica.model_files import files_beside
from thinwire.replica.parameters import Part
from thinwire.replica.site import Named, is_sharded, local
from thinwire.replica.whole import Mirror
from thinwire.replica.worker import Worker
from thinwire.replica.writes import is_quantized
from thinwire.runtime.catch_up import ReceivedState, StateTransfer
from thinwire.wire.frame import BUFFER_PART, Address, Kind, unseal
from thinwire.wire.statistics import split_statistics

KEPT = 2
"""States that are kept, with the frames since the older one."""
LARGE = 4096
"""Entries from which a buffer is stored with the frozen parameters, until it changes."""
CHEAP = 1 << 20
"""Bytes up to which buffers that change are stored in every round."""


@dataclass(frozen=True, eq=False)
class StoredCheckpoint:
    """A state from the store, the rounds that it has done, and its frame of statistics, if any."""

    round: int
    state: ReceivedState
    statistics: bytes = b""


def read_state(
    number: int, like: StateTransfer, run: int
) -> StoreCoroutine[StoredCheckpoint | None]:
    """Returns the state of that round in the shapes of `like`; None if it is lost or damaged."""
    host.make_room()
    if (frame := (yield from get_whole(f"state/{number}"))) is None:
        return None
    # Views, since a slice of bytes would be another copy of the model.
    first, statistics = split_statistics(memoryview(frame))
    try:
        state = like.unseal(first, run, 0)
        if statistics:
            unseal(statistics, Address(run, number, 0, BUFFER_PART), Kind.VECTOR)
        if state.history.get("round") != number:
            raise FrameError(f"it is the state of round {state.history.get('round')}")
    except FrameError as error:
        log_warning("damaged-file", "state/%d is damaged, and is not used: %s", number, error)
        return None
    return StoredCheckpoint(number, state, bytes(statistics))


class Checkpoints:
    """Stores one worker's model in its run, and finds the newest state there.

    Args:
        site: joins the run.
        run: its settings.
        statistics: writes and reads the worker's running statistics.

    Attributes:
        damaged: the rounds of the states that could not be read.
    """

    def __init__(self, whole: WholeModel, run: Run, statistics: PostedStatistics) -> None:
        self._run, self._number, self._statistics = run, fingerprint(run), statistics
        self._whole, worker = whole, whole.worker
        self.damaged: set[int] = set()
        # Beside a late round, FSDP2 puts gathered tensors in the place of its shards.
        shards = _parameters(worker)
        self._shards = shards if any(is_sharded(p) for _, p in shards) else None
        self._at_start = {name: _sum(t) for name, t in self._untrained(worker).items()}
        self._changed: set[str] = set()

    def newest(self, after: int) -> StoreCoroutine[StoredCheckpoint | None]:
        """Returns the newest whole state that is later than a round, or None."""
        for number in numbers((yield Names("state")))[::-1]:
            if number > after and number not in self.damaged:
                like = self._whole.like_state()
                if (found := (yield from read_state(number, like, self._number))) is not None:
                    values = self._statistics.of_state(found.statistics, number)
                    if values is None:
                        return found
                    return replace(found, state=replace(found.state, buffers=values))
                self.damaged.add(number)
        return None

    def store(self, worker: Worker) -> StoreCoroutine[bool]:
        """Stores the model as it is after the last round; returns whether nobody else has."""
        number = worker.round
        # Stored first, so that there is no state without them.
        yield write_settings(self._run, f"settings/{number}")
        self._look(self._untrained(worker))
        yield self._rest(worker)
        # Every release reads a history here, though a bucket has its lists for that.
        history = {"round": number, "reigns": [], "stamp": 0, **worker.monitor.to_json()}
        state = StateTransfer(history, *self._whole.state(), host.empty(0)).pieces(self._number, 0)
        behind = self._statistics.behind_state(number)
        created = yield from self._create(f"state/{number}", (*state, behind), f"pieces/{number}")
        del state
        host.make_room()
        if not created:
            return False
        frozen = {name: t for name, t in self._untrained(worker).items() if _is_frozen(t)}
        if frozen and FROZEN.rpartition("/")[2] not in (yield Names("frozen")):
            saved = _saved({"rest": _on_host(self._whole.with_whole_shards(frozen))})
            yield from self._create(FROZEN, (saved,), "frozen/pieces")
        return True

    def store_once(self, worker: Worker) -> StoreCoroutine[None]:
        """Like `store`, unless a state is at least as new, or another worker has begun this one."""
        has_newer = any(number >= worker.round for number in numbers((yield Names("state"))))
        if not has_newer and (yield write_settings(self._run, f"settings/{worker.round}")):
            yield from self.store(worker)

    def _create(self, name: str, data: Sequence[Bytes], folder: str) -> StoreCoroutine[bool]:
        host.make_room()  # For an object store the data are joined.
        if self._run.get("format", 1) > WITH_NOTES:
            return (yield from create_in_pieces(name, data, folder))
        return bool((yield Create(name, tuple(data))))

    def store_buffers(self, worker: Worker, leaves: bool = False) -> StoreCoroutine[None]:
        """Stores what training has changed beside the parameters, such as BatchNorm's statistics.

        Much of it is stored only after 1, 2, 4, ... rounds, and when the worker leaves.
        """
        untrained = self._untrained(worker)
        small = {name: t for name, t in untrained.items() if not _is_frozen(t)}
        at_times = leaves or not worker.round & (worker.round - 1)
        self._look(untrained if at_times else small)
        size = sum(t.nbytes for n, t in untrained.items() if n in small or n in self._changed)
        if self._changed and (at_times or size <= CHEAP):
            yield self._rest(worker)

    def _untrained(self, worker: Worker) -> dict[str, Tensor]:
        """Returns the tensors of the model's state that no round moves, by name.

        Quantized weights are left out: only their own library can read them again.
        """
        if (module := _module_of(worker)) is None:
            return {}
        trained, named = {id(p) for _, p in worker.named}, self._shards or _parameters(worker)
        found = {n: p for n, p in named if id(p) not in trained and not is_quantized(local(p))}
        for prefix, inner in module.named_modules(remove_duplicate=False):
            for name, buffer in saved_buffers(inner).items():
                found[f"{prefix}.{name}".lstrip(".")] = buffer
        return found

    def _look(self, tensors: dict[str, Tensor]) -> None:
        """Notes which of these tensors have changed since the worker joined."""
        unchanged = tensors.keys() - self._changed
        self._changed |= {n for n in unchanged if _sum(tensors[n]) != self._at_start.get(n)}

    def _rest(self, worker: Worker) -> Create:
        """Returns the call that stores what an export needs beside `state` and `frozen`."""
        module, untrained = _module_of(worker), self._untrained(worker)
        own = {n: t for n, t in untrained.items() if n in self._changed or not _is_frozen(t)}
        # Local steps beside a late round have changed the model's own statistics since.
        agreed = worker.shared.agreed_copies()
        own = {name: agreed.get(id(tensor), tensor) for name, tensor in own.items()}
        named = self._shards or _parameters(worker)
        first = {id(p): name for name, p in named if name in worker.spans.names}
        while isinstance(inside := module.module if isinstance(module, Part) else module, Mirror):
            module = inside.original()
        rest = {
            "rest": _on_host(own),
            "frozen": sorted(untrained.keys() - own.keys()),
            "tied": {name: first[id(p)] for name, p in named if id(p) in first},
            "files": {} if module is None else files_beside(module),
        }
        return Create(f"rest/{worker.round}", bytes(_saved(rest)))


def clean_up() -> StoreCoroutine[None]:
    """Removes the run's own objects from before its last states; it stops at the first failure."""
    states = numbers((yield Names("state")))
    if len(states) < KEPT:
        return
    oldest = states[-KEPT]
    for folder in ("state", "rest", "settings"):
        old = tuple(f"{folder}/{r}" for r in numbers((yield Names(folder))) if r < oldest)
        if old and not (yield Remove(old)):
            return
    for folder in ("rounds", "ends", "pieces"):
        for name in sorted((yield Names(folder))):
            if any(r < oldest for r in numbers([name.partition(".")[0]])):
                inside = f"{folder}/{name}"
                own = [f"{inside}/{n}" for n in (yield Names(inside)) if OF_A_ROUND.fullmatch(n)]
                if not (yield Remove((*own, f"{inside}/"))):
                    return


def _module_of(worker: Worker) -> nn.Module | None:
    """Returns the model, or None if only its parameters were given."""
    return worker.given if isinstance(worker.given, nn.Module) else None


def _parameters(worker: Worker) -> Named:
    """Returns the model's parameters, tied ones under each of their names."""
    module = _module_of(worker)
    return [] if module is None else list(module.named_parameters(remove_duplicate=False))


def _is_frozen(tensor: Tensor) -> bool:
    return isinstance(tensor, nn.Parameter) or is_sharded(tensor) or tensor.numel() >= LARGE


def _sum(tensor: Tensor) -> int:
    """Returns a checksum; 0 for a tensor whose bytes this rank cannot read."""
    plain = tensor.layout == torch.strided and not tensor.is_meta and not is_quantized(tensor)
    return piecewise.checksum(tensor) if plain and not is_sharded(tensor) else 0


def _on_host(tensors: dict[str, Tensor]) -> dict[str, Tensor]:
    """Returns the tensors on the host; tied ones stay tied, and so are stored once."""
    moved = {id(t): t for t in tensors.values()}
    # Not into pinned memory, which rounds need and torch never gives back.
    moved = {key: t.detach().to(host.CPU) for key, t in moved.items()}
    return {name: moved[id(t)] for name, t in tensors.items()}


def _saved(content: dict[str, Any]) -> memoryview:
    file = io.BytesIO()
    torch.save(content, file)
    return file.getbuffer()
