"""Undoes the schedulers' updates after a step that the other machines have not taken."""

from __future__ import annotations

from copy import copy
from typing import Any
from weakref import WeakSet

from torch.optim.lr_scheduler import LRScheduler

from thinwire.base.heap import objects_of
from thinwire.script.join_mode.optimizers.learned import set_rates
from thinwire.script.join_mode.synchronous.replica import ScriptReplica
from thinwire.trainers.hooked import innermost


class Schedules:
    """The schedulers of a replica's optimizers. The search for them waits until a batch is skipped.

    Args:
        replica: the replica that holds the optimizers.
        made_after: see `objects_of`.
    """

    def __init__(self, replica: ScriptReplica, made_after: object) -> None:
        self._replica = replica
        self._made_after = made_after
        self._searched_for = 0
        self._found: WeakSet[LRScheduler] = WeakSet()
        self._saved: list[tuple[LRScheduler, dict[str, Any], list[float]]] = []

    def _schedulers(self) -> list[LRScheduler]:
        trained = self._replica.trained.values()
        if self._searched_for != len(trained):
            self._searched_for = len(trained)
            optimizers = [each.optimizer() for each in trained if not each.is_released]
            made = objects_of(LRScheduler, self._made_after)
            every = (each for each in made if hasattr(each, "optimizer"))
            self._found = WeakSet(each for each in every if innermost(each.optimizer) in optimizers)
        return list(self._found)

    def steps(self) -> int:
        """Returns the sum of the schedulers' step counts."""
        return sum(int(getattr(each, "last_epoch", 0)) for each in self._schedulers())

    def save(self) -> None:
        """Saves the schedulers' state, unless an earlier state is already saved."""
        for each in () if self._saved else self._schedulers():
            rates = [float(group["lr"]) for group in each.optimizer.param_groups]
            self._saved.append((each, copy(vars(each)), rates))

    def restore_if_beyond(self, steps: int) -> None:
        """Restores the saved state if the schedulers are past `steps`; always discards it."""
        if self._saved and self.steps() > steps:
            for each, state, rates in self._saved:
                vars(each).update(state)
                set_rates(each.optimizer, rates)
        self._saved = []
