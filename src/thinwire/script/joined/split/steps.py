"""Connects split steps to one optimizer's rounds: their weights, their shares and their times."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import replace
from itertools import islice

from torch import Tensor
from torch.optim import SGD

from thinwire.base.schedules import H_at
from thinwire.base.system import REAL
from thinwire.base.warning import log_warning
from thinwire.bucket.metadata import RoundMetadata
from thinwire.internals.torch import has_compiled
from thinwire.script.joined.data.loaders import MachineData
from thinwire.script.joined.split.balancer import TIMED_STEPS, Balancer, Plans
from thinwire.script.joined.split.shares import StepTime
from thinwire.script.joined.split.speed_up import SpeedUp
from thinwire.script.joined.split.timer import KEPT_STEPS, MIN_STEPS, Step, StepTimer, StepTimes
from thinwire.script.rounds import ScriptRounds

MAX_WHOLE_STEPS = 64
"""After so many in a row, the script is taken to get its batches past the splitter."""
MAX_TIME_OF_PART = 0.9
"""If a machine's part takes more of a whole step's time, splitting saves none."""
SUMMED_LOSS = (
    "the loss seems to be a sum over the batch, and each machine has only a part of it. With SGD "
    "the model then moves 1/%d as far as on one machine. Multiply the learning rate by %d, or use "
    "the mean times the whole batch size"
)
SAVES_NO_TIME = (
    "%.0f %% of a step takes %.0f %% of its time, so splitting saves almost none. If the script "
    "counts epochs, a new run with --batch keep ends sooner; otherwise take fewer, larger steps"
)


class SplitSteps:
    """Follows one optimizer in a run with `--batch split`, also if that has fallen back to shards.

    Args:
        data: this process's data.
        rounds: the optimizer's.
        store: as `Balancer` takes it.

    Attributes:
        steps_alone: how many steps this machine alone would take for each step of the run.
    """

    def __init__(
        self, data: MachineData, rounds: ScriptRounds, store: Callable[[Plans], Plans]
    ) -> None:
        self._data = data
        self._splitter = splitter = data.splitter
        self._rounds = rounds
        self.steps_alone = 1.0
        self._balancer = Balancer(store)
        self._times = StepTimes()
        self._timer = StepTimer(rounds.worker.named[0][1].device, self._times.add)
        self._speed_up = SpeedUp()
        self._baseline = rounds.runner.pacer.baseline
        self._baseline.whole_seconds = 0.0
        self._began_at = splitter.began_at or REAL.monotonic()
        self._ended_at = self._began_at
        self._first_plan = len(data.plans) - 1
        self._counts = data.activity.counts._replace(backward=0)
        self._seen_parts = 0
        self._parts_per_step = 1
        self._weight: int | Tensor = 0
        self._steps = 0
        self._whole_steps = 0
        self._is_timing_due = False
        self._has_judged_gain = False
        rounds.after_step.append(self._step_begins)
        splitter.on_micro_batch.append(self._timer.mark_micro_batch)
        rounds.on_detach.callback(splitter.on_micro_batch.remove, self._timer.mark_micro_batch)

    @property
    def _is_oldest(self) -> bool:
        """Whether this optimizer's rounds choose the shares, which all optimizers follow."""
        return self._splitter.on_micro_batch[:1] == [self._timer.mark_micro_batch]

    # Steps.

    def _step_begins(self) -> None:
        self._timer.step_begins()
        self._ended_at = REAL.monotonic()

    def step_ends(self) -> None:
        """Adds a step's weight to the next update, and times the step."""
        data = self._data
        counts = data.activity.counts
        step = Step(
            fraction=1.0,
            has_evaluated=counts.eval_forwards > self._counts.eval_forwards,
            is_beside_round=bool(self._rounds.runner.on_way),
        )
        if data.splits_steps:
            fraction, plan = self._take_parts(counts.backward - self._counts.backward)
            is_for_timing = data.plans[plan].how == "timing"
            step = step._replace(fraction=fraction, plan=plan, is_for_timing=is_for_timing)
            self._check(step)
        self._counts = counts
        self._steps += 1
        self._timer.step_ends(step)

    def _take_parts(self, backward_passes: int) -> tuple[float, int]:
        """Returns the fraction of the last step that this machine has had, and its plan."""
        splitter = self._splitter
        # A script that resumes has skipped some parts, and one that keeps its batches has no new.
        self._parts_per_step = max(1, min(splitter.count - self._seen_parts, backward_passes))
        self._seen_parts = splitter.count
        parts = list(islice(reversed(splitter.parts), self._parts_per_step))
        fraction = 0.0
        for part in parts:
            self._weight = self._weight + part.weight
            fraction += part.fraction / len(parts)
        return fraction, parts[0].plan

    def _check(self, step: Step) -> None:
        splitter = self._splitter
        shares = self._data.plans[step.plan].shares
        is_whole = step.fraction > 0.999 and max(shares) < sum(shares)
        # Lightning's tuner runs its trials without callbacks, so their windows stay whole.
        is_trial = self._data.roles.newest_declared is not None and not self._data.has_trainer
        self._whole_steps = self._whole_steps + 1 if is_whole and not is_trial else 0
        if self._whole_steps == MAX_WHOLE_STEPS:
            splitter.warn_of_whole_steps(f"the last {MAX_WHOLE_STEPS} steps could not be split")
        # Adaptive optimizers do not depend on the scale of the loss.
        if splitter.has_summed_loss and isinstance(self._rounds.inner, SGD):
            splitter.has_summed_loss = False
            if self._rounds.worker.site.rank == 0:
                log_warning("summed-loss", SUMMED_LOSS, len(shares), len(shares))

    # Rounds.

    def fill_metadata(self, metadata: RoundMetadata) -> RoundMetadata:
        """Returns this machine's round metadata with its weight and its times."""
        metadata = replace(metadata, split=[float(f"{each:.3g}") for each in self._step_time()])
        if not self._data.splits_steps:
            return metadata
        # Without a weight, all updates of the round would count equally.
        weight = max(1, int(self._weight))
        self._weight = 0
        streak = self._balancer.verdict.streak
        strain = [*streak] if streak.rounds else []
        return replace(metadata, samples=weight, strain=strain, unread=self._unread())

    def _step_time(self) -> StepTime:
        plans = self._data.plans
        steps = self._times.steps
        is_outdated = self._data.splits_steps and steps and steps[-1].plan != len(plans) - 1
        if len(steps) < MIN_STEPS or is_outdated:
            return StepTime()
        seconds, fraction = self._times.quick()
        whole, is_measured = self._times.whole()
        if is_measured and len(steps) == KEPT_STEPS:
            self._judge_gain(fraction, seconds / whole)
        was_timed = any(plan.how == "timing" for plan in plans[self._first_plan :])
        # A batch of another size would be compiled anew.
        self._is_timing_due = not (is_measured or was_timed or has_compiled())
        run_steps = max(self._steps, self._rounds.runner.pacer.last_step)
        run_seconds = seconds * run_steps if self._is_timing_due else 0
        whole = self.steps_alone * self._baseline.of_script(whole)
        return StepTime(seconds, fraction, whole, is_measured, run_seconds)

    def _judge_gain(self, fraction: float, share_of_time: float) -> None:
        is_futile = fraction < 0.75 and share_of_time > MAX_TIME_OF_PART
        if is_futile and not self._has_judged_gain and self._rounds.worker.site.rank == 0:
            log_warning("whole-steps", SAVES_NO_TIME, 100 * fraction, 100 * min(1, share_of_time))
        self._has_judged_gain = True

    def _unread(self) -> list[int]:
        """Returns the slots that `Balancer.after_round` needs; [] if no plan can be made."""
        furthest = self._splitter.take_furthest() if self._is_oldest else None
        if furthest is None:
            return []
        runner = self._rounds.runner
        # The machine continues to read until it has the round's result.
        steps = 1 + math.ceil(1.5 * runner.pacer.late_at(runner.begun))
        first = furthest.after(steps * self._parts_per_step)
        later = first.after(TIMED_STEPS * self._parts_per_step)
        return [first.epoch, first.at, later.epoch, later.at]

    def plans_after(self, metadata: Mapping[int, RoundMetadata]) -> Plans:
        """Returns the run's plans after a round of split steps."""
        H = H_at(self._rounds.H, self._rounds.worker.round - 1)
        return self._balancer.after_round(metadata, self._data.plans, self._splitter.cut, H)

    def compare_times(self, metadata: Mapping[int, RoundMetadata]) -> None:
        """Takes the machines' times in a round."""
        fractions = self._data.fractions
        covered = sum(fractions[machine] for machine in metadata)
        self._speed_up.after_round((StepTime(*each.split) for each in metadata.values()), covered)

    def round_is_applied(self) -> None:
        """Gives the forecast, and the run's last line, the time of one machine alone."""
        data = self._data
        times = self._times
        baseline = self._baseline
        speed_up = self._speed_up
        # After a change of the shares, most of the steps that a forecast uses must be new ones.
        is_steady = len(times.steps) > KEPT_STEPS / 2 or len(data.plans) - 1 == self._first_plan
        is_known = speed_up.is_measured or not self._is_timing_due
        is_settled = self._balancer.verdict.is_balanced and is_steady and is_known
        baseline.whole_seconds = speed_up.whole if is_settled or not data.splits_steps else 0.0
        baseline.paused = times.paused
        if data.activity.counts.eval_forwards == self._counts.eval_forwards:
            self._ended_at = REAL.monotonic()  # A last round may come long after the last step.
        # Any other machine has not taken the run's steps.
        keeps_pace = self._rounds.runner.pacer.speed == 1 and data.fractions[data.machine]
        if (summary := self._rounds.worker.summary) is not None:
            text = speed_up.in_words(self._steps, self._ended_at - self._began_at, times.paused)
            summary.speed_up = text if keeps_pace else ""
