"""Gives an optimizer synchronous steps, if the script, the link and the run allow them.

world.py calls `backward_begins` and `backward_ended` around each backward pass,
`gradients_are_needed` before clipping or unscaling, and `attach` at an optimizer's first step. If
`attach` returns False, the optimizer takes local steps, with *rounds* that exchange updates. A
training is *intolerant* if noise may harm it, which rules out local steps. If synchronous steps are
unsupported as well, one machine trains alone, and the others stand by.
"""

from __future__ import annotations

from collections.abc import Callable, MutableMapping, Sequence
from functools import partial
from typing import Any, cast
from weakref import WeakKeyDictionary, WeakSet, ref

from torch import Tensor, nn
from torch.optim import Optimizer

from thinwire.base.private_apis.torch import untransformed
from thinwire.coordination.state.phases import has_rounds
from thinwire.local_steps.worker.held import params_of, training_in
from thinwire.local_steps.worker.parameters import unwrapped_module
from thinwire.script.join_mode.launcher import launcher_channel
from thinwire.script.join_mode.optimizers.registry import OptimizerRegistry, param_indices
from thinwire.script.join_mode.process.fallback import confirm_split
from thinwire.script.join_mode.process.machine import (
    own_ranks,
)
from thinwire.script.join_mode.process.optimizer_starts import read_starts
from thinwire.script.join_mode.process.store import (
    of_first_rank,
    training_driver,
)
from thinwire.script.join_mode.split.cuts import NO_LOADER
from thinwire.script.join_mode.stepping.kind import Stepping
from thinwire.script.join_mode.stepping.local import LocalStepping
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
    asked_for,
    can_catch_up,
    has_listener,
    refuse_if_asked,
    setting,
    why_command_is_local,
    why_unsupported,
)
from thinwire.sync.common.memory import compile_kernels
from thinwire.sync.common.tolerance import CLASS_LOSS, ends_in, why_intolerant
from thinwire.sync.costs.admission import why_no_local_steps
from thinwire.sync.membership.candidate import HAS_ROUNDS
from thinwire.sync.membership.meeting import read_why_local
from thinwire.sync.reducer.checksums import is_dense
from thinwire.sync.state.states import Steps, read_steps, steps_in, stored_states
from thinwire.trainers.follow import Skipper
from thinwire.trainers.hooked import innermost


class SynchronousStepping(Stepping):
    """Starts this process's `SyncSession`, and passes the script's gradient events to optimizers.

    Args:
        optimizer_registry: the optimizers of this process.
        local: the fallback, which is told why an optimizer cannot take synchronous steps.

    Attributes:
        grad_results: the results of the script's calls of `torch.autograd.grad`.
    """

    def __init__(self, optimizer_registry: OptimizerRegistry, local: LocalStepping) -> None:
        self.grad_results = GradResults()
        self._optimizer_registry = optimizer_registry
        self._data = optimizer_registry.data
        self._follower = optimizer_registry.follower
        self._local = local
        self._steps = cast(
            MutableMapping[Optimizer, SynchronousSteps], optimizer_registry.follower.synchronous
        )
        self._session: SyncSession | None = None
        self._has_class_loss = False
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
        intolerance = why_intolerant([optimizer], models, self._has_class_loss)
        may_be_alone = bool(intolerance) and can_catch_up(optimizer)
        may_be_alone = may_be_alone and self._may_leave_to_one_machine(optimizer, number)
        if may_be_alone:
            data.why_no_own_batches = f"{NO_LOADER}. {why_no_local_steps(intolerance)}"
        data.training_begins()
        confirm_split(data)
        if not (self._follower.plain or self._follower.rounds):
            self._time_whole_steps(optimizer)
        if data.machines == 1:
            return False
        if not data.splits_steps:
            refuse_if_asked("its steps are not split")
            return False
        reason = why_unsupported(optimizer, models, self._optimizer_registry.reporter is not None)
        why_alone = ""
        if reason and may_be_alone:
            why_alone = f"{reason}. {why_no_local_steps(intolerance)}"
        elif reason:
            self._local.explain(reason)
            return False
        session = self._session
        if session is None:
            why_local, has_state = of_first_rank(
                partial(_why_run_is_local, optimizer, number), *own_ranks()
            )
            if why_local and not has_state:
                self._local.explain(why_local)
                return False
            if why_local:  # The session only loads the stored state, and local steps follow.
                self._local.refuse_if_others_insist(why_local)
        elif session.why_local or self._follower.rounds:
            return False
        if session is None:  # Otherwise the machines have met for an earlier optimizer.
            session = self._session = self._new_session(optimizer, number, models, why_local)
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
        session.why_intolerant = intolerance
        session.stop_splitting(why_alone or self._why_not_additive(optimizer, first_step, passes))
        is_unscaled = optimizer in self._unscaled
        steps.synchronize(
            optimizer, session, models, passes, first_step.marks, self.grad_results, is_unscaled
        )
        if session.why_local and not steps.steps_behind:
            del self._steps[optimizer]
            self._local.take_over(steps, optimizer, models)
        return True

    def why_unshared(self, optimizer: Optimizer, models: Sequence[nn.Module]) -> str:
        """Returns why an optimizer must not take local steps, and cannot even stand by; or ""."""
        data = self._data
        if can_catch_up(optimizer) or not data.activity.counts.backward:
            return ""
        intolerance = why_intolerant([optimizer], models, self._has_class_loss)
        is_split = data.is_elastic or data.splits_steps
        if not (intolerance and is_split and self._may_leave_to_one_machine(optimizer, 0)):
            return ""
        cause = why_unsupported(optimizer, models, has_launcher=True)
        return f"{cause}. {why_no_local_steps(intolerance)}"

    def look_at_loss(self, losses: Any) -> None:
        """Notes the kind of a loss that precedes an optimizer's first step."""
        self._has_class_loss = self._has_class_loss or ends_in(losses, CLASS_LOSS)

    def _new_session(
        self, optimizer: Optimizer, number: int, models: list[nn.Module], why_local: str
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
        session = SyncSession(self._data, channel, tracker, optimizer, interrupts, why_local)
        session.replica.scaler = self.scaler
        if number:
            steps_before = of_first_rank(partial(_steps_before, number), *own_ranks())
            session.replica.skipped_optimizers = dict(steps_in(steps_before))
        registry.synchronous_steps = lambda: session.replica.steps
        return session

    def _may_leave_to_one_machine(self, optimizer: Optimizer, number: int) -> bool:
        """Returns False if the user or the run's history has chosen local steps."""
        if not self._has_listener or self._optimizer_registry.reporter is None or asked_for():
            return False
        if self._follower.rounds or self._data.machines == 1:
            return False
        reason, _ = of_first_rank(partial(_why_run_is_local, optimizer, number), *own_ranks())
        return not reason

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
        is_plain = not (why_command_is_local() or why_unsupported(optimizer, [], True))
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


def _why_run_is_local(optimizer: Optimizer, number: int) -> tuple[str, bool]:
    """Returns why the run takes local steps, or "", and whether a stored state must be loaded.

    The flag is True if the run has no rounds yet, and its model exists only in a state that
    synchronous steps have stored.
    """
    drive = training_driver().drive
    if drive(has_rounds(number, len(params_of(optimizer)))):
        return why_command_is_local() or drive(read_why_local()) or HAS_ROUNDS, False
    reason = why_command_is_local()
    return reason, bool(reason and drive(stored_states()))
