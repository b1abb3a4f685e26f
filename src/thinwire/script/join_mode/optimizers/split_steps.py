"""Tracks the split steps of one optimizer with rounds: their weights, times and speedup.

In a *split* step each machine computes a *part* of the batch, as the run's *plan* assigns it.
A step is *idle* if other machines cover its samples. It is *fast-forwarded* if the script only runs
through it to catch up with the run. The *baseline* is the time that a single machine would take.
"""

from __future__ import annotations

from collections.abc import Mapping

from torch import Tensor

from thinwire.algorithm.step_report import StepReport
from thinwire.base.system import REAL
from thinwire.base.warning import log_warning
from thinwire.coordination.plans.plan import Plan
from thinwire.coordination.plans.planner import Assignment
from thinwire.coordination.plans.speed_up import Clock, SpeedUp
from thinwire.coordination.plans.timer import (
    KEPT_STEPS,
    MIN_STEPS,
    StepTimer,
    StepTimes,
    TimedStep,
)
from thinwire.local_steps.join_protocol.rounds.protocol import JoinProtocol
from thinwire.local_steps.runtime.forecaster import Elapsed
from thinwire.local_steps.store_rounds.metadata import RoundMetadata, UpdateInfo
from thinwire.script.join_mode.data.loaders import MachineData
from thinwire.script.join_mode.data.records import SampleRecord
from thinwire.script.join_mode.split.step import StepTotal
from thinwire.script.join_mode.watch.advice import option_for_shards
from thinwire.script.rounds import ScriptRounds

MAX_WHOLE_STEPS = 64
"""After this many unsplit steps in a row, the batches are assumed to bypass the splitter."""
MAX_TIME_OF_PART = 0.9
"""If a machine's part takes over this fraction of a whole step's time, splitting saves no time."""
MAX_JUDGED_FRACTION = 0.75
"""The time saved is not checked for larger parts, which are expected to take most of a step."""
SAVES_NO_TIME = (
    "%.0f %% of a step takes %.0f %% of its time, so splitting saves almost none. If the script "
    "counts epochs, a new run with %s ends sooner; otherwise take fewer, larger steps"
)


class _NextUpdate:
    """Sums up the steps of this machine's next update.

    Attributes:
        weight: the total weight of the steps.
        idle_steps: the number of steps whose samples other machines have covered.
        trained_samples: the count of trained samples at the end of the last step.
    """

    def __init__(self) -> None:
        self.weight: float | Tensor = 0
        self.idle_steps = 0
        self.trained_samples = 0

    def add_step(self, total: StepTotal, samples: SampleRecord, is_idle: bool) -> None:
        """Adds a step's weight; for an idle step, takes its samples back instead."""
        if is_idle:
            self.idle_steps += 1
            samples.rewind(self.trained_samples)
        else:
            self.weight = self.weight + total.weight
        self.trained_samples = samples.trained

    def make_idle(self) -> None:
        """Counts the steps so far as idle."""
        if self.weight:
            self.idle_steps += 1
        self.weight = 0


