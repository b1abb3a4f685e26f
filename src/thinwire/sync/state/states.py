"""A machine's training state in the run's folder: weights and optimizer state, as raw tensors.

    states/120.5e0c1d2f      a `StateIndex`; it is written last
    states/120.5e0c1d2f-0    a tensor file (base/tensor_file.py) with some of the state's entries

The number is the state's position: the total steps of all the script's optimizers. The two newest
states are kept. A stored state serves a run that starts again, `thinwire export`, and a newcomer
that cannot get it as a stream; see stream.py.

The coroutines yield store requests such as `Create`, and get the answers from a driver; see
coordination/store/calls.py.
"""

from __future__ import annotations

import io
import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import Any, NamedTuple

from torch import Tensor

from thinwire.base import tensor_file
from thinwire.base.warning import log_warning
from thinwire.coordination.store.calls import Create, Names, Remove, StoreCoroutine, get
from thinwire.errors import FrameError
from thinwire.sync.state.spool import Spool, record_of

STATES = "states"
PIECE_BYTES = 1 << 25
"""A piece is closed once it has this many bytes."""
_INDEX_NAME = re.compile(r"(\d{1,18})\.[0-9a-f]+")
Progress = Callable[[int, int], None]
"""A callback that receives the number of bytes done, and the total number of bytes."""
Steps = Mapping[int, int]
"""The step count of each of a script's optimizers, keyed by the optimizer's number."""


class StateIndex(NamedTuple):
    """The index of a stored state: its step counts, and the size in bytes of each piece."""

    steps: Steps
    pieces: Sequence[int]


class TrainingState(NamedTuple):
    """A training state: its step counts, and its entries by name."""

    steps: Steps
    entries: dict[str, Any]


def steps_in(stored: Mapping[str, int]) -> Steps:
    """Restores `Steps` from JSON, which has turned the keys into strings."""
    return {int(optimizer): int(steps) for optimizer, steps in stored.items()}


def position_of(name: str) -> int:
    """Returns the position of the state with this name."""
    return int(name.partition(".")[0])


def stored_states() -> StoreCoroutine[list[str]]:
    """Returns the names of the complete states, the newest last."""
    return sorted(filter(_INDEX_NAME.fullmatch, (yield Names(STATES))), key=position_of)


def write_state(path: str, state: TrainingState, progress: Progress) -> StoreCoroutine[bool]:
    """Writes a state under a new path. Returns False, and leaves nothing, if there is no room."""
    total = bytes_in(state.entries)
    sizes: list[int] = []
    for piece in pieces_of(state.entries):
        progress(sum(sizes), total)
        file = io.BytesIO()
        tensor_file.save(piece, file)
        if not (yield Create(f"{path}-{len(sizes)}", file.getvalue(), waits_for_room=False)):
            break
        sizes.append(file.tell())
    else:
        index = json.dumps(StateIndex(state.steps, sizes)).encode()
        if (yield Create(path, index, waits_for_room=False)):
            return True
    yield Remove(tuple(f"{path}-{number}" for number in range(len(sizes))))
    return False


def store_state(state: TrainingState, token: str, progress: Progress) -> StoreCoroutine[str]:
    """Stores a state, and removes older states. `token` is a new random string for its name.

    Returns:
        The state's path; "" if the disk is full.
    """
    name = f"{sum(state.steps.values())}.{token}"
    while True:
        if not (yield from write_state(f"{STATES}/{name}", state, progress)):
            return ""
        written = sorted((path for path in (yield Names(STATES)) if path.startswith(name)), key=len)
        if len(written) == 1 + sum(1 for _ in pieces_of(state.entries)):  # The index and pieces.
            break
        # Another machine's store has taken over during the transfer, and lacks the first pieces.
        yield Remove(tuple(f"{STATES}/{path}" for path in written))
    earlier_states = [
        path for path in (yield from stored_states()) if position_of(path) <= position_of(name)
    ]
    predecessors = [path for path in earlier_states if path != name]
    kept_states = {name, *predecessors[-1:]}
    names = sorted((yield Names(STATES)), key=len)  # Each index goes before its pieces.
    own_names = filter(_INDEX_NAME.match, names)  # A file manager may have added a file.
    older_names = (path for path in own_names if position_of(path) <= position_of(name))
    yield Remove(
        tuple(f"{STATES}/{n}" for n in older_names if n.partition("-")[0] not in kept_states)
    )
    return f"{STATES}/{name}"


def remove_all_but_newest() -> StoreCoroutine[None]:
    """Removes all states but the newest, to make room for another one."""
    older = (yield from stored_states())[:-1]
    names = sorted((yield Names(STATES)), key=len)  # Each index goes before its pieces.
    yield Remove(tuple(f"{STATES}/{name}" for name in names if name.partition("-")[0] in older))


def read_state(path: str, progress: Progress) -> StoreCoroutine[TrainingState | None]:
    """Returns a state; None if it is damaged, or has just been removed."""
    spool = Spool()
    try:
        steps, sizes = json.loads((yield from get(path)) or b"")
        for number in range(len(sizes)):
            progress(sum(sizes[:number]), sum(sizes))
            _add_piece(spool, (yield from get(f"{path}-{number}")) or b"")
        return TrainingState(steps_in(steps), spool.entries())
    except (ValueError, TypeError, AttributeError, FrameError):
        return None
    finally:
        spool.close()


def _add_piece(spool: Spool, piece: bytes) -> None:
    for data in record_of(tensor_file.load(io.BytesIO(piece))):
        spool.write(data)


def read_steps(name: str) -> StoreCoroutine[Steps]:
    """Returns the step counts of the state with this name; none if its index is damaged."""
    try:
        steps, _ = json.loads((yield from get(f"{STATES}/{name}")) or b"")
        return steps_in(steps)
    except (ValueError, TypeError, AttributeError):
        return {}


def read_newest_state(
    after: int, progress: Progress, least_steps: Steps = MappingProxyType({})
) -> StoreCoroutine[TrainingState | None]:
    """Returns the newest intact state whose position is greater than `after`, or None.

    A script cannot go back, so no optimizer may have fewer steps there than in `least_steps`. The
    position does not show that while a resumed script has met only some of its optimizers.
    """
    for name in reversed((yield from stored_states())):
        if position_of(name) <= after:
            break
        steps = yield from read_steps(name)
        if steps and any(steps.get(number, 0) < least for number, least in least_steps.items()):
            break
        if (state := (yield from read_state(f"{STATES}/{name}", progress))) is not None:
            return state
        log_warning("damaged-file", "%s/%s is damaged, and is not used", STATES, name)
    return None


def pieces_of(entries: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """Yields the entries in groups of about `PIECE_BYTES`."""
    piece: dict[str, Any] = {}
    size = 0
    for name, value in entries.items():
        piece[name] = value
        size += bytes_in(value)
        if size >= PIECE_BYTES:
            yield piece
            piece = {}
            size = 0
    yield piece


def bytes_in(value: Any) -> int:
    """Returns the total size in bytes of the tensors among a state's entries."""
    if isinstance(value, Mapping):
        return sum(map(bytes_in, value.values()))
    return value.nbytes if isinstance(value, Tensor) else 0
