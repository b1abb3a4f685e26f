"""Passes the events of a machine's script on to local or synchronous steps; see stepping/.

The *follower* (`ScriptFollower`) observes the script through patches of torch, and calls a `World`.
`JoinedWorld` is the `World` of join mode. An optimizer is *plain* while it has no *rounds* (the
exchanges after several local steps): either *deferred*, since its machine trains alone, or
synchronous. In an *elastic* run machines come and go. A *trial* times a script for `thinwire plan`.
"""

from __future__ import annotations

import atexit
import inspect
import os
from collections.abc import Callable, Sequence
from functools import partial
from types import FrameType
from typing import Any, cast

from torch import Tensor, nn
from torch.optim import Optimizer

from thinwire.base.command import ON_ROUNDS
from thinwire.base.ending import ending_error, has_failed
from thinwire.base.heap import Wrapper
from thinwire.base.log import LOG
from thinwire.base.warning import log_warning, warn, warn_once
from thinwire.coordination.machine import trial
from thinwire.coordination.machine.trial import TrialResult
from thinwire.coordination.membership.arrival import await_earlier_machines
from thinwire.coordination.plans.plan import Plan
from thinwire.errors import ConfigError, ThinwireError
from thinwire.local_steps.optimizer import LocalSGD
from thinwire.local_steps.worker.held import params_of
from thinwire.local_steps.worker.parameters import unwrapped_module
from thinwire.local_steps.worker.site import is_sharded
from thinwire.script.follower import World
from thinwire.script.join_mode.data.loaders import MachineData
from thinwire.script.join_mode.launcher import launcher_channel
from thinwire.script.join_mode.optimizers.counted_steps import CountedSteps
from thinwire.script.join_mode.optimizers.ddp import DDPTracker
from thinwire.script.join_mode.optimizers.registry import OptimizerRegistry
from thinwire.script.join_mode.process.experiment import confirm_run
from thinwire.script.join_mode.process.first_result import FirstLoss
from thinwire.script.join_mode.process.machine import (
    own_ranks,
    stop_threads,
)
from thinwire.script.join_mode.process.store import of_first_rank, training_driver
from thinwire.script.join_mode.split.terms import mark_loss_scale
from thinwire.script.join_mode.stepping.kind import Stepping
from thinwire.script.join_mode.stepping.local import LocalStepping
from thinwire.script.join_mode.stepping.questions import RankQuestions
from thinwire.script.join_mode.stepping.synchronous import SynchronousStepping
from thinwire.script.join_mode.trial.steps import Trial, end_trial
from thinwire.script.join_mode.watch.advice import option_for_shards
from thinwire.script.join_mode.watch.roles import is_first_rank
from thinwire.script.join_mode.watch.train_mode import TrainModeWatch
from thinwire.script.loads import LOADED_STATES, SCRIPT_STEPS_KEY, WAS_LOADED
from thinwire.script.manual_steps import MAX_PASSES_WITHOUT_STEP
from thinwire.script.models import FlatWeights, trained_models
from thinwire.script.rounds import ScriptRounds
from thinwire.trainers.follow import Skipper
from thinwire.trainers.rollouts import callers

NO_STEP = (
    "no optimizer has stepped the parameters of an nn.Module, so the machines have exchanged "
    "nothing. Put the tensors that train into a module, as nn.Parameter"
)
CHECKPOINT_OF_ONE = (
    "the trainer resumes at step %d from a checkpoint that was not saved while machines trained "
    "together. If one machine has saved it, give --batch split, or divide the batch size by %d. "
    "Otherwise each of those steps now counts for more samples than it had: data is left out, and "
    "training ends early or takes no step at all"
)
FAILED_ON_CUT_BATCH = (
    "the script has failed at its first batches, which were cut to this machine's part. If it "
    "needs batches of exactly %d samples, start a new run with %s"
)
OWN_ROUNDS = (
    "this script sets up thinwire's rounds itself, so --join and --listen cannot add their own. "
    "Use the script without thinwire, or give it group=tw.Bucket(...)"
)
OWN_GROUP = (
    "this script reaches its other workers by its own group=, so --join and --listen add nothing. "
    "Run it without them"
)
TRAINS_ALONE = "this machine trains alone, since no other machine can share its steps: %s"
MAX_WATCHED_OPTIMIZERS = 8
"""The maximum number of optimizers whose models are watched before the first step.

Finding the models of each optimizer costs a search.
"""


