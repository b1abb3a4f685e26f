"""Counts the steps of an optimizer that has no rounds, and records them in its checkpoints.

A *round* is the exchange in which the machines combine their updates after some local steps.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch.optim import Optimizer

from thinwire.base.private_apis.torch import never_compiled
from thinwire.coordination.state.phases import Phase
from thinwire.local_steps.worker.held import params_of
from thinwire.script.follower import ScriptFollower
from thinwire.script.join_mode.data.loaders import MachineData
from thinwire.script.join_mode.optimizers.state import with_position

TRAINED_INTERVAL = 16
"""The number of steps between two checks for tensors that have begun to train."""


class CountedSteps:
    """Follows one optimizer, without keeping it alive.

    It is the base of `PlainSteps` and `SynchronousSteps`. They call `_is_new_step` before each
    step, and a hook calls `_after_step`. Either may run twice for a step, which counts once.

    Args:
        optimizer: the optimizer, which is about to step.
        phase: holds the optimizer's number, its step count, and the tensors that it trains.
        origin: the run's unique name, which is stored in the optimizer's checkpoints.
        data: the loaders and plans of this process.
        follower: the `ScriptFollower` of this process.

    Attributes:
        steps: the number of steps that the script has taken with the optimizer.
        was_idle: whether the last step did not train, since the run had already taken that step.
        trained: the indices of all tensors that the optimizer has trained.
        on_step: a callback that runs after each step.
        on_end: a callback that runs if training ends without any rounds.
    """

    def __init__(
        self,
        optimizer: Optimizer,
        phase: Phase,
        origin: str,
        data: MachineData,
        follower: ScriptFollower,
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
        # The count of backward passes when the current step began; None once that step is counted.
        self._begun_at: int | None = follower.passes
        self._hooks = [
            optimizer.register_step_post_hook(never_compiled(self._after_step)),
            optimizer.register_state_dict_post_hook(self._with_position),
        ]

    @property
    def steps_behind(self) -> int:
        """The number of the run's steps that the script must still run through to catch up."""
        return 0

    @property
    def is_behind(self) -> bool:
        """Whether the weights belong to another step than the script's, for any optimizer."""
        return False

    def _is_new_step(self, optimizer: Optimizer) -> bool:
        """Begins a step; returns False if one has begun since the last backward pass."""
        passes = self._follower.passes
        if self._begun_at == passes:
            return False  # A scaler, or a subclass, has announced this step already.
        self._after_step(optimizer)  # A scaler may have skipped the last step, which counts, too.
        self._begun_at = passes
        return True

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
        """Runs after each step has been counted. Subclasses extend it."""
        self._data.splitter.plain_steps = self.steps - self.phase.step

    def _look_at_tensors(self, optimizer: Optimizer) -> None:
        self.trained.update(n for n, p in enumerate(params_of(optimizer)) if p.requires_grad)

    def _with_position(self, _: Optimizer, state: dict[str, Any]) -> dict[str, Any]:
        return with_position(state, self._data, self.phase.optimizer, self.steps, self.origin)

    def remove_hooks(self) -> None:
        """Stops counting."""
        for hook in self._hooks:
            hook.remove()

    def end(self) -> None:
        """Runs when the optimizer's training ends."""
        self.remove_hooks()
        self.on_end()
