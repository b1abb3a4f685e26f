"""Gives each optimizer synchronous steps, in which the machines average every gradient.

If the script cannot take such steps, one machine trains alone, and the others stand by.
"""

from __future__ import annotations

from collections.abc import MutableMapping
from functools import partial
from typing import cast

from torch import nn
from torch.optim import Optimizer

from thinwire.local_steps.worker.held import params_of, training_in
from thinwire.local_steps.worker.parameters import unwrapped_module
from thinwire.script.join_mode.launcher import launcher_channel
from thinwire.script.join_mode.optimizers.registry import OptimizerRegistry, param_indices
from thinwire.script.join_mode.process.machine import own_ranks
from thinwire.script.join_mode.process.optimizer_starts import read_starts
from thinwire.script.join_mode.process.store import of_first_rank, training_driver
from thinwire.script.join_mode.split.cuts import NO_LOADER
from thinwire.script.join_mode.split.part import Place
from thinwire.script.join_mode.stepping.kind import Stepping
from thinwire.script.join_mode.stepping.questions import RankQuestions
from thinwire.script.join_mode.synchronous.gradient_watch import GradientWatch
from thinwire.script.join_mode.synchronous.interrupt import InterruptHandler
from thinwire.script.join_mode.synchronous.replica import ScriptReplica
from thinwire.script.join_mode.synchronous.session import SyncSession
from thinwire.script.join_mode.synchronous.steps import CatchUpSkipper, SynchronousSteps
from thinwire.script.join_mode.synchronous.support import (
    NEEDS_LOCAL_STEPS,
    refuse_if_asked,
    setting,
    why_unsupported,
)
from thinwire.sync.common.interrupts import Interrupts
from thinwire.sync.common.memory import compile_kernels, load_host_kernels
from thinwire.sync.state.states import Steps, read_steps, steps_in, stored_states
from thinwire.trainers.follow import Skipper


