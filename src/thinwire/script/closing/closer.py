"""Makes the parameters hold the global model whenever a script is outside its training loop.

A closing round is a blocking round that runs before it is due. Afterwards the parameters hold the
global model, which includes all steps, so it does not matter how the script reads them. A closing
round runs:

    at the last step               if the script's loops show which step is the last
    at the first read after that   otherwise, as after a `break`
    at an epoch's last step        unless the epochs are too short; see epochs.py

After an epoch without a closing round, the first access to a parameter swaps in the model of the
last round, as an evaluation does.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from threading import current_thread, main_thread
from typing import Any

from torch import nn

from thinwire.base.callers import package_of
from thinwire.base.ending import has_failed
from thinwire.base.log import LOG
from thinwire.base.private_apis.parameters import DISABLING_COMPILER, ParameterWatch, has_compiled
from thinwire.base.private_apis.torch import (
    COMPILER,
    in_backward,
    is_capturing,
    is_sharded,
    own_parameters,
    untraced,
)
from thinwire.local_steps.runtime.state_hooks import HookOfOneModel
from thinwire.local_steps.worker.parameters import unwrapped_module
from thinwire.script.closing.epochs import FETCHES, BatchCount, EpochProgress
from thinwire.script.closing.plan import MIN_STEPS_OF_EPOCH, Ends, LoopPlan
from thinwire.script.closing.vote import Vote
from thinwire.script.loops import Loop, Place, RunningLoop, current_place, loops_at
from thinwire.script.manual_steps import ManualSteps
from thinwire.script.rounds import ScriptRounds
from thinwire.trainers.epochs import deserves_round
from thinwire.trainers.site_join import OPEN_BLOCKS

MAX_ENDS = 4
"""If training continues after this many presumed last steps, the loops do not show its end."""
MAX_FAILED_VOTES = 2
"""After this many failed votes, the ranks' epochs evidently differ, so voting only adds waits."""
FORWARDING_MODULES = (
    __name__, "thinwire.script.checks.saves", "thinwire.script.libraries.torch",
    "thinwire.base.private_apis.parameters", *DISABLING_COMPILER,
)  # fmt: skip
"""Modules that are on the stack only because they forward a call from the script."""
WITHOUT_VALUES = ("zero_grad", "load_state_dict", "requires_grad_")
"""Methods of a module that iterate over its parameters without reading their values."""


