"""The hooks by which one optimizer takes synchronous steps.

stepping/synchronous.py creates a `SynchronousSteps` for each such optimizer. It has session.py
average the gradients over the machines before the optimizer uses them.

A script that is behind the run *fast-forwards*: it runs the steps that the run has already taken,
with a learning rate of zero.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

from torch import nn
from torch.optim import Optimizer

from thinwire.base.own_time import OWN_TIME
from thinwire.base.private_apis.torch import is_capturing, never_compiled
from thinwire.local_steps.worker.held import params_of, training_in
from thinwire.script.follower import Synchronous
from thinwire.script.join_mode.optimizers.counted_steps import CountedSteps, CountStart
from thinwire.script.join_mode.optimizers.rates import LearningRates
from thinwire.script.join_mode.synchronous.additivity import NO_LOSS, has_gradient
from thinwire.script.join_mode.synchronous.gradient_watch import GradientWatch
from thinwire.script.join_mode.synchronous.gradients import GradientMarks, PassCounter
from thinwire.script.join_mode.synchronous.replica import StepOutcome, Trained
from thinwire.script.join_mode.synchronous.session import SyncSession
from thinwire.sync.common.interrupts import Interrupts
from thinwire.sync.common.skips import without_effect
from thinwire.sync.reducer.checksums import are_finite

FIRST_STEPS = 4
"""The number of steps after which the usual number of backward passes per step is known."""


@dataclass
class _OptimizerStep:
    """One step of an optimizer, from its first backward pass to its end.

    Args:
        marks: the marks of the gradients after the latest pass, unless an exchange has followed.
        outcome: what the latest exchange has decided; None before the first.
        is_updating: whether the optimizer has begun to change its weights.
        undo: restores the optimizer after a step that must have no effect.
    """

    marks: GradientMarks | None = None
    outcome: StepOutcome | None = None
    is_updating: bool = False
    undo: ExitStack | None = None


class SynchronousSteps(CountedSteps, Synchronous):
    """Follows an optimizer whose gradients are averaged over all machines that are present.

    A step runs `backward_begins` and `backward_ended` for each pass, and then `step_begins`,
    `_before_step` and `_after_step`. The *exchange*, which averages the gradient, happens in
    `_average`: after the pass that should be the last, or else before clipping, unscaling or the
    step.

    Args:
        optimizer, start: see `CountedSteps`.
        models: the models that the optimizer trains.
        session: takes the steps of this process.
        watch: has seen the gradients of the optimizer's first step.
        signals: holds back a signal during the optimizer's update.

    Attributes:
        trained: the optimizer and its models, as the session needs them.
    """

    def __init__(
        self,
        optimizer: Optimizer,
        start: CountStart,
        models: Sequence[nn.Module],
        session: SyncSession,
        watch: GradientWatch,
        signals: Interrupts,
    ) -> None:
        super().__init__(optimizer, start)
        self.trained = Trained(start.phase, optimizer, models, self)
        self._session = session
        self._watch = watch
        self._signals = signals
        self._passes = PassCounter(watch.passes_at_creation(optimizer))
        self._step = _OptimizerStep(watch.first_marks(optimizer))
        # Only a first step can be unscaled before its exchange, since that begins the following.
        self._unscaled_at = self._follower.passes if watch.is_unscaled(optimizer) else -1
        self._is_in_closure = False
        self._hooks.append(optimizer.register_step_pre_hook(never_compiled(self._before_step)))

    def add_steps(self, steps: int) -> None:
        """Counts steps that the other machines have taken in this script's place."""
        self.steps += steps

    @property
    def steps_behind(self) -> int:
        return self._session.replica.steps_behind(self.trained)

    @property
    def is_behind(self) -> bool:
        return self._session.replica.is_behind

    @property
    def is_unscaled(self) -> bool:
        """Whether a scaler has already unscaled the current gradient."""
        return self._unscaled_at == self._follower.passes

    @property
    def is_averaged(self) -> bool:
        """Whether no backward pass has followed the last exchange."""
        return not self._passes.has_new_passes(self._follower.passes)

    @property
    def is_updating(self) -> bool:
        """Whether the optimizer is changing its weights."""
        return self._step.is_updating

    def step_begins(self, optimizer: Optimizer) -> None:
        self._is_new_step(optimizer)

    # The gradient.

    def _is_last_pass(self) -> bool:
        """Returns whether the present backward pass should complete this optimizer's gradient."""
        splitter = self._data.splitter
        passes_left = splitter.passes_left
        if passes_left is not None:
            is_last = passes_left == 0
        else:
            is_last = self._passes.is_last(self._follower.passes)
            if len(self._follower.synchronous) > 1:
                is_last &= self._passes.may_complete(splitter.passes_of_batch)
        return is_last and not self._data.activity.is_evaluating

    def backward_begins(self) -> None:
        """Runs before each backward pass of the script."""
        if self._session.ranks.in_group and self._is_last_pass() and not is_capturing():
            self._session.last_pass_begins(self.trained)

    def backward_ended(self, optimizer: Optimizer) -> None:
        """Runs after each backward pass of the script."""
        self._step.marks = None
        is_in_window = self._data.splitter.passes_left is not None
        if self._is_last_pass():
            self.gradient_is_needed(optimizer)
        elif self._session.ranks.in_group and not is_in_window:
            self._step.marks = GradientMarks(optimizer, reads_values=self._may_step_early())

    def _may_step_early(self) -> bool:
        """Returns whether a step is likely to follow fewer backward passes than usual."""
        if self.steps < self.trained.first_step + FIRST_STEPS:
            return True
        batches = self._data.sweeps.batches_of_epoch()
        return batches is None or batches[0] <= 1  # At most one batch of the epoch remains.

    def gradient_is_needed(self, optimizer: Optimizer) -> None:
        """Runs before the script clips or unscales its gradients."""
        # The gradient may be for a later optimizer, while no other machine sends this optimizer's.
        if not self._session.replica.is_before_later_steps(self.trained):
            self._average(optimizer)

    def _average(self, optimizer: Optimizer, has_no_pass: bool = False) -> None:
        """Averages the gradient if a backward pass has run since the last exchange.

        `has_no_pass` forces an exchange, for gradients that the script has set without such a pass.
        """
        passes = self._follower.passes
        if self._begun_at not in (None, passes) and not self._is_in_closure:
            self._count_skipped_step(optimizer)
        is_due = has_no_pass or self._passes.has_new_passes(passes)
        if not is_due or is_capturing() or not training_in(optimizer):
            return
        if self._watch.grad_results.sums:
            self._session.stop_splitting(self._watch.grad_results.check_and_forget(optimizer))
        self._passes.exchange_begins(passes, self._data.splitter.passes_of_batch)
        step = self._step
        with OWN_TIME:
            step.outcome = self._session.average(self.trained, optimizer, step.marks)
        if step.outcome is StepOutcome.FAST_FORWARDED:
            self._follower.saves.has_joined_at(self.steps + self.steps_behind)

    def _count_skipped_step(self, optimizer: Optimizer) -> None:
        """Ends the previous step, which a scaler has skipped. The latest pass is the next one's."""
        marks = self._step.marks
        self._after_step(optimizer)
        self._step.marks = marks

    # The step.

    def _before_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> Any:
        """Runs `_prepare_step` now, or after the step's closure, which computes the gradient."""
        # torch passes the optimizer itself as the first argument.
        closure = args[1] if len(args) > 1 else kwargs.get("closure")
        if not callable(closure):
            self._prepare_step(optimizer)
            return None

        def with_mean(*closure_args: Any, **closure_kwargs: Any) -> Any:
            self._is_in_closure = True
            try:
                result = closure(*closure_args, **closure_kwargs)
                self._prepare_step(optimizer)
            finally:
                self._is_in_closure = False
            return result

        if len(args) > 1:
            return (args[0], with_mean, *args[2:]), kwargs
        return args, {**kwargs, "closure": with_mean}

    def _prepare_step(self, optimizer: Optimizer) -> None:
        """Averages the gradient, and disables a step that must have no effect."""
        self._average(optimizer)
        if self._step.outcome is None and is_capturing():
            self._session.step_is_captured()
        elif self._step.outcome is None and has_gradient(optimizer):
            self._session.stop_splitting(NO_LOSS)
            self._average(optimizer, has_no_pass=True)
        step = self._step
        is_usual = step.outcome is StepOutcome.TAKEN and not self._session.replica.skipped
        # The hooks of a subclass and of its base may both run.
        if not is_usual and step.undo is None:
            step.undo = self._disable(optimizer, step.outcome)
        if (stepper := self._session.stepper) is not None:
            stepper.optimizer_steps([optimizer])
        step.is_updating = True

    def _disable(self, optimizer: Optimizer, outcome: StepOutcome | None) -> ExitStack | None:
        """Keeps a step from changing the weights if it must not. Returns what undoes that."""
        undo = ExitStack()
        if outcome is StepOutcome.FAST_FORWARDED:
            rates = LearningRates(optimizer)
            rates.override([0.0] * len(optimizer.param_groups))
            undo.callback(rates.restore)
        elif outcome not in (None, StepOutcome.TAKEN) or self._has_nan_of_other_optimizer(
            optimizer
        ):
            undo.enter_context(without_effect(optimizer))
        else:
            return None
        return undo

    def _has_nan_of_other_optimizer(self, optimizer: Optimizer) -> bool:
        """Clipping by a common norm spreads a NaN from another optimizer's gradients to these."""
        grads = (p.grad for p in params_of(optimizer) if p.grad is not None)
        return bool(self._session.replica.skipped) and not are_finite(grads)

    def scaler_has_stepped(self, optimizer: Optimizer) -> None:
        """Counts a step that a scaler has skipped, so it ends where it does on other machines."""
        self._after_step(optimizer)

    def _after_step(self, optimizer: Optimizer, *_: Any) -> None:
        step = self._step
        if self._begun_at is None:  # The step has been counted, or has only made a state.
            step.is_updating = False
            return
        if step.undo is not None:
            step.undo.close()
        with OWN_TIME:
            self._passes.step_ends()
            self._count_step(is_taken=step.outcome is not StepOutcome.UNCOUNTED)
            is_fast_forwarded = step.outcome is StepOutcome.FAST_FORWARDED
            if is_fast_forwarded:
                self._session.replica.fast_forwarded_step_ends(self.trained)
            self._listener.stepped_without_rounds(self, is_fast_forwarded)
            if not is_fast_forwarded and step.outcome is not StepOutcome.UNCOUNTED:
                self._session.step_ends(self.trained)
        self._step = _OptimizerStep()
        if self._signals.is_waiting:
            self._signals.deliver()

    def steps_to_skip(self, max_steps: float) -> int:
        """Returns the steps that a trainer must skip, up to `max_steps`, and counts them."""
        skipped = int(min(max_steps, self.steps_behind))
        self.steps += skipped
        self._data.step_sampler.follow_backlog(0)
        return skipped

    def end(self) -> None:
        if self._step.undo is not None:
            self._step.undo.close()
        self.trained.end()
        if self._data.activity.fit is not None:  # Any other script may just have a new optimizer.
            self._session.training_ends()
        super().end()


class CatchUpSkipper:
    """Tells a trainer how many steps to skip, up to the end of its present epoch.

    Args:
        steps: the `SynchronousSteps` of the trainer's optimizer.
        steps_of_epoch: the number of steps per epoch; infinite if the trainer's data has no length,
            or if the trainer can skip whole epochs.
    """

    def __init__(self, steps: SynchronousSteps, steps_of_epoch: float) -> None:
        self.steps = steps
        self._steps_of_epoch = steps_of_epoch

    def behind(self, step: int, total: float) -> int:
        """Returns how many steps a trainer must skip, given its current and its final step."""
        # `-step % n` is the distance to the next multiple of n, which is the end of the epoch.
        steps_left = -step % self._steps_of_epoch if self._steps_of_epoch < math.inf else math.inf
        return self.steps.steps_to_skip(max(0, min(steps_left, total - step)))

    def end(self, total: float) -> None:
        """Does nothing, since a later training has a new optimizer."""
