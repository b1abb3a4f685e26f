"""Remembers the optimizers that get no rounds, and checks that their steps are not lost.

Whether an optimizer needs rounds is guessed at its first step. It gets none if another optimizer
seems to step it, or to step on its behalf. If that guess is right, other rounds on the same
parameters keep counting steps.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from weakref import WeakKeyDictionary

from torch.optim import Optimizer

from thinwire.local_steps.worker.held import params_of
from thinwire.script.rounds import ScriptRounds

CHECK_INTERVAL = 8
"""The number of steps that an optimizer without rounds takes between two checks."""
LASTING_STEPS = 64
"""An optimizer that takes this many steps while the model trains is part of the training."""


class Reason(Enum):
    """Why an optimizer has no rounds."""

    DELEGATED = auto()
    """Another optimizer's rounds count its steps."""
    NOT_SHARED = auto()
    """The optimizer's tensors belong to no model that the workers share."""


@dataclass
class _Entry:
    """The decision on one optimizer, its steps since then, and the step counts of the rounds."""

    reason: Reason
    groups: int
    counted: list[tuple[int, int]]
    steps: int = 0


def rounds_on(optimizer: Optimizer, running: Sequence[ScriptRounds]) -> list[ScriptRounds]:
    """Returns the rounds that synchronize some parameter of an optimizer."""
    param_ids = set(map(id, params_of(optimizer)))
    return [rounds for rounds in running if any(id(p) in param_ids for _, p in rounds.worker.named)]


def _step_counts(running: Sequence[ScriptRounds]) -> list[tuple[int, int]]:
    return [(id(rounds), rounds.cycle.steps) for rounds in running]


class WithoutRounds:
    """A weak set of the optimizers that have no rounds, with the reason for each."""

    def __init__(self) -> None:
        self._entries: WeakKeyDictionary[Optimizer, _Entry] = WeakKeyDictionary()

    def __contains__(self, optimizer: Optimizer) -> bool:
        return optimizer in self._entries

    def __iter__(self) -> Iterator[Optimizer]:
        return iter(self._entries)

    def add(self, optimizer: Optimizer, reason: Reason, running: Sequence[ScriptRounds]) -> None:
        """Records why an optimizer has no rounds. This holds until it gains a parameter group."""
        counted = _step_counts(
            rounds_on(optimizer, running) if reason is Reason.DELEGATED else running
        )
        self._entries[optimizer] = _Entry(reason, len(optimizer.param_groups), counted)

    def discard(self, optimizer: Optimizer) -> None:
        """Forgets the decision on an optimizer, if there is one."""
        self._entries.pop(optimizer, None)

    def is_decided(self, optimizer: Optimizer) -> bool:
        """Returns whether a decision holds for this optimizer."""
        entry = self._entries.get(optimizer)
        return entry is not None and entry.groups == len(optimizer.param_groups)

    def loses_steps(self, optimizer: Optimizer, running: Sequence[ScriptRounds]) -> bool:
        """Counts a step, and returns True if no rounds have counted the optimizer's last steps."""
        entry = self._entries.get(optimizer)
        if entry is None or entry.reason is not Reason.DELEGATED:
            return False
        entry.steps += 1
        if entry.steps % CHECK_INTERVAL:
            return False
        before = entry.counted
        entry.counted = _step_counts(rounds_on(optimizer, running))
        return entry.counted == before

    def trains_alone(
        self, optimizer: Optimizer, running: Sequence[ScriptRounds], synchronous_steps: int
    ) -> bool:
        """Counts a step, and returns True once if unshared tensors keep training with the model."""
        entry = self._entries.get(optimizer)
        if entry is None or entry.reason is not Reason.NOT_SHARED:
            return False
        entry.steps += 1
        counted = [*_step_counts(running), (0, synchronous_steps)]
        entry.counted = counted if entry.steps == 1 else entry.counted
        # The optimizer of an adversarial attack takes all its steps between two steps of the model.
        return entry.steps == LASTING_STEPS and counted != entry.counted
