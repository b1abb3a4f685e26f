"""Starts local steps for each optimizer, as a separate run in the folder of `--join`.

A run consists of *phases*. A new phase restarts the rounds, when more tensors begin to train or the
script replaces the weights. An optimizer is *deferred* while its machine trains alone, without
rounds. The *site* is the process group of this machine's ranks, and the *keeper* is the
`StateInStore` of an optimizer's rounds. *Rounds* exchange the machines' updates after some steps.

world.py calls `attach` at an optimizer's first step, `take_over` when one without rounds needs
them, and `before_step` before each step with rounds. Rounds start in `_attach_newest`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from fractions import Fraction
from functools import partial
from math import inf
from typing import Any, cast
from weakref import WeakKeyDictionary

import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from thinwire.base.heap import Wrapper
from thinwire.base.log import LOG
from thinwire.base.warning import log_warning
from thinwire.coordination.plans.timer import StepTimer
from thinwire.coordination.state.phases import Phase, announce_phase
from thinwire.coordination.store.calls import Offline
from thinwire.local_steps.join_protocol.rounds.protocol import JoinProtocol
from thinwire.local_steps.store_rounds.metadata import RoundMetadata, ScriptProgress
from thinwire.local_steps.worker.held import params_of, training_in
from thinwire.local_steps.worker.parameters import Part, unwrapped_module
from thinwire.script.backward_steps import BackwardSteps
from thinwire.script.checks.board import PostedCheck
from thinwire.script.checks.settings import post_checks
from thinwire.script.in_step import Peers
from thinwire.script.join_mode.data.records import OpenSweep
from thinwire.script.join_mode.optimizers.ddp import DDPTracker, store_key
from thinwire.script.join_mode.optimizers.model_changes import ModelChanges
from thinwire.script.join_mode.optimizers.plain_steps import PlainSteps
from thinwire.script.join_mode.optimizers.registry import (
    OptimizerRegistry,
    param_indices,
)
from thinwire.script.join_mode.optimizers.resume_checks import check_machines, check_speed
from thinwire.script.join_mode.optimizers.state import (
    IN_DATA,
    RUN,
    SPEED,
    StateInStore,
)
from thinwire.script.join_mode.process.machine import (
    own_ranks,
    protocol_for,
)
from thinwire.script.join_mode.process.store import (
    newest_phase,
    training_driver,
)
from thinwire.script.join_mode.requested import why_command_is_local
from thinwire.script.join_mode.stepping.kind import Stepping
from thinwire.script.join_mode.watch.activity import SavedPosition
from thinwire.script.join_mode.watch.train_mode import TrainModeWatch
from thinwire.script.loads import LOADED_STATES, SCRIPT_STEPS_KEY
from thinwire.script.manual_steps import ManualSteps
from thinwire.script.models import trained_models
from thinwire.script.rounds import ScriptRounds, requires_grad_inverted
from thinwire.script.wrapped import ignored_by
from thinwire.trainers.follow import Skipper, StepSkipper
from thinwire.trainers.site_join import OPEN_BLOCKS

TAKES_LOCAL_STEPS = (
    "the machines take local steps, since %s. They exchange updates every few steps, so the model "
    "will differ from one machine's"
)
CHECKPOINT_OF_DDP_MODE = (
    "the optimizer has loaded a checkpoint that was saved without --join. The optimizer state is "
    "kept, and the weights are kept only if this is a new run. The checkpoint's round number, its "
    "outer optimizer state and the updates that it had not sent yet are lost"
)


class LocalStepping(Stepping):
    """Starts and ends the rounds of this process. A machine that trains alone has no rounds.

    Args:
        optimizer_registry: the optimizers of this process.
        wrappers: tracks the script's DDP wrappers.
        train_mode: detects the end of an evaluation.
        why_local: why the run takes local steps, for the log; "" if it shards its data.

    Attributes:
        why_local: see above.
    """

    def __init__(
        self,
        optimizer_registry: OptimizerRegistry,
        wrappers: DDPTracker,
        train_mode: TrainModeWatch,
        why_local: str = "",
    ) -> None:
        self._optimizer_registry = optimizer_registry
        self._data = optimizer_registry.data
        self._activity = optimizer_registry.data.activity
        self._follower = optimizer_registry.follower
        self._reporter = optimizer_registry.reporter
        self._wrappers = wrappers
        self._train_mode = train_mode
        self.why_local = why_local
        self._has_logged_local = False
        # Only rounds that can restart have an entry.
        self._changes: WeakKeyDictionary[ScriptRounds, ModelChanges] = WeakKeyDictionary()

    def attach(self, optimizer: Optimizer, number: int, models: list[nn.Module]) -> None:
        has_others = self._optimizer_registry.arrive(optimizer, number, models)
        if has_others or isinstance(optimizer, BackwardSteps):
            self._attach_newest(optimizer, number, models)
        else:
            self._activity.models.update(map(unwrapped_module, models))
            trained = param_indices(training_in(optimizer), params_of(optimizer))
            self._optimizer_registry.defer(optimizer, number, trained)

    def _timers(self) -> list[StepTimer]:
        timers = (_keeper(rounds).step_counter.timer for rounds in self._follower.rounds)
        return [timer for timer in timers if timer is not None]

    def mark_micro_batch(self) -> None:
        for timer in self._timers():
            timer.mark_micro_batch()

    def epoch_ends(self, sweep: OpenSweep) -> None:
        for rounds in tuple(self._follower.rounds):
            _keeper(rounds).step_counter.epoch_ends(sweep)

    def skipper(self, last: Skipper | None, steps_of_epoch: float) -> Skipper | None:
        if not (rounds := self._follower.rounds):
            return None
        is_same = isinstance(last, StepSkipper) and last.rounds is rounds[-1]
        return last if is_same else StepSkipper(rounds[-1], 0, resumed=False, anew=False)

    def take_over(self, plain: PlainSteps, optimizer: Optimizer, models: list[Any]) -> None:
        """Starts rounds for an optimizer that has so far stepped alone."""
        plain.remove_hooks()
        number = plain.phase.optimizer
        # `start_phase` reads the position as if from a checkpoint.
        LOADED_STATES[optimizer] = {SCRIPT_STEPS_KEY: plain.steps, RUN: plain.origin}
        params = params_of(optimizer)
        rank, size = own_ranks()
        newest = newest_phase(number, len(params), rank, size)
        current_indices = {*param_indices(training_in(optimizer), params)}
        # A machine that joins later trains the initial tensors, unless a phase lists other tensors.
        first_indices = {*(newest.trained or plain.phase.trained)}
        has_same_tensors = plain.trained == first_indices and first_indices == current_indices
        if rank == 0 and not has_same_tensors:
            trained = sorted(plain.trained | first_indices)
            _announce(Phase(number, newest.number + 1, plain.steps, self._data.machine, trained))
        try:
            self._attach_newest(optimizer, number, models, was_alone=True)
        except Offline as error:
            log_warning("unreachable", "%s, so this machine continues alone", error)
            LOADED_STATES[optimizer] = {SCRIPT_STEPS_KEY: plain.steps, RUN: plain.origin}
            self._optimizer_registry.defer(
                optimizer, number, sorted(plain.trained), was_cut_off=True
            )

    def _attach_newest(
        self,
        optimizer: Optimizer,
        number: int,
        models: list[Any],
        was_alone: bool = False,
        replaced_at: float = -inf,
    ) -> Phase:
        """Starts an optimizer's rounds in the run's newest phase, and returns that phase.

        Args:
            optimizer: the optimizer, which is about to step.
            number: the optimizer's number in the script.
            models: the modules that hold the trained tensors. They are looked up again if the list
                is empty, or if the phase trains other tensors than the optimizer does now.
            was_alone: whether the optimizer has just taken steps without rounds.
            replaced_at: the step before which the script last replaced the weights.
        """
        params = params_of(optimizer)
        rank, size = own_ranks()
        phase = newest_phase(number, len(params), rank, size)
        trained_indices = param_indices(training_in(optimizer), params)
        # In a later phase, or after a resume, the script may be training other tensors by now.
        follows_phase = phase.trained and (
            phase.number
            or optimizer in LOADED_STATES
            or self._optimizer_registry.loaded_steps(optimizer)
        )
        if not follows_phase:
            # A machine that trains different tensors is then refused.
            phase = phase._replace(trained=trained_indices)
        with _only_phase_tensors_train(phase, params):
            if not models or phase.trained != trained_indices:
                models = trained_models(optimizer)
            rounds = self.start_phase(models, optimizer, phase, was_alone)
            self._changes[rounds] = ModelChanges(rounds, _keeper(rounds).phase, replaced_at)
        if not (rank or phase.number):
            _announce(phase)
        return _keeper(rounds).phase

    def start_phase(
        self,
        models: list[Any],
        optimizer: Optimizer,
        phase: Phase,
        was_alone: bool = False,
        may_pause: bool = True,
    ) -> ScriptRounds:
        """Starts rounds with the other machines, for the tensors that an optimizer trains.

        The rounds last until training ends, unless `_attach_newest` has started them.

        Args:
            models: the modules that hold the trained tensors.
            optimizer: the optimizer, which is about to step.
            phase: the phase of the run that the optimizer joins.
            was_alone: whether the optimizer has just taken steps without rounds.
            may_pause: False if the rounds cannot end before the training does.
        """
        follower = self._follower
        registry = self._optimizer_registry
        rank, size = own_ranks()
        protocol = self._new_protocol(phase, may_pause and _can_pause(optimizer))
        script_steps = registry.steps_of(optimizer)
        loaded = registry.take_loaded_state(optimizer)
        if loaded and SCRIPT_STEPS_KEY not in loaded and rank == 0:
            log_warning("partial-resume", CHECKPOINT_OF_DDP_MODE)
        protocol.metadata = RoundMetadata(script=ScriptProgress(step=script_steps + 1))
        # The run that the checkpoint comes from: "" if unknown, None without a checkpoint.
        protocol.origin = loaded.get(RUN, "" if script_steps or phase.step else None)
        protocol.origin_of_run = registry.origin_of(phase.optimizer)
        protocol.state.is_alone = was_alone
        # A model's buffers belong to the rounds of the first optimizer that trains it.
        earlier = (r for r in follower.rounds if _keeper(r).phase.optimizer < phase.optimizer)
        has_buffers = not any(m in old.models for old in earlier for m in models)
        site = dist.group.WORLD if size > 1 else None
        guard = next((w.peers.guard for w in follower.wrapped_models(optimizer)), None)
        if self._reporter is not None:
            self._reporter.joins(protocol, script_steps, is_first=rank == 0)
        checks = self._begin_training(models, optimizer, phase, script_steps) if rank == 0 else []
        rounds = follower.start_rounds(
            _trained_part(models, optimizer, has_buffers),
            Peers(site, store_key(len(registry.numbers)), guard),
            partial(
                StateInStore,
                protocol,
                script_steps,
                self._data,
                registry.sample_counts,
                self._stepped,
            ),
            group=protocol,
            site=site,
        )
        registry.numbers.append(phase.optimizer)
        self._check_start(rounds, checks, loaded)
        if self._reporter is not None:
            self._reporter.has_joined(protocol, rounds)
        self._subscribe(rounds)
        return rounds

    def _new_protocol(self, phase: Phase, may_pause: bool) -> JoinProtocol:
        """Returns the protocol of new rounds, and warns if the plan expects other ranks."""
        # This call waits for all machines. Otherwise a quick machine would train alone.
        shapes = self._data.division.shapes()
        protocol = protocol_for(phase, self._data.division.plans)
        protocol.may_pause = may_pause and self._reporter is not None
        protocol.may_drop = self._may_drop_machines
        rank, size = own_ranks()
        planned_ranks = shapes[protocol.rank].ranks
        if planned_ranks != size and rank == 0:
            log_warning(
                "machines-differ",
                "%s has %d ranks, but the data was sharded for %d. Its epochs may differ in length "
                "from the other machines': start a new run to fix that",
                protocol.name, size, planned_ranks,
            )  # fmt: skip
        return protocol

    def _begin_training(
        self, models: list[Any], optimizer: Optimizer, phase: Phase, script_steps: int
    ) -> Sequence[PostedCheck]:
        """Records on the first rank that training begins; returns the checks that it has posted."""
        if self.why_local and not self._has_logged_local:
            self._has_logged_local = True
            LOG.info(TAKES_LOCAL_STEPS, self.why_local)
        self._optimizer_registry.training_begins(script_steps)
        board = self._follower.saves.board
        if board is None or phase.optimizer in self._optimizer_registry.numbers:
            return []
        resumes = bool(script_steps or phase.number)
        return post_checks(board, phase.optimizer, optimizer, models, resumes)

    def _check_start(
        self, rounds: ScriptRounds, checks: Sequence[PostedCheck], loaded: Mapping[str, Any]
    ) -> None:
        """Compares the script's step, settings and loaded checkpoint with the run's."""
        keeper = _keeper(rounds)
        if keeper.steps_behind:
            self._follower.saves.has_joined_at(rounds.position)
        for check in checks:
            check.compare()
            rounds.runner.on_applied.append(check.compare)
        if RUN in loaded and IN_DATA in loaded and rounds.worker.site.rank == 0:
            speed = Fraction(*loaded.get(SPEED, [1, 1]))
            check_speed(self._data, speed, keeper.step_counter.speed)
            check_machines(self._data, SavedPosition(*loaded[IN_DATA]))

    def _subscribe(self, rounds: ScriptRounds) -> None:
        self._wrappers.attach(rounds)
        rounds.on_score.append(self._scored)
        rounds.on_rollout.append(self._activity.resume_per_machine_rng)
        rounds.on_training_pass.append(lambda _: self._activity.resume_per_machine_rng())
        rounds.on_detach.callback(self._rounds_ended, rounds)

    def _may_drop_machines(self) -> bool:
        # A dropped machine stands by inside one optimizer's round, so the rounds of a second
        # optimizer would wait for that machine.
        optimizers = len(self._follower.rounds) + len(self._follower.plain)
        return optimizers < 2 and not why_command_is_local()

    def _stepped(self, rounds: ScriptRounds) -> None:
        keeper = _keeper(rounds)
        self._optimizer_registry.stepped()
        self._activity.models.update(map(unwrapped_module, rounds.models))
        if self._follower.evaluation.rollouts.have_trained:
            self._activity.on_rollouts()
        self._activity.on_step(keeper.phase.optimizer, rounds.script_steps)
        if self._reporter is not None:
            self._reporter.is_behind(keeper.steps_behind, trains=not keeper.is_fast_forwarding)
            step_weight = float(keeper.step_counter.scale or 1)
            last_step = round(keeper.step_counter.last_trainer_step * step_weight)
            self._reporter.stepped(
                keeper.phase.optimizer, rounds.script_steps, last_step, step_weight
            )
            if keeper.is_fast_forwarding or self._reporter.catch_up.first_step:
                is_behind = keeper.is_fast_forwarding and keeper.steps_behind > 0
                self._reporter.follow_catch_up(keeper.is_fast_forwarding, is_behind)

    def _scored(self) -> None:
        self._train_mode.start()
        self._activity.count("eval_forwards")
        self._activity.on_evaluation_begin(ends_visibly=False)

    def _rounds_ended(self, rounds: ScriptRounds) -> None:
        if not _keeper(rounds).is_interrupted:
            _keeper(rounds).checks.training_ends(is_last=not self._follower.rounds)
            self._optimizer_registry.optimizer_ended()

    def before_step(self, rounds: ScriptRounds) -> bool:
        """Ends the rounds if the machine is alone or a new phase is due.

        Returns:
            True if the machine now trains alone, or in a later phase.
        """
        # A state that is loaded during training is ignored: the run's folder has the position.
        LOADED_STATES.pop(rounds.inner, None)
        changes = self._changes.get(rounds)
        # New rounds need a step of every rank, so they wait for the next `join()` block.
        if rounds.is_stepping or changes is None or any(b.has_idle_ranks for b in OPEN_BLOCKS):
            return False
        keeper = _keeper(rounds)
        if keeper.last_round.is_alone:
            return self._continue_alone(rounds)
        param_count = len(params_of(rounds.inner))
        replaced = changes.were_replaced(rounds, keeper.most_advanced)
        grown = changes.began_to_train(rounds) and _trains_unsynced_tensors(rounds)
        next_phase = keeper.last_round.next_phase
        if not (replaced or grown or (next_phase and next_phase.fits(param_count))):
            return False
        if rounds.worker.site.rank == 0:
            _announce_next_phase(rounds, replaced, grown)
        self._interrupt(
            rounds, finish=(replaced or grown) and not keeper.run_has_ended, written=replaced
        )
        old = keeper.phase
        new = self._attach_newest(rounds.inner, old.optimizer, [], replaced_at=changes.replaced_at)
        return new.number > old.number

    def _continue_alone(self, rounds: ScriptRounds) -> bool:
        keeper = _keeper(rounds)
        if not keeper.may_pause:
            return False  # The rounds continue, with only this machine's updates.
        self._interrupt(rounds, finish=True, written=False)
        phase = keeper.phase
        self._optimizer_registry.defer(
            rounds.inner, phase.optimizer, list(phase.trained), keeper.last_round.was_cut_off
        )
        return True

    def _interrupt(self, rounds: ScriptRounds, finish: bool, written: bool) -> None:
        """Ends an optimizer's rounds while its training continues."""
        keeper = _keeper(rounds)
        keeper.interrupt()
        self._follower.release(rounds, finish, written=written)
        # Whatever follows these rounds reads the position as if from a checkpoint.
        LOADED_STATES[rounds.inner] = {SCRIPT_STEPS_KEY: rounds.script_steps, RUN: keeper.origin}


