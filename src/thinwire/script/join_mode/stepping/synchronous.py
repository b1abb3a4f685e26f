"""Gives an optimizer synchronous steps, unless the user has asked for local steps.

world.py calls `backward_begins` and `backward_ended` around each backward pass,
`gradients_are_needed` before clipping or unscaling, and `attach` at an optimizer's first step. If
`attach` returns False, the optimizer takes local steps, with *rounds* that exchange updates. If
the script cannot take synchronous steps, one machine trains alone, and the others stand by.
"""

from __future__ import annotations

from collections.abc import Callable, MutableMapping, Sequence
from functools import partial
from typing import Any, cast
from weakref import WeakKeyDictionary, WeakSet, ref

from torch import Tensor, nn
from torch.optim import Optimizer

from thinwire.base.private_apis.torch import untransformed
from thinwire.local_steps.worker.held import params_of, training_in
from thinwire.local_steps.worker.parameters import unwrapped_module
from thinwire.script.join_mode.launcher import launcher_channel
from thinwire.script.join_mode.optimizers.registry import OptimizerRegistry, param_indices
from thinwire.script.join_mode.process.machine import (
    own_ranks,
)
from thinwire.script.join_mode.process.optimizer_starts import read_starts
from thinwire.script.join_mode.process.store import (
    of_first_rank,
    training_driver,
)
from thinwire.script.join_mode.requested import has_listener, why_command_is_local
from thinwire.script.join_mode.split.cuts import NO_LOADER
from thinwire.script.join_mode.stepping.kind import Stepping
from thinwire.script.join_mode.stepping.local import LocalStepping
from thinwire.script.join_mode.stepping.run_kind import why_run_is_local
from thinwire.script.join_mode.synchronous.additivity import (
    BYPASSES_LIBRARY,
    NO_LOSS,
    FirstStep,
    GradResults,
    has_gradient,
)
from thinwire.script.join_mode.synchronous.interrupt import InterruptHandler
from thinwire.script.join_mode.synchronous.session import SyncSession
from thinwire.script.join_mode.synchronous.steps import CatchUpSkipper, SynchronousSteps
from thinwire.script.join_mode.synchronous.support import (
    NEEDS_LOCAL_STEPS,
    can_catch_up,
    refuse_if_asked,
    setting,
    why_unsupported,
)
from thinwire.sync.common.memory import compile_kernels
from thinwire.sync.reducer.checksums import is_dense
from thinwire.sync.state.states import Steps, read_steps, steps_in, stored_states
from thinwire.trainers.follow import Skipper
from thinwire.trainers.hooked import innermost

NO_LISTENER = "a bucket or a folder needs several requests for each exchange"


