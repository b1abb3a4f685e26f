"""Gives each optimizer of a machine's script a run of its own, in the folder of `--join`."""

from __future__ import annotations

import atexit
import inspect
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from types import FrameType
from typing import Any, cast
from weakref import WeakKeyDictionary, ref

import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from thinwire.base.command import ON_ROUNDS, command_options
from thinwire.base.ending import has_failed
from thinwire.base.heap import Wrapper
from thinwire.base.log import LOG
from thinwire.base.system import REAL
from thinwire.base.warning import log_warning, warn, warn_once
from thinwire.bucket.calls import Offline, unless_stopped
from thinwire.bucket.metadata import RoundMetadata, ScriptProgress
from thinwire.errors import OWN_ROUNDS, ConfigError
from thinwire.join_mode.membership.arrival import Arrival
from thinwire.join_mode.plans.plan import Plan
from thinwire.join_mode.state.phases import Phase, announce_phase, has_rounds
from thinwire.join_mode.state.trainings import begin_training
from thinwire.join_mode.steps.meeting import declare_local, read_why_local
from thinwire.join_mode.steps.protocol import HAS_ROUNDS
from thinwire.join_mode.steps.states import stored_states
from thinwire.replica.held import params_of, steps_taken
from thinwire.replica.parameters import Part, unwrapped_module
from thinwire.replica.site import is_sharded
from thinwire.script.backward_steps import BackwardSteps
from thinwire.script.checks.settings import post_checks
from thinwire.script.follower import World
from thinwire.script.in_step import Peers
from thinwire.script.joined.data.loaders import MachineData
from thinwire.script.joined.data.sample_counts import SampleCounts
from thinwire.script.joined.launcher import launcher_channel
from thinwire.script.joined.optimizers.ddp import DDPTracker, store_key
from thinwire.script.joined.optimizers.plain_steps import PlainSteps
from thinwire.script.joined.optimizers.state import (
    IN_DATA,
    OPTIMIZER,
    RUN,
    SPEED,
    StateInStore,
    training_in,
)
from thinwire.script.joined.process.board import MachineBoard
from thinwire.script.joined.process.fallback import confirm_split, fall_back
from thinwire.script.joined.process.machine import (
    own_identity,
    own_ranks,
    protocol_for,
    stop_threads,
)
from thinwire.script.joined.process.recipe import TrainingRecipe, check_recipe
from thinwire.script.joined.process.store import (
    newest_phase,
    of_first_rank,
    own_training,
    training_driver,
)
from thinwire.script.joined.progress.reporter import Reporter
from thinwire.script.joined.split.choice import option_for_shards
from thinwire.script.joined.synchronous.gradients import marks_of
from thinwire.script.joined.synchronous.session import SyncSession
from thinwire.script.joined.synchronous.steps import CatchUpSkipper, SynchronousSteps
from thinwire.script.joined.synchronous.support import (
    has_listener,
    log_local_steps,
    refuse_if_asked,
    why_command_is_local,
    why_unsupported,
)
from thinwire.script.joined.watch.activity import SavedPosition
from thinwire.script.joined.watch.roles import is_first_rank
from thinwire.script.joined.watch.train_mode import TrainModeWatch
from thinwire.script.loads import LOADED_STATES, SCRIPT_STEPS_KEY, WAS_LOADED
from thinwire.script.manual_steps import MAX_PASSES_WITHOUT_STEP, ManualSteps
from thinwire.script.models import models_of
from thinwire.script.rounds import ScriptRounds, requires_grad_inverted
from thinwire.script.wrapped import ignored_by
from thinwire.trainers.follow import Skipper, StepSkipper
from thinwire.trainers.hooked import innermost
from thinwire.trainers.rollouts import callers
from thinwire.trainers.site_join import OPEN_BLOCKS

