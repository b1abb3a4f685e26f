"""Decides when a state is stored, and refuses one that is not finite or would fill the disk.

A *state* is the weights and the optimizer state; states.py has its format. A group's leader calls
`store` once `due_at` has passed. That coroutine yields store requests, which a driver answers.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from thinwire.base import tensor_file
from thinwire.base.units import format_size
from thinwire.base.warning import WarningName, log_warning
from thinwire.coordination.machine.transfers import TransferMeter
from thinwire.coordination.store.calls import FreeBytes, StoreCoroutine, now
from thinwire.sync.costs.estimates import STATE_BYTES
from thinwire.sync.state.replica import Content, Replica
from thinwire.sync.state.states import (
    TrainingState,
    bytes_in,
    remove_all_but_newest,
    store_state,
)

MIN_INTERVAL = 120.0
TIME_SHARE = 0.02
"""A group stores its state at most every `MIN_INTERVAL` seconds, and spends at most `TIME_SHARE` of
its time on that."""
WRITE_RATE = 50e9 / 86_400
MAX_WEAR_INTERVAL = 3600.0
"""To spare an SSD, writes average at most `WRITE_RATE` bytes per second, unless that would allow
fewer than one state per hour."""
SPARE_BYTES = 1 << 20
"""The number of bytes that always stay free on the disk, for the heartbeats."""


class StoredState(NamedTuple):
    """The path of a stored state, or an empty path and the reason why it was not stored."""

    path: str = ""
    why_not: str = ""


class StateWriter:
    """Stores the states of one machine.

    Args:
        replica: provides the machine's training state.
        transfers: receives the progress of each write.
        random_bytes: returns the given number of random bytes.

    Attributes:
        due_at: the time at which a group should store the next state.
    """

    def __init__(
        self, replica: Replica, transfers: TransferMeter, random_bytes: Callable[[int], bytes]
    ) -> None:
        self.due_at = math.inf
        self._replica = replica
        self._transfers = transfers
        self._random_bytes = random_bytes
        # The time by which all writes so far will have averaged `WRITE_RATE`.
        self._written_until = -math.inf
        self._has_warned = False

    def group_begins(self, time: float) -> None:
        """Starts the first interval."""
        if self.due_at < math.inf:
            return
        seconds = MIN_INTERVAL
        # A machine alone stores nothing, so its steps are stored as soon as `WRITE_RATE` allows.
        if self._replica.position:
            entries = self._replica.costs(2).entries  # The same for any number of machines.
            seconds = min(seconds, STATE_BYTES * entries / WRITE_RATE)
        self.due_at = time + seconds

    def store(self, content: Content, is_last: bool = False) -> StoreCoroutine[StoredState]:
        """Stores the current state, or warns why not. `is_last` means that no training follows."""
        start_time = yield from now()
        self.due_at = max(self._written_until, start_time + MIN_INTERVAL)
        if not self._replica.is_finite():
            reason = "the model's weights are not finite. Resume the run from an earlier checkpoint"
            return self._refuse("non-finite", reason, is_last)
        state = TrainingState(self._replica.steps, self._replica.entries(content))
        size = bytes_in(state.entries)
        # The script's next checkpoint is about as large, and must still fit.
        needed = SPARE_BYTES + (size if is_last else 2 * size)
        free = yield FreeBytes()
        if free is not None and free < needed:
            yield from remove_all_but_newest()
            free = yield FreeBytes()
        path = ""
        if free is None or free >= needed:
            progress = partial(self._transfers.update, "state")
            path = yield from store_state(state, self._random_bytes(4).hex(), progress)
            self._transfers.end()
        time = yield from now()
        self.due_at = max(self.due_at, time + (time - start_time) / TIME_SHARE)
        if not path:
            reason = (
                f"the listener's disk has no room for a state of {format_size(size)}. Keep "
                f"{format_size(needed)} free on the disk of the run's folder"
            )
            return self._refuse("cannot-write", reason, is_last)
        written_until = max(time, self._written_until) + size / WRITE_RATE
        self._written_until = min(written_until, time + MAX_WEAR_INTERVAL)
        self.due_at = max(self.due_at, self._written_until)
        self._has_warned = False
        return StoredState(path)

    def entries_to_stream(self) -> dict[str, Any] | None:
        """Returns the entries of the current state; None if it is not fit for a stream."""
        entries = self._replica.entries("state")
        return entries if self._replica.is_finite() and tensor_file.is_plain(entries) else None

    def _refuse(self, name: WarningName, reason: str, is_last: bool) -> StoredState:
        if is_last:
            log_warning(
                name,
                "the run's folder lacks the latest steps, so a resumed run or an export will "
                "also lack them: %s", reason,
            )  # fmt: skip
        elif not self._has_warned:
            log_warning(name, "no state is stored, since %s", reason)
        self._has_warned = True
        return StoredState(why_not=reason)