def _can_pause(optimizer: Optimizer) -> bool:
    """Returns False for a stand-in for an optimizer, whose rounds cannot be restarted."""
    return not isinstance(optimizer, ManualSteps | BackwardSteps)


def _announce(phase: Phase) -> None:
    training_driver().drive(announce_phase(phase))


def _announce_next_phase(rounds: ScriptRounds, replaced: bool, grown: bool) -> None:
    """Announces the phase that follows these rounds, and logs why they restart.

    Args:
        rounds: the rounds that are about to end.
        replaced: whether the script has replaced the weights.
        grown: whether more tensors train than the rounds synchronize.
    """
    keeper = _keeper(rounds)
    phase = keeper.phase
    indices = param_indices(training_in(rounds.inner), params_of(rounds.inner))
    trained = sorted({*phase.trained, *indices})
    seed_machine = keeper.most_advanced.rank if keeper.most_advanced else phase.seed_machine
    if replaced:  # Perhaps no other machine has these weights.
        seed_machine = rounds.worker.members.rank
    _announce(Phase(phase.optimizer, phase.number + 1, rounds.script_steps, seed_machine, trained))
    reason = "more tensors train" if grown else "the model has changed on other machines"
    LOG.info(
        "step %d: %s, so the rounds restart, and the tensors that differ are sent once",
        rounds.script_steps, "the script has replaced the weights" if replaced else reason,
    )  # fmt: skip


