"""Passes the events of a machine's script on to the run's kind of steps; see stepping/.

The *follower* (`ScriptFollower`) observes the script through patches of torch, and calls a `World`.
`JoinedWorld` is the `World` of join mode. At the first step it chooses between synchronous steps
and local steps, which exchange their updates in *rounds*.
"""

from __future__ import annotations

import atexit
import inspect
from collections.abc import Callable, Sequence
from functools import partial
from types import FrameType
from typing import Any, cast

from torch import Tensor, nn
from torch.optim import Optimizer

from thinwire.base.command import ON_ROUNDS
from thinwire.base.ending import has_failed
from thinwire.base.heap import Wrapper
from thinwire.base.private_apis.deferred import is_unknown
from thinwire.base.private_apis.torch import is_sharded
from thinwire.base.warning import log_warning, warn, warn_once
from thinwire.coordination.machine.trial import TrialResult
from thinwire.coordination.membership.arrival import await_earlier_machines
from thinwire.errors import ConfigError
from thinwire.local_steps.optimizer import LocalSGD
from thinwire.local_steps.worker.held import params_of, training_in
from thinwire.local_steps.worker.parameters import unwrapped_module
from thinwire.script.follower import World
from thinwire.script.join_mode.data.loaders import MachineData
from thinwire.script.join_mode.launcher import launcher_channel
from thinwire.script.join_mode.optimizers.ddp import DDPTracker
from thinwire.script.join_mode.optimizers.plain_steps import PlainSteps
from thinwire.script.join_mode.optimizers.registry import OptimizerRegistry
from thinwire.script.join_mode.process.experiment import confirm_run
from thinwire.script.join_mode.process.first_result import FirstLoss
from thinwire.script.join_mode.process.machine import (
    own_ranks,
    stop_threads,
)
from thinwire.script.join_mode.process.store import (
    first_text_of_ranks,
    of_first_rank,
    training_driver,
)
from thinwire.script.join_mode.split.terms import mark_loss_scale
from thinwire.script.join_mode.stepping.kind import Stepping
from thinwire.script.join_mode.stepping.local import LocalStepping
from thinwire.script.join_mode.stepping.run_kind import find_kind
from thinwire.script.join_mode.stepping.synchronous import SynchronousStepping
from thinwire.script.join_mode.synchronous.gradient_watch import GradientWatch
from thinwire.script.join_mode.synchronous.session import SyncSession
from thinwire.script.join_mode.synchronous.support import (
    NEEDS_LOCAL_STEPS,
    can_catch_up,
    refuse_if_asked,
    why_unsupported,
)
from thinwire.script.join_mode.trial.steps import Trial, end_trial
from thinwire.script.join_mode.watch.roles import is_first_rank
from thinwire.script.join_mode.watch.train_mode import TrainModeWatch
from thinwire.script.loads import LOADED_STATES, SCRIPT_STEPS_KEY, WAS_LOADED
from thinwire.script.manual_steps import MAX_PASSES_WITHOUT_STEP
from thinwire.script.models import FlatWeights, trained_models
from thinwire.script.rounds import ScriptRounds
from thinwire.trainers.follow import Skipper
from thinwire.trainers.hooked import innermost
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
        data: the objects that follow the script's data, which are notified of the script's events.

    Attributes:
        optimizer_registry: the script's optimizers.
        wrappers: tracks the script's DDP wrappers.
        gradients: watches how the script produces its gradients.
        stepping: the run's kind of steps; None before the first step.
    """

    has_run_for_each_optimizer = True

    def __init__(self, data: MachineData) -> None:
        atexit.register(stop_threads)  # Registered first, so it runs after the last round.
        super().__init__()
        self._data = data
        self._activity = data.activity
        self._train_mode = TrainModeWatch(self._mode_is_train)
        self.optimizer_registry = OptimizerRegistry(data, self.follower, self._train_mode)
        self._activity.follow_checkpoints(self.optimizer_registry)
        self._reporter = self.optimizer_registry.reporter
        self.wrappers = DDPTracker(self.follower)
        self.gradients = GradientWatch(self.optimizer_registry)
        self.stepping: Stepping | None = None
        self._trial: Trial | None = None
        if data.policy.is_trial and launcher_channel() is not None:
            self._trial = Trial(data, self._with_reasons, lambda: self.session)
        self._optimizers = 0
        self._unreported_loss: Tensor | None = None
        self._is_unshared = False
        # Call sites that step no module, as in an adversarial attack with an optimizer per batch.
        self._without_model: set[object] = set()
        ON_ROUNDS.append(self._rounds_begin)
        atexit.register(self._warn_if_untrained, 1)

    def stepping_for(self, optimizer: Optimizer, number: int, why_unsupported: str) -> Stepping:
        """Returns the run's kind of steps, which the first call chooses; see `find_kind`."""
        if self.stepping is None:
            registry = self.optimizer_registry
            kind = find_kind(registry, optimizer, number, why_unsupported)
            self._data.policy.settle_kind(kind.is_local)
            if kind.is_local:
                self.stepping = LocalStepping(
                    registry, self.wrappers, self._train_mode, kind.reason
                )
            else:
                self.stepping = SynchronousStepping(registry, self.gradients)
            self._data.splitter.report_to(self.stepping)
            self._data.sweeps.report_to(self.stepping)
        return self.stepping

    @property
    def session(self) -> SyncSession | None:
        """The session of synchronous steps; None until an optimizer has taken such a step."""
        return self.stepping.session if isinstance(self.stepping, SynchronousStepping) else None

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
            self._activity.on_new_optimizer()
            self.optimizer_registry.add_new(optimizer)
            if has_begun:  # Models of an earlier training no longer show if the script evaluates.
                self._activity.models.clear()

    def _watch_calls(self, models: Sequence[nn.Module]) -> None:
        if self._data.division.wants_split:
            inner = (m.module if isinstance(m, Wrapper) else m for m in models)
            self._data.splitter.watch_models(inner, self.optimizer_registry.script_steps)

    def trainer_resumes(self, step: int) -> None:
        """Warns if a trainer's count of steps comes from a checkpoint of unsharded data."""
        self.optimizer_registry.trainer_resumes(step)
        # FSDP2 and ZeRO replace the parameters, and leave the step count out of every checkpoint.
        loaded = [
            optimizer
            for optimizer in self.optimizer_registry.new
            if optimizer in WAS_LOADED
            and all(type(p) is nn.Parameter for p in params_of(optimizer))
        ]
        has_step_count = any(SCRIPT_STEPS_KEY in state for state in LOADED_STATES.values())
        has_shards = self._data.division.sharding_enabled and not self._data.division.splits_steps
        if step and loaded and not has_step_count and has_shards and is_first_rank():
            log_warning("partial-resume", CHECKPOINT_OF_ONE, step, self._data.machines)

    def scaler_steps(self, scaler: Any) -> None:
        """Removes the scaler's factor from the reported loss."""
        if self._reporter is not None:
            self._reporter.scaler_steps(scaler)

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
                open_sweep.saved_position() for open_sweep in self._data.sweeps.open_sweeps()
            )
            if is_mid_epoch or not (self._activity.has_loader or self._activity.has_new_optimizer):
                self._activity.resume_per_machine_rng()

    # Gradients.

    def backward_begins(self, losses: Any) -> None:
        """Records the loss, and warns if a script computes gradients but never steps a model."""
        self._look_at(losses)
        self.gradients.backward_begins()
        if self.stepping is not None:
            self.stepping.backward_begins()
        if self.follower.passes == MAX_PASSES_WITHOUT_STEP:
            self._warn_if_untrained(MAX_PASSES_WITHOUT_STEP)

    def _look_at(self, losses: Any) -> None:
        """Shows the loss of a training pass to the checks, the splitter and the reporter."""
        if self._activity.is_evaluating:
            return
        if not self._activity.counts.backward:
            if (check := self.optimizer_registry.training_check) is not None:
                check.record_first_loss(FirstLoss.of(losses, self.gradients.scaler()))
            self._data.first_pass_begins()
        self._activity.on_backward()
        if self._data.division.splits_steps:
            self._data.splitter.backward_begins(losses)
        if is_unknown(losses):
            self._unreported_loss = losses
        elif self._reporter is not None:
            self._reporter.backward_begins(losses)

    def _pass_ends(self) -> None:
        """Tells the splitter of a pass's end, and reports a loss that is known only now."""
        if self._data.division.splits_steps:
            self._data.splitter.backward_ended()
        if self._unreported_loss is not None and self._reporter is not None:
            self._reporter.backward_begins(self._unreported_loss)
        self._unreported_loss = None

    def grad_is_called(self, call: Callable[[], Any], loss: Tensor, inputs: list[Tensor]) -> Any:
        """Runs a call of `torch.autograd.grad`, as a backward pass if its inputs are weights."""
        if self._activity.is_evaluating or not self.gradients.has_weights_in(inputs):
            return call()
        self.follower.count_pass()
        self._look_at(loss)
        self.gradients.pass_begins()
        results = call()
        self._pass_ends()
        self.gradients.grad_results.add(inputs, results, self._activity.counts.fetches)
        return results

    def gradient_is_read(self) -> None:
        """Runs before a call of `torch.autograd.grad` for weights, whose result is for no step."""
        self._data.splitter.gradient_is_read()

    def backward_ended(self) -> None:
        """Runs after each backward pass, so synchronous steps can average a complete gradient."""
        self._pass_ends()
        if self.optimizer_registry.new:
            self.gradients.backward_ended()
        if self.stepping is not None:
            self.stepping.backward_ended()

    def gradients_are_needed(self, params: Sequence[Tensor]) -> None:
        """Runs before the script clips or unscales the gradients of these tensors."""
        # A loop may clip after each micro-batch, and their number differs between machines.
        if not self.gradients.may_average or self._data.splitter.passes_left:
            return
        is_waiting = self.stepping is not None and self.stepping.has_own_gradients()
        if not (is_waiting or self.optimizer_registry.new):
            return
        ids = set(map(id, params))
        for optimizer in self.gradients.optimizers():
            if ids.isdisjoint(map(id, params_of(optimizer))):
                continue
            if self._may_begin_early(optimizer):
                self.follower.follow(optimizer)  # Calls `attach` now, before the first step.
            if self.stepping is not None:
                self.stepping.gradient_is_needed(optimizer)

    def _may_begin_early(self, optimizer: Optimizer) -> bool:
        """Returns whether a new optimizer is certain to take the synchronous step under way."""
        follower = self.follower
        if optimizer in follower.plain or follower.rounds or innermost(optimizer) is not optimizer:
            return False
        if self._data.policy.takes_local_steps or self._why_unsupported(optimizer, []):
            return False
        params = set(map(id, params_of(optimizer)))
        others = (other for other in self.optimizer_registry.new if other is not optimizer)
        return all(params.isdisjoint(map(id, params_of(other))) for other in others)

    def scaler_scales(self, scaler: Any, scaled: Any) -> None:
        """Records the scaler that scales the next gradients, and marks its scaled loss."""
        mark_loss_scale(scaled)
        self.gradients.scaler_scales(scaler)

    def scaler_has_stepped(self, optimizer: Optimizer) -> None:
        """Runs after a scaler has stepped an optimizer, or has skipped the step."""
        if self.stepping is not None:
            self.stepping.scaler_has_stepped(innermost(optimizer))

    def skipper(self, last: Skipper | None, steps_of_epoch: float) -> Skipper | None:
        """Returns the `Skipper` for a trainer to catch up with, reusing `last` if still valid."""
        return None if self.stepping is None else self.stepping.skipper(last, steps_of_epoch)

    # Scripts that machines cannot share.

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
        if models and (reason := self._why_unshared(optimizer, models)):
            self.cannot_share(reason)
            return []
        return models

    def _why_unshared(self, optimizer: Optimizer, models: Sequence[nn.Module]) -> str:
        """Returns why an optimizer cannot take the run's steps, and cannot even stand by; or ""."""
        can_stand_by = can_catch_up(optimizer) and self._reporter is not None
        if can_stand_by or not self._activity.counts.backward:
            return ""
        reason = self._why_unsupported(optimizer, models)
        if isinstance(self.stepping_for(optimizer, 0, reason), LocalStepping):
            return ""
        refuse_if_asked(reason)
        return NEEDS_LOCAL_STEPS.format(reason)

    def _why_unsupported(self, optimizer: Optimizer, models: Sequence[nn.Module]) -> str:
        return why_unsupported(optimizer, models, has_launcher=self._reporter is not None)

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
        if data.policy.may_shard or (data.machine and channel is None):
            raise ConfigError(reason)
        if not data.is_elastic:  # The other machines wait for this one's shape.
            data.division.shapes()
            data.step_sampler.start_with([data.machine], data.machines)
        # Any machine but number 0 stands by while machines with lower numbers train.
        if data.machine and channel is not None and not self._is_unshared:
            waiting = partial(await_earlier_machines, data.machine, channel, reason)
            of_first_rank(lambda: training_driver().drive(waiting()), *own_ranks())
        if self._trial is not None:
            end_trial(TrialResult(failure=f"no other machine can share the steps: {reason}"))
        self._is_unshared = True
        data.choice.trains_alone()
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
        self._data.choice.trains_alone()
        if is_first_rank():
            warn_once("whole-steps", OWN_GROUP)

    # Steps.

    def attach(self, optimizer: Optimizer, models: list[nn.Module]) -> None:
        """Gives an optimizer the run's kind of steps."""
        registry = self.optimizer_registry
        if (plain := self.follower.deferred.pop(optimizer, None)) is not None:
            self._local_stepping.take_over(cast(PlainSteps, plain), optimizer, models)
            return
        confirm_run(registry.steps_of(optimizer))
        number = registry.number_of(optimizer)
        self._watch_calls(models)  # The model of a later optimizer is not watched yet.
        reason = self._why_unsupported(optimizer, models)
        is_first = not registry.numbers
        stepping = self.stepping_for(optimizer, number, reason)
        self._data.training_begins()
        policy = self._data.policy
        if reason or policy.takes_local_steps:
            policy.rule_out_synchronous_steps()
        # One rank alone may step a later optimizer, such as that of a linear probe.
        has_all_ranks = is_first and policy.can_split_at_model
        rank, size = own_ranks() if has_all_ranks else (0, 1)
        of_any_rank = partial(first_text_of_ranks, rank=rank, size=size)
        has_gradient = any(p.grad is not None for p in params_of(optimizer))
        has_gradient |= self.follower.passes > registry.new.get(optimizer, -1)
        self._data.splitter.settle_after_first_gradient(of_any_rank, has_gradient)
        if not (self.follower.plain or self.follower.rounds) and self._is_other_model(optimizer):
            stepping.forget_times()
        stepping.attach(optimizer, number, models)
        if self._trial is not None:
            self._trial.watch(optimizer, models)

    def _is_other_model(self, optimizer: Optimizer) -> bool:
        """Reports a training's first step to `WholeSteps`; returns whether to time steps anew."""
        parameters = sum(p.numel() for p in training_in(optimizer))
        passes = self.follower.passes
        passes -= self.optimizer_registry.new.get(optimizer, passes)
        batches = min(passes, self._activity.counts.fetches)
        was_whole = self._data.splitter.part.fraction == 1
        return self._data.whole_steps.first_step_ends(parameters, batches, was_whole)

    @property
    def _local_stepping(self) -> LocalStepping:
        assert isinstance(self.stepping, LocalStepping)
        return self.stepping

    def before_step(self, rounds: ScriptRounds) -> bool:
        """Ends the rounds if this machine is alone or a new phase is due.

        Returns True if `rounds` was ended or replaced.
        """
        return self._local_stepping.before_step(rounds)

    def _with_reasons(self, result: TrialResult) -> TrialResult:
        """Adds to a trial's result what keeps the script from synchronous steps, and its length."""
        session = self.session
        why_alone = self._data.step_sampler.cut.reason or (session.why_alone if session else "")
        if not (why_alone or (self._data.division.splits_steps and result.capacity > 1)):
            why_alone = "no torch DataLoader gives the steps batches that could be divided"
        return result._replace(
            why_alone=why_alone,
            why_local=self.stepping.why_local if isinstance(self.stepping, LocalStepping) else "",
            total_steps=self._reporter.tracker.status.steps if self._reporter else 0,
        )

    def script_has_ended(self) -> None:
        """Compares the machines' saves. A script may still save after its process group is gone."""
        stepping = self.stepping
        if stepping is not None:
            stepping.script_has_ended()
        if self._reporter is not None:
            self._reporter.script_ends(is_behind=stepping is not None and stepping.is_behind())
        self.follower.saves.post()
        self.follower.saves.compare()
