"""Finds out whether a group would be faster with fewer machines, by timing real steps with fewer.

A machine needs at least as long for a whole step as for its part. So while the fastest machine
computes for nearly all of a step, there is nothing to decide. Otherwise the timed steps suggest the
best subset, and a lasting suspicion starts a *trial*: for a few steps only that subset has shares,
while all machines stay in the group. The others stand by only if the trial confirms the gain.

The rule is shared with local steps; see coordination/plans/slowdown.py. All
members time the same steps, and so keep the same `MachineSearch`. It has no clock.

A machine's *part* or *share* is its samples of a step, and a *whole step* is all samples. A machine
that *stands by* is idle outside the group. membership/review.py calls `after` until `wants_trial`,
then `after_trial_steps` until `trial_period` is set, and then reads `has_won`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from statistics import fmean
from typing import NamedTuple

from thinwire.coordination.plans.ratio import relative_speeds
from thinwire.coordination.plans.slowdown import (
    MIN_ESTIMATED_GAIN,
    TRIAL_SHARE,
    Slowdown,
    computing_seconds,
    is_faster,
    seconds_to_retry,
)
from thinwire.coordination.plans.timer import MIN_STEPS
from thinwire.sync.costs.admission import costs_in, on_slowest_link, reports_without
from thinwire.sync.costs.contention import MIN_SOLO_STEPS, whole_steps_alone
from thinwire.sync.costs.estimates import gradients_on_link
from thinwire.sync.costs.steps import GroupStep, quantile, without_longest
from thinwire.sync.reducer.frames import Reports

KEPT_STEPS = 32
MIN_WHOLE_FACTOR = 1.05
MAX_WHOLE_FACTOR = 4 / 3
"""An outdated time of a whole step is held within these multiples of the time of a part. So it
neither accuses a group that hardly waits, nor excuses one that waits for a quarter of each step."""


class Alternative(NamedTuple):
    """Some of a group's machines, and the estimated times of a step that only they take.

    Args:
        machines: the machines that would keep training.
        seconds: the duration of their step.
        overhead: the part of that which their scripts do not spend.
    """

    machines: Sequence[int] = ()
    seconds: float = 0.0
    overhead: float = 0.0


@dataclass(frozen=True)
class MachineSearch:
    """The search's state.

    Args:
        steps: the latest steps of all machines, under the present plan and width.
        slowdown: the evidence that `alternative` is faster.
        alternative: the subset that promises the fastest steps.
        trial_steps: the steps of the alternative's trial.
        losses: the number of trials that an alternative has lost.
        seconds_to_wait: the seconds of steps before the next trial may begin.
    """

    steps: Sequence[GroupStep] = ()
    slowdown: Slowdown = Slowdown()  # noqa: RUF009
    alternative: Alternative = Alternative()  # noqa: RUF009
    trial_steps: Sequence[GroupStep] = ()
    losses: int = 0
    seconds_to_wait: float = 0.0

    @cached_property
    def period(self) -> float:
        """The mean duration of a step, with its tail; 0 if too few steps were timed."""
        if len(self.steps) < MIN_STEPS:
            return 0.0
        return fmean([step.seconds for step in without_longest(self.steps)])

    @property
    def wants_trial(self) -> bool:
        """Whether the alternative has long promised faster steps, and may be tried."""
        return self.slowdown.is_proven and self.seconds_to_wait <= 0

    def afresh(self) -> MachineSearch:
        """Returns the search without its evidence, after a change of the width or the shares."""
        return MachineSearch(losses=self.losses, seconds_to_wait=self.seconds_to_wait)

    def after(self, steps: Sequence[GroupStep], reports: Reports, bits: float) -> MachineSearch:
        """Returns the search after further steps in which all machines have had a share."""
        search = replace(
            self,
            steps=(*self.steps, *steps)[-KEPT_STEPS:],
            seconds_to_wait=self.seconds_to_wait - sum(step.seconds for step in steps),
        )
        period = search.period
        if not (steps and period):
            return search
        alternative = _best_alternative(without_longest(search.steps), reports, bits)
        slowdown = self.slowdown.after(len(steps), period, alternative.seconds)
        return replace(search, slowdown=slowdown, alternative=alternative)

    def after_trial_steps(self, steps: Sequence[GroupStep]) -> MachineSearch:
        """Returns the search after further steps in which only the alternative has had shares."""
        return replace(self, trial_steps=(*self.trial_steps, *steps))

    @property
    def trial_period(self) -> float:
        """The measured duration of the alternative's steps; 0 until the trial can be judged."""
        machines = self.alternative.machines
        seconds = [max(step.samples[m].script for m in machines) for step in self.trial_steps]
        if len(seconds) < MIN_STEPS:
            return 0.0
        # The first step of another size may compile, or allocate memory.
        period = fmean(seconds[1:]) + self.alternative.overhead
        # A win needs more steps than a loss, since a few batches may be short by chance.
        may_be_chance = is_faster(period, self.period) and len(seconds) < 3 * MIN_STEPS
        if may_be_chance and min(seconds) * MIN_ESTIMATED_GAIN < max(seconds):
            return 0.0
        return period

    @property
    def has_won(self) -> bool:
        """Whether the trial has confirmed that the alternative is faster."""
        return is_faster(self.trial_period, self.period)

    def cost_of_trying(self, seconds: float, count: int) -> float:
        """Returns what the group would lose by forming again, and dissolving after the same steps.

        Args:
            seconds: the duration of its steps before the trial that has won.
            count: the number of those steps.
        """
        seconds += sum(step.seconds for step in self.trial_steps)
        lost_seconds = seconds - (count + len(self.trial_steps)) * self.trial_period
        return max(self.slowdown.cost_of_trial, lost_seconds)

    def after_lost_trial(self) -> MachineSearch:
        """Returns the search for the whole group's further steps."""
        lost_seconds = sum(step.seconds - self.period for step in self.trial_steps)
        wait = max(seconds_to_retry(self.losses + 1), lost_seconds / TRIAL_SHARE)
        return MachineSearch(losses=self.losses + 1, seconds_to_wait=wait)