class JoinedWorld(World):
    """Follows a machine's script, and gives each optimizer local or synchronous steps.

    At an optimizer's first step the follower calls `trained_models`, and then `attach` if there are
    any. It calls both again when a plain optimizer needs rounds.

    Args:
        data: the loaders and plans of this process, which are notified of the script's events.

    Attributes:
        optimizer_registry: the script's optimizers.
        reporter: reports the script's progress to the launcher; None without a launcher.
        local: starts local steps, which work for every optimizer.
        synchronous: starts synchronous steps, where they are supported.
    """

    has_run_for_each_optimizer = True

    def __init__(self, data: MachineData) -> None:
        atexit.register(stop_threads)  # Registered first, so it runs after the last round.
        super().__init__()
        self._data = data
        self._activity = data.activity
        self._train_mode = TrainModeWatch(self._mode_is_train)
        self.optimizer_registry = OptimizerRegistry(data, self.follower, self._train_mode.stepped)
        self.reporter = self.optimizer_registry.reporter
        self._activity.loaded_position = self.optimizer_registry.loaded_position
        self.wrappers = DDPTracker(self.follower)
        self.local = LocalStepping(self.optimizer_registry, self.wrappers, self._train_mode)
        self.synchronous = SynchronousStepping(
            self.optimizer_registry, self.local, is_trial=trial.VARIABLE in os.environ
        )
        # `attach` tries them in this order.
        self._kinds: tuple[Stepping, ...] = self.synchronous, self.local
        if (channel := launcher_channel()) is not None:
            data.splitter.on_part = RankQuestions(
                self.optimizer_registry, channel, self.script_steps
            ).part_begins
        self._trial: Trial | None = None
        if trial.VARIABLE in os.environ and channel is not None:
            self._trial = Trial(data, self._with_reasons, lambda: self.synchronous.session)
        self._optimizers = 0
        self._is_unshared = False
        # Call sites that step no module, as in an adversarial attack with an optimizer per batch.
        self._without_model: set[object] = set()
        ON_ROUNDS.append(self._rounds_begin)
        atexit.register(self._warn_if_untrained, 1)
        atexit.register(self._explain_early_failure)

    def optimizer_made(self, optimizer: Optimizer) -> None:
        """Watches a new optimizer's models, since a policy's first rollout precedes any step."""
        follower = self.follower
        self._optimizers += 1
        has_begun = bool(follower.passes or follower.has_trained or follower.ignores_steps)
        if self._optimizers <= MAX_WATCHED_OPTIMIZERS and not has_begun and params_of(optimizer):
            for model in (models := self._find_models(optimizer)):
                follower.evaluation.watch_early(model)
                self._activity.models.add(unwrapped_module(model))
            self._watch_calls(models)
        # Ignore the optimizer that an adversarial attack creates for its inputs, and the optimizer
        # that thinwire's probes create for a tiny model.
        is_of_script = not any(rounds.is_stepping for rounds in follower.rounds)
        if is_of_script and any(isinstance(p, nn.Parameter) for p in params_of(optimizer)):
            self._activity.capture_script_seeds()
            self._activity.has_new_optimizer = True
            self.optimizer_registry.new[optimizer] = follower.passes
            if has_begun:  # Models of an earlier training no longer show if the script evaluates.
                self._activity.models.clear()

    def _watch_calls(self, models: Sequence[nn.Module]) -> None:
        splitter = self._data.splitter
        if self._data.wants_split and splitter.can_split_at_model:
            splitter.at_model.watch(models, self.script_steps)

    def trainer_resumes(self, step: int) -> None:
        """Warns if a trainer's count of steps comes from a checkpoint of unsharded data."""
        self.optimizer_registry.step_of_trainer = step if self._data.splits_steps else 0
        loaded = [optimizer for optimizer in self.optimizer_registry.new if optimizer in WAS_LOADED]
        has_step_count = any(SCRIPT_STEPS_KEY in state for state in LOADED_STATES.values())
        has_shards = self._data.sharding_enabled and not self._data.splits_steps
        if step and loaded and not has_step_count and has_shards and is_first_rank():
            log_warning("partial-resume", CHECKPOINT_OF_ONE, step, self._data.machines)

    def script_steps(self) -> int:
        """Returns the step count of the newest optimizer that trains, or 0 if there is none."""
        steps = [rounds.script_steps for rounds in self.follower.rounds]
        plain = (*self.follower.deferred.values(), *self.follower.synchronous.values())
        steps += [cast(CountedSteps, counter).steps for counter in plain]
        return steps[-1] if steps else 0

    def scaler_steps(self, scaler: Any) -> None:
        """Removes the scaler's factor from the reported loss."""
        if self.reporter is not None:
            self.reporter.scaler_steps(scaler)

    def mode_is_eval(self, module: nn.Module, caller: FrameType) -> None:
        """Begins an evaluation, if the script has called `eval()` of a whole model."""
        if unwrapped_module(module) in self._activity.models:
            self.follower.evaluation.catch_up()
            if any(rounds.is_stepping for rounds in self.follower.rounds):
                return  # A closure updates its metrics in eval mode.
            self._train_mode.start()
            # Detect a function that only evaluates, and restores train mode before it returns.
            names = caller.f_code.co_names
            is_apart = "backward" not in names and caller.f_code.co_name != "<module>"
            self._activity.on_evaluation_begin(ends_visibly=is_apart and "train" in names)
        if any(module is model for rounds in self.follower.rounds for model in rounds.models):
            self.follower.evaluation.mode_is_eval(module)

    def _mode_is_train(self, module: nn.Module) -> None:
        """Ends an evaluation during training, if the script calls `train()` on a whole model."""
        if module in self._activity.models:
            is_mid_epoch = any(
                open_sweep.saved_position() for open_sweep in self._data.open_sweeps()
            )
            if is_mid_epoch or not (self._activity.has_loader or self._activity.has_new_optimizer):
                self._activity.resume_per_machine_rng()

    def backward_begins(self, losses: Any) -> None:
        """Records the loss, and warns if a script computes gradients but never steps a model."""
        self._look_at(losses)
        for kind in self._kinds:
            kind.backward_begins()
        if self.follower.passes == MAX_PASSES_WITHOUT_STEP:
            self._warn_if_untrained(MAX_PASSES_WITHOUT_STEP)

    def _look_at(self, losses: Any) -> None:
        """Shows the loss of a training pass to the checks, the splitter and the reporter."""
        if self._activity.is_evaluating:
            return
        check = self.optimizer_registry.training_check
        if check is not None and not self._activity.counts.backward:
            check.first_loss = FirstLoss.of(losses, self.synchronous.scaler())
        self._data.pass_begins()
        self._activity.on_backward()
        if self._data.splits_steps:
            self._data.splitter.look_at(losses)
        if self.reporter is not None:
            self.reporter.backward_begins(losses)

    def grad_is_called(self, call: Callable[[], Any], loss: Tensor, inputs: list[Tensor]) -> Any:
        """Runs a call of `torch.autograd.grad`, as a backward pass if its inputs are weights."""
        if self._activity.is_evaluating or not self.synchronous.has_weights_in(inputs):
            return call()
        self.follower.passes += 1
        self._look_at(loss)
        self.synchronous.pass_begins()
        results = call()
        self._data.splitter.backward_ended()
        self.synchronous.grad_results.add(inputs, results, self._activity.counts.fetches)
        return results

    def backward_ended(self) -> None:
        """Runs after each backward pass, so synchronous steps can average a complete gradient."""
        if self._data.splits_steps:
            self._data.splitter.backward_ended()
        for kind in self._kinds:
            kind.backward_ended()

    def gradients_are_needed(self, params: Sequence[Tensor]) -> None:
        """Runs before the script clips or unscales the gradients of these tensors."""
        for kind in self._kinds:
            kind.gradients_are_needed(params)

    def scaler_scales(self, scaler: Any, scaled: Any) -> None:
        """Records the scaler that scales the next gradients, and marks its scaled loss."""
        mark_loss_scale(scaled)
        for kind in self._kinds:
            kind.scaler_scales(scaler)

    def skipper(self, last: Skipper | None, steps_of_epoch: float) -> Skipper | None:
        """Returns the `Skipper` for a trainer to catch up with, reusing `last` if still valid."""
        skippers = (kind.skipper(last, steps_of_epoch) for kind in self._kinds)
        return next((skipper for skipper in skippers if skipper is not None), None)

    def _explain_early_failure(self) -> None:
        """At exit, gives a hint if the script failed on one of its first two partial batches."""
        splitter = self._data.splitter
        cut = self._data.step_sampler.cut
        cut_parts = sum(1 for part in splitter.parts if part.fraction < 1)
        has_other_cause = isinstance(ending_error(), KeyboardInterrupt | ThinwireError)
        is_of_script = has_failed() and not has_other_cause
        if is_of_script and cut.unit == "sample" and 0 < cut_parts <= 2:
            LOG.info(FAILED_ON_CUT_BATCH, cut.items, option_for_shards())

    def _warn_if_untrained(self, min_attempts: int) -> None:
        # Gradients may also come from `torch.func`, without a backward pass.
        attempts = self.follower.passes
        if self._without_model:
            attempts += 1
        has_tried = min_attempts <= attempts <= MAX_PASSES_WITHOUT_STEP + 1
        if has_tried and not (self.optimizer_registry.numbers or self._is_unshared or has_failed()):
            log_warning("no-rounds", NO_STEP)

    def trained_models(self, optimizer: Optimizer) -> list[nn.Module]:
        """Returns the modules that an optimizer trains; only wrapped ones if the script has any."""
        follower = self.follower
        params = params_of(optimizer)
        synced_ids = {id(p) for rounds in follower.rounds for _, p in rounds.worker.named}
        is_shared = any(id(p) in synced_ids for p in params)
        call_site = (*(p.shape for p in params), *callers(inspect.currentframe()))
        if call_site in self._without_model and not is_shared:
            return []
        models = self._find_models(optimizer)
        if not models:
            self._without_model.add(call_site)
            return []
        is_shared = is_shared or any(m in old.models for old in follower.rounds for m in models)
        if is_shared or any(isinstance(m, Wrapper) for m in models) or any(map(is_sharded, params)):
            return models
        # As under DDP, an unwrapped model is not shared: it may be a probe that one rank trains.
        wraps = any(wrapped.wrapper() is not None for wrapped in follower.wrapped)
        is_later_optimizer = follower.has_trained and optimizer not in follower.plain
        if wraps or (is_later_optimizer and own_ranks()[1] > 1):
            warn(
                "per-rank-tensors",
                f"the ranks do not share the {type(models[0]).__name__} that "
                f"{type(optimizer).__name__} steps, so each machine trains its own. To share it, "
                "wrap it in DistributedDataParallel",
            )
            return []
        return models

    def _find_models(self, optimizer: Optimizer) -> list[nn.Module]:
        try:
            models = trained_models(optimizer)
        except FlatWeights as error:
            self.cannot_share(str(error))
            return []
        if models and (reason := self.synchronous.why_unshared(optimizer, models)):
            self.cannot_share(reason)
            return []
        return models

    def trains_alone(self, optimizer: Optimizer) -> None:
        """Warns of trained tensors outside any module; `trained_models` covers unshared ones."""
        is_alone = self._data.machines == 1 or self._is_unshared
        if not is_alone and is_first_rank() and not trained_models(optimizer):
            warn_once(
                "per-rank-tensors",
                f"{type(optimizer).__name__} keeps stepping tensors of no module, the first of "
                f"shape {tuple(params_of(optimizer)[0].shape)}, so each machine trains its own. "
                "To share them, put them into an nn.Module, as nn.Parameter",
            )

    def cannot_share(self, reason: str) -> None:
        """Lets the first machine train alone, or raises if the machines must shard the data."""
        data = self._data
        channel = launcher_channel()
        if data.splitter.may_shard or (data.machine and channel is None):
            raise ConfigError(reason)
        if not data.is_elastic:  # The other machines wait for this one's shape.
            data.shapes()
            data.step_sampler.plans = [
                Plan.equal(data.plans[-1].unit, [data.machine], data.machines)
            ]
        # Any machine but number 0 stands by while machines with lower numbers train.
        if data.machine and channel is not None and not self._is_unshared:
            waiting = partial(await_earlier_machines, data.machine, channel, reason)
            of_first_rank(lambda: training_driver().drive(waiting()), *own_ranks())
        if self._trial is not None:
            end_trial(TrialResult(failure=f"no other machine can share the steps: {reason}"))
        self._is_unshared = True
        data.splitter.trains_alone()
        if is_first_rank():
            warn_once("whole-steps", TRAINS_ALONE % reason)

    def _rounds_begin(self, rounds: LocalSGD) -> None:
        if not isinstance(rounds, ScriptRounds):
            self.leave_to_own_rounds(reaches_others=not rounds.worker.members.fixed)

    def leave_to_own_rounds(self, reaches_others: bool) -> None:
        """Disables join mode's rounds for a script that runs thinwire's rounds itself."""
        if not reaches_others:
            self.cannot_share(OWN_ROUNDS)
            return
        if not self._data.is_elastic:
            raise ConfigError(OWN_GROUP)
        # No machine stands by, since the script's group would wait for it.
        self._is_unshared = True
        self._data.splitter.trains_alone()
        if is_first_rank():
            warn_once("whole-steps", OWN_GROUP)

    def attach(self, optimizer: Optimizer, models: list[nn.Module]) -> None:
        """Gives an optimizer synchronous steps, or local steps if the run takes those."""
        follower = self.follower
        plain = follower.deferred.pop(optimizer, None)
        if plain is not None:
            self.local.take_over(cast(CountedSteps, plain), optimizer, models)
            return
        confirm_run(self.optimizer_registry.steps_of(optimizer))
        number = self.optimizer_registry.number_of(optimizer)
        self._watch_calls(models)  # The model of a later optimizer is not watched yet.
        for kind in self._kinds:
            if kind.attach(optimizer, number, models):
                break
        if self._trial is not None:
            self._trial.watch(optimizer, models)

    def _with_reasons(self, result: TrialResult) -> TrialResult:
        """Adds to a trial's result what keeps the script from synchronous steps, and its length."""
        session = self.synchronous.session
        why_alone = self._data.step_sampler.cut.reason or (session.why_alone if session else "")
        if not (why_alone or (self._data.splits_steps and result.capacity > 1)):
            why_alone = "no torch DataLoader gives the steps batches that could be divided"
        total_steps = self.reporter.tracker.status.steps if self.reporter else 0
        return result._replace(
            why_alone=why_alone,
            why_local=self.local.why_local,
            total_steps=total_steps,
        )

    def before_step(self, rounds: ScriptRounds) -> bool:
        """Ends the rounds if this machine is alone or a new phase is due.

        Returns True if `rounds` was ended or replaced.
        """
        return self.local.before_step(rounds)

    def script_has_ended(self) -> None:
        """Compares the machines' saves. A script may still save after its process group is gone."""
        for kind in self._kinds:
            kind.script_has_ended()
        if self.reporter is not None:
            session = self.synchronous.session
            is_behind = session is not None and session.replica.is_behind
            self.reporter.script_ends(is_behind)
        self.follower.saves.post()
        self.follower.saves.compare()