NO_STEP = (
    "no optimizer has stepped the parameters of an nn.Module, so the machines have exchanged "
    "nothing. Put the tensors that train into a module, as nn.Parameter"
)
CHECKPOINT_OF_DDP_MODE = (
    "the optimizer has loaded a checkpoint that was saved without --join. Its state is kept, "
    "and its weights only if this is a new run. Its round, its outer step and what it had not sent "
    "yet are lost"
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
MAX_WATCHED_OPTIMIZERS = 8
"""The most optimizers whose models are watched before the first step. Each one costs a search."""


class JoinedWorld(World):
    """Rounds between this machine and the others.

    Args:
        data: this process's data sharding, which is told what the script does.

    Attributes:
        reporter: reports the script's progress to the launcher; None if this host has no launcher.
    """

    has_run_for_each_optimizer = True

    def __init__(self, data: MachineData) -> None:
        atexit.register(stop_threads)  # First, so that it runs after the last round.
        super().__init__()
        self._data = data
        self._activity = data.activity
        self._sample_counts = SampleCounts()
        self._train_mode = TrainModeWatch(self._mode_is_train)
        launcher = launcher_channel()
        self.reporter = Reporter(launcher, data, self._sample_counts) if launcher else None
        # The optimizers that were made since the last step, with the backward passes until then.
        self._new: WeakKeyDictionary[Optimizer, int] = WeakKeyDictionary()
        self._activity.loaded_position = self._loaded
        self.wrappers = DDPTracker(self.follower)
        self._optimizers = 0
        self._session: SyncSession | None = None
        self._scaler: Callable[[], Any] = lambda: None
        self._has_begun = False
        self._why_local = ""
        self._has_logged_local = False
        # Of the gradients of each new optimizer, after the last backward pass.
        self._marks: WeakKeyDictionary[Optimizer, list[Tensor]] = WeakKeyDictionary()
        self._step_of_trainer = 0
        # The number of each optimizer that has trained.
        self._numbers: list[int] = []
        # Call sites that step no module, as in an adversarial attack with an optimizer per batch.
        self._without_model: set[object] = set()
        if not data.is_elastic:
            data.splitter.fall_back = partial(fall_back, data)
        ON_ROUNDS.append(_refuse_others)
        atexit.register(self._warn_if_untrained, 1)
        atexit.register(self._explain_early_failure)

    def optimizer_made(self, optimizer: Optimizer) -> None:
        """Watches its models, since a policy's first rollout comes before its first step."""
        follower = self.follower
        self._optimizers += 1
        has_begun = bool(follower.passes or follower.has_trained or follower.ignores_steps)
        if self._optimizers <= MAX_WATCHED_OPTIMIZERS and not has_begun and params_of(optimizer):
            for model in models_of(optimizer):
                follower.evaluation.watch_early(model)
                self._activity.models.add(unwrapped_module(model))
        # An attack creates an optimizer for its inputs, and our probes create one for a tiny model.
        is_of_script = not any(rounds.is_stepping for rounds in follower.rounds)
        if is_of_script and any(isinstance(p, nn.Parameter) for p in params_of(optimizer)):
            self._activity.capture_script_seeds()
            self._activity.has_new_optimizer = True
            self._new[optimizer] = follower.passes
            if has_begun:  # The models of an earlier fold say nothing of what the script does now.
                self._activity.models.clear()

    def _loaded_steps(self, optimizer: Optimizer) -> int:
        """Returns the steps in an optimizer's state, but not those that its hooks have taken."""
        # Plain SGD counts none.
        steps = steps_taken(optimizer) or self._step_of_trainer
        passes = self.follower.passes - self._new.get(optimizer, self.follower.passes)
        return steps if optimizer in WAS_LOADED or steps > passes else 0

    def trainer_resumes(self, step: int) -> None:
        """Warns if a trainer's count of steps comes from a checkpoint of unsharded data."""
        self._step_of_trainer = step if self._data.splits_steps else 0
        loaded = [each for each in self._new if each in WAS_LOADED]
        is_ours = any(SCRIPT_STEPS_KEY in state for state in LOADED_STATES.values())
        has_shards = self._data.sharding_enabled and not self._data.splits_steps
        if step and loaded and not is_ours and has_shards and is_first_rank():
            log_warning("partial-resume", CHECKPOINT_OF_ONE, step, self._data.machines)

    def _loaded(self) -> SavedPosition | None:
        """Returns the position in the data of a checkpoint that no step has followed."""
        states = [
            {SCRIPT_STEPS_KEY: self._loaded_steps(each), **LOADED_STATES.get(each, {})}
            for each in self._new
        ]
        return max(
            (SavedPosition(*s.get(IN_DATA, ())) for s in states if s[SCRIPT_STEPS_KEY]),
            default=None,
        )

    def _stepped(self, rounds: ScriptRounds) -> None:
        self._new.clear()
        self._train_mode.stepped()
        self._activity.models.update(map(unwrapped_module, rounds.models))
        self._activity.has_rollouts |= self.follower.evaluation.rollouts.have_trained
        self._activity.on_step(_keeper(rounds).phase.optimizer, rounds.script_steps)
        if self.reporter is not None:
            keeper = _keeper(rounds)
            step_weight = float(keeper.step_counter.scale or 1)
            last_step = round(keeper.step_counter.last_step * step_weight)
            self.reporter.stepped(
                keeper.phase.optimizer, rounds.script_steps, last_step, step_weight
            )

    def _stepped_alone(self, plain: PlainSteps) -> None:
        self._new.clear()
        self._train_mode.stepped()
        self._activity.on_step(plain.phase.optimizer, plain.steps)
        if self.reporter is not None:
            last_step = self._data.last_step if self._data.has_trainer else 0
            self.reporter.stepped(plain.phase.optimizer, plain.steps, last_step, 1.0)

    def script_steps(self) -> int:
        """Returns the steps of the newest optimizer that trains; 0 if there is none."""
        steps = [rounds.script_steps for rounds in self.follower.rounds]
        steps += [cast(PlainSteps, each).steps for each in self.follower.deferred.values()]
        return steps[-1] if steps else 0

    def scaler_steps(self, scaler: Any) -> None:
        """Keeps the scaler's factor out of the loss that is reported."""
        if self.reporter is not None:
            self.reporter.scaler_steps(scaler)

    def _scored(self) -> None:
        self._train_mode.start()
        self._activity.count("eval_forwards")
        self._activity.on_evaluation_begin(ends_visibly=False)

    def mode_is_eval(self, module: nn.Module, caller: FrameType) -> None:
        """Begins an evaluation, if the script has called `eval()` of a whole model."""
        if unwrapped_module(module) in self._activity.models:
            self.follower.evaluation.catch_up()
            if any(rounds.is_stepping for rounds in self.follower.rounds):
                return  # A closure updates its metrics in eval mode.
            self._train_mode.start()
            # A function that only evaluates, and restores train mode before it returns.
            names = caller.f_code.co_names
            is_apart = "backward" not in names and caller.f_code.co_name != "<module>"
            self._activity.on_evaluation_begin(ends_visibly=is_apart and "train" in names)
        if any(module is model for rounds in self.follower.rounds for model in rounds.models):
            self.follower.evaluation.mode_is_eval(module)

    def _mode_is_train(self, module: nn.Module) -> None:
        """Ends an evaluation amid training, if the script calls `train()` of a whole model."""
        if module in self._activity.models:
            amid = any(each.saved_position() for each in self._data.open_passes())
            if amid or not (self._activity.has_loader or self._activity.has_new_optimizer):
                self._activity.resume_per_machine_rng()

    def backward_begins(self, losses: Any) -> None:
        """Records the loss, and warns if a script computes gradients but never steps a model."""
        self._activity.on_backward()
        if self._data.splits_steps:
            self._data.splitter.look_at(losses)
        if self.reporter is not None and not self._activity.is_evaluating:
            self.reporter.backward_begins(losses)
        if self.follower.passes == MAX_PASSES_WITHOUT_STEP:
            self._warn_if_untrained(MAX_PASSES_WITHOUT_STEP)

    def backward_ended(self) -> None:
        """Lets synchronous steps average a gradient that is complete."""
        splitter = self._data.splitter
        if not self._data.splits_steps:
            return
        if splitter.micro_batches_left is not None:
            splitter.mark_micro_batch()
        splitter.first_pass_at = splitter.first_pass_at or REAL.monotonic()
        for optimizer in self._new if has_listener() else ():
            self._marks[optimizer] = marks_of(optimizer)
        for optimizer, deferred in list(self.follower.deferred.items()):
            deferred.backward_ended(optimizer)

    def gradients_are_needed(self, params: Sequence[Tensor]) -> None:
        """Runs before the script clips or unscales the gradients of these tensors."""
        data = self._data
        # A loop may clip after each micro-batch, of which machines have unequally many.
        if not (data.splits_steps and has_listener()) or data.splitter.micro_batches_left:
            return
        ids = set(map(id, params))
        follower = self.follower
        for optimizer in dict.fromkeys([*self._new, *follower.deferred]):
            if ids.isdisjoint(map(id, params_of(optimizer))):
                continue
            if self._may_begin_early(optimizer):
                follower.ensure_rounds(optimizer)
            if (deferred := follower.deferred.get(optimizer)) is not None:
                deferred.gradient_is_needed(optimizer)

    def _may_begin_early(self, optimizer: Optimizer) -> bool:
        """Returns whether a new optimizer is certain to take the step that is under way."""
        params = set(map(id, params_of(optimizer)))
        others = (each for each in self._new if each is not optimizer)
        is_only_one = all(params.isdisjoint(map(id, params_of(each))) for each in others)
        is_new = optimizer not in self.follower.deferred and not self.follower.rounds
        is_plain = not (why_command_is_local() or why_unsupported(optimizer, [], True))
        return is_new and is_only_one and is_plain and innermost(optimizer) is optimizer

    def _own_scaler(self) -> Any:
        return self._scaler()

    def scaler_scales(self, scaler: Any) -> None:
        """Notes the scaler whose factor the next gradients have."""
        self._scaler = ref(scaler)

    def skipper(self, last: Skipper | None, steps_of_epoch: float) -> Skipper | None:
        """Returns what tells a trainer how many steps to skip; `last` if that still holds."""
        if rounds := self.follower.rounds:
            is_same = isinstance(last, StepSkipper) and last.rounds is rounds[-1]
            return last if is_same else StepSkipper(rounds[-1], 0, resumed=False, anew=False)
        deferred = [*self.follower.deferred.values()]
        if not (deferred and steps_of_epoch and isinstance(deferred[-1], SynchronousSteps)):
            return None
        is_same = isinstance(last, CatchUpSkipper) and last.steps is deferred[-1]
        return last if is_same else CatchUpSkipper(deferred[-1], steps_of_epoch)

    def _explain_early_failure(self) -> None:
        splitter = self._data.splitter
        cut = self._data.dealer.cut
        cut_parts = sum(1 for part in splitter.parts if part.fraction < 1)
        if has_failed() and cut.unit == "sample" and 0 < cut_parts <= 2:
            LOG.info(FAILED_ON_CUT_BATCH, cut.items, option_for_shards())

    def _warn_if_untrained(self, least: int) -> None:
        # Gradients may also come from `torch.func`, without a backward pass.
        attempts = self.follower.passes
        if self._without_model:
            attempts += 1
        has_tried = least <= attempts <= MAX_PASSES_WITHOUT_STEP + 1
        if has_tried and not (self._numbers or has_failed()):
            log_warning("no-rounds", NO_STEP)

    def models_of(self, optimizer: Optimizer) -> list[nn.Module]:
        """Returns the modules that an optimizer trains; where a script wraps some, only those."""
        follower = self.follower
        params = params_of(optimizer)
        known = {id(p) for rounds in follower.rounds for _, p in rounds.worker.named}
        is_shared = any(id(p) in known for p in params)
        call_site = (*(p.shape for p in params), *callers(inspect.currentframe()))
        if call_site in self._without_model and not is_shared:
            return []
        models = models_of(optimizer)
        if not models:
            self._without_model.add(call_site)
            return []
        is_shared = is_shared or any(m in old.models for old in follower.rounds for m in models)
        if is_shared or any(isinstance(m, Wrapper) for m in models) or any(map(is_sharded, params)):
            return models
        # As under DDP, an unwrapped model is not shared: it may be a probe that one rank trains.
        wraps = any(each.wrapper() is not None for each in follower.wrapped)
        is_further = follower.has_trained and optimizer not in follower.deferred
        if wraps or (is_further and own_ranks()[1] > 1):
            warn(
                "per-rank-tensors",
                f"the ranks do not share the {type(models[0]).__name__} that "
                f"{type(optimizer).__name__} steps, so each machine trains its own. To share it, "
                "wrap it in DistributedDataParallel",
            )
            return []
        return models

    def trains_alone(self, optimizer: Optimizer) -> None:
        """Warns of tensors outside any module; `models_of` has named an unshared module."""
        if self._data.machines > 1 and is_first_rank() and not models_of(optimizer):
            warn_once(
                "per-rank-tensors",
                f"{type(optimizer).__name__} keeps stepping tensors of no module, the first of "
                f"shape {tuple(params_of(optimizer)[0].shape)}, so each machine trains its own. "
                "To share them, put them into an nn.Module, as nn.Parameter",
            )

    def attach(self, optimizer: Optimizer, models: list[nn.Module]) -> None:
        """Gives an optimizer the rounds of its run's newest phase, unless it is alone."""
        if (plain := self.follower.deferred.pop(optimizer, None)) is not None:
            self._attach_after(cast(PlainSteps, plain), optimizer, models)
            return
        number = self.number_of(optimizer)
        if self._begin_synchronously(optimizer, number, models):
            return
        if self.arrive(optimizer, number) or not _can_defer(optimizer):
            self._attach_newest(optimizer, number, models)
        else:
            self._activity.models.update(map(unwrapped_module, models))
            self._defer(
                optimizer, number, _indices_of(training_in(optimizer), params_of(optimizer))
            )

    def _begin_synchronously(self, optimizer: Optimizer, number: int, models: list[Any]) -> bool:
        """Gives an optimizer synchronous steps, if it can take them; returns whether it has."""
        data = self._data
        data.shapes()
        confirm_split(data)
        if data.machines == 1:
            return False
        if not data.splits_steps:
            refuse_if_asked("its steps are not split")
            return False
        why = why_unsupported(optimizer, models, self.reporter is not None)
        if why:
            self.takes_local_steps(why)
            return False
        session = self._session
        if session is None:
            why, has_state = of_first_rank(
                partial(_why_run_is_local, optimizer, number), *own_ranks()
            )
            if why and not has_state:
                self.takes_local_steps(why)
                return False
        elif session.why_local or self.follower.rounds:
            return False
        self.arrive(optimizer, number, is_synchronous=True)
        if session is None:
            assert self.reporter is not None
            channel = launcher_channel()
            assert channel is not None
            session = self._session = SyncSession(data, channel, self.reporter.tracker, why)
            session.replica.scaler = self._own_scaler
        passes = self._new.get(optimizer, self.follower.passes - 1)
        self._activity.models.update(map(unwrapped_module, models))
        trained = _indices_of(training_in(optimizer), params_of(optimizer))
        steps = self._defer(optimizer, number, trained, kind=SynchronousSteps)
        assert isinstance(steps, SynchronousSteps)
        steps.synchronize(optimizer, session, models, passes, self._marks.pop(optimizer, []))
        self.follower.saves.follow_equal_weights(
            params_of(optimizer),
            lambda: steps.steps,
            lambda: session.has_met and not session.why_local,
        )
        if session.why_local and not steps.is_behind:
            self.attach(optimizer, models)
        return True

    def takes_local_steps(self, why: str) -> None:
        """Notes why this machine cannot take synchronous steps, and tells the others."""
        refuse_if_asked(why)
        if not self._why_local and has_listener() and own_ranks()[0] == 0:
            training_driver().drive(unless_stopped(declare_local(why)))
        self._why_local = self._why_local or why

    def _steps_of(self, optimizer: Optimizer) -> int:
        loaded = LOADED_STATES.get(optimizer, {})
        return int(loaded.get(SCRIPT_STEPS_KEY, self._loaded_steps(optimizer)))

    def arrive(self, optimizer: Optimizer, number: int, is_synchronous: bool = False) -> bool:
        """Returns whether an optimizer needs rounds from its first step on.

        Raises:
            ConfigError: an elastic run cannot split its steps, or trains something else.
        """
        data = self._data
        data.shapes()
        confirm_split(data)
        if not (data.splits_steps or data.is_elastic) or self.reporter is None:
            return True
        if is_synchronous and self._session is not None:
            return True  # The machines have met for an earlier optimizer.
        find = partial(self._find_first_members, optimizer, number, not is_synchronous)
        members = of_first_rank(find, *own_ranks())
        if members and data.is_elastic and not self.follower.rounds:
            takers = members[: data.dealer.cut.capacity or None]
            data.dealer.plans = [Plan.equal(data.plans[-1].unit, takers, data.machines)]
        return bool(members)

    def _find_first_members(
        self, optimizer: Optimizer, number: int, awaits_models: bool
    ) -> list[int]:
        data = self._data
        channel = launcher_channel()
        assert channel is not None
        assert self.reporter is not None
        if self._numbers and not channel.view().is_connected:
            return []
        steps = self._steps_of(optimizer)
        folder = Phase(number, training=own_training().number).folder
        arrival = _arrival_of(optimizer, number)
        drive = training_driver().drive
        if data.is_elastic:
            recipe = TrainingRecipe.of(data, optimizer, resumes=steps > 0)
            drive(arrival.await_first_machine())
            drive(check_recipe(recipe, data.machine, number, channel.view().peers))
        self.reporter.begins(number, steps, is_first=True)
        self.reporter.tracker.trains(folder, is_alone=False)
        nbytes = sum(p.nbytes for p in training_in(optimizer))
        members = drive(arrival.first_members(steps, nbytes, data.plans[-1].takers, awaits_models))
        return members or ([data.machine] if self.follower.rounds else [])

    def _defer(
        self,
        optimizer: Optimizer,
        number: int,
        trained: list[int],
        was_cut_off: bool = False,
        kind: type[PlainSteps] = PlainSteps,
    ) -> PlainSteps:
        data = self._data
        channel = launcher_channel()
        assert channel is not None
        assert self.reporter is not None
        steps = self._steps_of(optimizer)
        origin = LOADED_STATES.pop(optimizer, {}).get(RUN) or _origin_of_elastic_run()
        phase = Phase(number, 0, steps, data.machine, trained, own_training().number)
        plain = kind(optimizer, phase, origin, data, self.follower, channel, was_cut_off)
        plain.on_step = partial(self._stepped_alone, plain)
        plain.on_end = partial(self._ended_alone, phase)
        is_first = own_ranks()[0] == 0
        if is_first:
            self._training_begins(steps)
        self._numbers.append(number)
        is_alone = kind is PlainSteps
        if is_alone and not self.follower.rounds:
            data.dealer.plans = [Plan.equal(data.plans[-1].unit, [data.machine], data.machines)]
        self.reporter.begins(number, steps, is_first)
        self.reporter.tracker.trains(phase.folder, is_alone)
        self.follower.defer(optimizer, plain)
        return plain

    def _attach_after(self, plain: PlainSteps, optimizer: Optimizer, models: list[Any]) -> None:
        """Gives rounds to an optimizer that has trained alone."""
        plain.remove_hooks()
        number = plain.phase.optimizer
        LOADED_STATES[optimizer] = {SCRIPT_STEPS_KEY: plain.steps, RUN: plain.origin}
        params = params_of(optimizer)
        rank, size = own_ranks()
        if isinstance(plain, SynchronousSteps):
            assert self._session is not None
            self._why_local = self._session.why_local
            refuse_if_asked(self._why_local)
            if not self._session.has_trained:
                self._attach_newcomer(plain, optimizer, models)
                return
        newest = newest_phase(number, len(params), rank, size)
        now = {*_indices_of(training_in(optimizer), params)}
        # A script that comes later trains the first tensors, unless a phase names others.
        first = {*(newest.trained or plain.phase.trained)}
        if rank == 0 and not (plain.trained == first == now):
            trained = sorted(plain.trained | first)
            _announce(Phase(number, newest.number + 1, plain.steps, self._data.machine, trained))
        try:
            self._attach_newest(optimizer, number, models, was_alone=True)
        except Offline as error:
            log_warning("unreachable", "%s, so this machine continues alone", error)
            LOADED_STATES[optimizer] = {SCRIPT_STEPS_KEY: plain.steps, RUN: plain.origin}
            self._defer(optimizer, number, sorted(plain.trained), was_cut_off=True)

    def _attach_newcomer(self, plain: PlainSteps, optimizer: Optimizer, models: list[Any]) -> None:
        """Gives rounds to an optimizer that has found a run with local steps at its first ones."""
        number = plain.phase.optimizer
        if not plain.steps:
            del LOADED_STATES[optimizer]
        awaiting = _arrival_of(optimizer, number).await_models
        of_first_rank(lambda: training_driver().drive(awaiting()), *own_ranks())
        self._numbers.remove(number)
        self._attach_newest(optimizer, number, models)

    def number_of(self, optimizer: Optimizer) -> int:
        """Returns an optimizer's number among all; a script that resumes may skip the first."""
        saved = LOADED_STATES[optimizer].get(OPTIMIZER, 0) if optimizer in LOADED_STATES else None
        held = len(params_of(optimizer))
        used = self._numbers
        if saved and not used and not newest_phase(saved, held, *own_ranks()).trained:
            saved = None  # The checkpoint is from another run, and here this one is the first.
        return max(used, default=-1) + 1 if saved is None or saved in used else saved

    def _attach_newest(
        self, optimizer: Optimizer, number: int, models: list[Any], was_alone: bool = False
    ) -> StateInStore:
        params = params_of(optimizer)
        rank, size = own_ranks()
        phase = newest_phase(number, len(params), rank, size)
        own = _indices_of(training_in(optimizer), params)
        if not (
            phase.trained
            and (phase.number or optimizer in LOADED_STATES or self._loaded_steps(optimizer))
        ):
            phase = phase._replace(trained=own)  # So another choice of tensors is refused.
        with _trained_as_in(phase, params):
            if not models or phase.trained != own:
                models = models_of(optimizer)
            rounds = self.start_phase(models, optimizer, phase, was_alone)
        if not (rank or phase.number):
            _announce(phase)
        return cast(StateInStore, rounds.state_keeper)

    def start_phase(
        self,
        models: list[Any],
        optimizer: Optimizer,
        phase: Phase,
        was_alone: bool = False,
        may_pause: bool = True,
    ) -> ScriptRounds:
        """Starts rounds with the other machines, for what an optimizer trains of these models.

        Args:
            models: hold the tensors.
            optimizer: is about to step.
            phase: whose run it joins.
            was_alone: whether it has just taken steps without rounds.
            may_pause: False if the rounds cannot end before the training does.
        """
        follower = self.follower
        shapes = self._data.shapes()  # It waits for all, or a quick machine would train alone.
        protocol = protocol_for(phase, self._data.plans)
        protocol.may_pause = may_pause and _can_defer(optimizer) and self.reporter is not None
        rank, size = own_ranks()
        counted = shapes[protocol.rank].ranks
        if counted != size and rank == 0:
            log_warning(
                "machines-differ",
                "%s has %d ranks, but the data was sharded for %d. Its epochs may have another "
                "length than the others': start a new run to fix that",
                protocol.name, size, counted,
            )  # fmt: skip
        script_steps = self._steps_of(optimizer)
        loaded = LOADED_STATES.pop(optimizer, {})
        if loaded and SCRIPT_STEPS_KEY not in loaded and rank == 0:
            log_warning("partial-resume", CHECKPOINT_OF_DDP_MODE)
        protocol.metadata = RoundMetadata(script=ScriptProgress(step=script_steps + 1))
        protocol.origin = loaded.get(RUN, "" if script_steps or phase.step else None)
        protocol.state.is_alone = was_alone
        earlier = (r for r in follower.rounds if _keeper(r).phase.optimizer < phase.optimizer)
        has_buffers = not any(m in old.models for old in earlier for m in models)
        site = dist.group.WORLD if size > 1 else None
        name = store_key(len(self._numbers))
        guard = next((w.peers.guard for w in follower.wrapped_of(optimizer)), None)
        if self.reporter is not None:
            self.reporter.joins(protocol, script_steps, is_first=rank == 0)
        checks = []
        if rank == 0:
            if self._why_local and not self._has_logged_local:
                self._has_logged_local = True
                log_local_steps(self._why_local)
            self._training_begins(script_steps)
            if (board := follower.saves.board) is not None and phase.optimizer not in self._numbers:
                resumes = bool(script_steps or phase.number)
                checks = post_checks(board, phase.optimizer, optimizer, models, resumes)
        rounds = follower.start_rounds(
            _part_of(models, optimizer, has_buffers),
            Peers(site, name, guard),
            partial(StateInStore, protocol, script_steps, self._data, self._sample_counts),
            group=protocol,
            site=site,
        )
        self._numbers.append(phase.optimizer)
        for check in checks:
            check.compare()
            rounds.runner.on_applied.append(check.compare)
        if RUN in loaded and IN_DATA in loaded:
            _keeper(rounds).step_counter.check_checkpoint(loaded.get(SPEED, [1, 1]))
            _keeper(rounds).step_counter.check_machines(SavedPosition(*loaded[IN_DATA]))
        if self.reporter is not None:
            self.reporter.has_joined(protocol, rounds)
        self.wrappers.attach(rounds)
        _keeper(rounds).on_step.append(partial(self._stepped, rounds))
        rounds.on_score.append(self._scored)
        rounds.on_rollout.append(self._activity.resume_per_machine_rng)
        rounds.on_training_pass.append(lambda _: self._activity.resume_per_machine_rng())
        rounds.on_detach.callback(self._rounds_ended, rounds)
        return rounds

    def _training_begins(self, script_steps: int) -> None:
        if self._has_begun:
            return
        self._has_begun = True
        if self._data.machines > 1:
            self.follower.saves.board = MachineBoard(own_identity(), launcher_channel())
        if (channel := launcher_channel()) is not None:
            begin_training(channel, own_training(), script_steps)

    def script_has_ended(self) -> None:
        """Compares the machines' saves. A script may still save after its process group is gone."""
        if self._session is not None:
            self._session.script_ends()
        if self.reporter is not None and not has_failed():
            self.reporter.script_has_finished()
        self.follower.saves.post()
        self.follower.saves.compare()

    def _rounds_ended(self, rounds: ScriptRounds) -> None:
        if not _keeper(rounds).changes_phase:
            _keeper(rounds).checks.training_ends(is_last=not self.follower.rounds)
            self._optimizer_ended()

    def _ended_alone(self, phase: Phase) -> None:
        assert self.reporter is not None
        self.reporter.tracker.has_trained(phase.folder)
        self._optimizer_ended()

    def _optimizer_ended(self) -> None:
        if self.follower.rounds or self.follower.deferred:
            return
        # A trainer's fit has ended.
        self._step_of_trainer = 0
        self._data.roles.forget_declared()
        self._data.splitter.training_begins()
        self._data.counts_epochs = None
        self._activity.on_evaluation_begin(ends_visibly=False)
        if self.reporter is not None:
            self.reporter.training_ends()

    def before_step(self, rounds: ScriptRounds) -> bool:
        """Ends an optimizer's rounds if it is alone, or a later phase is due; returns if it has."""
        optimizer = rounds.inner
        old = _keeper(rounds)
        # A state that is loaded during training is ignored: the run's folder has the position.
        LOADED_STATES.pop(optimizer, None)
        # New rounds need a step of every rank, so they wait for the next `join()` block.
        if rounds.is_stepping or not old.has_phases or any(b.has_idle_ranks for b in OPEN_BLOCKS):
            return False
        if old.is_alone:
            return self._continue_alone(rounds)
        phase = old.phase
        params = params_of(optimizer)
        replaced = old.were_replaced()
        grown = False
        if old.began_to_train():
            now = _part_of(models_of(optimizer), optimizer, False).parameters()
            moved = {id(p) for _, p in rounds.worker.named}
            grown = bool({*map(id, now)} & {*map(id, training_in(optimizer))} - moved)
        if not (replaced or grown or (old.next_phase and old.next_phase.fits(len(params)))):
            return False
        if rounds.worker.site.rank == 0:
            trained = sorted({*phase.trained, *_indices_of(training_in(optimizer), params)})
            seed_machine = old.most_advanced.rank if old.most_advanced else phase.seed_machine
            if replaced:  # Perhaps no other machine has these weights.
                seed_machine = rounds.worker.members.rank
            _announce(
                Phase(phase.optimizer, phase.number + 1, rounds.script_steps, seed_machine, trained)
            )
            why = "more tensors train" if grown else "the model has changed on other machines"
            LOG.info(
                "step %d: %s, so the rounds begin anew, and the tensors that differ are sent once",
                rounds.script_steps, "the script has replaced the weights" if replaced else why,
            )  # fmt: skip
        self._interrupt(
            rounds, finish=(replaced or grown) and not old.run_has_ended, written=replaced
        )
        new = self._attach_newest(optimizer, phase.optimizer, [])
        new.replaced_at = old.replaced_at
        return new.phase.number > phase.number

    def _continue_alone(self, rounds: ScriptRounds) -> bool:
        keeper = _keeper(rounds)
        if not keeper.may_pause:
            return False  # Its rounds go on, and only keep its own steps.
        self._interrupt(rounds, finish=True, written=False)
        phase = keeper.phase
        self._defer(rounds.inner, phase.optimizer, list(phase.trained), keeper.was_cut_off)
        return True

    def _interrupt(self, rounds: ScriptRounds, finish: bool, written: bool) -> None:
        """Ends an optimizer's rounds amid its training."""
        if rounds.worker.summary is not None:
            rounds.worker.summary.what = "a phase"
            rounds.worker.summary.forget_start()  # A short phase is no run that was too short.
        keeper = _keeper(rounds)
        keeper.changes_phase = True
        self.follower.release(rounds, finish, written=written)
        LOADED_STATES[rounds.inner] = {SCRIPT_STEPS_KEY: rounds.script_steps, RUN: keeper.origin}


def _arrival_of(optimizer: Optimizer, number: int) -> Arrival:
    channel = launcher_channel()
    assert channel is not None
    folder = Phase(number, training=own_training().number).folder
    is_stored = partial(has_rounds, number, len(params_of(optimizer)))
    return Arrival(own_identity(), channel, folder, is_stored)


def _why_run_is_local(optimizer: Optimizer, number: int) -> tuple[str, bool]:
    """Returns why the run takes local steps, or ""; and whether only a state has its model."""
    drive = training_driver().drive
    if drive(has_rounds(number, len(params_of(optimizer)))):
        return why_command_is_local() or drive(read_why_local()) or HAS_ROUNDS, False
    why = why_command_is_local()
    return why, bool(why and drive(stored_states()))


def _can_defer(optimizer: Optimizer) -> bool:
    """Returns False for what only stands for the script's steps, which no hook would count."""
    return not isinstance(optimizer, ManualSteps | BackwardSteps)


def _announce(phase: Phase) -> None:
    training_driver().drive(announce_phase(phase))


@contextmanager
def _trained_as_in(phase: Phase, params: Sequence[Tensor]) -> Iterator[None]:
    """Lets the tensors of a phase train during a block, and no others of the optimizer."""
    trained = set(phase.trained)
    other = [p for n, p in enumerate(params) if trained and p.requires_grad != (n in trained)]
    grads = [(p, p.grad) for p in other if p.requires_grad]
    for p, _ in grads:
        p.grad = None  # A tensor with a gradient counts as training.
    try:
        with requires_grad_inverted(other):
            yield
    finally:
        for p, grad in grads:
            p.grad = grad


def _keeper(rounds: ScriptRounds) -> StateInStore:
    return cast(StateInStore, rounds.state_keeper)


def _origin_of_elastic_run() -> str:
    """Returns the name in a checkpoint that is saved before the store has any run."""
    options = command_options()["join"]
    return f"{options['seed']:08x}" if options.get("elastic") else ""


def _part_of(models: list[Any], optimizer: Optimizer, has_buffers: bool) -> Part:
    ignored = set[int]().union(*(ignored_by(m) for m in models if isinstance(m, Wrapper)))
    return Part(models, ignored, optimizer, has_buffers)


def _indices_of(some: list[Tensor], params: list[Tensor]) -> list[int]:
    chosen = set(map(id, some))
    return [index for index, p in enumerate(params) if id(p) in chosen]


def _refuse_others(rounds: object) -> None:
    if not isinstance(rounds, ScriptRounds):
        raise ConfigError(OWN_ROUNDS)
