"""Counts the steps of an optimizer that has no rounds yet, since no other machine trains.

A machine that trains alone thus keeps no copy of its model, and matches the plain script.

A *round* is the exchange in which the machines combine their updates after some local steps.
"""

from __future__ import annotations

from typing import Any

from torch.optim import Optimizer

from thinwire.base.private_apis.torch import default_store
from thinwire.coordination.machine.channel import Channel
from thinwire.coordination.membership.peers import must_join
from thinwire.coordination.plans.timer import StepTimer, StepTimes, TimedStep
from thinwire.local_steps.worker.held import params_of
from thinwire.script.ending import all_agree
from thinwire.script.follower import Deferred
from thinwire.script.join_mode.optimizers.counted_steps import (
    TRAINED_INTERVAL,
    CountedSteps,
    CountStart,
)
from thinwire.script.join_mode.optimizers.ddp import store_key
from thinwire.script.join_mode.process.machine import own_ranks
from thinwire.trainers.site_join import OPEN_BLOCKS

RANKS_TIMEOUT = 2.0
"""The seconds that a rank waits for other ranks, which may see a new machine one step later."""


class PlainSteps(CountedSteps, Deferred):
    """Follows one optimizer until another machine joins.

    Args:
        optimizer, start: see `CountedSteps`.
        channel: the channel to the launcher.
        was_cut_off: whether the machine trains alone because the store has failed.

    Attributes:
        trained: the indices of all tensors that the optimizer has trained.
    """

    def __init__(
        self, optimizer: Optimizer, start: CountStart, channel: Channel, was_cut_off: bool
    ) -> None:
        super().__init__(optimizer, start)
        self.trained = set(start.phase.trained)
        self._channel = channel
        self._was_cut_off = was_cut_off
        self._times = StepTimes()
        self._timer = StepTimer(params_of(optimizer)[0].device, self._times.add)

    def needs_rounds(self, optimizer: Optimizer) -> bool:
        if not (self._is_new_step(optimizer) and self._is_wanted()):
            return False
        self._look_at_tensors(optimizer)
        return True

    def count_step(self, optimizer: Optimizer) -> None:
        self._after_step(optimizer)

    def _is_wanted(self) -> bool:
        """Returns whether rounds must begin now, with the same answer on all ranks."""
        view = self._channel.view()  # What the launcher knows of the other machines.
        # The shares of another optimizer's rounds also apply to this optimizer's batches.
        shares_batches = view.is_connected and bool(self._follower.rounds)
        if not (shares_batches or must_join(view, self.phase.folder, self._was_cut_off)):
            return False
        if any(block.has_idle_ranks for block in OPEN_BLOCKS):
            return False
        _, size = own_ranks()
        key = f"thinwire/wanted/{store_key(self.phase.optimizer, self._follower.passes)}"
        return size == 1 or all_agree(default_store(), key, size, True, RANKS_TIMEOUT)

    def _after_step(self, optimizer: Optimizer, *_: Any) -> None:
        if self._begun_at is None:
            return
        self._count_step()
        if self.steps % TRAINED_INTERVAL == 0:
            self._look_at_tensors(optimizer)
        self._data.splitter.finish_step()
        self._timer.step_ends(TimedStep(1.0))
        self._timer.step_begins()
        self._listener.stepped_without_rounds(self, was_fast_forwarded=False)

    def _look_at_tensors(self, optimizer: Optimizer) -> None:
        self.trained.update(n for n, p in enumerate(params_of(optimizer)) if p.requires_grad)

    def remove_hooks(self) -> None:
        whole_steps = self._data.whole_steps
        whole_steps.record_seconds(self._times.seconds_alone())
        whole_steps.record_steps_alone(self.steps - self.phase.step)
        super().remove_hooks()