class SynchronousStepping(Stepping):
    """Starts this process's `SyncSession`, and passes the script's gradient events to optimizers.

    Args:
        registry: the optimizers of this process.
        watch: has seen how the script produces its gradients.

    Attributes:
        session: takes the steps; None until the first optimizer is attached.
    """

    def __init__(self, registry: OptimizerRegistry, watch: GradientWatch) -> None:
        self.session: SyncSession | None = None
        self._registry = registry
        self._watch = watch
        self._data = registry.data
        self._steps = cast(
            MutableMapping[Optimizer, SynchronousSteps], registry.follower.synchronous
        )
        self._signals: Interrupts | None = None
        # A single rank's session exchanges the notes of a step itself.
        self._questions = RankQuestions(registry, self._leave_out) if own_ranks()[1] > 1 else None

    # An optimizer's first step.

    def attach(self, optimizer: Optimizer, number: int, models: list[nn.Module]) -> None:
        registry = self._registry
        reason = why_unsupported(optimizer, models, registry.reporter is not None)
        if not reason and self._data.step_sampler.cut.reason == NO_LOADER:
            reason = NO_LOADER
        if reason:
            refuse_if_asked(reason)
        if self.session is None:
            self.session = self._new_session(optimizer, number, models)
        else:  # The machines have met for an earlier optimizer.
            registry.note_start(optimizer, number, self.session.replica.steps)
        assert self._signals is not None
        self._data.activity.models.update(map(unwrapped_module, models))
        trained = param_indices(training_in(optimizer), params_of(optimizer))
        start = registry.start_counting(optimizer, number, trained)
        steps = SynchronousSteps(optimizer, start, models, self.session, self._watch, self._signals)
        registry.begin_without_rounds(optimizer, steps, is_alone=False)
        registry.follower.synchronize(optimizer, steps)
        why_alone = reason and NEEDS_LOCAL_STEPS.format(reason)
        self.session.stop_splitting(why_alone or self._watch.why_not_additive(optimizer))
        self.session.add(steps.trained)
        if self._questions is not None and self._data.choice.splits_at_model:
            self._questions.part_begins()

    def _new_session(
        self, optimizer: Optimizer, number: int, models: list[nn.Module]
    ) -> SyncSession:
        registry = self._registry
        rank, size = own_ranks()
        if rank == 0:
            compile_kernels(params_of(optimizer), setting("outer_on"))
        # This must precede `arrive`, in which the reporter wraps the script's signal handlers.
        self._signals = InterruptHandler(self, has_ranks=size > 1).signals
        if registry.arrive(optimizer, number, models, is_synchronous=True) and rank == 0:
            load_host_kernels(params_of(optimizer))  # Meanwhile the others learn of this machine.
        channel = launcher_channel()
        assert registry.reporter is not None
        assert channel is not None
        tracker = registry.reporter.tracker
        skipped: Steps = {}
        if number:
            skipped = steps_in(of_first_rank(partial(_steps_before, number), rank, size))
        device = params_of(optimizer)[0].device
        replica = ScriptReplica(self._data, self._watch, tracker.status, device, skipped)
        return SyncSession(self._data, replica, channel, tracker, optimizer)

    def forget_times(self) -> None:
        if self.session is not None:
            self.session.replica.estimator.times.forget()

    # The script's batches.

    def part_begins(self) -> None:
        if not self._steps:  # One training has ended, and the next has yet to step.
            self._data.other_parts.close()
        elif self._questions is not None:
            self._questions.part_begins()

    def batch_ends(self, skipped_place: Place) -> None:
        if self.session is not None:
            self.session.batch_ends(skipped_place)

    def mark_micro_batch(self) -> None:
        if self.session is not None and self.session.stepper is not None:
            self.session.stepper.timer.mark_micro_batch()

    def _leave_out(self, seconds: float) -> None:
        if self.session is not None and self.session.stepper is not None:
            self.session.stepper.timer.leave_out(seconds)

    def needs_losses(self) -> bool:
        stepper = None if self.session is None else self.session.stepper
        return stepper is not None and stepper.rehearsal is not None

    # The script's gradients.

    def backward_begins(self) -> None:
        for steps in self._steps.values():
            steps.backward_begins()

    def backward_ended(self) -> None:
        if self._data.division.splits_steps:
            for optimizer, steps in list(self._steps.items()):
                steps.backward_ended(optimizer)

    def has_own_gradients(self) -> bool:
        return not all(steps.is_averaged for steps in self._steps.values())

    def gradient_is_needed(self, optimizer: Optimizer) -> None:
        if (steps := self._steps.get(optimizer)) is not None:
            steps.gradient_is_needed(optimizer)

    def scaler_has_stepped(self, optimizer: Optimizer) -> None:
        if (steps := self._steps.get(optimizer)) is not None:
            steps.scaler_has_stepped(optimizer)

    def skipper(self, last: Skipper | None, steps_of_epoch: float) -> Skipper | None:
        if not (self._steps and steps_of_epoch):
            return None
        *_, newest = self._steps.values()
        is_same = isinstance(last, CatchUpSkipper) and last.steps is newest
        return last if is_same else CatchUpSkipper(newest, steps_of_epoch)

    # A signal, or the script's end.

    def is_updating(self) -> bool:
        """Returns whether an optimizer is changing its weights."""
        return any(steps.is_updating for steps in self._steps.values())

    def store_state(self) -> None:
        """Stores the run's state before a signal ends the script."""
        if self.session is not None:
            self.session.store_at_interrupt()

    def is_behind(self) -> bool:
        return self.session is not None and self.session.lacks_steps

    def script_has_ended(self) -> None:
        if self.session is not None:
            self.session.script_ends()


def _steps_before(number: int) -> Steps:
    """Returns the step counts of the optimizers before one with which a script has resumed."""
    drive = training_driver().drive
    start = drive(read_starts()).get(number)
    counts = dict(start.earlier_steps if start else {})
    for name in drive(stored_states())[-1:]:
        counts |= drive(read_steps(name))
    return {earlier: steps for earlier, steps in counts.items() if earlier < number}
