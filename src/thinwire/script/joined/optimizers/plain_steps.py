"""Counts the steps of an optimizer that has no rounds yet, since no other machine trains.

So a machine alone keeps no copy of its model, and computes what the plain script would.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch.optim import Optimizer

from thinwire.internals.torch import default_store, never_compiled
from thinwire.join_mode.machine.channel import Channel
from thinwire.join_mode.membership.peers import must_join
from thinwire.join_mode.state.phases import Phase
from thinwire.replica.held import params_of
from thinwire.script.ending import all_agree
from thinwire.script.follower import Deferred, ScriptFollower
from thinwire.script.joined.data.loaders import MachineData
from thinwire.script.joined.optimizers.ddp import store_key
from thinwire.script.joined.optimizers.state import with_position
from thinwire.script.joined.process.machine import own_ranks
from thinwire.script.joined.split.timer import MIN_STEPS, StepTimer, StepTimes, TimedStep
from thinwire.trainers.site_join import OPEN_BLOCKS

RANKS_TIMEOUT = 2.0
"""Seconds for which a rank waits for those that may learn of another machine a step later."""
TRAINED_INTERVAL = 16
"""Steps between two looks for tensors that have begun to train."""


class PlainSteps(Deferred):
    """Follows one optimizer, without keeping it alive.

    Args:
        optimizer: is about to step.
        phase: has its number, its steps so far, and the tensors that it trains.
        origin: names the run in its checkpoints.
        data: this process's.
        follower: this process's.
        channel: to the launcher.
        was_cut_off: whether it trains alone because the store has failed.

    Attributes:
        steps: the script's.
        was_idle: whether its last step has only been run through, since the run had taken it.
        trained: the indices of all tensors that it has trained.
        on_step, on_end: are called after each step, and if it ends without any rounds.
    """

    def __init__(
        self,
        optimizer: Optimizer,
        phase: Phase,
        origin: str,
        data: MachineData,
        follower: ScriptFollower,
        channel: Channel,
        was_cut_off: bool,
    ) -> None:
        self.phase = phase
        self.origin = origin
        self.steps = phase.step
        self.was_idle = False
        self.trained = set(phase.trained)
        self.on_step: Callable[[], None] = lambda: None
        self.on_end: Callable[[], None] = lambda: None
        self._data = data
        self._follower = follower
        self._channel = channel
        self._was_cut_off = was_cut_off
        self._times = StepTimes()
        self._timer = StepTimer(params_of(optimizer)[0].device, self._times.add)
        # The backward passes before a step that has begun, and is not counted yet.
        self._begun_at: int | None = follower.passes
        self._hooks = [
            optimizer.register_step_post_hook(never_compiled(self._after_step)),
            optimizer.register_state_dict_post_hook(self._with_position),
        ]

    @property
    def steps_behind(self) -> int:
        """How many of the run's steps the script has yet to run through."""
        return 0

    @property
    def why_local(self) -> str:
        """Why the run has turned from synchronous steps to local ones; "" if it has not."""
        return ""

    @property
    def has_trained(self) -> bool:
        """False if it has only run through steps that the run had taken."""
        return True

    def needs_rounds(self, optimizer: Optimizer) -> bool:
        passes = self._follower.passes
        if self._begun_at == passes:
            return False  # A scaler, or a subclass, has announced this step already.
        self._after_step(optimizer)  # A scaler may have skipped the last one, which counts, too.
        self._begun_at = passes
        if not self._is_wanted(optimizer):
            return False
        self._look_at_tensors(optimizer)
        return True

    def _is_wanted(self, optimizer: Optimizer) -> bool:
        view = self._channel.view()
        # The shares of another optimizer's rounds cut this one's batches, too.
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
        self._begun_at = None
        self.steps += 1
        if self.steps % TRAINED_INTERVAL == 0:
            self._look_at_tensors(optimizer)
        self._step_is_counted()
        self.on_step()

    def _step_is_counted(self) -> None:
        self._data.splitter.plain_steps = self.steps - self.phase.step
        self._data.splitter.take_weight(())  # Its passes must not count in a later step.
        self._timer.step_ends(TimedStep(1.0))
        self._timer.step_begins()

    def _look_at_tensors(self, optimizer: Optimizer) -> None:
        self.trained.update(n for n, p in enumerate(params_of(optimizer)) if p.requires_grad)

    def _with_position(self, _: Optimizer, state: dict[str, Any]) -> dict[str, Any]:
        return with_position(state, self._data, self.phase.optimizer, self.steps, self.origin)

    def remove_hooks(self) -> None:
        """Stops counting."""
        if len(self._times.steps) >= MIN_STEPS:
            self._data.splitter.seconds_alone = self._times.usual_seconds()
        for hook in self._hooks:
            hook.remove()

    def end(self) -> None:
        self.remove_hooks()
        self.on_end()