class SplitSteps:
    """Follows one optimizer in a run with `--batch split`, even if its steps cannot be split.

    `StepCounter` calls `step_ends` or `step_is_fast_forwarded` after each step, `report` and
    `take_update_info` when a round (an exchange of updates) begins, and then `round_is_applied`.

    Args:
        data: the objects that follow the script's data.
        rounds: the optimizer's rounds.
        protocol: the group that runs the rounds.

    Attributes:
        timer: times the script's work in each step.
        parts_per_step: how many parts the last step has had.
    """

    def __init__(self, data: MachineData, rounds: ScriptRounds, protocol: JoinProtocol) -> None:
        self._data = data
        self._splitter = splitter = data.splitter
        self._rounds = rounds
        self._protocol = protocol
        self._times = StepTimes()
        self.timer = StepTimer(rounds.worker.named[0][1].device, self._times.add)
        self._speed_up = SpeedUp()
        self._baseline = rounds.runner.pacer.baseline
        self._baseline.whole_seconds = 0.0
        self._began_at = splitter.began_at or REAL.monotonic()
        self._ended_at = self._began_at
        self._counts = data.activity.counts
        self.parts_per_step = 1
        self._update = _NextUpdate()
        self._base = protocol.state.base
        self._steps_alone = data.whole_steps.steps_alone
        self._steps = self._steps_alone
        self._whole_steps = 0
        self._has_checked_time_saved = False
        self._has_begun = False
        rounds.after_step.append(self._step_begins)

    @property
    def is_idle(self) -> bool:
        """Whether the samples of the current step are already covered by another update."""
        # Before a restart, this machine may already have posted the coming round's update.
        is_repeat = self._protocol.state.repeats_round and not self._rounds.runner.on_way
        return self._data.division.splits_steps and (self._splitter.is_idle or is_repeat)

    # Steps.

    def _step_begins(self) -> None:
        self.timer.step_begins()
        self._ended_at = REAL.monotonic()
        if not self._has_begun:
            self._has_begun = True
            self._extend_span()

    def _extend_span(self) -> None:
        """Extends the span of time over which the speedup is measured to the latest step."""
        if self._data.activity.counts.eval_forwards == self._counts.eval_forwards:
            self._ended_at = REAL.monotonic()  # A last round may come long after the last step.
        self._speed_up.step_ends(Clock(self._steps, self._ended_at, self._times.paused))

    def step_ends(self) -> None:
        """Adds a step's weight to the next update, and times the step."""
        data = self._data
        counts = data.activity.counts
        step = TimedStep(
            fraction=1.0,
            has_evaluated=counts.eval_forwards > self._counts.eval_forwards,
            is_beside_round=bool(self._rounds.runner.on_way),
        )
        if data.division.splits_steps:
            total = self._splitter.finish_step()
            self.parts_per_step = total.parts
            self._update.add_step(total, data.samples, self.is_idle)
            plan = data.step_sampler.valid_plan(total.plan)
            step = step._replace(fraction=total.fraction, plan=plan.number)
            self._check(step, plan)
        self._counts = counts
        self._steps += 1
        self.timer.step_ends(step)

    def step_is_fast_forwarded(self) -> None:
        """Discards the parts and time of a step that the script ran through without training."""
        self._counts = self._data.activity.counts
        self._splitter.finish_step()
        self._data.samples.rewind(self._update.trained_samples)
        self.timer.step_begins()
        self._speed_up.is_alone()

    def _check(self, step: TimedStep, plan: Plan) -> None:
        """Warns if many steps in a row stay whole although several machines have a share."""
        active_machines = len(plan.active_machines)
        is_whole = step.fraction > 0.999 and active_machines > 1
        # Lightning's tuner runs its trials without callbacks, so their windows stay whole.
        is_trial = self._data.roles.newest_declared is not None and self._data.activity.fit is None
        self._whole_steps = self._whole_steps + 1 if is_whole and not is_trial else 0
        if self._whole_steps == MAX_WHOLE_STEPS:
            reason = f"the last {MAX_WHOLE_STEPS} steps could not be split"
            self._data.choice.steps_stay_whole(reason)

    # Rounds.

    def take_update_info(self) -> UpdateInfo:
        """Returns the weight and the idle flag of the update for the steps since the last call."""
        weight = round(float(self._update.weight))
        lacks_share = self._data.machine not in self._data.division.plans[-1].active_machines
        is_idle = not weight and (self._update.idle_steps > 0 or lacks_share)
        self._update = _NextUpdate()
        # Without any weight, all updates of the round would count equally.
        return UpdateInfo(max(1, weight), is_idle)

    def report(self, steps_alone: float) -> StepReport:
        """Returns this machine's step times for the planner.

        Args:
            steps_alone: the number of steps that this machine would take alone per step of the run.
        """
        steps = self._times.steps
        self._extend_span()
        self._baseline.paused = self._times.paused
        data = self._data
        # A machine that is slower, or has no share, has not taken all of the run's steps.
        keeps_pace = self._rounds.runner.pacer.speed == 1 and data.division.fractions[data.machine]
        span = self._speed_up.span() if keeps_pace else ()
        if len(steps) < MIN_STEPS:
            return StepReport(steps[-1].plan if steps else 0, span=span)
        whole_steps = data.whole_steps
        whole_steps.record_seconds(self._times.alone)
        self._times.alone = whole_steps.seconds
        seconds, fraction = self._times.quick()
        whole, is_measured = self._times.whole()
        if is_measured and len(steps) == KEPT_STEPS and not self.is_idle:
            self._check_time_saved(fraction, self._times.usual_seconds() / whole)
        whole *= steps_alone
        seconds, fraction, whole = (float(f"{value:.3g}") for value in (seconds, fraction, whole))
        return StepReport(steps[-1].plan, seconds, fraction, whole, is_measured, span=span)

    def _check_time_saved(self, fraction: float, share_of_time: float) -> None:
        if self._has_checked_time_saved or fraction >= MAX_JUDGED_FRACTION:
            return
        self._has_checked_time_saved = True
        if share_of_time > MAX_TIME_OF_PART and self._rounds.worker.site.rank == 0:
            percentages = 100 * fraction, 100 * min(1, share_of_time)
            log_warning("whole-steps", SAVES_NO_TIME, *percentages, option_for_shards())

    def compare_times(self, metadata: Mapping[int, RoundMetadata]) -> None:
        """Records the step times that the machines have reported in a round."""
        fractions = self._data.division.fractions
        covered = sum(fractions[machine] for machine in metadata)
        self._speed_up.take_reports({m: entry.report for m, entry in metadata.items()}, covered)

    def round_is_applied(self) -> None:
        """Applies the last round's run state. All ranks of the machine do so at the same step."""
        state = self._protocol.state
        if state.base != self._base:  # One machine's whole model has replaced the run's.
            # The model that has replaced this machine's model already includes the steps that were
            # taken during that round.
            self._update.make_idle()
            with self._rounds.worker.moving():
                self._rounds.worker.write_agreed()
        self._base = state.base
        self._update_baseline(state.assignment)

    def _update_baseline(self, assignment: Assignment) -> None:
        """Updates the single-machine baseline for the forecast and for the run's last log line."""
        data = self._data
        plan = assignment.newest
        times = self._times
        baseline = self._baseline
        speed_up = self._speed_up
        # After the shares change, most of the steps in a forecast must be from the new plan.
        new_steps = sum(step.plan == plan.number for step in times.steps)
        is_steady = not plan.number or new_steps > KEPT_STEPS / 2
        is_settled = assignment.balance.is_balanced and is_steady and len(plan.members) > 1
        baseline.whole_seconds = (
            speed_up.whole if is_settled or not data.division.splits_steps else 0.0
        )
        if not self._steps_alone:  # Steps taken alone do not show what a newcomer adds.
            baseline.elapsed = Elapsed(self._steps, REAL.monotonic() - self._began_at, times.paused)
        if (summary := self._rounds.worker.summary) is not None:
            summary.speed_up = speed_up.in_words()
            if summary.speed_up and self._steps_alone:
                summary.speed_up += ", not counting the steps before the first round"