class Closer:
    """Runs the closing rounds of one optimizer.

    Args:
        rounds: the optimizer's rounds.
        index: the optimizer's index among the optimizers of its DDP wrapper.
        made_at: the call stack at which the script created the optimizer. Loops around that place
            belong to a hyperparameter search, and not to this training.
        backward_at: returns the call stack at which the last backward pass began.

    Attributes:
        on_global_model: callbacks that run after the global model was put into the parameters.
    """

    def __init__(
        self, rounds: ScriptRounds, index: int, made_at: Place, backward_at: Callable[[], Place]
    ) -> None:
        self.on_global_model: list[Callable[[], None]] = []
        self._rounds = rounds
        self._keeper = rounds.state_keeper
        self._backward_at = backward_at
        self._search_loops = {running.loop for running in loops_at(made_at)}
        self._creating_code = [code for code, _, _ in made_at]
        self._epoch = EpochProgress()
        self._plan = LoopPlan()
        # Where the last step and its backward pass were taken, and the loops around both.
        self._places: tuple[Place, Place] = ([], [])
        self._loops: list[RunningLoop] = []
        self._outermost: RunningLoop | None = None
        self._ends = 0
        self._ended = Ends()
        self._steps_since_access = 0
        self._has_swapped = False
        self._may_swap = True
        self._has_named_short_epochs = False
        worker = rounds.worker
        has_ranks = worker.members.fixed or worker.site.size > 1
        self._vote = Vote(rounds.peers, index, rounds.runner) if has_ranks else None
        self._watch = ParameterWatch(_modules_with_params(rounds), self._parameter_is_used)
        self._add_hooks()

    def _add_hooks(self) -> None:
        rounds = self._rounds
        rounds.after_step.insert(0, self._stepped)
        rounds.before_step.append(self._watch.stop)
        rounds.on_training_pass.append(self._training_continues)
        rounds.before_evaluation.append(self.close_if_over)
        rounds.on_detach.callback(self._watch.stop)
        shared: list[tuple[list[Any], Any]] = [(FETCHES.on_exhausted, self._exhausted)]
        shared.append((FETCHES.before_fetch, self._before_fetch))
        if rounds.peers.guard is not None:
            shared.append((rounds.peers.guard.catch_ups, self._follow_vote))
        for callbacks, callback in shared:
            callbacks.append(callback)
            rounds.on_detach.callback(callbacks.remove, callback)
        hook = _BeforeStateHook(self)
        rounds.remove_at_detach(rounds.inner.register_state_dict_pre_hook(hook))
        for model in map(unwrapped_module, rounds.models):
            rounds.remove_at_detach(nn.Module.register_state_dict_pre_hook(model, hook))  # type: ignore[no-untyped-call]

    # Ends that can be foreseen.

    def _stepped(self) -> None:
        self._find_loops()
        self._steps_since_access += 1
        self._ended = Ends()
        self._epoch.stepped(FETCHES.latest)
        must_look = self._plan.stepped()
        if self._keeper.is_in_step_at_last_batch(self._epoch.batches_per_step):
            self._close_if_due(must_look, in_step=True)
        self._keeper.steps_of_epoch = self._epoch.steps or self._plan.steps_of_epoch
        # The watch would make compiled code recompile. A trainer reads its model by `state_dict()`.
        if self._rounds.worker.ahead and not (has_compiled() or self._keeper.has_trainer()):
            self._watch.start()

    def _find_loops(self) -> None:
        backward = self._backward_at()
        # A step without an optimizer is only noticed later, at an arbitrary place in the script.
        step = backward if isinstance(self._rounds.inner, ManualSteps) else current_place()
        if (step, backward) != self._places:
            self._places = (step, backward)
            around_step = loops_at(step)
            around_backward = loops_at(backward)
            # A loop over several optimizers has no backward pass in it.
            self._loops = [loop for loop in around_step if loop in around_backward] or around_step
            self._outermost = self._loop_of_training()

    def _loop_of_training(self) -> RunningLoop | None:
        """Returns the loop whose end is the end of the training."""
        training_loops = [
            running for running in self._loops if running.loop not in self._search_loops
        ]
        # Inside a hyperparameter search, a function with a single loop may train just one of
        # several stages.
        is_whole = len(training_loops) > 1 or any(
            running.code in self._creating_code for running in training_loops
        )
        loops = training_loops if is_whole else self._loops
        return loops[-1] if loops else None

    def _exhausted(self, count: BatchCount) -> None:
        if not self._epoch.exhausted(count):
            return
        if not self._epoch.reads_ahead:
            # The script may have abandoned its last batch after the forward pass.
            self._rounds.evaluation.drop_graph(self._rounds)
        if self._is_between_steps():
            self._close_if_due(must_look=False, in_step=False)
            if self._ended.epoch and self._rounds.worker.ahead:
                self._watch.start()

    def _before_fetch(self) -> None:
        if has_compiled():
            self._watch.stop()

    def _close_if_due(self, must_look: bool, in_step: bool) -> None:
        rounds = self._rounds
        epoch = self._epoch
        ends_epoch = epoch.take_end()
        planned = Ends()
        must_look = must_look or (ends_epoch and self._plan.may_end_with_epoch)
        is_noticed_late = isinstance(rounds.inner, ManualSteps) and not epoch.has_loader
        if must_look and not (is_noticed_late or self._keeper.has_trainer()):
            loops: set[Loop] = {running.loop for running in self._loops} - self._search_loops
            planned = self._plan.look(loops, rounds.script_steps, epoch.batches)
        ends_epoch = ends_epoch or (planned.epoch and not epoch.has_loader)
        if not (ends_epoch or planned.training):
            return
        self._ended = Ends(ends_epoch, planned.training)
        if planned.training and self._ends < MAX_ENDS:
            self._ends += 1
            with rounds.ending_training():
                self._close(in_step)
        elif ends_epoch and self._epoch_gets_round():
            self._close(in_step)
        if ends_epoch:
            self._keeper.epoch_ends()

    def _epoch_gets_round(self) -> bool:
        rounds = self._rounds
        if self._vote is not None and self._vote.failures >= MAX_FAILED_VOTES:
            return False
        keeper = self._keeper
        steps = keeper.steps_of_common_epoch(self._epoch.steps or self._plan.steps_of_epoch)
        if not (keeper.has_closing_rounds and deserves_round(rounds.runner, steps)):
            return False
        if rounds.has_epochs or keeper.shares_guesses:
            return True
        if self._vote is not None:
            self._vote.veto()
        return False

    def _close(self, in_step: bool) -> bool:
        """Runs a closing round if it is needed and all ranks agree; returns whether one ran."""
        rounds = self._rounds
        keeper = self._keeper
        if keeper.run_has_ended or not keeper.has_closing_rounds or OPEN_BLOCKS or is_capturing():
            return False
        is_needed = rounds.worker.ahead
        if is_needed:
            if not in_step and self._must_keep_model():
                return False
            if self._vote is not None and not self._vote.cast_and_wait():
                return False
            self._watch.stop()
            rounds.run_closing_round(in_step)
        for call in self.on_global_model:
            call()
        return is_needed

    def _must_keep_model(self) -> bool:
        """Returns whether a round would undo what the script has done since its last step."""
        rounds = self._rounds
        # A mask that the script applies after each step would have to follow the last round, too.
        has_written = rounds.worker.writes.edits.last or rounds.global_model_state.model.written()
        has_resumed = rounds.resumer.must_compare
        return bool(has_written) or has_resumed or rounds.evaluation.has_scored(rounds)

    # Ends that become apparent only when the script reads its model.

    @property
    def has_left_training(self) -> bool:
        """Whether the script has left the loops in which it took its last step."""
        return self._outermost is not None and not self._outermost.is_running()

    @property
    def is_after_epoch(self) -> bool:
        """Whether the last step has ended an epoch."""
        return self._ended.epoch

    def _is_between_steps(self) -> bool:
        rounds = self._rounds
        if current_thread() is not main_thread() or in_backward() or not rounds.is_in_own_process:
            return False
        return not (rounds.is_stepping or rounds.evaluation.is_in_graph(rounds))

    def close_if_over(self) -> bool:
        """Runs a closing round if the script has left its training; returns whether one ran."""
        rounds = self._rounds
        if not rounds.worker.ahead or self._ends >= MAX_ENDS or not self._is_between_steps():
            return False
        # A script that fails, or was told to stop, must be able to save at once.
        if not self.has_left_training or has_failed() or rounds.worker.unsent.is_stopping():
            return False
        with untraced(), rounds.ending_training():
            has_closed = self._close(in_step=False)
        self._ends += has_closed
        return has_closed

    def _follow_vote(self) -> bool:
        """Lets a rank that waits after its training join the round of a rank that is saving."""
        vote = self._vote
        if vote is None or not (self._rounds.worker.ahead and self.has_left_training):
            return False
        return vote.is_open() and self.close_if_over()

    def state_is_read(self) -> None:
        """Runs before `state_dict()` of the model or of the optimizer."""
        if methods_called_by_script() is not None:
            self._rounds.evaluation.catch_up()
            self.close_if_over()

    def _parameter_is_used(self, is_pickled: bool) -> None:
        """Runs when the script accesses or pickles a parameter, which may need the global model."""
        if not is_pickled and (not self._loops or self._loops[0].is_running()):
            return
        methods = methods_called_by_script()
        if methods is None or methods.intersection(WITHOUT_VALUES) or not self._is_between_steps():
            return
        # `state_dict()` returns the global model by itself.
        if self.close_if_over() or "state_dict" in methods:
            return
        # An access that recurs every few steps, such as clipping, is part of the training.
        is_pause = self.is_after_epoch or self._steps_since_access >= MIN_STEPS_OF_EPOCH
        self._steps_since_access = 0
        if is_pickled or (is_pause and self._may_swap) or self.has_left_training:
            self._watch.stop()
            self._swap_in_global_model()

    def _swap_in_global_model(self) -> None:
        rounds = self._rounds
        if rounds.holds_own_weights():
            with untraced(), rounds.global_model_state.block.using_host_memory():
                rounds.evaluation.show(rounds)
            self._has_swapped = True
            self.name_short_epochs()
            for call in self.on_global_model:
                call()

    def name_short_epochs(self) -> None:
        """Logs once that the script reads its model after an epoch without a closing round."""
        rounds = self._rounds
        if self._has_named_short_epochs or not (self.is_after_epoch and rounds.runner.local):
            return
        self._has_named_short_epochs = True
        if rounds.worker.members.is_first and rounds.worker.ahead:
            LOG.info(
                "step %d: the model after this epoch is the last round's model, and lacks %d "
                "steps. The script's epochs of %d steps are too short for a round of their own, or "
                "do not end together on all workers",
                rounds.script_steps, rounds.runner.local, self._keeper.steps_of_epoch,
            )  # fmt: skip

    def _training_continues(self, _: Any) -> None:
        self._watch.stop()
        rounds = self._rounds
        has_swapped = self._has_swapped
        self._has_swapped = False
        if has_swapped and self._may_swap and rounds.global_model_state.model.written():
            # Training continues from the written weights, which lack the steps since the round.
            self._may_swap = False
            if rounds.worker.members.is_first:
                LOG.info(
                    "step %d: the script writes to its weights between epochs. So from now on it "
                    "sees this worker's local weights there, unless a round has ended the epoch",
                    rounds.script_steps,
                )  # fmt: skip

    @contextmanager
    def global_model(self) -> Iterator[None]:
        """Puts the global model into the parameters while the script writes them to a file."""
        rounds = self._rounds
        if not (self._is_between_steps() and rounds.holds_own_weights()):
            yield
            return
        with rounds.global_model_state.block.using_host_memory(), rounds.saved_model():
            yield


