"""Counts one optimizer's steps according to the run's step ratio.

With sharded data, a slower machine takes fewer steps per round. The *step ratio* is the number of
steps that each machine takes in the same time, and the run's *plan* sets it. The units are:

    machine step    one step that this machine's optimizer takes
    run step        one step of the fastest machine; rounds and `PositionInRun` count these
    trainer step    one step by the count of this machine's trainer, such as Lightning's
    script step     one step of the script's progress; a machine step, unless `scale` is above 1

With the ratio (2, 1), each step of machine 1 is 2 run steps. It is also 2 script steps if the
script counts epochs over shards, which then end in half as many steps. Otherwise it is 1.
A *round* is the exchange of updates after some steps, and a *sweep* is one iteration over a loader.
`runner.until_meeting` counts the run steps until the ranks next begin or apply a round together.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from fractions import Fraction
from threading import current_thread, main_thread
from typing import NamedTuple

from thinwire.algorithm.default_method.non_iid import Skew
from thinwire.algorithm.step_report import StepReport
from thinwire.base.command import command_options
from thinwire.base.log import LOG
from thinwire.base.schedules import H_at
from thinwire.base.warning import log_warning
from thinwire.coordination.plans.plan import Plan
from thinwire.coordination.plans.step_sampler import StepWeights
from thinwire.coordination.plans.stored import store_plans
from thinwire.coordination.plans.timer import StepTimer
from thinwire.coordination.store.calls import unless_stopped
from thinwire.local_steps.join_protocol.rounds.planning import Planning
from thinwire.local_steps.join_protocol.rounds.protocol import JoinProtocol
from thinwire.local_steps.store_rounds.metadata import RoundMetadata, UpdateInfo
from thinwire.script.join_mode.data import batch_size
from thinwire.script.join_mode.data.loaders import MachineData
from thinwire.script.join_mode.data.records import OpenSweep
from thinwire.script.join_mode.optimizers.join_block import JoinBlock
from thinwire.script.join_mode.optimizers.ratio_check import RatioCheck
from thinwire.script.join_mode.optimizers.run_position import PositionInRun
from thinwire.script.join_mode.optimizers.split_steps import SplitSteps
from thinwire.script.join_mode.process.store import training_driver
from thinwire.script.loops import counts_epochs
from thinwire.script.rounds import ScriptRounds
from thinwire.trainers.follow import StepSkipper


def _store(plans: Sequence[Plan]) -> None:
    training_driver().drive(unless_stopped(store_plans(plans)))


class CountedStep(NamedTuple):
    """One machine step, converted to run steps and to script steps."""

    run_steps: int
    script_steps: int


class StepCounter:
    """Converts this machine's steps to run steps, and reports on them in each round's metadata.

    A script that counts epochs ends together with the faster machines, so its step count is scaled
    up to match. Any other script falls behind, as it would after rejoining the run. A trainer then
    skips to the run's step.

    `StateInStore` calls `count_step` and then `step_ends` after each step, `fill_metadata` when a
    round begins, and `apply_run_state` when its result is applied.

    Args:
        data: the objects that follow the script's data.
        protocol: the group that runs the rounds.
        rounds: the optimizer's rounds.
        block: tracks the script's `join()` blocks.

    Attributes:
        last_trainer_step: the trainer step at which a trainer has said that it ends; else 0.
    """

    def __init__(
        self, data: MachineData, protocol: JoinProtocol, rounds: ScriptRounds, block: JoinBlock
    ) -> None:
        self._data = data
        self._protocol = protocol
        self._rounds = rounds
        self._block = block
        self._planning = Planning(
            protocol, rounds.runner, data.step_sampler, data.division.work, _store
        )
        rounds.on_detach.callback(self._planning.resign)
        self._speed_option = command_options()["join"].get("speed") or 0.0
        self._ratio_check = RatioCheck(protocol, self._planning)
        self.last_trainer_step = 0
        self._ratio: tuple[int, ...] = ()  # The step ratio, indexed by machine.
        self._step_weights: StepWeights
        # A histogram of the number of batches between two steps.
        self._batch_counts: Counter[int] = Counter()
        self._batches_fetched = 0
        self._may_advise = not protocol.phase.folder and rounds.worker.site.rank == 0
        self._unread: list[int] = []  # [epoch, position] from `_first_unread`; [] if unknown.
        # A copy, since an overlapped round runs in a thread, and ends at another step on each rank.
        self._position = PositionInRun()
        self._is_shortened = False  # Whether sharding reduces the number of steps.
        self._split: SplitSteps | None = None
        if data.division.wants_split:
            self._split = SplitSteps(data, rounds, protocol)
            protocol.on_metadata.append(self._split.compare_times)
        self._loop_counts_epochs: bool | None = None  # Known after the first step.
        self._follow_plan()

    @property
    def speed(self) -> Fraction:
        """The machine steps per run step; 0 if this machine takes no part."""
        return Fraction(self._ratio[self._data.machine], max(self._ratio))

    @property
    def counts_epochs(self) -> bool:
        """Whether the script is known to end when a loader does."""
        fit = self._data.activity.fit
        return bool(self._loop_counts_epochs) if fit is None else fit.counts_epochs

    @property
    def timer(self) -> StepTimer | None:
        """The timer of the script's steps; None unless the run tries to split them."""
        return None if self._split is None else self._split.timer

    @property
    def scale(self) -> Fraction | None:
        """The script steps per machine step; None while a trainer cannot know that yet."""
        data = self._data
        if self.speed in (0, 1):
            return Fraction(1)
        if self.last_trainer_step:
            # The speed is not enough: the last step may be fixed, or depend on a loader's length.
            return Fraction(self._position.last_step, self.last_trainer_step) or None
        return 1 / self.speed if self.counts_epochs and data.shards_all_loaders else Fraction(1)

    @property
    def is_idle(self) -> bool:
        """Whether other machines train on the samples of the present step."""
        return self._split is not None and self._split.is_idle

    def set_skipper_scale(self, skipper: StepSkipper, last_step: float) -> None:
        """Gives `scale` to the skipper of a trainer that ends at the trainer step `last_step`."""
        self.last_trainer_step = int(last_step) if 0 < last_step < math.inf else 0
        # Skips of up to two machine steps are usual, and are not logged.
        skipper.follow(self.scale, math.ceil(2 / self.speed) if 0 < self.speed < 1 else 0)

    def count_step(self) -> CountedStep:
        """Counts a machine step, and converts it to the other units."""
        data = self._data
        if self._loop_counts_epochs is None and data.activity.fit is None:
            self._loop_counts_epochs = counts_epochs()
        latest = data.sweeps.latest_training_sweep()
        self._follow_data(latest)
        runner = self._rounds.runner
        if self._may_advise and runner.pacer.last_step:
            total_steps = self.last_trainer_step or runner.pacer.last_step
            if latest is not None or not data.activity.counts.fetches:
                self._advise_on_batch_size(latest, total_steps)
        if not self._ratio[data.machine]:
            # Without a share, this step makes a round due, in which the machine waits for the end.
            return CountedStep(run_steps=runner.until_meeting, script_steps=1)
        run_steps = self._step_weights.next()
        self._position.count(run_steps)
        script_steps = run_steps if (self.scale or 1) > 1 else 1
        if self._position.step - self._rounds.script_steps > 2 * max(self._ratio):
            # This machine fell behind while it was slow. It reads the rest of its small shard at
            # the speed that the newest plan has measured, and so catches up.
            newest = data.division.plans[-1].steps
            if newest != self._ratio and newest[data.machine]:
                run_steps = min(run_steps, math.ceil(max(newest) / newest[data.machine]))
        if runner.until_meeting <= run_steps:  # Later, the sweep may no longer exist.
            self._unread = self._first_unread(latest)
        return CountedStep(run_steps, script_steps)

    def _follow_data(self, latest: OpenSweep | None) -> None:
        """Records a machine step's batches, and follows changes of the plan and the sharding."""
        if latest is not None:
            fetched = latest.batches_yielded
            is_same_sweep = 0 < self._batches_fetched <= fetched
            # The key is added even with a count of 0, since the order of keys breaks ties.
            self._batch_counts[fetched - self._batches_fetched] += 1 if is_same_sweep else 0
            self._batches_fetched = fetched
        self._follow_plan()
        if latest is None:
            return
        splits_steps = self._data.division.splits_steps
        is_shortened = self.counts_epochs and latest.is_sharded and not splits_steps
        if is_shortened != self._is_shortened:
            self._is_shortened = is_shortened
            self._update_batch_factor()

    def step_ends(self) -> None:
        """Runs after each step that the optimizer has really taken, before any round."""
        self._data.step_sampler.offer_lead(self._planning, self._data.activity.counts.steps)
        if self._split is not None:
            self._split.step_ends()

    def step_is_fast_forwarded(self) -> None:
        """Runs after a step that the script has run through without training."""
        if self._split is not None:
            self._split.step_is_fast_forwarded()

    def _update_batch_factor(self) -> None:
        """Tells the worker by what factor sharding reduces a single machine's number of steps."""
        factor = batch_size.batch_factor(self._data.division.work().samples, self._ratio)
        self._rounds.worker.set_step_ratio(factor if self._is_shortened else 1.0)

    def _advise_on_batch_size(self, latest: OpenSweep | None, steps: int) -> None:
        """Logs how sharding changes the number of steps, once the run's length is known."""
        self._may_advise = False
        data = self._data
        # Without a loader, each machine draws its own batches.
        is_sharded = data.division.sharding_enabled if latest is None else latest.is_sharded
        if not is_sharded or self.speed != 1 or data.division.splits_steps:
            return
        factor = batch_size.batch_factor(data.division.work().samples, self._ratio)
        if self.counts_epochs and latest is not None:
            if warning := batch_size.warning_for(steps, factor):
                log_warning("short-run", "%s", warning)
            return
        # A plain loop may have computed its steps from the loader's length.
        is_fixed = latest is None or data.activity.fit is not None or not data.roles.length_was_used
        note = batch_size.note_on_fixed_steps(steps, factor)
        if note and is_fixed and not data.division.wants_split:
            LOG.info("%s", note)

    def _follow_plan(self) -> None:
        data = self._data
        ratio = data.division.plan.steps
        if ratio == self._ratio:
            return
        self._ratio = ratio
        self._step_weights = StepWeights(ratio, data.machine)
        self._update_pacer()
        if self._is_shortened:
            self._update_batch_factor()

    def _update_pacer(self) -> None:
        data = self._data
        members = {*data.division.plans[-1].members, data.machine}
        samples = [n if m in members else 0 for m, n in enumerate(data.division.work().samples)]
        self._rounds.runner.pacer.follow_ratio(self._ratio, samples, data.machine)

    def epoch_ends(self, ended_sweep: OpenSweep) -> None:
        """Corrects for machines that round an epoch's steps differently, with accumulation."""
        rounds = self._rounds
        batches = self._batches_per_step
        # A trainer's epochs have whole steps, and a thread of the script must not begin a round.
        is_uneven = batches > 1 and 0 < self.speed < 1 and not self.last_trainer_step
        if not is_uneven or current_thread() is not main_thread():
            self._position.begin_epoch()
            return
        # A loader that prefetches ends before the epoch's last step, so that step is still pending.
        pending = int((1 if ended_sweep.role.prefetches_last_batch else 0) / self.speed)
        length = math.ceil(ended_sweep.batches_of_fastest() / batches)
        ahead = self._position.end_uneven_epoch(length, pending, self.speed)
        self._step_weights.take_back(max(0, ahead))
        if ahead < 0 and not (rounds.state_keeper.run_has_ended or rounds.is_stepping):
            rounds.count_steps_of_faster_machine(-ahead)

    @property
    def _batches_per_step(self) -> int:
        """The most frequent number of batches between two steps."""
        return max(self._batch_counts, key=self._batch_counts.__getitem__, default=1) or 1

    # Round metadata and run state.

    def _why_plan_is_fixed(self) -> str:
        """Returns why the plan cannot change; "" if it can."""
        data = self._data
        if data.division.plans[0].how == "typed":
            return "The speeds were set by --speed"
        if data.division.plans[0].splits_steps:
            return "The run has begun with split steps"
        if data.division.H:
            return "With a fixed H all machines take equally many steps, unless --speed is given"
        if self._block.was_entered or (self.counts_epochs and not data.shards_all_loaders):
            return "Each machine reads all its data, unless --speed is given"
        if data.lengths.has_promised or sum(p.trains for p in data.sweeps.open_sweeps()) > 1:
            return "The script's epochs cannot change their length; the next run uses these speeds"
        return ""

    def _first_unread(self, latest: OpenSweep | None) -> list[int]:
        """Returns the epoch and the position from which another plan could shard the data."""
        if latest is None or not latest.is_sharded:
            # Without any sharded loader, a plan can apply at once: from epoch 0, position 0.
            return [] if self._data.division.sharded_loaders else [0, 0]
        rounds = self._rounds
        rounds_begun = rounds.runner.begun
        # The machine continues to read until it has the round's result: for the `late` steps of
        # an overlapped round. Half as many again, and a quarter of a round, are a margin.
        steps = H_at(rounds.H, rounds_begun) / 4 + 1.5 * rounds.runner.pacer.late_at(rounds_begun)
        return latest.first_unread_position(steps * float(self.speed) * self._batches_per_step)

    def _weigh_and_set_drift(self, samples: int) -> int:
        """Returns the weight of this machine's update, and rescales the worker's drift correction.

        A slower machine's update is shorter, and also has fewer samples. With non-IID data, both
        would reduce its influence. In that case it is weighted as if it had taken all steps.
        """
        data = self._data
        worker = self._rounds.worker
        speed = self.speed
        if not speed or worker.monitor.skew is Skew.NONE:
            return samples
        # `samples` already grows with the speed. Machine i's weight becomes n_i * speed_i**power,
        # for n_i samples per step: unchanged with shards, and otherwise inverse to its speed.
        power = 1 if data.division.sharded_loaders else -1
        speeds = [Fraction(steps, max(self._ratio)) for steps in self._ratio]
        machines = zip(data.division.work().samples, speeds, strict=True)
        pairs = [(n * s**power, s) for n, s in machines if s]
        mean_speed = sum(weight * s for weight, s in pairs) / sum(weight for weight, _ in pairs)
        worker.drift.set_stretch(float(mean_speed / speed))
        return round(samples * speed ** (power - 1))

    def fill_metadata(self, metadata: RoundMetadata) -> RoundMetadata:
        """Returns this machine's round metadata with its weight, and its report for the planner."""
        is_slower = self.speed < 1
        is_fastest_of_unequal = not is_slower and len(set(self._ratio)) > 1
        script = metadata.script._replace(
            lead=2 * max(self._ratio) if is_slower else 0,  # How far its step count may be ahead.
            last_step=self.last_trainer_step if is_fastest_of_unequal else 0,
        )
        split = self._split
        report = StepReport() if split is None else split.report(self._steps_alone())
        if split is not None and self._data.division.splits_steps:
            update = split.take_update_info()
            unread = self._planning.unread_slot(split.parts_per_step)
        else:
            update = UpdateInfo(self._weigh_and_set_drift(metadata.update.weight))
            can_change = self._data.machines > 1 and not self._why_plan_is_fixed()
            unread = tuple(self._unread) if can_change else ()
            seconds = float(f"{self._rounds.runner.pacer.quick_step_seconds:.3g}")
            report = report._replace(plan=self._data.division.plan.number, seconds=seconds)
        self._unread = []
        report = report._replace(speed=self._speed_option, unread=unread)
        return metadata._replace(update=update, script=script, report=report)

    def _steps_alone(self) -> float:
        """Returns how many steps this machine's command takes alone for each run step."""
        data = self._data
        division = data.division
        trainer_counts_steps = data.activity.fit is not None and not self.counts_epochs
        if division.splits_steps or not division.sharded_loaders or trainer_counts_steps:
            return 1.0
        if not (self.speed and division.fractions[data.machine]):
            return 1.0
        return float(self.speed) / division.fractions[data.machine]

    def apply_run_state(self) -> None:
        """Applies the last round's run state. All ranks of the machine do so at the same step."""
        data = self._data
        state = self._protocol.state
        old_plan = data.division.plans[-1]
        self._planning.round_is_applied()
        self._position.follow(state)
        if not old_plan.splits_steps:
            self._update_pacer()
            if self._rounds.worker.site.rank == 0:
                self._ratio_check.round_ends(old_plan, state.assignment, self._why_plan_is_fixed)
        if self._split is not None:
            self._split.round_is_applied()