class SynchronousStepping(Stepping):
    """Starts this process's `SyncSession`, and passes the script's gradient events to optimizers.

    Args:
        optimizer_registry: the optimizers of this process.
        local: is told why the run takes local steps.
        is_trial: whether `thinwire plan` times the script, which then takes any steps that it can.

    Attributes:
        grad_results: the results of the script's calls of `torch.autograd.grad`.
    """

    def __init__(
        self, optimizer_registry: OptimizerRegistry, local: LocalStepping, is_trial: bool
    ) -> None:
        self.grad_results = GradResults()
        self._optimizer_registry = optimizer_registry
        self._data = optimizer_registry.data
        self._follower = optimizer_registry.follower
        self._local = local
        self._steps = cast(
            MutableMapping[Optimizer, SynchronousSteps], optimizer_registry.follower.synchronous
        )
        self._session: SyncSession | None = None
        self._is_trial = is_trial
        self._knows_kind = False
        self._has_listener = has_listener()
        self._scaler: Callable[[], Any] = lambda: None
        self._first_steps: WeakKeyDictionary[Optimizer, FirstStep] = WeakKeyDictionary()
        # The count of backward passes after which all optimizers last had their mean gradient.
        self._averaged_at = -1
        self._unscaled: WeakSet[Optimizer] = WeakSet()

    @property
    def session(self) -> SyncSession | None:
        """The session of this process, or None until an optimizer has taken a synchronous step."""
        return self._session

    def attach(self, optimizer: Optimizer, number: int, models: list[nn.Module]) -> bool:
        data = self._data
        reason = self._why_unsupported(optimizer, models)
        is_local = self.run_is_local(optimizer, number, reason)
        data.training_begins()
        data.splitter.first_step_ends(is_synchronous=not (is_local or reason))
        if not (self._follower.plain or self._follower.rounds):
            self._time_whole_steps(optimizer)
        if is_local:
            return False
        if not reason and data.step_sampler.cut.reason == NO_LOADER:
            reason = NO_LOADER
        if reason:
            refuse_if_asked(reason)
        session = self._session
        if session is None:  # Otherwise the machines have met for an earlier optimizer.
            session = self._session = self._new_session(optimizer, number, models)
        else:
            self._optimizer_registry.note_start(optimizer, number)
        # The count of backward passes at the optimizer's creation; if unknown, assume one since.
        passes = self._optimizer_registry.new.get(optimizer, self._follower.passes - 1)
        data.activity.models.update(map(unwrapped_module, models))
        trained = param_indices(training_in(optimizer), params_of(optimizer))
        steps = self._optimizer_registry.count_steps(
            optimizer, number, trained, SynchronousSteps, is_alone=False
        )
        self._follower.synchronize(optimizer, steps)
        first_step = self._first_steps.pop(optimizer, FirstStep())
        why_alone = reason and NEEDS_LOCAL_STEPS.format(reason)
        session.stop_splitting(why_alone or self._why_not_additive(optimizer, first_step, passes))
        is_unscaled = optimizer in self._unscaled
        steps.synchronize(
            optimizer, session, models, passes, first_step.marks, self.grad_results, is_unscaled
        )
        return True

    def run_is_local(self, optimizer: Optimizer, number: int, why_unsupported: str) -> bool:
        """Returns whether the run takes local steps. The first call decides that for the process.

        Args:
            optimizer: an optimizer at its first step.
            number: the optimizer's number in the script.
            why_unsupported: why the optimizer cannot take synchronous steps; "" if it can.
        """
        data = self._data
        if self._knows_kind:
            return data.takes_local_steps
        self._knows_kind = True
        if not data.is_elastic:  # The machines agree on a plan, which may shard the data.
            data.training_begins()
            if not data.splits_steps:
                data.takes_local_steps = True
                return True
        if not self._has_listener:
            reason = NO_LISTENER
        elif self._optimizer_registry.reporter is None:
            reason = why_command_is_local()
        elif self._is_trial and why_unsupported:
            reason = why_unsupported
        else:
            reason = of_first_rank(partial(why_run_is_local, optimizer, number), *own_ranks())
        if reason:
            refuse_if_asked(reason)
        self._local.why_local = reason
        data.takes_local_steps = bool(reason)
        return data.takes_local_steps

    def why_unshared(self, optimizer: Optimizer, models: Sequence[nn.Module]) -> str:
        """Returns why an optimizer cannot take the run's steps, and cannot even stand by; or ""."""
        can_stand_by = can_catch_up(optimizer) and self._optimizer_registry.reporter is not None
        if can_stand_by or not self._data.activity.counts.backward:
            return ""
        reason = self._why_unsupported(optimizer, models)
        if self.run_is_local(optimizer, 0, reason):
            return ""
        refuse_if_asked(reason)
        return NEEDS_LOCAL_STEPS.format(reason)

    def _why_unsupported(self, optimizer: Optimizer, models: Sequence[nn.Module]) -> str:
        return why_unsupported(optimizer, models, self._optimizer_registry.reporter is not None)

    def _new_session(
        self, optimizer: Optimizer, number: int, models: list[nn.Module]
    ) -> SyncSession:
        registry = self._optimizer_registry
        if own_ranks()[0] == 0:
            compile_kernels(params_of(optimizer), setting("outer_on"))
        # This must precede `arrive`, in which the reporter wraps the script's signal handlers.
        interrupts = InterruptHandler(has_ranks=own_ranks()[1] > 1)
        registry.arrive(optimizer, number, models, is_synchronous=True)
        assert registry.reporter is not None
        channel = launcher_channel()
        assert channel is not None
        tracker = registry.reporter.tracker
        session = SyncSession(self._data, channel, tracker, optimizer, interrupts)
        session.replica.scaler = self.scaler
        if number:
            steps_before = of_first_rank(partial(_steps_before, number), *own_ranks())
            session.replica.skipped_optimizers = dict(steps_in(steps_before))
        registry.synchronous_steps = lambda: session.replica.steps
        return session

    def _why_not_additive(self, optimizer: Optimizer, first_step: FirstStep, passes: int) -> str:
        """Returns why an optimizer's first step shows that parts would not add up; or "".

        `passes` is the count of backward passes at the optimizer's creation.
        """
        if passes == self._follower.passes and has_gradient(optimizer):
            return NO_LOSS
        if first_step.has_unweighted_pass and self._data.step_sampler.cut.unit == "micro-batch":
            return BYPASSES_LIBRARY
        reason = first_step.why_not_additive(optimizer)
        return reason or self.grad_results.why_not_additive(params_of(optimizer))

    def _time_whole_steps(self, optimizer: Optimizer) -> None:
        """Tells the splitter of the first step, after which it may time some unsplit steps."""
        splitter = self._data.splitter
        parameters = sum(p.numel() for p in training_in(optimizer))
        passes = self._follower.passes - self._optimizer_registry.new.get(
            optimizer, self._follower.passes
        )
        batches = min(passes, self._data.activity.counts.fetches)
        was_whole = splitter.parts[-1].fraction == 1
        if splitter.whole_steps.first_step_ends(parameters, batches, was_whole) and self._session:
            self._session.forget_times()

    def gradients_are_needed(self, params: Sequence[Tensor]) -> None:
        data = self._data
        # A loop may clip after each micro-batch, and their number differs between machines.
        if not (data.splits_steps and self._has_listener) or data.splitter.micro_batches_left:
            return
        follower = self._follower
        # Return early if every gradient is already the mean.
        if not self._optimizer_registry.new and self._averaged_at == follower.passes:
            return
        ids = set(map(id, params))
        for optimizer in dict.fromkeys([*self._optimizer_registry.new, *self._steps]):
            if ids.isdisjoint(map(id, params_of(optimizer))):
                continue
            if optimizer not in self._steps and self._may_begin_early(optimizer):
                follower.follow(optimizer)  # Calls `attach` now, before the first step.
            if (steps := self._steps.get(optimizer)) is not None:
                steps.gradient_is_needed(optimizer)

    def scaler_has_unscaled(self, optimizer: Optimizer) -> None:
        """Records that an optimizer's gradients were unscaled.

        This must be remembered, since a new optimizer may not meet other machines before its step.
        """
        self._unscaled.add(innermost(optimizer))

    def scaler_has_stepped(self, optimizer: Optimizer) -> None:
        """Runs after a scaler has stepped an optimizer, or has skipped the step."""
        if (steps := self._steps.get(innermost(optimizer))) is not None:
            steps.scaler_has_stepped(innermost(optimizer))

    def _may_begin_early(self, optimizer: Optimizer) -> bool:
        """Returns whether a new optimizer is certain to take the step that is under way."""
        params = set(map(id, params_of(optimizer)))
        other_optimizers = (
            other for other in self._optimizer_registry.new if other is not optimizer
        )
        is_only_one = all(params.isdisjoint(map(id, params_of(o))) for o in other_optimizers)
        is_new = optimizer not in self._follower.plain and not self._follower.rounds
        is_plain = not (self._data.takes_local_steps or self._why_unsupported(optimizer, []))
        return is_new and is_only_one and is_plain and innermost(optimizer) is optimizer

    def scaler(self) -> Any:
        """Returns the script's `GradScaler`; None if it has not scaled a loss."""
        return self._scaler()

    def scaler_scales(self, scaler: Any) -> None:
        self._scaler = ref(scaler)

    def has_weights_in(self, tensors: Sequence[Tensor]) -> bool:
        """Returns whether any of these tensors is a weight whose gradients may be averaged."""
        if not (self._data.splits_steps and self._has_listener) or self._follower.rounds:
            return False
        optimizers = [*self._optimizer_registry.new, *self._steps]
        addresses = {p.data_ptr() for o in optimizers for p in params_of(o) if is_dense(p)}
        plain = filter(is_dense, map(untransformed, tensors))
        return any(tensor.data_ptr() in addresses for tensor in plain)

    def pass_begins(self) -> None:
        """Runs before each backward pass, and before a call of `autograd.grad` that acts as one."""
        self._unscaled.clear()
        if not (self._data.splits_steps and self._has_listener):
            return
        splitter = self._data.splitter
        for optimizer in self._optimizer_registry.new:
            first_step = self._first_steps.setdefault(optimizer, FirstStep())
            first_step.pass_begins(optimizer, self._data.activity.counts.fetches)
            first_step.has_unweighted_pass = splitter.micro_batches_left is None

    def backward_begins(self) -> None:
        if self.grad_results.sums:
            optimizers = [*self._optimizer_registry.new, *self._steps]
            self.grad_results.forget_unassigned(optimizers, self._data.activity.counts.fetches)
        if self._unscaled or self._optimizer_registry.new:
            self.pass_begins()
        for steps in self._steps.values():
            steps.backward_begins()

    def backward_ended(self) -> None:
        if not (self._data.splits_steps and self._has_listener):
            return
        for optimizer in self._optimizer_registry.new or ():
            self._first_steps.setdefault(optimizer, FirstStep()).pass_ends(optimizer)
        are_averaged = True
        for optimizer, steps in list(self._steps.items()):
            steps.backward_ended(optimizer)
            are_averaged &= steps.is_averaged
        if are_averaged:
            self._averaged_at = self._follower.passes

    def skipper(self, last: Skipper | None, steps_of_epoch: float) -> Skipper | None:
        if self._follower.rounds or not (self._steps and steps_of_epoch):
            return None
        *_, newest = self._steps.values()
        is_same = isinstance(last, CatchUpSkipper) and last.steps is newest
        return last if is_same else CatchUpSkipper(newest, steps_of_epoch)

    def script_has_ended(self) -> None:
        if self._session is not None:
            self._session.script_ends()


def _steps_before(number: int) -> Steps:
    """Returns the step counts of the optimizers before one with which a script has resumed."""
    drive = training_driver().drive
    start = drive(read_starts()).get(number)
    counts = dict(start.earlier_steps if start else {})
    for name in drive(stored_states())[-1:]:
        counts |= drive(read_steps(name))
    return {earlier: steps for earlier, steps in counts.items() if earlier < number}
