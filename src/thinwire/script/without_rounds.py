"""Remembers the optimizers that get no rounds, and checks that their steps are not lost.

That an optimizer needs none is a guess from its first step: another one seems to step it, or to
step for it. If that is true, some rounds on the same parameters keep counting steps.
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
"""The steps of such an optimizer between two checks."""
LASTING_STEPS = 64
"""One that takes so many steps while the model trains is a part of the training."""


class Reason(Enum):
    """Why an optimizer has no rounds."""

    DELEGATED = auto()
    """Another optimizer's rounds count its steps."""
    NOT_SHARED = auto()
    """Its tensors belong to no model that the workers share."""


@dataclass
class _Entry:
    """Holds the decision, the optimizer's steps since, and the steps that rounds have counted."""

    reason: Reason
    groups: int
    counted: list[tuple[int, int]]
    steps: int = 0


def rounds_on(optimizer: Optimizer, running: Sequence[ScriptRounds]) -> list[ScriptRounds]:
    """Returns the rounds that synchronize some parameter of an optimizer."""
    held = set(map(id, params_of(optimizer)))
    return [each for each in running if any(id(p) in held for _, p in each.worker.named)]


def _counted(some: Sequence[ScriptRounds]) -> list[tuple[int, int]]:
    return [(id(each), each.cycle.steps) for each in some]


class WithoutRounds:
    """A weak set of optimizers."""

    def __init__(self) -> None:
        self._entries: WeakKeyDictionary[Optimizer, _Entry] = WeakKeyDictionary()

    def __contains__(self, optimizer: Optimizer) -> bool:
        return optimizer in self._entries

    def __iter__(self) -> Iterator[Optimizer]:
        return iter(self._entries)

    def add(self, optimizer: Optimizer, reason: Reason, running: Sequence[ScriptRounds]) -> None:
        """Records the decision, which holds until the optimizer gets another parameter group."""
        counted = _counted(rounds_on(optimizer, running) if reason is Reason.DELEGATED else running)
        self._entries[optimizer] = _Entry(reason, len(optimizer.param_groups), counted)

    def discard(self, optimizer: Optimizer) -> None:
        """Forgets the decision on an optimizer, if there is one."""
        self._entries.pop(optimizer, None)

    def is_decided(self, optimizer: Optimizer) -> bool:
        """Returns whether a decision holds for this optimizer."""
        entry = self._entries.get(optimizer)
        return entry is not None and entry.groups == len(optimizer.param_groups)

    def loses_steps(self, optimizer: Optimizer, running: Sequence[ScriptRounds]) -> bool:
        """Counts a step, and returns True if no rounds have counted the optimizer's last ones."""
        entry = self._entries.get(optimizer)
        if entry is None or entry.reason is not Reason.DELEGATED:
            return False
        entry.steps += 1
        if entry.steps % CHECK_INTERVAL:
            return False
        before = entry.counted
        entry.counted = _counted(rounds_on(optimizer, running))
        return entry.counted == before

    def trains_alone(self, optimizer: Optimizer, running: Sequence[ScriptRounds]) -> bool:
        """Counts a step, and returns True once if unshared tensors keep training with the model."""
        entry = self._entries.get(optimizer)
        if entry is None or entry.reason is not Reason.NOT_SHARED:
            return False
        entry.steps += 1
        # The optimizer of an adversarial attack takes all its steps between two of the model's.
        return entry.steps == LASTING_STEPS and _counted(running) != entry.counted
