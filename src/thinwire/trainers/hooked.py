"""Rounds for an optimizer that the program steps itself; hooks on it count the steps."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack
from functools import wraps
from types import MethodType
from typing import Any
from weakref import ref

import torch
from torch import Tensor

from thinwire.base.private_apis.torch import has_overflowed, never_compiled, set_handles_scaling
from thinwire.errors import ConfigError
from thinwire.local_steps.optimizer import LocalSGD, only_makes_state, unscale
from thinwire.local_steps.runtime.modes import Modes
from thinwire.local_steps.runtime.step_cycle import StepState
from thinwire.local_steps.worker.parameters import Given
from thinwire.trainers.patch import replaced
from thinwire.trainers.skips import SkippedSteps
from thinwire.trainers.stepping import StepCall, wrappers_around

HALF_HOOKS = ("fp16_compress_hook", "bf16_compress_hook")
"""DDP's communication hooks that send gradients in 16 bits."""


class HookedRounds(LocalSGD):
    """A `LocalSGD` for which each step of its inner optimizer is a local step.

    Attributes:
        before_step, after_step: functions that are called around each local step.
        after_inner_step: callbacks that run when the weights have moved, before any round.
        on_training_pass: callbacks that get the arguments of a step's forward passes.
        on_other_pass: callbacks for each forward pass that does not train.
        before_evaluation: callbacks that run before the global weights are swapped in to evaluate.
        on_score: callbacks that run when an evaluation begins, once between two steps.
        on_rollout: callbacks that run before a forward pass that makes training data.
        skips: counts backward passes, to find steps that the program has left out.
        on_detach: undoes all hooks and patches.
        worth: how many local steps the last step counts as; above 1 on a slower machine.
    """

    worth = 1
    _program_steps_inner = True

    def __init__(self, given: Given, optimizer: torch.optim.Optimizer, **settings: Any) -> None:
        super().__init__(given, optimizer, **settings)
        self.before_step: list[Callable[[], None]] = []
        self.after_step: list[Callable[[], None]] = []
        self.after_inner_step: list[Callable[[], None]] = []
        self.on_training_pass: list[Callable[[Any], None]] = []
        self.on_other_pass: list[Callable[[], None]] = []
        self.before_evaluation: list[Callable[[], object]] = []
        self.on_score: list[Callable[[], None]] = []
        self.on_rollout: list[Callable[[], None]] = []
        self.skips, self.on_detach = SkippedSteps(), ExitStack()
        self._first_step = True
        self.cycle.on_abandoned.append(self._restore_gradients)
        self._around: list[ref[Any]] = []
        self._left_out: list[tuple[Tensor, Tensor]] = []
        # The hooks keep this object alive: if the program drops it, rounds continue.
        self.remove_at_detach(
            optimizer.register_step_pre_hook(never_compiled(self._before_step)),
            optimizer.register_step_post_hook(never_compiled(self._after_step)),
        )
        # A scaler would leave out a step whose gradients overflow on one rank alone, and the
        # ranks' rounds would be out of step. So it must call each step, and pass on what it found.
        self._scales_itself = set_handles_scaling(optimizer, True)
        self.on_detach.callback(set_handles_scaling, optimizer, self._scales_itself)

    @property
    def is_stepping(self) -> bool:
        """Whether the inner optimizer, or a wrapper around it, is in its step."""
        return self.cycle.is_stepping

    @property
    def is_idle(self) -> bool:
        """Whether this rank counts steps that only other ranks take."""
        return self.cycle.state is StepState.IDLE

    def remove_at_detach(self, *hooks: Any) -> None:
        """Makes `detach` call `remove()` of each of these handles."""
        for hook in hooks:
            self.on_detach.callback(hook.remove)

    def idle_steps(self, steps: float, worth: Callable[[], int] = lambda: 1) -> None:
        """Counts `steps` local steps without taking them, or fewer if one begins a round.

        `worth` returns how much each step counts, as `RoundRunner.local_step_done` takes it.
        """
        for call in self.before_step:
            call()
        begun = self.runner.begun
        self.cycle.idling_begins()
        try:
            while self.runner.begun == begun and steps > 0:
                self.runner.local_step_done(counts := worth(), is_idle=True)
                steps -= counts
        finally:
            self.cycle.idling_ends()
        self._agreed.stepped()

    def follow_step(self, receive: Callable[[], None]) -> None:
        """Counts a step that other ranks of this site have taken; `receive` gets their weights."""
        for call in self.before_step:
            call()
        self.runner.notice_changes(self.resumer.compare_start)
        receive()
        self.worker.inner_watch.count_decay(of_all=True)
        self._step_done()

    def compare_with(self, hooks: Sequence[Any]) -> None:
        """Makes `stats` compare with a DDP that has these communication hooks."""
        for name in (getattr(hook, "__name__", "") for hook in hooks):
            if name in HALF_HOOKS:
                self.worker.compare_with_half_precision()
            elif name != "allreduce_hook":
                self.stats.claim_nothing()

    def saved_model(self) -> AbstractContextManager[None]:
        """Like `agreed_model`, but weights that the program has put into the model stay."""
        return self._agreed.block.shown(as_saved=True)

    def holds_own_weights(self) -> bool:
        """Returns whether the model holds this rank's local weights, not the ones to save."""
        return self._agreed.block.holds_own_weights()

    def note_own_score(self) -> None:
        """Notes that the model runs without gradients on this rank's own weights."""
        self._agreed.model.scored_own = True

    def name_own_average(self) -> None:
        """Warns once if the model is evaluated with an average of this rank's own weights."""
        self._agreed.name_own_average()

    def step(self, closure: Any = None) -> Any:
        """Always raises an error, since the program steps the inner optimizer.

        Raises:
            ConfigError: always.
        """
        raise ConfigError(
            "this object only follows your optimizer. Call step() on your own optimizer. After the "
            "last step, call finish() on this object"
        )

    def detach(self) -> None:
        """Detaches from the inner optimizer: its steps no longer count as local steps."""
        self.on_detach.close()
        self._modes.detach()
        self.worker.detach()
        self.runner.group.release()

    def _before_step(self, inner: torch.optim.Optimizer, args: Any, kwargs: Any) -> Any:
        call = StepCall.of_hook()
        self.cycle.notice_exception(call)
        return self._optimizer_begins(call, args, kwargs)

    def _optimizer_begins(self, call: StepCall | None, args: Any, kwargs: Any) -> Any:
        """Returns the arguments of the inner optimizer's step; None leaves them as they are."""
        inner = self.inner
        state = self.cycle.state
        if state is StepState.IN_OPTIMIZER:
            self.cycle.optimizer_begins(call)
            return None
        if only_makes_state(inner):
            return None
        if state is StepState.BETWEEN:
            self._begin_local_step()
        self.cycle.optimizer_begins(call)
        if not self._scales_itself:
            self._unscale(inner, kwargs.pop("grad_scaler", None))
        # The first argument is the optimizer itself.
        given = args[1] if len(args) > 1 else kwargs.get("closure")
        closure = self.traffic.before_step(self._around_closure(given) if callable(given) else None)
        closure = self.worker.with_correction(closure, getattr(inner, "grad_scale", None))
        if closure is None:
            return args, kwargs
        if len(args) > 1:
            return (inner, closure, *args[2:]), kwargs
        return args, {**kwargs, "closure": closure}

    def _around_closure(self, closure: Callable[..., Any]) -> Callable[..., Any]:
        """Returns the closure that the optimizer calls in place of the program's closure."""
        return closure

    def manual_step_begins(self) -> None:
        """Notes that the program is about to update the weights without calling `step()`."""
        self._optimizer_begins(None, (self.inner,), {})

    def manual_step_ends(self) -> None:
        """Counts the update since `manual_step_begins` as a local step."""
        self._after_step(self.inner, (), {})

    def _begin_local_step(self) -> None:
        for call in self.before_step:
            call()
        self._begin_step("the optimizer's step()")

    def _unscale(self, inner: torch.optim.Optimizer, scaler: Any) -> None:
        """Unscales the gradients for a `GradScaler`, or drops them for this step on an overflow.

        The scaler leaves this to the optimizer, through its attributes or as the argument `scaler`.
        """
        scale, found = getattr(inner, "grad_scale", None), getattr(inner, "found_inf", None)
        if scaler is not None:
            scale, found = None, has_overflowed(scaler, inner)
        # Optimizers that cannot unscale raise an error if they find these attributes.
        for name in ("grad_scale", "found_inf"):
            if hasattr(inner, name):
                setattr(inner, name, None)
        params = [p for group in inner.param_groups for p in group["params"] if p.grad is not None]
        if found is not None and bool(found):
            self.worker.placement.budget.step_is_skipped()
            # Without gradients a step changes nothing.
            self._left_out = [(p, p.grad) for p in params if p.grad is not None]
            for p in params:
                p.grad = None
        else:
            unscale(inner, scale)

    def _after_step(self, inner: torch.optim.Optimizer, _args: Any, _kwargs: Any) -> None:
        if self.cycle.optimizer_ends():
            found = self._follow_wrappers()
            self._end_local_step()
            # The rest of the wrapper's step is still to come, and is no write by the program.
            self.worker.writes.edits.ignores_next |= found

    def _follow_wrappers(self) -> bool:
        """Makes a local step end with the step of a wrapper that keeps weights; True if new."""
        watch = self.worker.inner_watch
        if self._first_step:
            around = wrappers_around(self.inner)
            watch.wrappers.update({id(each): each for each in around})
            self._around = list(map(ref, around))
        # A wrapper may make its weights only after some steps.
        if self._around and watch.kept() and (outer := self._around[-1]()) is not None:
            self._around, step, follow = [], outer.step, never_compiled(self._outer_step)
            # A method, since a scheduler that is made later wraps its function.
            whole = wraps(type(outer).step)(lambda _, *a, **named: follow(step, *a, **named))
            self.on_detach.enter_context(replaced(outer, "step", MethodType(whole, outer)))
            self.on_detach.callback(Modes(outer, self.worker).detach)
            return True
        return False

    def _outer_step(self, step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self._begin_local_step()
        self.cycle.wrapper_begins()
        try:
            loss = step(*args, **kwargs)
        finally:
            has_stepped = self.cycle.wrapper_ends()
        if has_stepped:
            self._end_local_step()
        return loss

    def _restore_gradients(self) -> None:
        while self._left_out:
            p, grad = self._left_out.pop()
            p.grad = grad

    def _end_local_step(self) -> None:
        self._after_inner_step()
        self._restore_gradients()
        self._first_step = False
        for call in self.after_inner_step:
            call()
        self._step_done()

    def _step_done(self) -> None:
        self.runner.local_step_done(self.worth)
        self._agreed.stepped()
        for call in self.after_step:
            call()


def innermost(optimizer: torch.optim.Optimizer) -> torch.optim.Optimizer:
    """Returns the optimizer inside wrappers such as Accelerate's and Lookahead.

    Their steps run no hooks, and Accelerate's leaves some steps out.
    """
    if isinstance(optimizer, LocalSGD) or not isinstance(optimizer, torch.optim.Optimizer):
        return optimizer
    inside = getattr(optimizer, "optimizer", None)
    if not isinstance(inside, torch.optim.Optimizer) and not hasattr(
        type(optimizer).step, "hooked"
    ):
        held = (
            each for each in vars(optimizer).values() if isinstance(each, torch.optim.Optimizer)
        )
        inside = next((e for e in held if e.param_groups is optimizer.param_groups), None)
    return innermost(inside) if isinstance(inside, torch.optim.Optimizer) else optimizer
