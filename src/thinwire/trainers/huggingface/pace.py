"""Keeps a `Trainer` in step with the others: the same rate, and the same last step."""

from __future__ import annotations

from typing import Any

from thinwire.base.private_apis.transformers import count_as_logged
from thinwire.trainers.follow import Skipper, advance


class Pace:
    """Makes a trainer skip the steps that the run has taken without it.

    Args:
        trainer: the trainer, when it begins to train.
        skipper: knows where the run is.
    """

    def __init__(self, trainer: Any, skipper: Skipper) -> None:
        self._trainer, self.skipper = trainer, skipper
        self._owed = 0

    def skip(self, control: Any, taken: int = 0) -> None:
        """Moves the trainer's count of steps to the run's position.

        Args:
            control: the trainer's. If a log, an evaluation or a checkpoint was due at a skipped
                step, it comes after this one.
            taken: steps that the trainer has taken, and not counted yet.
        """
        trainer, state = self._trainer, self._trainer.state
        step = state.global_step + taken
        skipped = self.skipper.behind(step, state.max_steps)
        state.global_step, self._owed = state.global_step + skipped, self._owed + skipped
        count_as_logged(trainer, skipped)
        for flag, what in (("log", "logging"), ("evaluate", "eval"), ("save", "save")):
            every = getattr(state, f"{what}_steps")
            by_steps = getattr(trainer.args, f"{what}_strategy") == "steps" and every
            if taken and skipped and by_steps and (step + skipped) // every > (step - 1) // every:
                setattr(control, f"should_{flag}", True)

    def set_rate(self) -> None:
        """Steps the scheduler once for each skipped step."""
        scheduler = self._trainer.lr_scheduler
        if self._trainer.is_deepspeed_enabled:  # Accelerate's wrapper leaves steps to the engine.
            scheduler = getattr(scheduler, "scheduler", scheduler)
        advance(scheduler, self._owed)
        self._owed = 0

    def end(self) -> None:
        """Notes where a further `train()` begins."""
        self.skipper.end(self._trainer.state.max_steps)
