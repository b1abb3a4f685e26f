"""Connects split steps to one optimizer's rounds: their weights, their shares and their times."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping
from dataclasses import replace
from itertools import islice
from statistics import fmean

from torch import Tensor
from torch.optim import SGD

from thinwire.base.command import command_options
from thinwire.base.schedules import H_at
from thinwire.base.system import REAL
from thinwire.base.warning import log_warning
from thinwire.bucket.metadata import RoundMetadata
from thinwire.internals.torch import has_compiled
from thinwire.runtime.forecaster import Elapsed
from thinwire.script.joined.data.loaders import MachineData
from thinwire.script.joined.protocol import JoinProtocol
from thinwire.script.joined.split.balancer import TIMED_STEPS, judged, next_plans
from thinwire.script.joined.split.gain import GainCheck
from thinwire.script.joined.split.plans import SharePlan
from thinwire.script.joined.split.shares import StepTime, Verdict
from thinwire.script.joined.split.speed_up import SpeedUp
from thinwire.script.joined.split.splitter import Part
from thinwire.script.joined.split.timer import KEPT_STEPS, MIN_STEPS, Step, StepTimer, StepTimes
from thinwire.script.rounds import ScriptRounds

MAX_WHOLE_STEPS = 64
"""After so many in a row, the script is taken to get its batches past the splitter."""
MAX_PARTS_WITHOUT_LEADER = 64
"""If the optimizer that chooses the shares has not stepped for so many parts, another one does."""
SUMMED_LOSS = (
    "the loss seems to be a sum over the batch, and each machine has only a part of it. With SGD "
    "the model then moves 1/%d as far as on one machine. Multiply the learning rate by %d, or use "
    "the mean times the whole batch size"
)


class SplitSteps:
    """Follows one optimizer in a run with `--batch split`, also if that has fallen back to shards.

    Args:
        data: this process's data.
        rounds: the optimizer's.
        protocol: runs them.

    Attributes:
        steps_alone: how many steps this machine alone would take for each step of the run.
    """

    def __init__(self, data: MachineData, rounds: ScriptRounds, protocol: JoinProtocol) -> None:
        self._data = data
        self._splitter = splitter = data.splitter
        self._rounds = rounds
        self.steps_alone = 1.0
        self._protocol = protocol
        self._verdict = Verdict()
        self._speed = command_options()["join"].get("speed") or 0.0
        self._times = StepTimes()
        self._timer = StepTimer(rounds.worker.named[0][1].device, self._times.add)
        self._speed_up = SpeedUp()
        self._baseline = rounds.runner.pacer.baseline
        self._baseline.whole_seconds = 0.0
        self._began_at = splitter.began_at or REAL.monotonic()
        self._ended_at = self._began_at
        self._was_timed = False
        self._counts = data.activity.counts._replace(backward=0)
        self._seen_parts = 0
        self._parts_per_step = 1
        self._weight: int | Tensor = 0
        self._widths: deque[int] = deque(maxlen=KEPT_STEPS)
        self._base = protocol.state.base
        self._idle_steps = 0
        self._trained = 0
        self._steps = splitter.plain_steps
        self._whole_steps = 0
        self._is_timing_due = False
        self._gain = GainCheck(data, rounds, resumes=protocol.metadata.step > 1)
        rounds.after_step.append(self._step_begins)
        splitter.on_micro_batch.append(self._timer.mark_micro_batch)
        rounds.on_detach.callback(splitter.on_micro_batch.remove, self._timer.mark_micro_batch)
        rounds.on_detach.callback(self._resign)
        splitter.leader = splitter.leader or self
        if protocol.state.shares:
            protocol.plan_shares = self._plans_after

    @property
    def _leads(self) -> bool:
        """Whether this optimizer's rounds choose the shares, which all optimizers follow."""
        return self._splitter.leader is self

    def _resign(self) -> None:
        if self._leads:
            self._splitter.leader = None

    @property
    def is_idle(self) -> bool:
        """Whether the samples of the present step are in another update."""
        is_repeat = self._protocol.state.repeats_round and not self._rounds.runner.on_way
        return self._data.splits_steps and (self._splitter.is_idle or is_repeat)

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
            parts = self._take_parts(counts.backward - self._counts.backward)
            plan = parts[0].plan or self._splitter.plans[-1]
            step = step._replace(
                fraction=fmean([part.fraction for part in parts]),
                width=fmean([part.width for part in parts]),
                plan=plan.number,
                is_for_timing=plan.how == "timing",
            )
            self._check(step, plan)
        self._counts = counts
        self._steps += 1
        self._timer.step_ends(step)
        self._gain.step_ends()

    def _take_parts(self, backward_passes: int) -> list[Part]:
        """Returns this machine's parts of the last step, the newest first."""
        splitter = self._splitter
        # A script that resumes has skipped some parts, and one that keeps its batches has no new.
        self._parts_per_step = max(1, min(splitter.count - self._seen_parts, backward_passes))
        self._seen_parts = splitter.count
        parts = list(islice(reversed(splitter.parts), self._parts_per_step))
        leader = splitter.leader
        if leader is None or splitter.count - leader._seen_parts > MAX_PARTS_WITHOUT_LEADER:
            splitter.leader = self
        if self.is_idle:
            self._idle_steps += 1
            self._data.samples_trained = self._trained
        else:
            self._weight = sum((part.weight for part in parts), self._weight)
        self._trained = self._data.samples_trained
        self._widths.extend(part.width for part in parts)
        return parts

    def _check(self, step: Step, plan: SharePlan) -> None:
        splitter = self._splitter
        takers = len(plan.takers)
        is_whole = step.fraction > 0.999 and takers > 1
        # Lightning's tuner runs its trials without callbacks, so their windows stay whole.
        is_trial = self._data.roles.newest_declared is not None and not self._data.has_trainer
        self._whole_steps = self._whole_steps + 1 if is_whole and not is_trial else 0
        if self._whole_steps == MAX_WHOLE_STEPS:
            splitter.warn_of_whole_steps(f"the last {MAX_WHOLE_STEPS} steps could not be split")
        # Adaptive optimizers do not depend on the scale of the loss.
        if splitter.has_summed_loss and takers > 1 and isinstance(self._rounds.inner, SGD):
            splitter.has_summed_loss = False
            if self._rounds.worker.site.rank == 0:
                log_warning("summed-loss", SUMMED_LOSS, takers, takers)

    # Rounds.

    def fill_metadata(self, metadata: RoundMetadata) -> RoundMetadata:
        """Returns this machine's round metadata with its weight and its times."""
        metadata = replace(metadata, split=[float(f"{each:.3g}") for each in self._step_time()])
        if not self._data.splits_steps:
            return metadata
        weight = int(self._weight)
        lacks_share = self._data.machine not in self._splitter.plans[-1].takers
        is_idle = not weight and (self._idle_steps > 0 or lacks_share)
        self._weight = self._idle_steps = self._trained = 0
        widths = list(self._widths) if len({*self._widths}) > 1 else []
        self._widths.clear()
        streak = self._verdict.streak
        return replace(
            metadata,
            samples=max(1, weight),  # Without any, all updates of the round would count equally.
            idle=is_idle,
            speed=self._speed,
            plan=self._splitter.plans[-1].number,
            strain=[*streak] if streak.rounds else [],
            unread=self._unread(),
            widths=widths,
            asks_for_shards=self._gain.asks_for_shards,
        )

    def _step_time(self) -> StepTime:
        plans = self._splitter.plans
        steps = self._times.steps
        is_outdated = self._data.splits_steps and steps and steps[-1].plan != plans[-1].number
        if len(steps) < MIN_STEPS or is_outdated:
            return StepTime()
        seconds, fraction = self._times.quick()
        whole, is_measured = self._times.whole()
        if is_measured and len(steps) == KEPT_STEPS and fraction < 1 and not self.is_idle:
            self._gain.judge(fraction, self._times.usual_seconds(), whole)
        self._was_timed |= any(plan.how == "timing" for plan in plans)
        # A batch of another size would be compiled anew.
        self._is_timing_due = not (is_measured or self._was_timed or has_compiled())
        run_steps = max(self._steps, self._rounds.runner.pacer.last_step)
        run_seconds = seconds * run_steps if self._is_timing_due else 0
        whole = self.steps_alone * self._baseline.of_script(whole)
        return StepTime(seconds, fraction, whole, is_measured, run_seconds)

    def _unread(self) -> list[int]:
        """Returns the slots that `next_plans` needs; [] if no plan can be made."""
        furthest = self._splitter.take_furthest() if self._leads else None
        if furthest is None:
            return []
        runner = self._rounds.runner
        # The machine continues to read until it has the round's result.
        steps = 1 + math.ceil(1.5 * runner.pacer.late_at(max(0, runner.begun - 1)))
        first = furthest.after(steps * self._parts_per_step)
        later = first.after(TIMED_STEPS * self._parts_per_step)
        return [first.epoch, first.at, later.epoch, later.at]

    def _plans_after(self, metadata: Mapping[int, RoundMetadata]) -> list[SharePlan]:
        if not self._leads:
            return self._splitter.plans
        H = H_at(self._rounds.H, self._rounds.worker.round)
        return next_plans(metadata, self._protocol.state.shares, self._splitter.cut, H)

    def compare_times(self, metadata: Mapping[int, RoundMetadata]) -> None:
        """Takes the machines' times in a round."""
        if plans := self._protocol.state.shares:
            H = H_at(self._rounds.H, self._rounds.worker.round - 1)
            self._verdict = judged(metadata, plans[-1], self._splitter.cut, H)
        self._times.add_widths([each.widths for each in metadata.values() if not each.idle])
        self._gain.read(metadata)
        fractions = self._data.fractions
        covered = sum(fractions[machine] for machine in metadata)
        self._speed_up.after_round((StepTime(*each.split) for each in metadata.values()), covered)

    def round_is_applied(self) -> None:
        """Takes the run's shares. All ranks of the machine do so at the same step."""
        data = self._data
        state = self._protocol.state
        if state.shares:
            shares = state.shares[-1].shares
            self._rounds.runner.pacer.follow_ratio((1,) * len(shares), shares, data.machine)
            if state.base != self._base and not shares[data.machine]:
                self._weight = 0  # The model that has replaced its own has had these steps, too.
            self._base = state.base
        if state.shares and self._leads:
            self._splitter.follow(state.shares)
            self._splitter.is_behind = (
                not data.has_trainer and self._rounds.script_steps < state.step
            )
        self._gain.round_is_applied()
        self._tell_time_alone()

    def _tell_time_alone(self) -> None:
        """Gives the forecast, and the run's last line, the time of one machine alone."""
        data = self._data
        plans = self._splitter.plans
        times = self._times
        baseline = self._baseline
        speed_up = self._speed_up
        # After a change of the shares, most of the steps that a forecast uses must be new ones.
        newest = plans[-1].number if plans else 0
        is_steady = not newest or sum(step.plan == newest for step in times.steps) > KEPT_STEPS / 2
        is_known = speed_up.is_measured or not self._is_timing_due
        has_company = bool(plans) and len(plans[-1].members) > 1
        is_settled = self._verdict.is_balanced and is_steady and is_known and has_company
        baseline.whole_seconds = speed_up.whole if is_settled or not data.splits_steps else 0.0
        baseline.paused = times.paused
        if data.activity.counts.eval_forwards == self._counts.eval_forwards:
            self._ended_at = REAL.monotonic()  # A last round may come long after the last step.
        elapsed = Elapsed(self._steps, self._ended_at - self._began_at, times.paused)
        if not self._splitter.plain_steps:  # Steps alone say nothing of what a newcomer adds.
            baseline.elapsed = elapsed
        # Any other machine has not taken the run's steps.
        keeps_pace = self._rounds.runner.pacer.speed == 1 and data.fractions[data.machine]
        if (summary := self._rounds.worker.summary) is not None:
            text = speed_up.in_words(*elapsed)
            summary.speed_up = text if keeps_pace else ""
