"""Chooses the state that an interrupt stores, which must match its position in the loops.

Between two steps, that is the present state. Between two loops, the script may have stepped a
scheduler or counted an epoch, and a resumed program does so again. So that state is kept from the
moment at which the last loop has ended.
"""

from __future__ import annotations

from collections.abc import Mapping
from copy import deepcopy
from dataclasses import replace
from typing import Any, NamedTuple

from thinwire.local_steps.worker.devices import copy_to_host
from thinwire.sync.connect.replica import GRADIENTS, LoopPosition, LoopReplica
from thinwire.sync.connect.rng import RngState
from thinwire.sync.reducer.checksums import checksum_of_tensors
from thinwire.trainers.rollouts import tensors_in

MAX_COPIED_BYTES = 1 << 26
"""A kept state copies its smallest tensors up to this size. The others seldom change between two
loops, and a checksum shows if they have."""
Entries = dict[str, Any]


class Boundary(NamedTuple):
    """A position between two steps: `LoopPosition.steps`, its `index`, and the RNG state."""

    steps: int
    batch: int
    rng: RngState


class KeptState:
    """A state's entries as they were at one moment."""

    def __init__(self, entries: Mapping[str, Any]) -> None:
        tensors = {id(tensor): tensor for tensor in tensors_in(entries)}
        self._shared = []  # The tensors beyond `MAX_COPIED_BYTES`, which are not copied.
        size = 0
        for key, tensor in sorted(tensors.items(), key=lambda item: item[1].nbytes):
            size += tensor.nbytes
            if size <= MAX_COPIED_BYTES:
                tensors[key] = copy_to_host(tensor.detach())
            else:
                self._shared.append(tensor)
        self.entries: Entries = deepcopy(dict(entries), tensors)
        self._checksum = checksum_of_tensors(self._shared)

    @property
    def is_copy(self) -> bool:
        """Whether the entries share no tensor with the script's objects."""
        return not self._shared

    def is_intact(self) -> bool:
        """Returns whether the entries still have the values of that moment."""
        return checksum_of_tensors(self._shared) == self._checksum


class ResumePoints:
    """Tracks the latest point from which one program could resume exactly.

    `Session` calls `step_may_begin` and `update_begins` in each step, `loop_ends` or `loop_is_left`
    after a loop, and `latest` after an interrupt.
    """

    def __init__(self, replica: LoopReplica) -> None:
        self._replica = replica
        # Set while the live objects still have the state of that position, so no copy is needed.
        self._boundary: Boundary | None = None
        self._end_of_loop: KeptState | None = None
        # The state of a loop that was left, in case the cause turns out to be an interrupt.
        self._within_loop: Entries | None = None

    def forget(self) -> None:
        """Runs before another state is loaded."""
        self._boundary = None
        self._end_of_loop = None
        self._within_loop = None

    def step_may_begin(self) -> None:
        """Marks the present position, at which no gradient is pending."""
        position = self._replica.loop_position
        self._boundary = Boundary(position.steps, position.index, self._replica.rng())
        self._within_loop = None
        if self._end_of_loop is not None and not self._end_of_loop.is_copy:
            self._end_of_loop = None  # The next step changes its tensors.

    def update_begins(self) -> None:
        """Runs before the weights change."""
        self._boundary = None

    def loop_ends(self, end: LoopPosition, has_gradients: bool) -> None:
        """Keeps the state at the end of a loop. `end` is the position of that state."""
        entries = self._replica.entries_at(end, self._replica.rng(), has_gradients)
        self._end_of_loop = KeptState(entries)
        self._boundary = None
        self._within_loop = None

    def loop_is_left(self, end: LoopPosition, has_gradients: bool, is_complete: bool) -> None:
        """Like `loop_ends`, for a `break` or an exception, which cannot be told apart yet.

        Args:
            end: the position at which the loop has ended, if it was a `break`.
            has_gradients: whether a gradient is pending.
            is_complete: whether the last step can count as taken.
        """
        boundary = self._boundary
        if is_complete:
            boundary = Boundary(end.steps, end.index, self._replica.rng())
        self.loop_ends(end, has_gradients)
        assert self._end_of_loop is not None
        if boundary is not None:
            saved_entries = self._end_of_loop.entries.items()
            entries = {
                name: value for name, value in saved_entries if not name.startswith(GRADIENTS)
            }
            position = dict(vars(self._position_at(boundary)))
            self._within_loop = entries | {"position": position, "rng": boundary.rng}

    def left_loop_is_over(self) -> None:
        """Records that the program cannot re-enter the loop that it left last."""
        if self._end_of_loop is not None:
            self._end_of_loop.entries["position"]["is_over"] = True

    def latest(self, is_within_loop: bool) -> Entries | None:
        """Returns the entries of the latest exact state; None if there is none.

        Args:
            is_within_loop: whether the interrupt is what has made the program leave its last loop.
        """
        if self._boundary is not None:
            return self._replica.entries_at(self._position_at(self._boundary), self._boundary.rng)
        if self._end_of_loop is None or not self._end_of_loop.is_intact():
            return None
        return self._within_loop if is_within_loop else self._end_of_loop.entries

    def _position_at(self, boundary: Boundary) -> LoopPosition:
        return replace(self._replica.loop_position, steps=boundary.steps, index=boundary.batch)
