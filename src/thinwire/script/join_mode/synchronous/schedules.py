"""Undoes the schedulers' updates after a step that the other machines have not taken.

If the script skips a batch on one machine, all machines drop that batch; see drops.py, which uses
this module. A script that has not skipped it still steps its schedulers, so its learning rates
would otherwise differ from those of the other machines.
"""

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
    """Saves and restores the optimizers' schedulers. They are looked up once a batch is skipped.

    Args:
        replica: the replica that holds the optimizers.
        made_after: an object that is older than the schedulers, which limits the search for them.
    """

    def __init__(self, replica: ScriptReplica, made_after: object) -> None:
        self._replica = replica
        self._made_after = made_after
        self._optimizers_at_search = 0
        self._known_schedulers: WeakSet[LRScheduler] = WeakSet()
        self._saved: list[tuple[LRScheduler, dict[str, Any], list[float]]] = []

    def _schedulers(self) -> list[LRScheduler]:
        trained = self._replica.trained.values()
        if self._optimizers_at_search != len(trained):
            self._optimizers_at_search = len(trained)
            optimizers = [t.optimizer() for t in trained if not t.is_released]
            schedulers = objects_of(LRScheduler, self._made_after)
            attached = (s for s in schedulers if hasattr(s, "optimizer"))
            self._known_schedulers = WeakSet(
                s for s in attached if innermost(s.optimizer) in optimizers
            )
        return list(self._known_schedulers)

    def steps(self) -> int:
        """Returns the sum of the schedulers' step counts."""
        return sum(int(getattr(scheduler, "last_epoch", 0)) for scheduler in self._schedulers())

    def save(self) -> None:
        """Saves the schedulers' state, unless an earlier state is already saved."""
        if self._saved:
            return
        for scheduler in self._schedulers():
            rates = [float(group["lr"]) for group in scheduler.optimizer.param_groups]
            self._saved.append((scheduler, copy(vars(scheduler)), rates))

    def restore_if_beyond(self, steps: int) -> None:
        """Restores the saved state if the schedulers are past `steps`; always discards it."""
        if self._saved and self.steps() > steps:
            for scheduler, state, rates in self._saved:
                vars(scheduler).update(state)
                set_rates(scheduler.optimizer, rates)
        self._saved = []
