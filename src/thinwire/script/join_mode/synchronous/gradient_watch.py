"""Watches how a script produces its gradients, from before its first step.

An optimizer's kind of steps is chosen only at its first step. What the script has done until then
decides whether the parts of a batch would add up; see additivity.py.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any
from weakref import WeakKeyDictionary, ref

from torch import Tensor
from torch.optim import Optimizer

from thinwire.base.private_apis.torch import untransformed
from thinwire.local_steps.worker.held import params_of
from thinwire.script.join_mode.optimizers.registry import OptimizerRegistry
from thinwire.script.join_mode.requested import has_listener
from thinwire.script.join_mode.synchronous.additivity import (
    BYPASSES_LIBRARY,
    NO_LOSS,
    FirstStep,
    GradResults,
    has_gradient,
)
from thinwire.script.join_mode.synchronous.gradients import GradientMarks
from thinwire.sync.reducer.checksums import is_dense
from thinwire.trainers.hooked import innermost


class GradientWatch:
    """Follows the backward passes of one process, and its `GradScaler`.

    Attributes:
        grad_results: the results of the script's calls of `torch.autograd.grad`.
        scaler: returns the script's `GradScaler`; None if it has not scaled a loss.
    """

    def __init__(self, registry: OptimizerRegistry) -> None:
        self.grad_results = GradResults()
        self.scaler: Callable[[], Any] = lambda: None
        self._registry = registry
        self._data = registry.data
        self._follower = registry.follower
        self._has_listener = has_listener()
        self._first_steps: WeakKeyDictionary[Optimizer, FirstStep] = WeakKeyDictionary()
        # The count of backward passes at which a scaler last unscaled each optimizer's gradients.
        self._unscaled_at: WeakKeyDictionary[Optimizer, int] = WeakKeyDictionary()

    @property
    def may_average(self) -> bool:
        """Whether the run could take synchronous steps."""
        return self._data.division.splits_steps and self._has_listener

    def optimizers(self) -> list[Optimizer]:
        """Returns the optimizers that have yet to step, and those with synchronous steps."""
        return [*dict.fromkeys([*self._registry.new, *self._follower.synchronous])]

    def has_weights_in(self, tensors: Sequence[Tensor]) -> bool:
        """Returns whether any of these tensors is a weight whose gradients may be averaged."""
        if not self.may_average or self._follower.rounds:
            return False
        addresses = {p.data_ptr() for o in self.optimizers() for p in params_of(o) if is_dense(p)}
        plain = filter(is_dense, map(untransformed, tensors))
        return any(tensor.data_ptr() in addresses for tensor in plain)

    # Events.

    def backward_begins(self) -> None:
        """Runs before each backward pass."""
        if self.grad_results.sums:
            fetches = self._data.activity.counts.fetches
            self.grad_results.forget_unassigned(self.optimizers(), fetches)
        if self._registry.new:
            self.pass_begins()

    def pass_begins(self) -> None:
        """Runs before a backward pass, and before a call of `autograd.grad` that acts as one."""
        is_in_window = self._data.splitter.passes_left is not None
        for optimizer in self._registry.new if self.may_average else ():
            first_step = self._first_steps.setdefault(optimizer, FirstStep())
            first_step.pass_begins(optimizer, self._data.activity.counts.fetches, is_in_window)

    def backward_ended(self) -> None:
        """Runs after each backward pass that precedes some optimizer's first step."""
        for optimizer in self._registry.new if self.may_average else ():
            self._first_steps.setdefault(optimizer, FirstStep()).pass_ends(optimizer)

    def scaler_scales(self, scaler: Any) -> None:
        """Records the scaler that scales the next gradients."""
        self.scaler = ref(scaler)

    def scaler_unscales(self, optimizer: Optimizer) -> None:
        """Records that an optimizer's gradients are unscaled."""
        self._unscaled_at[innermost(optimizer)] = self._follower.passes

    # An optimizer's first step.

    def passes_at_creation(self, optimizer: Optimizer) -> int:
        """Returns the count of backward passes at an optimizer's creation; if unknown, one less."""
        return self._registry.new.get(optimizer, self._follower.passes - 1)

    def is_unscaled(self, optimizer: Optimizer) -> bool:
        """Returns whether a scaler has unscaled an optimizer's present gradients."""
        return self._unscaled_at.get(optimizer) == self._follower.passes

    def first_marks(self, optimizer: Optimizer) -> GradientMarks | None:
        """Returns the marks of an optimizer's gradients after its latest backward pass."""
        return self._first_steps.get(optimizer, FirstStep()).marks

    def why_not_additive(self, optimizer: Optimizer) -> str:
        """Returns why an optimizer's first step shows that parts would not add up; or ""."""
        first_step = self._first_steps.pop(optimizer, FirstStep())
        if self.passes_at_creation(optimizer) == self._follower.passes and has_gradient(optimizer):
            return NO_LOSS
        if first_step.has_unweighted_pass and self._data.step_sampler.cut.unit == "micro-batch":
            return BYPASSES_LIBRARY
        reason = first_step.why_not_additive(optimizer)
        return reason or self.grad_results.why_not_additive(params_of(optimizer))
