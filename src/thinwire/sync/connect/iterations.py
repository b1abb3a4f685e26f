"""Runs the bookkeeping before and after each iteration of a training loop.

An *iteration* is one run of the loop's body. It is a step if it calls `all_reduce`. In
`Run.batches`, any other iteration accumulates its batch or skips it. An iteration *without effect*
runs the script's code, but changes none of its objects. A *replay* is such an iteration: a program
that resumes after a loop's last step runs it, so that the loop's variables are assigned.

A generator does not learn why a `for` statement was left: by a `break`, after which the script may
return to the loop, or by an error. So such an iteration stays open until the script's next call
ends it. `IterationState` names these stages.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any

import torch
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from thinwire.base.private_apis.torch import never_compiled, versions_of
from thinwire.base.warning import warn_once
from thinwire.errors import ConfigError
from thinwire.local_steps.worker.held import params_of
from thinwire.sync.common.interrupts import Interrupts
from thinwire.sync.common.skips import without_effect
from thinwire.sync.connect.accumulation import Share
from thinwire.sync.connect.loops import Item, Loops
from thinwire.sync.connect.replica import LoopReplica
from thinwire.sync.connect.session import Session

EVALUATES = (
    "run.batches() is for training, and this loop computes no gradient. Evaluate with run.map(), "
    "or loop over the loader itself"
)
OPEN_ACCUMULATION = (
    "this machine entered a loop in its middle, and the loop ended with a gradient that is not "
    "reduced. If the loop finds its last batch with enumerate(), which has started at 0, use "
    "run.index instead"
)


@never_compiled
def _next[T](items: Iterator[T]) -> T:
    return next(items)


def never_traced[T](items: Iterator[T]) -> Iterator[T]:
    """Yields the items of a generator, whose code `torch.compile` skips.

    `never_compiled` covers only the call that creates a generator, and not its later resumptions.
    """
    while True:
        try:
            item = _next(items)
        except StopIteration:
            return
        yield item


class LoopIterator[T]:
    """An iterator with a length, for a progress bar.

    Args:
        items: the generator to iterate over.
        length: returns the length, or raises a TypeError if it is unknown.
        iterations: is told when a `for` statement is left early. A progress bar may keep the
            generator alive, which then does not notice that itself.
    """

    def __init__(
        self,
        items: Generator[T],
        length: Callable[[], int],
        iterations: Iterations | None = None,
    ) -> None:
        self._items = items
        self._length = length
        self._iterations = iterations

    @never_compiled
    def __iter__(self) -> Iterator[T]:
        # A script may return to an iterator, as with `islice`, but a progress bar does not.
        # A progress bar, such as tqdm, is recognized by iterating from within a generator.
        is_in_bar = bool(sys._getframe(1).f_code.co_flags & inspect.CO_GENERATOR)
        # With `yield from`, leaving one `for` statement would end the generator for the next.
        for item in never_traced(self._items):
            iteration = self._iterations.current if self._iterations else None
            try:
                yield item
            except GeneratorExit:
                if self._iterations is not None:
                    self._iterations.leave(iteration, is_final=is_in_bar)
                raise

    def __next__(self) -> T:
        return _next(self._items)

    def __len__(self) -> int:
        return self._length()

    def __bool__(self) -> bool:
        return True

    @never_compiled
    def close(self) -> None:
        """Ends the loop, as a generator's `close` does."""
        self._items.close()


class IterationState(Enum):
    """Where the script is, relative to the loop's body in one iteration."""

    RUNNING = auto()
    """The script runs the loop's body."""
    LEFT = auto()
    """The script has left the loop during this iteration, by a `break` or an error."""
    RETURNED = auto()
    """The script had left the loop, and now asks it for the next item."""
    AFTER_LOOP = auto()
    """The loop has ended. This iteration has no item, and takes the script's late `all_reduce`."""


@dataclass
class Iteration:
    """The state of one iteration of a loop.

    Args:
        is_replay: whether the iteration is a replay; see the module's docstring.
        share: this machine's share of the step; None until the step's data is split.
        is_splitting: whether the loop over `split` has yet to end.
        state: see `IterationState`.
        is_cut_short: whether a signal has reached the script in the middle of this iteration.
        is_step: whether all machines have reduced a gradient in this iteration.
        reduced: the optimizers for which `all_reduce` was called in this iteration.
        stepped: the optimizers that have completed a step in this iteration.
        uncleared: the optimizers that still had a reduced gradient when `split` was called.
        undo: ends an iteration without effect, by restoring the script's objects; otherwise None.
        until_reduced: holds this machine's own RNG state, and hooks that watch the forward pass.
    """

    is_replay: bool = False
    share: Share | None = None
    is_splitting: bool = False
    state: IterationState = IterationState.RUNNING
    is_cut_short: bool = False
    is_step: bool = False
    reduced: set[Optimizer] = field(default_factory=set)
    stepped: set[Optimizer] = field(default_factory=set)
    uncleared: set[Optimizer] = field(default_factory=set)
    undo: Callable[[], None] | None = None
    until_reduced: ExitStack = field(default_factory=ExitStack)

    @property
    def is_left(self) -> bool:
        """Whether the script is outside the loop: after a `break`, an error, or the loop's end."""
        return self.state in (IterationState.LEFT, IterationState.AFTER_LOOP)


