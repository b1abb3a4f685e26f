"""A fit's progress: whether it has taken its last step, and whether the run is ahead of it."""

from __future__ import annotations

from math import ceil, inf
from typing import Any

from thinwire.base.private_apis.lightning import batches_that_stepped, skips_backward
from thinwire.base.warning import warn
from thinwire.trainers.follow import Skipper, advance

NEVER = 1 << 62
"""A scheduler frequency so large that Lightning never steps the scheduler."""


class Pace:
    """Makes a trainer skip the steps that the run has taken without it.

    The trainer's `global_step` jumps, but its epoch count does not. So once it has skipped steps,
    the end by `max_epochs` and the per-epoch schedulers follow `global_step`, too.

    Args:
        trainer: the Lightning trainer, when it begins to train.
        skipper: tells how many steps the trainer is behind the run.

    Attributes:
        total: the step after which the fit ends; infinite if that is not known.
    """

    def __init__(self, trainer: Any, skipper: Skipper) -> None:
        self._trainer, self.skipper = trainer, skipper
        loop = trainer.fit_loop.epoch_loop
        self._automatic = trainer.lightning_module.automatic_optimization
        self._counts = loop.manual_optimization.optim_step_progress.total
        if self._automatic:
            self._counts = loop.automatic_optimization.optim_progress.optimizer.step.total
        self._epoch, self.total = steps_of_epoch(trainer), last_step(trainer)
        self._by_epochs: list[tuple[Any, int]] = []
        self._seen = trainer.global_step
        # A checkpoint may be of a fit that had skipped steps.
        self._skips = False
        if self._automatic and trainer.global_step != batches_that_stepped(trainer):
            self._take_over()

    def skip(self) -> None:
        """Moves the trainer to the run's position; call it at the start and after each batch."""
        trainer, step = self._trainer, self._trainer.global_step
        if skipped := self.skipper.behind(step, self.total):
            self._take_over()
            self._counts.ready += skipped
            self._counts.completed += skipped
            for config in trainer.lr_scheduler_configs if self._automatic else ():
                if config.interval == "step":
                    advance(config.scheduler, _passed(step, step + skipped, config.frequency))
        for config, frequency in self._by_epochs:
            advance(config.scheduler, _passed(self._seen, step + skipped, frequency * self._epoch))
        self._seen = step + skipped
        if self.has_reached_end:
            trainer.should_stop = True

    @property
    def has_reached_end(self) -> bool:
        """Whether the fit has skipped steps, and has come to the run's last step."""
        return self._skips and self._seen >= self.total

    def end(self) -> None:
        """Gives the schedulers back to Lightning, and notes where a further fit begins."""
        for config, frequency in self._by_epochs:
            config.frequency = frequency
        self.skipper.end(self.total)

    def _take_over(self) -> None:
        if self._skips:
            return
        self._skips, self._seen = True, self._trainer.global_step
        for config in self._trainer.lr_scheduler_configs:
            if config.reduce_on_plateau or (self._automatic and config.interval == "step"):
                continue
            if self._automatic and self._epoch < inf:
                self._by_epochs.append((config, config.frequency))
                config.frequency = NEVER
                continue
            warn(
                "missed-round",
                f"this worker has missed steps, and its {type(config.scheduler).__name__} "
                "cannot skip them: your module steps it, or it counts epochs of unknown length. "
                "Take the rate from trainer.global_step, which is the run's",
            )


def steps_of_epoch(trainer: Any) -> float:
    """Returns the steps of an epoch; infinite if the data has no length."""
    batches = trainer.num_training_batches
    return inf if batches == inf else ceil(batches / trainer.accumulate_grad_batches)


def last_step(trainer: Any) -> float:
    """Returns the step after which a fit ends; infinite if that is not known."""
    epochs, steps = trainer.max_epochs, trainer.max_steps
    by_epochs = inf if epochs in (None, -1) else epochs * steps_of_epoch(trainer)
    return min(by_epochs, inf if steps == -1 else steps)


def _passed(before: int, after: int, every: float) -> int:
    """Returns how many multiples of `every` lie in the range (before, after]."""
    return int(after // every - before // every)


def is_last_step(trainer: Any) -> bool:
    """Returns whether a fit is known to take no further step."""
    fit, epoch = trainer.fit_loop, trainer.fit_loop.epoch_loop
    batch = epoch.batch_progress
    if only_looks(trainer):
        return True
    if batch.current.processed < batch.current.ready:
        return False
    steps, epochs = epoch.global_step, fit.epoch_progress.current.processed
    if trainer.should_stop and steps >= (fit.min_steps or 0) and epochs >= (fit.min_epochs or 0):
        return True
    if steps >= fit.max_steps > -1:
        return True
    epoch_ends = batch.is_last_batch or batch.current.ready >= trainer.num_training_batches
    return bool(epoch_ends and trainer.current_epoch + 1 >= fit.max_epochs > -1)


def only_looks(trainer: Any) -> bool:
    """Returns whether the trainer takes no more steps, and only updates BatchNorm's statistics.

    StochasticWeightAveraging ends with such an epoch if the model has BatchNorm.
    """
    return skips_backward(trainer)
