"""Runs the rounds of one optimizer in a script that was written without thinwire.

A *round* is the exchange in which the machines combine their updates after some local steps.
"""

from __future__ import annotations

import math
import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor

from thinwire.base.own_time import OWN_TIME
from thinwire.base.private_apis.torch import is_capturing, unseen_by_autograd
from thinwire.base.warning import log_warning
from thinwire.local_steps.runtime.resumer import COMPARISON
from thinwire.local_steps.worker.parameters import Part
from thinwire.script.in_step import Peers
from thinwire.script.loops import TotalStepsEstimator
from thinwire.script.site_steps import SiteSteps
from thinwire.trainers.evaluation import Evaluation
from thinwire.trainers.hooked import HookedRounds
from thinwire.trainers.site_join import block_of
from thinwire.trainers.stepping import StepCall


class StateKeeper(ABC):
    """Saves and restores the state of one optimizer's rounds, in its checkpoint or in a store.

    Attributes:
        earlier_steps: the number of steps that the run took before these rounds began.
        counts_skips: whether steps that the script skips count as local steps.
        run_has_ended: whether the run's model is final, so that further steps must not change it.
        is_fast_forwarding: whether the current step must have no effect, since the run has already
            taken it and the script is only catching up.
        has_other_weights: whether the script's weights differed from the global model that has
            replaced them.
        has_closing_rounds: whether a round may run before it is due; see closing/.
        shares_guesses: whether rounds tell all workers if one worker detects no epochs.
        steps_of_epoch: the number of steps in this rank's current epoch; 0 if it is unknown.
        read_after_epoch: the step count at the end of the last epoch after which the script read
            its model; 0 if there is no such epoch.
    """

    earlier_steps = 0
    counts_skips = True
    run_has_ended = False
    is_fast_forwarding = False
    has_other_weights = False
    has_closing_rounds = True
    shares_guesses = False
    steps_of_epoch = 0
    read_after_epoch = 0

    @abstractmethod
    def with_state(self, state: dict[str, Any]) -> dict[str, Any]:
        """Returns the optimizer's `state_dict`, extended by what the rounds need to resume."""

    @abstractmethod
    def trainable(self) -> AbstractContextManager[None]:
        """Temporarily unfreezes the frozen parameters that the rounds still synchronize."""

    @abstractmethod
    def step_begins(self) -> None:
        """Runs before each local step."""

    def with_own_rates(self, closure: Callable[..., Any]) -> Callable[..., Any]:
        """Wraps a step's closure so that the closure sees the script's own learning rates."""
        return closure

    def count_step(self) -> tuple[int, int]:
        """Returns a step's weight in the round, and how far it advances the script's progress."""
        return 1, 1

    def batches_of_epoch(self) -> tuple[int, int] | None:
        """Returns the remaining and the total batches of the epoch; None if they are not known."""
        return None

    def last_step_of_trainer(self) -> int:
        """Returns the last step that a trainer has announced; 0 if no trainer has announced one."""
        return 0

    def has_trainer(self) -> bool:
        """Returns whether a trainer's callback runs the last round."""
        return False

    def is_in_step_at_last_batch(self, batches_per_step: int) -> bool:
        """Returns False if the machines' step counts agree only once a loader is exhausted."""
        return True

    def steps_of_common_epoch(self, own: int) -> int:
        """Returns the length in steps of the epoch that ends now; 0 if it may not end everywhere.

        `own` is the length of the epoch as this rank has counted it.
        """
        return own

    def epoch_ends(self) -> None:  # noqa: B027
        """Runs after each epoch, and after its closing round."""

    def has_unpublished_model(self) -> bool:
        """Returns whether other machines need a model that only all ranks together can store."""
        return False

    def publish_model(self) -> None:  # noqa: B027
        """Stores such a model. All ranks must call this, when the rounds end."""

    @abstractmethod
    def step_of_global_model(self) -> int:
        """Returns the step at which the newest round began, in the count that all machines use."""

    @abstractmethod
    def step_ends(self) -> None:
        """Runs after the optimizer's step, before any round."""

    @abstractmethod
    def keeps_model(self) -> bool:
        """Returns whether a final round would overwrite weights that the script has chosen."""