class _BeforeStateHook(HookOfOneModel[Closer]):
    """Lets a closing round run before `state_dict()` reads anything."""

    def __call__(self, *_: Any) -> None:
        if (closer := self._owner()) is not None:
            closer.state_is_read()


def methods_called_by_script() -> set[str] | None:
    """Returns the `nn.Module` methods on the stack; None if thinwire or the compiler is on it."""
    methods = set()
    frame = inspect.currentframe()
    while frame is not None:
        module = str(frame.f_globals.get("__name__"))
        if module == nn.Module.__module__:
            methods.add(frame.f_code.co_name)
        elif not module.startswith(FORWARDING_MODULES) and (
            package_of(frame) == "thinwire" or module.startswith(COMPILER)
        ):
            return None
        frame = frame.f_back
    return methods


def _modules_with_params(rounds: ScriptRounds) -> list[nn.Module]:
    """Returns the models, and their submodules that hold a parameter of these rounds."""
    params = [p for _, p in rounds.worker.named]
    if any(map(is_sharded, params)):
        return []  # FSDP keeps replacing a module's parameters.
    trained = set(map(id, params))
    parts = (part for model in rounds.models for part in model.modules())
    holders = (part for part in parts if trained & set(map(id, own_parameters(part).values())))
    return list(dict.fromkeys([*map(unwrapped_module, rounds.models), *holders]))
