"""Keeps the state of one optimizer's rounds in the run's folder.

The global model is stored there, so the script's checkpoints need no state of the rounds. A script
that was restarted, or runs on a slower machine, is behind the run. With split steps it runs through
the steps that it has missed, without training. Otherwise it trains on its own batches, at the
learning rates of the most advanced machine. When that machine has finished, the script keeps the
final model unchanged.

The *most advanced* machine is the one with the highest step count in a round. A *round* is the
exchange of updates after some local steps. Each machine sends *metadata* with its update, and all
derive the same *run state* from it. A *phase* begins whenever the rounds restart.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from contextlib import AbstractContextManager
from fractions import Fraction
from functools import partial
from math import sqrt
from threading import current_thread, main_thread
from typing import Any, NamedTuple

from torch import Tensor

from thinwire.base.command import command_options
from thinwire.base.log import LOG
from thinwire.base.schedules import H_at
from thinwire.base.warning import log_warning
from thinwire.coordination.state.phases import Phase
from thinwire.errors import ConfigError
from thinwire.local_steps.join_protocol.rounds.protocol import JoinProtocol
from thinwire.local_steps.join_protocol.state.run_state import Metadata, MostAdvanced, goes_further
from thinwire.local_steps.store_rounds.metadata import (
    IN_BLOCK,
    RoundMetadata,
    ScriptProgress,
    UpdateInfo,
)
from thinwire.local_steps.worker.held import params_of, steps_taken
from thinwire.script.join_mode.data.loaders import MachineData
from thinwire.script.join_mode.data.sample_counts import SampleCounts
from thinwire.script.join_mode.launcher import launcher_channel
from thinwire.script.join_mode.optimizers.data_checks import DataChecks
from thinwire.script.join_mode.optimizers.handover import Handover
from thinwire.script.join_mode.optimizers.join_block import BlockState, JoinBlock
from thinwire.script.join_mode.optimizers.rates import LearningRates
from thinwire.script.join_mode.optimizers.step_counter import StepCounter
from thinwire.script.loads import ROUNDS_STATE_KEY, SCRIPT_STEPS_KEY
from thinwire.script.manual_steps import ManualSteps
from thinwire.script.rounds import ScriptRounds, StateKeeper, requires_grad_inverted
from thinwire.trainers.rollouts import tensors_in

OPTIMIZER = "optimizer_of_script"
RUN = "run_of_script"
IN_DATA = "position_in_data"
SPEED = "speed_of_machine"
"""The keys that are added to a checkpoint, besides `SCRIPT_STEPS_KEY`."""


def with_position(
    state: dict[str, Any], data: MachineData, optimizer: int, steps: int, origin: str
) -> dict[str, Any]:
    """Returns `state` with the script's position added. `optimizer` is the optimizer's number."""
    fields: dict[str, Any] = {
        SCRIPT_STEPS_KEY: steps,
        RUN: origin,
        IN_DATA: [*data.saved_position()],
    }
    # `torch.distributed.checkpoint` would ask older files for every key of a new optimizer.
    if optimizer:
        fields[OPTIMIZER] = optimizer
    ratio = data.division.plan.steps
    if len(set(ratio)) > 1:
        fields[SPEED] = [*Fraction(ratio[data.machine], max(ratio)).as_integer_ratio()]
    return {**state, ROUNDS_STATE_KEY: fields} if steps else state


class AppliedRound(NamedTuple):
    """A copy of fields of the run state, which an overlapped round may change at any step.

    Attributes:
        is_alone: whether the round ran without the store.
        was_cut_off: whether the machine is alone because of a failure.
        next_phase: the phase to which other machines have moved on.
        data_error: why this machine must stop training; "" if nothing is wrong with its data.
    """

    is_alone: bool
    was_cut_off: bool
    next_phase: Phase | None
    data_error: str


class StateInStore(StateKeeper):
    """Publishes this script's progress in round metadata, and follows the most advanced machine.

    `ScriptRounds` calls `step_begins` before each step, and `count_step` and `step_ends` after it.
    Each round calls `_write_metadata`, `_check_data` and `_apply_run_state`, in that order.
    `StateKeeper` documents the overridden methods.

    Args:
        protocol: the group that runs the rounds.
        script_steps: the script's step count, including the steps before a loaded checkpoint.
        data: the objects that follow the script's data.
        sample_counts: this process's counts of samples.
        report_step: called with `rounds` after each optimizer step, before any round.
        rounds: the optimizer's rounds, which have just received the global model.

    Attributes:
        phase: the run's current phase.
        origin: distinguishes this run's checkpoints from those of other runs; "" if unknown.
        most_advanced: the most advanced machine, as of the last round.
        last_round: what else the last round has shown.
        block: which machines are inside a `join()` block of DDP.
        checks: compares this machine's data with the other machines'.
        step_counter: converts this machine's steps to steps of the fastest machine.
        is_interrupted: whether these rounds end while the training continues.
    """

    shares_guesses = True
    last_round: AppliedRound

    def __init__(
        self,
        protocol: JoinProtocol,
        script_steps: int,
        data: MachineData,
        sample_counts: SampleCounts,
        report_step: Callable[[ScriptRounds], None],
        rounds: ScriptRounds,
    ) -> None:
        self._rounds = rounds
        self._protocol = protocol
        self._data = data
        self._report_step = report_step
        self.phase = protocol.phase
        self.is_interrupted = False
        self.has_closing_rounds = not rounds.worker.settings.timed
        self.block = JoinBlock()
        self.checks = DataChecks(data, sample_counts, rounds)
        protocol.on_metadata.append(self._check_data)
        self.step_counter = StepCounter(data, protocol, rounds, self.block)
        self._rates = LearningRates(rounds.inner)
        rounds.script_steps = script_steps
        self._position = protocol.position_of(rounds.runner, script_steps)
        self.earlier_steps = self._position.earlier_steps
        self.most_advanced: MostAdvanced | None = None
        self._was_behind = False
        rounds.on_training_pass.append(self._on_training_pass)
        rounds.runner.on_begin.append(self._write_metadata)
        rounds.cycle.on_abandoned.append(self._rates.restore)
        rounds.runner.on_applied.append(lambda _: self._apply_run_state())
        unsent = rounds.worker.unsent
        unsent.lacks = partial(_lacked_unless_behind, weakref.ref(self), unsent.lacks)
        if (launcher := launcher_channel()) is not None:
            unsent.is_stopping = launcher.is_stopping
        self._apply_run_state()
        self._handover = Handover(data, protocol, is_late=self.steps_behind > 0)
        self._epoch_began_at = rounds.runner.position
        self._batches_per_step = 1
        # Until a round compares them, only sharded loaders are known to have the same epochs.
        self._shares_epochs = not (rounds.round or script_steps) and data.division.sharding_enabled
        began_with_other_weights = protocol.state.began_with_other_weights
        self.origin = protocol.state.origin
        self._warn_of_other_start()
        is_replaced = bool(rounds.round or began_with_other_weights)
        self.has_other_weights = is_replaced and not protocol.state.has_kept_model
        if self.has_other_weights:
            # The gradients belong to the weights that the global model has just replaced.
            for _, p in rounds.worker.named:
                if p.grad is not None:
                    p.grad.zero_()

    def _warn_of_other_start(self) -> None:
        """Warns if the run's model replaces the weights that the script meant to start from."""
        rounds = self._rounds
        protocol = self._protocol
        script_steps = rounds.script_steps
        # A script without an optimizer has taken a few steps before it was found. So has an
        # optimizer that moves the weights in backward hooks.
        has_stepped = isinstance(rounds.inner, ManualSteps) or (
            not script_steps and steps_taken(rounds.inner) > 0
        )
        is_new = not (rounds.round or has_stepped or protocol.state.first_step > script_steps)
        warns = (
            protocol.state.began_with_other_weights and is_new and rounds.worker.members.is_first
        )
        if warns and script_steps and not self.phase.number:
            log_warning(
                "missing-checkpoint",
                "%s has loaded a checkpoint of step %d, but this new run begins with the weights "
                "of another machine. To continue from that checkpoint, copy it to all machines, "
                "and give a new folder", protocol.name, script_steps,
            )  # fmt: skip
        elif warns and not script_steps:
            log_warning(
                "different-weights",
                "%s began with other weights than the run, and now receives the run's. A copy made "
                "before, such as a teacher or an average, still differs between machines. Build "
                "the model from one seed on all of them. Even then, a different system or "
                "processor can generate different random numbers", protocol.name,
            )  # fmt: skip
        is_from_start = not script_steps and not self.phase.folder and rounds.worker.site.rank == 0
        if rounds.round and is_from_start and command_options()["join"].get("changed"):
            log_warning(
                "old-run",
                "%s: its command has changed, and its script begins at step 0, but it continues "
                "the old run at round %d, with that run's model. For a new run, stop all machines, "
                "and name a new folder with --join", protocol.name, rounds.round,
            )  # fmt: skip

    @property
    def is_behind(self) -> bool:
        """Whether the most advanced machine has taken at least as many steps as this one."""
        if self.most_advanced is None:
            return False
        return self._is_trailing or self._rounds.script_steps <= self.most_advanced.step

    @property
    def steps_behind(self) -> int:
        """How many steps the run has taken that the script has not."""
        rounds = self._rounds
        missing = self.earlier_steps + rounds.runner.position - rounds.script_steps
        # Only in a split or elastic run do other machines take over an absent machine's steps.
        return max(0, missing) if self._protocol.membership.takes_over else 0

    @property
    def _is_trailing(self) -> bool:
        """Whether this machine is a slower one, and another machine is the most advanced."""
        if self.most_advanced is None or self.most_advanced.rank == self._data.machine:
            return False
        return self.step_counter.speed < 1

    @property
    def may_pause(self) -> bool:
        """Whether these rounds can end during training, and begin again later."""
        return self._protocol.may_pause

    def count_step(self) -> tuple[int, int]:
        """Returns the weight of a step for the rounds, and its weight for the script's progress."""
        return self.step_counter.count_step()

    def batches_of_epoch(self) -> tuple[int, int] | None:
        return self._data.sweeps.batches_of_epoch()

    def last_step_of_trainer(self) -> int:
        return self.step_counter.last_trainer_step

    def has_trainer(self) -> bool:
        return self._data.activity.fit is not None

    def step_of_global_model(self) -> int:
        # The protocol's own state includes an overlapped round that no step has applied yet.
        most_advanced = self._protocol.state.most_advanced
        return self.earlier_steps if most_advanced is None else most_advanced.step

    # Epochs.

    @property
    def _has_equal_speeds(self) -> bool:
        return len(set(self._data.division.plan.steps)) == 1

    def is_in_step_at_last_batch(self, batches_per_step: int) -> bool:
        self._batches_per_step = batches_per_step
        return (
            batches_per_step == 1 or self._has_equal_speeds or not self.step_counter.counts_epochs
        )

    def _epoch_mark(self) -> list[int]:
        """Returns the value of `ScriptProgress.epoch` for this machine."""
        data = self._data
        if self.block.state is not BlockState.OUTSIDE:
            return []  # Ranks without inputs could not take part in a closing round.
        mark = [self._epoch_began_at, self._rounds.runner.position]
        if data.activity.has_loader and data.shards_all_loaders:
            # With accumulation, machines of unequal speed round an epoch's steps differently.
            return mark if self._has_equal_speeds or self._batches_per_step == 1 else []
        is_known = self.steps_of_epoch and self._has_equal_speeds
        return [*mark, self.steps_of_epoch] if is_known else []

    def steps_of_common_epoch(self, own: int) -> int:
        # Each machine guesses `has_epochs`, and the guess counts only once a round has shared it.
        if not (self._shares_epochs and self.step_counter.speed and self._epoch_mark()):
            return 0
        return self._rounds.runner.position - self._epoch_began_at

    def epoch_ends(self) -> None:
        self._epoch_began_at = self._rounds.runner.position

    # The end, and checkpoints.

    def keeps_model(self) -> bool:
        """Returns whether a final round would overwrite weights that the script has chosen.

        This includes a model that the script has saved, if another machine will save it later.
        """
        saved = self._rounds.global_model_state.model.read and self._protocol.state.steps_differ
        return self._rounds.model_is_chosen or saved

    def has_unpublished_model(self) -> bool:
        return self._protocol.must_publish_with_all_ranks

    def publish_model(self) -> None:
        self._protocol.publish_with_all_ranks()

    def with_state(self, state: dict[str, Any]) -> dict[str, Any]:
        """Returns the optimizer's state with the script's step, its epoch and the run's name."""
        self._script_saves()
        steps = self._rounds.script_steps
        return with_position(state, self._data, self.phase.optimizer, steps, self.origin)

    def _script_saves(self) -> None:
        if self._protocol.lacks_first_model and current_thread() is main_thread():
            self._rounds.runner.finish_begun()
            self._protocol.script_saves()

    def interrupt(self) -> None:
        """Records that these rounds are about to end, although the training continues."""
        self.is_interrupted = True
        if (summary := self._rounds.worker.summary) is not None:
            summary.what = "a phase"
            summary.forget_start()  # Avoids the warning about a short run.

    def trainable(self) -> AbstractContextManager[None]:
        """Unfreezes all tensors of the rounds, which still send the residual of a frozen tensor."""
        return requires_grad_inverted(
            [p for _, p in self._rounds.worker.named if not p.requires_grad]
        )

    # Round metadata and run state.

    def _on_training_pass(self, inputs: Any) -> None:
        self._rounds.check_for_skipped_steps()
        if tensors := [t.detach() for t in tensors_in(inputs) if t.dim()]:
            largest = max(tensors, key=Tensor.numel)
            self._rounds.skips.samples += len(largest)
            self.checks.sketch_inputs(largest)

    def _write_metadata(self) -> None:
        rounds = self._rounds
        groups = rounds.inner.param_groups
        script = ScriptProgress(
            step=rounds.script_steps,
            rates=[None if group.get("lr") is None else float(group["lr"]) for group in groups],
            block=self.block.state.value,
            epoch=self._epoch_mark() if rounds.has_epochs else [],
            saved=self.read_after_epoch,
        )
        metadata = RoundMetadata(
            update=UpdateInfo(rounds.skips.samples * rounds.worker.site.size),
            script=script,
            data=self.checks.take_evidence(script.rates),
        )
        self._protocol.metadata = self.step_counter.fill_metadata(metadata)
        self._protocol.expects_further_round = self._expects_further_round()
        rounds.skips.samples = 0

    def _expects_further_round(self) -> bool:
        """Returns whether the script's known end comes after its next regular round."""
        rounds = self._rounds
        runner = rounds.runner
        steps_left = runner.pacer.last_step - runner.position
        return not rounds.ends_training and steps_left > H_at(rounds.H, runner.begun)

    def _check_data(self, metadata: Metadata) -> None:
        self.checks.compare(metadata)
        # This runs on the first rank alone, and perhaps in a round's thread.
        self._protocol.state.data_error = self.checks.error

    def _apply_run_state(self) -> None:
        """Applies the last round's run state. All ranks of the machine do so at the same step."""
        state = self._protocol.state
        rounds = self._rounds
        if state.stages and rounds.worker.settings.auto_stages:
            rounds.runner.pacer.adopt(state.stages)
        before = self.most_advanced
        most_advanced = state.most_advanced
        if most_advanced is not None and most_advanced != before:
            earlier = before.rates if before else [0.0] * len(most_advanced.rates)
            self._rates.compare(self._protocol.metadata.script.rates, earlier, most_advanced.rates)
        self.most_advanced = most_advanced
        self._shares_epochs = state.shares_epochs
        next_phase = state.next_phase
        self.last_round = AppliedRound(
            state.is_alone, state.was_cut_off, next_phase, state.data_error
        )
        self._position.correct()
        self.step_counter.apply_run_state()
        self.block.record_others(state.join_blocks)
        self.checks.record_absent_machines(state.away)
        if not next_phase:
            self.checks.warn_of_finished_machines(state.finished_earlier)
        ends_now = state.has_ended and not (self.run_has_ended or next_phase)
        self.run_has_ended = state.has_ended
        is_behind = most_advanced is not None and most_advanced.step > rounds.script_steps
        if ends_now and most_advanced and is_behind and rounds.worker.members.is_first:
            log_warning(
                "uneven-end",
                "%s: machine %d has finished with a round at step %d, and this script is at step "
                "%d. Until that step, it leaves the finished model unchanged, so you may stop it",
                rounds.runner.group.name, most_advanced.rank, most_advanced.step,
                rounds.script_steps,
            )  # fmt: skip

    def wait_for_other_blocks(self) -> None:
        """Takes part in rounds until the `join()` blocks of all other machines have ended."""
        block = self.block
        # With [] no other machine is in a block. With None a round must show whether one is.
        if self._data.machines <= 1 or block.others == []:
            return
        block.run_out_of_inputs()
        while True:
            self._rounds.sync()
            is_stopping = self._protocol.state.is_stopping
            ends = self.run_has_ended or self.last_round.next_phase or is_stopping
            if ends or IN_BLOCK not in (block.others or ()):
                break
        if self.most_advanced is not None and block.others and not self._was_behind:
            # As under DDP, the steps of the other machines count too.
            self._rounds.script_steps = self.most_advanced.step

    # A script that is behind the run.

    def step_begins(self) -> None:
        """Gives the optimizer the run's learning rates, while the script is behind.

        Raises:
            ConfigError: a round has shown that the machines train on the same samples.
        """
        if self.last_round.data_error:
            raise ConfigError(self.last_round.data_error)
        data = self._data
        self.is_fast_forwarding = (
            data.division.splits_steps and data.activity.fit is None and self.steps_behind > 0
        )
        rates = self._rates
        if self.is_fast_forwarding and not rates.saved:
            self._shrink_gradients()
        if (self.is_fast_forwarding or self.step_counter.is_idle) and not rates.saved:
            # The weights do not change, and a new optimizer's state warms up for later steps.
            rates.override([0.0] * len(self._rounds.inner.param_groups))
        if self.most_advanced is not None and not rates.saved:
            self._follow_rates_of(self.most_advanced)

    def _follow_rates_of(self, most_advanced: MostAdvanced) -> None:
        """Gives the step the most advanced machine's rates, unless the script's own keep up."""
        rounds = self._rounds
        is_trailing = self._is_trailing
        # The run's rate is as of the last round, so a schedule that keeps up with it is better.
        has_caught_up = rounds.script_steps >= most_advanced.step
        keeps_own = self._rates.keeps_up if is_trailing else has_caught_up
        if keeps_own:
            return
        is_newly_behind = not (self._was_behind or self.run_has_ended or is_trailing)
        self._was_behind = True
        is_first = rounds.worker.members.is_first
        if is_newly_behind and is_first and not self._data.division.splits_steps:
            LOG.info(
                "%s: this script is at step %d, and the run at step %d. While it is behind, its "
                "steps take the run's learning rate",
                self._protocol.name, rounds.script_steps, most_advanced.step,
            )  # fmt: skip
        self._rates.override(most_advanced.rates)

    def _shrink_gradients(self) -> None:
        """Scales down the gradients of a tiny part of a batch to the noise level of a usual part.

        Otherwise Adam's state would remember the larger noise for many steps.
        """
        usual = 1 / len({*self._data.division.plans[-1].active_machines, self._data.machine})
        ratio = self._data.splitter.part.fraction / usual
        if ratio < 1:
            for p in params_of(self._rounds.inner):
                if p.grad is not None:
                    p.grad.detach().mul_(sqrt(ratio))  # Noise scales with 1 / sqrt(samples).

    def with_own_rates(self, closure: Callable[..., Any]) -> Callable[..., Any]:
        def run(*args: Any, **kwargs: Any) -> Any:
            self._rates.restore()
            result = closure(*args, **kwargs)
            self.step_begins()
            return result

        return run if self._rates.saved else closure

    def step_ends(self) -> None:
        self._rates.restore()
        rounds = self._rounds
        data = self._data
        self._report_step(rounds)
        if data.division.splits_steps and data.activity.fit is None:
            # Far behind the run, the loader yields the smallest possible part of each batch.
            data.step_sampler.follow_backlog(self.steps_behind)
        if self.is_fast_forwarding:
            self.step_counter.step_is_fast_forwarded()
            return
        if rounds.global_model_state.model.read:
            self._script_saves()
        self.checks.step_ends()
        self.step_counter.step_ends()
        if data.division.splits_steps and not self.steps_behind:
            self._handover.step_ends(rounds.inner)
        H = H_at(rounds.H, rounds.round)
        trains_longer = (
            self.most_advanced is not None
            and goes_further(self._data.machine, rounds.script_steps, self.most_advanced, H)
            and not self._is_trailing
        )
        if self.run_has_ended and trains_longer:
            # This script trains for longer than the one that has finished.
            self.run_has_ended = False
            self._protocol.state.has_ended = False


def _lacked_unless_behind(
    keeper: weakref.ref[StateInStore], lacks: Callable[[], tuple[int, int]]
) -> tuple[int, int]:
    """Returns the global model's missing and total steps; zeros if the script is behind the run."""
    state = keeper()
    if state is not None and state.is_behind:
        return 0, 0
    return lacks()