class ScriptRounds(HookedRounds):
    """Rounds that are attached by hooks to an optimizer of the script.

    Args:
        part: the tensors that the optimizer trains.
        evaluation: swaps in the global model while the script evaluates.
        peers: the other ranks that run this script.
        make_keeper: returns the `StateKeeper` of these rounds.
        settings: the keyword arguments of `LocalSGD`.

    Attributes:
        models: the modules that hold the tensors.
        script_steps: the script's step count, including the steps that it has skipped.
        global_model_state: tracks which weights the model holds between two rounds.
        around_write: returns a context manager for each call that writes the model outside a step.
        can_swap_in_global_model: returns whether the global weights can be swapped in now.
        has_finished: whether all ranks have called `finish`.
        ends_training: whether a round that begins now is the last one of the training.
    """

    has_finished = False
    ends_training = False
    _way = "wrapper"
    _warns_of_scores = False
    _names_machines = False
    _to_lose_less = "To keep it, load the optimizer's state after the model is wrapped"

    def __init__(
        self,
        part: Part,
        evaluation: Evaluation,
        peers: Peers,
        make_keeper: Callable[[ScriptRounds], StateKeeper],
        **settings: Any,
    ) -> None:
        super().__init__(part, part.inner, **settings)
        self.worker.unsent.is_of_script = True
        self.models = part.wrapped
        self.evaluation = evaluation
        self.peers = peers
        self.global_model_state = self._agreed
        self.script_steps = 0
        self._idle_rounds = 0
        self.around_write: Callable[[], AbstractContextManager[None]] = nullcontext
        self.can_swap_in_global_model: Callable[[], bool] = lambda: True
        self._site_steps: SiteSteps | None = None
        self._wrapper: Callable[[], Any] = lambda: None
        evaluation.add(self, part.wrapped)
        self.remove_at_detach(
            self.skips.watch(self.worker.named[0][1]),
            self.inner.register_state_dict_post_hook(self._with_state),
        )
        self.state_keeper = make_keeper(self)
        self._end = TotalStepsEstimator(self.state_keeper.batches_of_epoch)

    @property
    def position(self) -> int:
        """The run's number of local steps, including those before these rounds began."""
        return self.state_keeper.earlier_steps + super().position

    @property
    def model_is_chosen(self) -> bool:
        """Whether the script has evaluated the model or replaced its weights since it stepped."""
        return self.evaluation.has_scored(self) or self._agreed.model.holds_other_weights()

    @property
    def has_epochs(self) -> bool:
        """False if this rank guesses that the script's sweeps iterate over a single rollout."""
        return not self.evaluation.rollouts.have_trained

    @property
    def is_in_own_process(self) -> bool:
        """False in a forked child, such as a loader's worker."""
        return self.worker.unsent.process == os.getpid()

    def _with_state(self, _: torch.optim.Optimizer, state: dict[str, Any]) -> dict[str, Any]:
        return self.state_keeper.with_state(state)

    # Local steps.

    def _optimizer_begins(self, call: StepCall | None, args: Any, kwargs: Any) -> Any:
        with OWN_TIME:
            return super()._optimizer_begins(call, args, kwargs)

    def _begin_step(self, call: str) -> None:
        self.state_keeper.step_begins()
        with self.state_keeper.trainable():
            super()._begin_step(call)

    def _around_closure(self, closure: Callable[..., Any]) -> Callable[..., Any]:
        return self.state_keeper.with_own_rates(closure)

    def follow_step(self, receive: Callable[[], None]) -> None:
        """Counts a step that other ranks of this site have taken; `receive` gets their weights."""
        with self.state_keeper.trainable():
            super().follow_step(receive)

    def _step_done(self) -> None:
        """Counts the step that the optimizer has just taken, and runs a round if one is due.

        A step with which the script only catches up does not count toward a round. Once the run has
        ended, each step is undone by restoring the global model.
        """
        keeper = self.state_keeper
        self._idle_rounds = 0
        if keeper.is_fast_forwarding:
            self.script_steps += 1
            keeper.step_ends()
            self.skips.forget()
            self._agreed.stepped()
            return
        with OWN_TIME:
            self._count_step()
            keeper.step_ends()
        self.runner.pacer.baseline.step_ends()
        if not keeper.run_has_ended:
            skipped = self.skips.stepped()
            if keeper.counts_skips:
                for _ in range(skipped):
                    self.runner.local_step_done(self.worth)
                    self._count_step()
            if self.worker.settings.auto_stages:
                self._expect_end()
            super()._step_done()
        # Not `else`: the round that has just run may have ended the run.
        if keeper.run_has_ended:
            self.skips.forget()
            self.revert_to_global_model()

    def _expect_end(self) -> None:
        """Tells the runner how many steps are left, including the step it is about to count."""
        steps = self.script_steps
        last = self.state_keeper.last_step_of_trainer() or self._end.after_step(steps)
        self.runner.expect_end(last - steps + 1 if last >= steps else math.inf)

    def _count_step(self) -> int:
        """Advances the script's step count, and returns the step's weight."""
        self.worth, progress = self.state_keeper.count_step()
        self.script_steps += progress
        return self.worth

    def revert_to_global_model(self) -> None:
        """Discards this rank's local steps, and writes the global model into the parameters."""
        self.runner.drop_local_steps()
        with self.worker.moving():
            self.worker.write_agreed()
        self._agreed.stepped()

    # Ranks that skip a step, or stop, while the others continue.

    def watch_wrapper(self, wrapper: Callable[[], Any], name: str, in_site: bool) -> None:
        """Lets this rank catch up after a step that only it has skipped.

        Args:
            wrapper: a weak reference to the DDP wrapper of the model.
            name: identifies this optimizer in the store's keys.
            in_site: whether that wrapper averages gradients among the ranks of this site.
        """
        self._wrapper = wrapper
        guard = self.peers.guard
        if in_site and guard is not None and self.worker.site.size > 1:
            steps = SiteSteps(self.runner, self.skips, guard, name, self._count_idle_steps)
            self._site_steps = steps

            def catch_up() -> bool:
                return not self.is_stepping and steps.take_part_if_awaited()

            guard.catch_ups.append(catch_up)
            self.on_detach.callback(guard.catch_ups.remove, catch_up)

    def check_for_skipped_steps(self) -> None:
        """Checks for skipped steps at a training forward pass, which under DDP all ranks run."""
        self._catch_up_with_site()
        self.skips.forward_begins(getattr(self._wrapper(), "require_backward_grad_sync", True))

    def _catch_up_with_site(self) -> None:
        if self._site_steps is None or self.is_stepping or is_capturing():
            return
        # Inside a `join()` block the ranks already notify each other of every step.
        if self._wrapper() is not None and block_of(self) is None:
            self._site_steps.catch_up_if_behind()

    def take_part_in(self, round: int) -> bool:
        """Takes part in a round that others wait for; returns False if this rank has begun it."""
        worker = self.worker
        if round == COMPARISON and self.resumer.must_compare:
            # This rank has skipped the first step after a start or a resume.
            self.evaluation.put_back()
            with self._outside_step():
                self._begin_step("a collective")
                self.runner.local_step_done()
            return True
        if round < self.runner.begun or self.is_stepping or not worker.settings.in_step:
            return False
        self._idle_rounds += 1
        # Warn only at the second idle round, since the first may just make up for a skipped step.
        if self._idle_rounds == 2 and worker.site.rank == 0:
            log_warning(
                "uneven-end",
                "worker %d has stopped training after round %d, and others have not. It takes part "
                "in their rounds until they stop, too. If the script decides by a score, such as "
                "that of a moving average, average the score over the ranks first",
                worker.members.rank, self.runner.begun - 1,
            )  # fmt: skip
        self._count_idle_steps(math.inf)
        return True

    @contextmanager
    def _outside_step(self) -> Iterator[None]:
        """Lets a round write the weights while the script may still need its autograd graph."""
        written = [*(p for _, p in self.worker.named), *self.worker.shared.whole]
        with unseen_by_autograd(written), self.worker.site.without_engine():
            yield

    def _count_idle_steps(self, steps: float) -> None:
        """Counts steps without taking them, like `idle_steps`, at any point of the script."""
        self.skips.forget()
        if self.runner.pacer.speed < 1:
            # Count whole steps with their step weights, as the other ranks have done.
            self._run_idle_steps(steps, self._count_step)
            return
        if math.isfinite(steps):
            self.script_steps += int(steps)
        self._run_idle_steps(steps, lambda: 1)

    def count_steps_of_faster_machine(self, steps: int) -> None:
        """Counts `steps` steps of a faster machine, for which this script takes no step."""
        self._run_idle_steps(1, lambda: steps)

    def _run_idle_steps(self, steps: float, step_weight: Callable[[], int]) -> None:
        self.evaluation.put_back()
        # The script may be between its forward and its backward pass, or in an evaluation.
        with (
            torch.inference_mode(False),
            self._modes.training(),
            self._agreed.block.others_set_aside(),
        ):
            with self._outside_step():
                self.idle_steps(steps, step_weight)
            self._agreed.stepped()
        if self.state_keeper.run_has_ended:
            self.revert_to_global_model()
        self.evaluation.watch()

    # Calls that write the model.

    def sync(self) -> None:
        """Runs a round like `LocalSGD.sync`, and also works during an evaluation."""
        with self._writing():
            self._catch_up_with_site()
            super().sync()

    def run_closing_round(self, in_step: bool) -> None:
        """Runs a blocking round: at the end of a step, or anywhere between two steps."""
        if in_step:
            self.runner.sync()
            self._agreed.stepped()
            return
        with torch.inference_mode(False), torch.no_grad(), self._writing(), self._modes.training():
            with self._outside_step():
                self.runner.sync()
            self._agreed.stepped()
            if self.state_keeper.run_has_ended:
                self.revert_to_global_model()

    def finish(self, *, written: bool = False) -> None:
        """Runs the final round like `LocalSGD.finish`, and also works during an evaluation."""
        with self._writing(), self.ending_training():
            self._catch_up_with_site()
            super().finish(written=written)
        self.has_finished = True

    @contextmanager
    def ending_training(self) -> Iterator[None]:
        """Sets `ends_training` during a block."""
        self.ends_training = True
        try:
            yield
        finally:
            self.ends_training = False

    def keep_saved_model(self) -> None:
        """Ends without a round: the model keeps the weights that `state_dict()` returns now."""
        with self._writing():
            self._agreed.block.keep_saved()

    @contextmanager
    def _writing(self) -> Iterator[None]:
        with self.around_write():
            self.evaluation.put_back()
            yield

    @contextmanager
    def saved_model(self) -> Iterator[None]:
        """Swaps in the global model like `agreed_model`, but keeps weights that the script set."""
        if not self.can_swap_in_global_model():
            yield
            return
        swapped_in = ExitStack()
        with self.around_write():
            swapped_in.enter_context(super().saved_model())
        try:
            yield
        finally:
            with self.around_write():
                swapped_in.close()

    def detach(self) -> None:
        """Detaches from the optimizer, and from the script's evaluations."""
        self.evaluation.remove(self)
        super().detach()


@contextmanager
def requires_grad_inverted(params: Sequence[Tensor]) -> Iterator[None]:
    """Temporarily inverts `requires_grad` of each of these parameters."""
    for p in params:
        p.requires_grad_(not p.requires_grad)
    try:
        yield
    finally:
        for p in params:
            p.requires_grad_(not p.requires_grad)