class Iterations:
    """Runs the iterations of one program's loops. `session` is None if it has no listener.

    Attributes:
        current: the current iteration; None between two loops.
        is_interrupted: whether a signal has come, and the training has not been completed since.
    """

    def __init__(self, replica: LoopReplica, session: Session | None, loops: Loops) -> None:
        self.current: Iteration | None = None
        self.is_interrupted = False
        self._replica = replica
        self._objects = replica.objects
        self._session = session
        self._loops = loops
        self._interrupts = Interrupts(self._is_in_step, self._signal_arrives)
        # The newest iteration of any loop, by which a loop notices that another has run inside it.
        self._latest_iteration: Iteration | None = None
        # Whether a loop is running. Only then may a signal have to wait for the end of a step.
        self._is_in_loop = False
        # Whether an interrupt has asked for the state to be stored, and that has yet to happen.
        self._is_store_due = False
        # Whether that interrupt has made the script leave its loop.
        self._was_left_by_signal = False
        # Open from `_before_step` to `_after_step` if that optimizer step must have no effect.
        self._skipping = ExitStack()
        self._hooks = ExitStack()
        add = self._hooks.enter_context
        if self._objects.has_optimizer:
            for optimizer in self._objects.optimizers:
                add(optimizer.register_step_pre_hook(never_compiled(self._before_step)))
                add(optimizer.register_step_post_hook(never_compiled(self._after_step)))
        else:
            add(register_optimizer_step_pre_hook(never_compiled(self._refuse_optimizer)))
        if session is not None:
            self._interrupts.install()

    @property
    def step(self) -> int:
        """The number of steps that the run has completed."""
        current = self.current
        if current is None:
            return self._replica.position
        if current.is_left:  # The position does not count this iteration yet.
            return self._replica.position + (1 if current.is_step else 0)
        return self._replica.position - (1 if current.is_replay else 0)

    @property
    def signal(self) -> int:
        """The number of the last signal that the script has received; 0 if there was none."""
        return self._interrupts.number

    @property
    def is_replay(self) -> bool:
        """Whether the current iteration repeats the loop's last one, without effect."""
        return self.current is not None and self.current.is_replay

    @property
    def holds_signal(self) -> bool:
        """Whether a signal waits for the end of the current step."""
        return self._interrupts.is_waiting

    def current_for(self, call: str) -> Iteration:
        """Returns the current iteration; raises a ConfigError that names `call` outside a loop."""
        if self.current is None:
            raise ConfigError(f"{call} must be inside a loop over run.steps() or run.batches()")
        return self.current

    # Loops.

    def loop(self, items: Iterator[Item], may_omit_reduce: bool) -> Generator[Any]:
        """Yields the value of each item, for one iteration.

        Args:
            items: a loop of `Loops`.
            may_omit_reduce: whether an iteration may end without `all_reduce`.
        """
        self.end_left_loop()
        self._latest_iteration = None
        is_after_signal = self.is_interrupted
        if self._session is not None:
            self._interrupts.install()
        self._is_in_loop = True
        steps = self._replica.position
        gradients = self._gradient_marks()
        unreduced_count = 0
        last_iteration = None
        try:
            for value, is_replay in items:
                last_iteration = self._iteration_begins(is_replay)
                try:
                    yield value
                except GeneratorExit:
                    self.leave(last_iteration, is_final=True)
                    raise
                if self._latest_iteration is not last_iteration:
                    raise ConfigError("loops over run.steps() or run.batches() cannot be nested")
                if self.current is None:  # The script has paused this loop, to call `Run.map`.
                    self._is_in_loop = True
                    if not last_iteration.is_step:
                        self._loops.iteration_ends(is_step=False)
                    continue
                if last_iteration.state is IterationState.LEFT:
                    last_iteration.state = IterationState.RETURNED
                self._is_in_loop = True
                if not (last_iteration.reduced or is_replay):
                    self._check_omitted_reduce(may_omit_reduce)
                    unreduced_count += 1
                self._iteration_ends()
                if self._interrupts.is_waiting and not self._has_pending_gradient():
                    self._interrupts.deliver()
                if is_replay and last_iteration.reduced:
                    break
            if (
                unreduced_count > 1
                and steps == self._replica.position
                and not self._loops.was_stopped
            ):
                self._check_loop_without_step(gradients)
            self._loop_ends(last_iteration)
        except GeneratorExit:
            raise
        except BaseException:
            self._is_in_loop = False
            self._store_if_due()
            raise
        if is_after_signal and not (self._loops.is_in_epoch or self._loops.was_stopped):
            self.is_interrupted = False
        self._interrupts.deliver()

    def epochs(self, start: int, stop: int) -> Generator[int]:
        """Yields the number of each epoch that the run has not completed."""
        epochs = self._loops.epochs(start, stop)
        try:
            for epoch in epochs:
                yield epoch
                if self.current is not None and self.current.is_left:
                    self.end_left_loop()
        finally:
            epochs.close()
        if not (self._loops.is_in_epoch or self._loops.was_stopped):
            self.is_interrupted = False

    @never_compiled
    def leave(self, iteration: Iteration | None, is_final: bool) -> None:
        """Runs when the program leaves a loop in this iteration; `is_final` if it cannot return.

        The cause may be an error, so only the program's next call ends the iteration.
        """
        if iteration is None or iteration is not self.current:
            return
        if not iteration.is_left:
            self._loop_is_left(iteration)
        if is_final and self._session is not None and not iteration.is_replay:
            self._session.left_loop_is_over()

    def _loop_is_left(self, iteration: Iteration) -> None:
        """Runs when the program leaves a loop early, as by `break` or an exception."""
        iteration.state = IterationState.LEFT
        self._is_in_loop = False
        self._skipping.close()
        # After an error of the GPU, these calls fail, too, and must not hide that error.
        with suppress(RuntimeError):
            self._restore(iteration)
            if self._session is not None:
                self._keep_state_of_left_loop(self._session, iteration)
        self._loops.loop_ends()

    def end_left_loop(self) -> None:
        """Ends the last iteration of a loop that was left, and delivers a held signal."""
        if self.current is not None:
            self._iteration_ends()
            self._is_in_loop = False
            self.equalize()
        self._store_if_due()
        self._interrupts.deliver()

    def equalize(self) -> None:
        """Gives all machines the same weights at the end of a loop."""
        if self._session is not None:
            self._session.loop_ends(is_last=not self._loops.epochs_left)

    def remove_effect(self, iteration: Iteration) -> None:
        """Lets the rest of an iteration change none of the script's objects."""
        if iteration.undo is None:
            iteration.undo = self._objects.undoer(self._is_manual())

    # The end.

    def store_interrupted(self) -> None:
        """Stores the latest exact state, when the program ends by an interrupt."""
        if self._interrupts.is_waiting:
            # The signal has also ended a loader's workers, whose error has cut the step short.
            self._interrupts.give_up()
            if self.current is not None and self.current.stepped:
                return
        if not self.is_interrupted:  # The script itself has raised KeyboardInterrupt.
            state = None if self.current is None else self.current.state
            self._was_left_by_signal = state in (IterationState.LEFT, IterationState.RETURNED)
        self._is_store_due = True
        self._store_if_due()

    def close(self) -> None:
        """Removes all hooks and signal handlers."""
        current = self.current
        self.current = None
        self._is_in_loop = False
        with self._hooks, self._skipping:
            self._interrupts.remove()
            if current is not None:
                current.until_reduced.close()

    # One iteration.

    def _iteration_begins(self, is_replay: bool) -> Iteration:
        iteration = self.current = self._latest_iteration = Iteration(is_replay)
        self._was_left_by_signal = False
        if is_replay:
            iteration.undo = self._undoer_of_replay()
        elif self._session is not None:
            self._session.step_begins()
        return iteration

    def _check_omitted_reduce(self, may_omit_reduce: bool) -> None:
        if not may_omit_reduce:
            raise ConfigError(
                f"step {self.step} has ended without run.all_reduce(). Call it in every step, "
                "also in one that the optimizer then skips"
            )
        if not torch.is_grad_enabled():
            raise ConfigError(EVALUATES)

    def _check_loop_without_step(self, gradients_before: object) -> None:
        if self._gradient_marks() == gradients_before:
            raise ConfigError(EVALUATES)
        if not self._objects.has_optimizer:
            raise ConfigError("this loop has ended without any call of run.all_reduce()")

    def _gradient_marks(self) -> object:
        """Returns a value that changes whenever a gradient is replaced or written to."""
        gradients = self._objects.gradients()
        return [*map(id, gradients)], versions_of(gradients)

    def _iteration_ends(self) -> None:
        """Undoes the current iteration if it must have no effect, and counts it unless replayed."""
        iteration = self.current
        assert iteration is not None
        session = self._session
        self._restore(iteration)
        if not iteration.is_replay and (iteration.is_step or not iteration.is_left):
            self._loops.iteration_ends(iteration.is_step)
        if session is not None and not iteration.is_replay:
            if iteration.is_step:
                session.step_ends(bool(iteration.stepped), self._loops.items_left)
            elif not (iteration.reduced or iteration.is_left):
                session.batch_ends_unreduced()
            if not iteration.is_left:
                session.step_may_begin()
        self.current = None

    def _loop_ends(self, last_iteration: Iteration | None) -> None:
        """Runs when a loop has no more items. It may open an iteration for a late `all_reduce`."""
        self._is_in_loop = False
        loops = self._loops
        if self._session is not None and not loops.is_behind:
            self._session.keep_end_of_loop(loops.position_after_loop())
            # In a group, the next exchange shows whether the other machines have done the same.
            is_alone = self._session.manager.group is None
            if is_alone and loops.has_skipped and self._session.accumulation.passes:
                warn_once("loop-variables", OPEN_ACCUMULATION)
        loops.loop_ends()
        if last_iteration is not None and (last_iteration.is_replay or not last_iteration.reduced):
            # The script may reduce the rest of an accumulation after its loop.
            self.current = Iteration(share=last_iteration.share, state=IterationState.AFTER_LOOP)
            if self._session is not None and last_iteration.is_replay:
                self._session.step_begins()
        elif loops.was_stopped or loops.is_behind:
            # Such a call has no gradient to reduce here, and must have no effect.
            share = Share(items=1, indices=[0], adds_up=False)
            self.current = Iteration(
                share=share, state=IterationState.AFTER_LOOP, undo=lambda: None
            )
        self.equalize()

    def _is_manual(self) -> bool:
        return self._session is not None and self._session.accumulation.is_manual

    def _restore(self, iteration: Iteration) -> None:
        iteration.until_reduced.close()
        if iteration.undo is not None:
            iteration.undo()
            iteration.undo = None

    def _undoer_of_replay(self) -> Callable[[], None]:
        """Sets the gradients aside, and returns a function that undoes a replay's changes."""
        undo_objects = self._objects.undoer(self._is_manual())
        rng = self._replica.rng()
        gradients = {p: p.grad for p in self._objects.trained()}
        for p in gradients:
            p.grad = None

        def undo() -> None:
            undo_objects()
            self._replica.set_rng(rng)
            for p, gradient in gradients.items():
                p.grad = gradient

        return undo

    # The optimizers' hooks.

    def _before_step(self, optimizer: Optimizer, *_: Any) -> None:
        iteration = self.current_for("optimizer.step()")
        if optimizer not in iteration.reduced:
            raise ConfigError(
                f"at step {self.step}, optimizer.step() would see only this machine's gradients. "
                "Call run.all_reduce() after the backward pass"
            )
        session = self._session
        if session is None:
            return
        if iteration.undo is not None or session.is_skipped:
            self._skipping.enter_context(without_effect(optimizer))
        else:
            session.optimizer_steps(optimizer)

    def _after_step(self, optimizer: Optimizer, *_: Any) -> None:
        self._skipping.close()
        if self.current is not None:
            self.current.stepped.add(optimizer)

    def _refuse_optimizer(self, optimizer: Optimizer, *_: Any) -> None:
        trained = set(map(id, self._objects.trained()))
        if self.current is not None and not trained.isdisjoint(map(id, params_of(optimizer))):
            raise ConfigError(
                f"connect() needs a model and its optimizer, but was not given this "
                f"{type(optimizer).__name__}. Without its state, no machine could join or resume"
            )

    # Signals.

    def _has_pending_gradient(self) -> bool:
        return self._session is not None and self._session.accumulation.is_pending

    def _is_in_step(self) -> bool:
        return self._is_in_loop and (self.current is not None or self._has_pending_gradient())

    def _signal_arrives(self, may_enter: bool) -> None:
        self.is_interrupted = True
        if self.current is not None:
            self.current.is_cut_short = self._is_in_step()
        self._is_store_due = True
        if may_enter:
            self._store_if_due()

    def _store_if_due(self) -> None:
        if self._is_store_due and self._session is not None and not self._loops.is_behind:
            self._is_store_due = False
            self._session.store_interrupted(self._was_left_by_signal)

    def _keep_state_of_left_loop(self, session: Session, iteration: Iteration) -> None:
        if iteration.is_replay:
            return
        if not iteration.reduced:
            session.accumulation.loop_is_left()
        all_have_stepped = iteration.reduced <= iteration.stepped  # A subset test.
        has_stepped = all_have_stepped or session.accumulation.is_manual
        is_complete = iteration.is_step and has_stepped and not iteration.is_cut_short
        self._was_left_by_signal = self.is_interrupted
        end = self._loops.position_after_loop(iteration.is_step, is_over=False)
        session.keep_left_loop(end, is_complete)
