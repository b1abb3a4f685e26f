"""The hooks by which one optimizer takes synchronous steps.

stepping/synchronous.py creates a `SynchronousSteps` for each such optimizer. It has session.py
average the gradients over the machines before the optimizer uses them.

A script that is behind the run *fast-forwards*: it runs the steps that the run has already taken,
with a learning rate of zero. The code calls these steps *idle*.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from thinwire.base.own_time import OWN_TIME
from thinwire.base.private_apis.torch import is_capturing, never_compiled
from thinwire.local_steps.worker.held import params_of, training_in
from thinwire.script.follower import Synchronous
from thinwire.script.join_mode.optimizers.counted_steps import CountedSteps
from thinwire.script.join_mode.synchronous.additivity import NO_LOSS, GradResults, has_gradient
from thinwire.script.join_mode.synchronous.gradients import GradientMarks, PassCounter
from thinwire.script.join_mode.synchronous.replica import Trained
from thinwire.script.join_mode.synchronous.session import SyncSession
from thinwire.sync.common.skips import without_effect
from thinwire.sync.reducer.checksums import are_finite

FIRST_STEPS = 4
"""The number of steps after which the usual number of backward passes per step is known."""


class SynchronousSteps(CountedSteps, Synchronous):
    """Follows an optimizer whose gradients are averaged over all machines that are present.

    `synchronize` completes the construction, and must be called first. A step then runs
    `backward_begins` and `backward_ended` for each pass, `step_begins`, `_before_step` and
    `_after_step`. The *exchange*, which averages the gradient, happens in `_average`: after the
    pass that should be the last, or else before clipping, unscaling or the step.
    """

    _is_in_closure = False
    _is_skipping = False

    def synchronize(
        self,
        optimizer: Optimizer,
        session: SyncSession,
        models: Sequence[nn.Module],
        passes: int,
        marks: GradientMarks | None,
        grad_results: GradResults,
        is_unscaled: bool,
    ) -> None:
        """Adds the optimizer to the session, and meets the other machines.

        Args:
            optimizer: the optimizer, which is about to take its first step.
            session: the `SyncSession` of this process.
            models: the models that the optimizer trains.
            passes: the process's count of backward passes when the optimizer was created.
            marks: the marks of the optimizer's gradients after the last backward pass.
            grad_results: the results of the script's calls of `torch.autograd.grad`.
            is_unscaled: whether a scaler has unscaled the gradients since that pass.
        """
        self._session = session
        self._counter = PassCounter(passes)
        self._marks = marks
        self._grad_results = grad_results
        self._saved_rates: list[tuple[dict[str, Any], Any]] = []
        self._is_idle = False
        self._during_step = ExitStack()
        number = self.phase.optimizer
        self._trained = Trained(number, optimizer, models, lambda: self.steps, self._add_steps)
        self._trained.is_unscaled = is_unscaled
        self._hooks.append(optimizer.register_step_pre_hook(never_compiled(self._before_step)))
        session.add(self._trained)
        session.meet(self._trained)

    def _add_steps(self, steps: int) -> None:
        self.steps += steps

    @property
    def steps_behind(self) -> int:
        return self._session.replica.steps_behind(self._trained)

    @property
    def is_behind(self) -> bool:
        return self._session.replica.is_behind

    @property
    def is_averaged(self) -> bool:
        """Whether no backward pass has followed the last exchange."""
        return not self._counter.has_new_passes(self._follower.passes)

    def step_begins(self, optimizer: Optimizer) -> None:
        self._is_new_step(optimizer)

    # The gradient.

    def _is_last_pass(self) -> bool:
        """Returns whether the present backward pass should complete this optimizer's gradient."""
        remaining = self._data.splitter.micro_batches_left
        is_last = (
            self._counter.is_last(self._follower.passes) if remaining is None else remaining == 0
        )
        if remaining is None and len(self._follower.synchronous) > 1:
            is_last &= self._counter.may_complete(self._data.splitter.passes_of_batch)
        return is_last and not self._data.activity.is_evaluating

    def backward_begins(self) -> None:
        """Runs before each backward pass of the script."""
        self._trained.is_unscaled = False
        if self._session.in_group and self._is_last_pass() and not is_capturing():
            self._session.last_pass_begins(self._trained)

    def backward_ended(self, optimizer: Optimizer) -> None:
        """Runs after each backward pass of the script."""
        self._marks = None
        if self._is_last_pass():
            self.gradient_is_needed(optimizer)
        elif self._session.in_group and self._data.splitter.micro_batches_left is None:
            self._marks = GradientMarks(optimizer, reads_values=self._may_step_early())

    def _may_step_early(self) -> bool:
        """Returns whether a step is likely to follow fewer backward passes than usual."""
        if self.steps < self._trained.first_step + FIRST_STEPS:
            return True
        batches = self._data.batches_of_epoch()
        return batches is None or batches[0] <= 1  # At most one batch of the epoch remains.

    def gradient_is_needed(self, optimizer: Optimizer) -> None:
        """Runs before the script clips or unscales its gradients."""
        # The gradient may be for a later optimizer, while no other machine sends this optimizer's.
        if not self._session.replica.is_before_later_steps(self._trained):
            self._average(optimizer)

    def _average(self, optimizer: Optimizer, has_no_pass: bool = False) -> None:
        """Averages the gradient if a backward pass has run since the last exchange.

        `has_no_pass` forces an exchange, for gradients that the script has set without such a pass.
        """
        # A scaler may have skipped the previous step, which must still be counted.
        if (
            self._begun_at is not None
            and self._begun_at != self._follower.passes
            and not self._is_in_closure
        ):
            self._after_step(optimizer)
        if (
            (has_no_pass or self._counter.has_new_passes(self._follower.passes))
            and not is_capturing()
            and training_in(optimizer)
        ):
            if self._grad_results.sums:
                params = params_of(optimizer)
                self._session.stop_splitting(self._grad_results.why_not_additive(params))
                self._grad_results.forget(params)
            self._counter.exchange_begins(
                self._follower.passes, self._data.splitter.passes_of_batch
            )
            with OWN_TIME:
                self._session.average(self._trained, self._marks)
            self._is_idle = self.steps_behind > 0
            if self._is_idle:
                self._follower.saves.has_joined_at(self.steps + self.steps_behind)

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
        """Averages the gradient, and disables a skipped or idle step until `_step_is_counted`."""
        self._average(optimizer)
        if not (self._counter.has_exchanged or is_capturing()) and has_gradient(optimizer):
            self._session.stop_splitting(NO_LOSS)
            self._average(optimizer, has_no_pass=True)
        # The hooks of a subclass and of its base may both run.
        if not self._is_skipping and self._must_skip(optimizer):
            self._is_skipping = True
            self._during_step.enter_context(without_effect(optimizer))
        if self._is_idle and not self._saved_rates:
            for group in optimizer.param_groups:
                if (rate := group.get("lr")) is not None:
                    self._saved_rates.append((group, rate))
                    group["lr"] = torch.zeros_like(rate) if isinstance(rate, Tensor) else 0.0
        self._session.optimizer_steps(optimizer)
        self._session.interrupts.is_updating = True

    def _must_skip(self, optimizer: Optimizer) -> bool:
        if self._trained.is_dropped:
            return True
        if not [t for t in self._session.replica.trained.values() if t.is_skipped]:
            return False
        # Clipping by a common norm spreads a NaN from another optimizer's gradients to these.
        grads = (p.grad for p in params_of(optimizer) if p.grad is not None)
        return self._trained.is_skipped or not are_finite(grads)

    def scaler_has_stepped(self, optimizer: Optimizer) -> None:
        """Counts a step that a scaler has skipped, so it ends where it does on other machines."""
        self._after_step(optimizer)

    def _after_step(self, optimizer: Optimizer, *_: Any) -> None:
        if self._begun_at is None:
            self._session.interrupts.is_updating = False
            return
        trained = self._trained
        if not trained.is_counted:
            self.steps -= 1  # Cancels the increment in the base class.
        with OWN_TIME:
            super()._after_step(optimizer)
            if trained.is_counted and not self.was_idle:
                self._session.step_ends(trained)
        trained.is_dropped = False
        trained.is_counted = True
        interrupts = self._session.interrupts
        interrupts.is_updating = False
        if interrupts.signals.is_waiting:
            interrupts.signals.deliver()

    def _step_is_counted(self) -> None:
        self._during_step.close()
        self._is_skipping = False
        while self._saved_rates:
            group, rate = self._saved_rates.pop()
            group["lr"] = rate
        self._counter.step_ends()
        super()._step_is_counted()
        self.was_idle = self._is_idle
        if self._is_idle:
            self._is_idle = False
            self._session.replica.idle_step_ends(self._trained)

    def steps_to_skip(self, max_steps: float) -> int:
        """Returns the steps that a trainer must skip, up to `max_steps`, and counts them."""
        skipped = int(min(max_steps, self.steps_behind))
        self.steps += skipped
        self._data.step_sampler.skims = False
        return skipped

    def end(self) -> None:
        self._during_step.close()
        self._trained.has_ended = True
        if self._data.has_trainer:  # A script without a trainer may just have a new optimizer.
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