def _trains_unsynced_tensors(rounds: ScriptRounds) -> bool:
    """Returns whether the optimizer trains a model parameter that its rounds do not synchronize."""
    optimizer = rounds.inner
    model_params = _trained_part(trained_models(optimizer), optimizer, False).parameters()
    synced_ids = {id(p) for _, p in rounds.worker.named}
    model_ids = {*map(id, model_params)}
    unsynced_ids = {*map(id, training_in(optimizer))} - synced_ids
    return bool(model_ids & unsynced_ids)


@contextmanager
def _only_phase_tensors_train(phase: Phase, params: Sequence[Tensor]) -> Iterator[None]:
    """Temporarily sets `requires_grad` on exactly those `params` that the phase trains."""
    trained = set(phase.trained)
    mismatched = [p for n, p in enumerate(params) if trained and p.requires_grad != (n in trained)]
    grads = [(p, p.grad) for p in mismatched if p.requires_grad]
    for p, _ in grads:
        p.grad = None  # A tensor with a gradient counts as training.
    try:
        with requires_grad_inverted(mismatched):
            yield
    finally:
        for p, grad in grads:
            p.grad = grad


def _keeper(rounds: ScriptRounds) -> StateInStore:
    return cast(StateInStore, rounds.state_keeper)


def _trained_part(models: list[Any], optimizer: Optimizer, has_buffers: bool) -> Part:
    ignored = set[int]().union(*(ignored_by(m) for m in models if isinstance(m, Wrapper)))
    return Part(models, ignored, optimizer, has_buffers)
