"""The life cycle of a local step, and which weights the model holds meanwhile.

    BETWEEN --> [IN_WRAPPER] --> IN_OPTIMIZER --> [AFTER_INNER] --> BETWEEN, and the step counts
                     '----------------+-----------------'
                                      '-- an exception --> BETWEEN, and it does not

An optimizer's closure runs in `IN_OPTIMIZER`. The states in brackets exist only with a wrapper such
as Lookahead. The global model may be swapped in for a while, but never for an update.

torch calls no hook when a step raises. So a step that hooks have begun records the call that runs
it, and is abandoned as soon as the state is read after that call has ended.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from typing import Protocol

from thinwire.errors import ConfigError

STEPPED_GLOBAL_MODEL = (
    "the optimizer has stepped while the parameters held the global model, and not this worker's "
    "own weights, so the step would be lost. Evaluate the model after step() has returned, and "
    "not inside its closure or its hooks"
)


class StepState(Enum):
    """Where a worker is in its local step."""

    BETWEEN = auto()
    IN_WRAPPER = auto()
    """A wrapper's step runs, and has not yet stepped the inner optimizer."""
    IN_OPTIMIZER = auto()
    AFTER_INNER = auto()
    """A wrapper's step runs, and has stepped the inner optimizer."""
    IDLE = auto()
    """This rank counts steps that only other ranks take."""


class Weights(Enum):
    """Which weights the parameters hold: this worker's own, or the global model."""

    OWN = auto()
    GLOBAL = auto()


class Call(Protocol):
    """A call of an optimizer's `step`."""

    def is_running(self) -> bool: ...


class StepCycle:
    """The state of one optimizer's step. Only its methods change it.

    Attributes:
        steps: the number of steps that the inner optimizer has taken.
        on_abandoned: callbacks that run once a step is known to have ended by an exception.
    """

    def __init__(self) -> None:
        self.steps = 0
        self.on_abandoned: list[Callable[[], None]] = []
        self._state = StepState.BETWEEN
        self._has_wrapper = False
        self._call: Call | None = None
        # torch runs its hooks again in `super().step()`.
        self._nested_calls = 0
        self._open_swaps = 0

    @property
    def state(self) -> StepState:
        """The current state of the step."""
        self.notice_exception()
        return self._state

    @property
    def is_stepping(self) -> bool:
        """Whether an optimizer or its wrapper is currently updating the parameters."""
        return self.state not in (StepState.BETWEEN, StepState.IDLE)

    def notice_exception(self, new_call: Call | None = None) -> None:
        """Abandons a step whose call has ended; `new_call` may have taken that call's place."""
        if self._call is not None and (self._call == new_call or not self._call.is_running()):
            self.abandon()

    def abandon(self) -> None:
        """Ends a step that has raised an exception."""
        self._return_to(StepState.IN_WRAPPER if self._has_wrapper else StepState.BETWEEN)
        for call in self.on_abandoned:
            call()

    def _return_to(self, state: StepState) -> None:
        self._state = state
        self._call = None
        self._nested_calls = 0

    # The inner optimizer.

    def optimizer_begins(self, call: Call | None = None) -> None:
        """Begins the inner optimizer's step. Without `call`, the caller must `abandon` on error."""
        if self._state is StepState.IN_OPTIMIZER:
            self._nested_calls += 1
            return
        self._state = StepState.IN_OPTIMIZER
        self._call = call

    def optimizer_ends(self) -> bool:
        """Ends the inner optimizer's step, and returns whether that ends a local step.

        Raises:
            ConfigError: the optimizer stepped while the parameters held the global model.
        """
        if self._state is not StepState.IN_OPTIMIZER:
            return False  # The optimizer has only initialized its state.
        if self._nested_calls:
            self._nested_calls -= 1
            return False
        self._return_to(StepState.AFTER_INNER if self._has_wrapper else StepState.BETWEEN)
        if self.weights is Weights.GLOBAL:
            raise ConfigError(STEPPED_GLOBAL_MODEL)
        self.steps += 1
        return not self._has_wrapper

    # A wrapper around the inner optimizer, and steps that are only counted.

    def wrapper_begins(self) -> None:
        """Begins the step of a wrapper."""
        self._has_wrapper = True
        self._return_to(StepState.IN_WRAPPER)

    def wrapper_ends(self) -> bool:
        """Ends a wrapper's step, even after an error; returns whether the inner one stepped."""
        has_stepped = self.state is StepState.AFTER_INNER
        self._has_wrapper = False
        self._return_to(StepState.BETWEEN)
        return has_stepped

    def idling_begins(self) -> None:
        """Begins to count the steps of other ranks."""
        self._return_to(StepState.IDLE)

    def idling_ends(self) -> None:
        """Stops counting the steps of other ranks."""
        self._return_to(StepState.BETWEEN)

    # The weights.

    @property
    def weights(self) -> Weights:
        """Which weights the parameters hold."""
        return Weights.GLOBAL if self._open_swaps else Weights.OWN

    def swap_begins(self) -> None:
        """Records that the global model is swapped in; swaps may nest."""
        self._open_swaps += 1

    def swap_ends(self) -> None:
        """Ends the innermost swap."""
        self._open_swaps -= 1

    def check_own_weights(self, call: str) -> None:
        """Raises a ConfigError if training is about to continue inside `agreed_model()`."""
        if self.weights is Weights.GLOBAL:
            raise ConfigError(
                f"{call} was called inside agreed_model(), where the model holds what all workers "
                "agree on, without this one's local steps since: leave the `with` block first"
            )