def script_seconds(steps: Sequence[GroupStep]) -> dict[int, float]:
    """Returns the mean time of each machine's script."""
    return {m: fmean([step.samples[m].script for step in steps]) for m in steps[0].samples}


def _best_alternative(steps: Sequence[GroupStep], reports: Reports, bits: float) -> Alternative:
    """Returns the subset that promises the fastest steps at a width of `bits`.

    It considers the k fastest machines for each k, and all but the one on the slowest link.
    """
    parts = script_seconds(steps)
    rates = [parts[machine] / report.step.fraction for machine, report in reports.items()]
    speeds = dict(zip(reports, relative_speeds(rates), strict=True))
    order = sorted(reports, key=lambda machine: (-speeds[machine], machine))
    cost = quantile((step.cost for step in steps), 0.5)
    overheads = {
        tuple(order[:count]): cost * gradients_on_link(count) / gradients_on_link(len(order))
        for count in range(2, len(order))
    }
    if len(order) > 2 and (slowest := on_slowest_link(reports)) is not None:
        others = reports_without(slowest, reports)
        saved = costs_in(reports).seconds(bits) - costs_in(others).seconds(bits)
        overheads[tuple(others)] = max(0.0, cost - saved)
    best = _alone(order[0], parts[order[0]], reports)
    for machines, overhead in overheads.items():
        seconds = _seconds_of_subset(machines, steps, reports) + overhead
        # These are only estimates, so they must promise more than one machine does.
        if MIN_ESTIMATED_GAIN * seconds < best.seconds:
            best = Alternative(sorted(machines), MIN_ESTIMATED_GAIN * seconds, overhead)
    return best


def _alone(machine: int, part: float, reports: Reports) -> Alternative:
    """Returns the alternative of one machine, whose part of a step now takes `part` seconds."""
    report = reports[machine]
    whole = whole_steps_alone(reports, MIN_SOLO_STEPS)[machine]
    # A trial would change the rows of a carried state (as of an RNN), so doubt must not start one.
    if not (report.is_whole_current or report.carries_state):
        whole = max(MIN_WHOLE_FACTOR * part, min(whole, MAX_WHOLE_FACTOR * part))
    return Alternative([machine], whole + report.shared_work, report.shared_work)


def _seconds_of_subset(
    machines: Sequence[int], steps: Sequence[GroupStep], reports: Reports
) -> float:
    """Replays the timed steps with only these machines, whose shares grow to cover all samples."""
    step_reports = [reports[machine].step for machine in machines]
    growth: Mapping[int, float] = {
        machine: seconds / report.seconds
        for machine, report, seconds in zip(
            machines, step_reports, computing_seconds(step_reports), strict=True
        )
    }
    return fmean(max(growth[m] * step.samples[m].script for m in machines) for step in steps)
