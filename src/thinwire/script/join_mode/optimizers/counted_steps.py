"""Counts the steps of an optimizer that has no rounds, and records them in its checkpoints.

A *round* is the exchange in which the machines combine their updates after some local steps.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Any, NamedTuple, Protocol

from torch.optim import Optimizer

from thinwire.base.private_apis.torch import never_compiled
from thinwire.coordination.state.phases import Phase
from thinwire.script.follower import ScriptFollower
from thinwire.script.join_mode.data.loaders import MachineData
from thinwire.script.join_mode.optimizers.state import with_position

TRAINED_INTERVAL = 16
"""The number of steps between two checks for tensors that have begun to train."""


class StepListener(Protocol):
    """Is told of the steps of an optimizer without rounds; see `OptimizerRegistry`."""

    def stepped_without_rounds(self, counter: CountedSteps, was_fast_forwarded: bool) -> None: ...

    def ended_without_rounds(self, counter: CountedSteps) -> None: ...


class CountStart(NamedTuple):
    """What a `CountedSteps` begins with.

    Args:
        phase: holds the optimizer's number, its step count, and the tensors that it trains.
        origin: the run's unique name, which is stored in the optimizer's checkpoints.
        data: the objects that follow the script's data.
        follower: the `ScriptFollower` of this process.
        listener: is told of each step, and of the end.
    """

    phase: Phase
    origin: str
    data: MachineData
    follower: ScriptFollower
    listener: StepListener


class CountedSteps(ABC):
    """Follows one optimizer, which is about to step, without keeping it alive.

    It is the base of `PlainSteps` and `SynchronousSteps`. They call `_is_new_step` before each
    step, and a hook calls `_after_step`. Either may run twice for a step, which counts once.

    Attributes:
        phase, origin: see `CountStart`.
        steps: the number of steps that the script has taken with the optimizer.
    """

    def __init__(self, optimizer: Optimizer, start: CountStart) -> None:
        self.phase = start.phase
        self.origin = start.origin
        self.steps = start.phase.step
        self._data = start.data
        self._follower = start.follower
        self._listener = start.listener
        # The count of backward passes when the current step began; None once that step is counted.
        self._begun_at: int | None = start.follower.passes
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

    @abstractmethod
    def _after_step(self, optimizer: Optimizer, *_: Any) -> None:
        """Calls `_count_step` and tells the listener, unless the step is counted already."""

    def _count_step(self, is_taken: bool = True) -> None:
        self._begun_at = None
        self.steps += is_taken

    def _with_position(self, _: Optimizer, state: dict[str, Any]) -> dict[str, Any]:
        return with_position(state, self._data, self.phase.optimizer, self.steps, self.origin)

    def remove_hooks(self) -> None:
        """Stops counting."""
        for hook in self._hooks:
            hook.remove()

    def end(self) -> None:
        """Runs when the optimizer's training ends."""
        self.remove_hooks()
        self._listener.ended_without_rounds(self)
