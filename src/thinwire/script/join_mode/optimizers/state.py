"""Keeps the state of one optimizer's rounds in the run's folder.

The global model is stored there, so the script's checkpoints need no state of the rounds. A script
that was restarted, or runs on a slower machine, is behind the run. With split steps it runs through
the steps that it has missed, without training. Otherwise it trains on its own batches, at the
learning rates of the most advanced machine. When that machine has finished, the script keeps the
final model unchanged.

The *most advanced* machine is the one with the highest step count in a round. A *block* is a
`with model.join():` block of DDP, in which ranks may have uneven inputs. A *round* is the
exchange of updates after some local steps. Each machine sends *metadata* with its update, and all
derive the same *run state* from it. A *phase* begins whenever the rounds restart.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from fractions import Fraction
from functools import partial
from math import inf, sqrt
from threading import current_thread, main_thread
from typing import Any

import torch
from torch import Tensor

from thinwire.base.command import command_options
from thinwire.base.log import LOG
from thinwire.base.private_apis.torch import default_store, is_capturing
from thinwire.base.schedules import H_at
from thinwire.base.warning import log_warning
from thinwire.coordination.state.phases import Phase
from thinwire.errors import ConfigError
from thinwire.local_steps.join_protocol.rounds.protocol import JoinProtocol
from thinwire.local_steps.join_protocol.state.run_state import Metadata, MostAdvanced, goes_further
from thinwire.local_steps.store_rounds.metadata import (
    BLOCK_ENDED,
    IN_BLOCK,
    RoundMetadata,
    ScriptProgress,
    UpdateInfo,
)
from thinwire.local_steps.worker.held import params_of, steps_taken, training_in
from thinwire.local_steps.worker.site import local
from thinwire.script.ending import all_agree
from thinwire.script.join_mode.data.loaders import MachineData
from thinwire.script.join_mode.data.sample_counts import SampleCounts
from thinwire.script.join_mode.launcher import launcher_channel
from thinwire.script.join_mode.optimizers.data_checks import DataChecks
from thinwire.script.join_mode.optimizers.handover import Handover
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
MIN_STEPS_BETWEEN_REPLACEMENTS = 64
"""If a script replaces its weights again within this many steps, that is part of its training."""
LOCAL_RANKS_TIMEOUT = 30.0
"""Seconds for which a rank whose weights were replaced waits for the others of its machine."""
Rates = Sequence[Any]
"""The learning rate of each parameter group, or None for a group without one."""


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
        rounds: the optimizer's rounds, which have just received the global model.

    Attributes:
        most_advanced: the most advanced machine, as of the last round.
        is_alone: whether the last round ran without the store.
        was_cut_off: whether the machine is alone because of a failure.
        phase: the run's current phase.
        next_phase: the phase to which other machines have moved on, as of the last round.
        origin: distinguishes this run's checkpoints from those of other runs; "" if unknown.
        replaced_at: the step before which the script last replaced the weights.
        in_block: whether the script is inside a `join()` block.
        checks: compares this machine's data with the other machines'.
        step_counter: converts this machine's steps to steps of the fastest machine.
        on_step: callbacks that run after each optimizer step, before any round.
        changes_phase: whether these rounds end only so that a new phase can start.
        has_phases: False if the rounds cannot be restarted, as inside a DeepSpeed engine.
    """

    shares_guesses = True
    changes_phase = False

    def __init__(
        self,
        protocol: JoinProtocol,
        script_steps: int,
        data: MachineData,
        sample_counts: SampleCounts,
        rounds: ScriptRounds,
    ) -> None:
        self._rounds = rounds
        self._protocol = protocol
        self.has_phases = True
        self.phase = protocol.phase
        self._data = data
        self.checks = DataChecks(data, sample_counts, rounds)
        protocol.on_metadata.append(self._check_data)
        self._data_error = ""
        self.has_closing_rounds = not rounds.worker.settings.timed
        self.step_counter = StepCounter(data, protocol, rounds)
        # Whether this script's learning rates keep up with the most advanced machine's.
        self._has_own_schedule = True
        self.on_step: list[Callable[[], None]] = []
        # The `block` of each other machine that has one; None until a round has shown them.
        self._blocks: list[int] | None = None
        rounds.script_steps = self._initial_steps = script_steps
        self._position = protocol.position_of(rounds.runner, script_steps)
        self.earlier_steps = self._position.earlier_steps
        self.replaced_at = -inf
        self._trained_ids = set(map(id, training_in(rounds.inner)))
        self.most_advanced: MostAdvanced | None = None
        self.next_phase: Phase | None = None
        self._was_behind = False
        self.in_block = False
        self._waits_in_block = False
        # The script's own rate for each group, while a step runs with other rates.
        self._saved_rates: list[tuple[dict[str, Any], Any]] = []
        rounds.on_training_pass.append(self._on_training_pass)
        rounds.runner.on_begin.append(self._write_metadata)
        rounds.cycle.on_abandoned.append(self._restore_rates)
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
        return self.step_counter.last_step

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
        if self.in_block:  # Ranks without inputs could not take part in a closing round.
            return []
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

    # A changed model.

    def trainable(self) -> AbstractContextManager[None]:
        """Unfreezes all tensors of the rounds, which still send the residual of a frozen tensor."""
        return requires_grad_inverted(
            [p for _, p in self._rounds.worker.named if not p.requires_grad]
        )

    def began_to_train(self) -> bool:
        """Returns whether the optimizer has begun to train a new tensor since the last call."""
        known_count = len(self._trained_ids)
        self._trained_ids.update(map(id, training_in(self._rounds.inner)))
        return len(self._trained_ids) > known_count

    def were_replaced(self) -> bool:
        """Returns whether the script has replaced the weights on all ranks of this machine.

        As compressed updates, such weights would take dozens of rounds to reach the other machines.
        """
        rounds = self._rounds
        step = rounds.script_steps
        model = rounds.global_model_state.model
        worker = rounds.worker
        if step <= self._initial_steps + 1 and not model.was_loaded:
            # The script may write after every step, for example to clip. Only later steps show it.
            return False
        # A write through `.data` does not bump the version counter, so only comparing values would
        # show it. But on a GPU each comparison synchronizes.
        is_suspected = model.versions_at_step != model.versions() or rounds.evaluation.has_scored(
            rounds
        )
        is_on_cpu = worker.named[0][1].device.type == "cpu"
        may_be_written = is_on_cpu and not rounds.global_model_state.is_untouched()
        if not (is_suspected or may_be_written) or is_capturing():
            return False
        rounds.evaluation.put_back()
        if not model.continues_from_other_weights() or self._holds_global_model():
            return False
        # The weights were replaced. That counts only if it is rare, and all ranks have done it.
        previous = self.replaced_at
        self.replaced_at = max(previous, step)
        if step - previous < MIN_STEPS_BETWEEN_REPLACEMENTS:
            return False
        key = f"thinwire/replaced/{self.phase.optimizer}/{step}"
        size = worker.site.size
        if size > 1 and not all_agree(default_store(), key, size, True, LOCAL_RANKS_TIMEOUT):
            self.replaced_at = inf  # So that this rank waits for the others only once.
            return False
        if step <= self.phase.step or (self.most_advanced and step < self.most_advanced.step):
            rounds.revert_to_global_model()  # The run has passed this point of the script.
            return False
        return True

    def _holds_global_model(self) -> bool:
        reads = self._rounds.global_model_state.reads
        pairs = ((reads.of(p), p.detach()) for _, p in self._rounds.worker.named)
        return all(shared is None or torch.equal(local(shared), local(p)) for shared, p in pairs)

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
            block=self._block_state(),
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

    def _block_state(self) -> int:
        """Returns the value of `ScriptProgress.block` for this machine."""
        if self._waits_in_block:
            return BLOCK_ENDED
        return IN_BLOCK if self.in_block else 0

    def _apply_run_state(self) -> None:
        """Applies the last round's run state. All ranks of the machine do so at the same step."""
        state = self._protocol.state
        rounds = self._rounds
        if state.stages and rounds.worker.settings.auto_stages:
            rounds.runner.pacer.adopt(state.stages)
        before = self.most_advanced
        most_advanced = state.most_advanced
        if most_advanced is not None and most_advanced != before:
            # The script's rates keep up if they lie between the run's in the last two rounds.
            earlier = before.rates if before else [0.0] * len(most_advanced.rates)
            self._has_own_schedule = _lie_between(
                self._protocol.metadata.script.rates, earlier, most_advanced.rates
            )
        self.most_advanced = most_advanced
        self._shares_epochs = state.shares_epochs
        self._data_error = state.data_error
        self.is_alone = state.is_alone
        self.was_cut_off = state.was_cut_off
        self._position.correct()
        self.step_counter.apply_run_state()
        self.next_phase = state.next_phase
        self._blocks = state.join_blocks
        self.checks.record_absent_machines(state.away)
        if not self.next_phase:
            self.checks.warn_of_finished_machines(state.finished_earlier)
        ends_now = state.has_ended and not (self.run_has_ended or self.next_phase)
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

    def begin_block(self) -> None:
        """Records that the script enters a `join()` block."""
        self.in_block = True
        self.step_counter.in_block = True
        self._blocks = None

    def end_block(self) -> None:
        """Takes part in rounds until the `join()` blocks of all other machines have ended."""
        # With [] no other machine is in a block. With None a round must show whether one is.
        if self._data.machines > 1 and self._blocks != []:
            self._waits_in_block = True
            while self._waits_in_block:
                self._rounds.sync()
                is_stopping = self._protocol.state.is_stopping
                continues = not (self.run_has_ended or self.next_phase or is_stopping)
                self._waits_in_block = continues and IN_BLOCK in (self._blocks or ())
            if self.most_advanced is not None and self._blocks and not self._was_behind:
                # As under DDP, the steps of the other machines count too.
                self._rounds.script_steps = self.most_advanced.step

    # A script that is behind the run.

    def step_begins(self) -> None:
        """Gives the optimizer the run's learning rates, while the script is behind.

        Raises:
            ConfigError: a round has shown that the machines train on the same samples.
        """
        if self._data_error:
            raise ConfigError(self._data_error)
        data = self._data
        self.is_fast_forwarding = (
            data.division.splits_steps and data.activity.fit is None and self.steps_behind > 0
        )
        if self.is_fast_forwarding and not self._saved_rates:
            self._shrink_gradients()
        if (self.is_fast_forwarding or self.step_counter.is_idle) and not self._saved_rates:
            # The weights do not change, and a new optimizer's state warms up for later steps.
            self._set_rates([0.0] * len(self._rounds.inner.param_groups))
        most_advanced = self.most_advanced
        # The run's rate is as of the last round, so a schedule that keeps up with it is better.
        keeps_own = self._has_own_schedule if self._is_trailing else not self.is_behind
        if most_advanced is None or keeps_own or self._saved_rates:
            return
        if most_advanced.step == self._rounds.script_steps and not self._is_trailing:
            return
        is_newly_behind = not (self._was_behind or self.run_has_ended)
        self._was_behind = True
        if is_newly_behind and self._rounds.worker.members.is_first and not self._is_trailing:
            self._log_behind(most_advanced.step)
        self._set_rates(most_advanced.rates)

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

    def _log_behind(self, run_step: int) -> None:
        step = self._rounds.script_steps
        name = self._protocol.name
        text = f"{name}: this script is at step {step}, and the run at step {run_step}"
        if not self._data.division.splits_steps:
            LOG.info("%s. While it is behind, its steps take the run's learning rate", text)

    def with_own_rates(self, closure: Callable[..., Any]) -> Callable[..., Any]:
        def run(*args: Any, **kwargs: Any) -> Any:
            self._restore_rates()
            result = closure(*args, **kwargs)
            self.step_begins()
            return result

        return run if self._saved_rates else closure

    def _set_rates(self, rates: Rates) -> None:
        """Overrides the learning rates until `_restore_rates`."""
        for group, rate in zip(self._rounds.inner.param_groups, rates, strict=False):
            if rate is not None and (old_rate := group.get("lr")) is not None:
                self._saved_rates.append((group, old_rate))
                group["lr"] = (
                    torch.full_like(old_rate, rate) if isinstance(old_rate, Tensor) else rate
                )

    def _restore_rates(self) -> None:
        """Restores the optimizer's own rates, from which a scheduler may compute the next ones."""
        while self._saved_rates:
            group, rate = self._saved_rates.pop()
            group["lr"] = rate

    def step_ends(self) -> None:
        self._restore_rates()
        rounds = self._rounds
        data = self._data
        for call in self.on_step:
            call()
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


def _lie_between(current: Rates, earlier: Rates, later: Rates) -> bool:
    """Returns whether each current rate lies between the earlier and the later rate, within 1 %.

    Example:
        >>> _lie_between([0.5], [0.6], [0.4]), _lie_between([0.9], [0.6], [0.4])
        (True, False)
    """
    triples = (rates for rates in zip(current, earlier, later, strict=False) if None not in rates)
    return all(0.99 * min(a, b) <= rate <= 1.01 * max(a, b) for rate, a, b in triples)


def _lacked_unless_behind(
    keeper: weakref.ref[StateInStore], lacks: Callable[[], tuple[int, int]]
) -> tuple[int, int]:
    """Returns the global model's missing and total steps; zeros if the script is behind the run."""
    state = keeper()
    if state is not None and state.is_behind:
        return 0, 0
    return lacks()
