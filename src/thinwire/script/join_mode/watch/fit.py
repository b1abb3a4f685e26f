"""Describes the training loop of Hugging Face's `Trainer` or of Lightning, while it runs."""

from __future__ import annotations

from typing import Any, NamedTuple, Protocol


class TrainerState(Protocol):
    """The state that a trainer and its callbacks have derived from their metrics."""

    def read(self) -> dict[str, Any]:
        """Returns the state as plain data and tensors."""

    def write(self, state: dict[str, Any]) -> None:
        """Loads the state that `read` has returned on another machine."""


class Fit(NamedTuple):
    """One call of a trainer's `train` or `fit`.

    Args:
        state: what the trainer and its callbacks have derived from their metrics.
        last_step: the step at which the trainer ends; 0 if unknown.
        counts_epochs: whether the trainer ends after some epochs, and not after some steps.
        can_skip: whether the trainer can skip steps, and their batches.
    """

    state: TrainerState
    last_step: int
    counts_epochs: bool
    can_skip: bool
