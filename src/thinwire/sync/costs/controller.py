"""Passes a group's timed steps to `choose`, and confirms a choice of fewer machines by a trial.

A new width is simply used, since its steps then correct its estimate. Leaving out machines is
costly to undo, so that choice must last for a while, and must then win a *trial*: for a few steps
only the remaining machines have shares, while all stay in the group. The rule is shared with local
steps; see coordination/plans/slowdown.py.

membership/review.py calls `after` until `wants_trial`, then `after_trial_steps` until
`trial_period` is set, and then reads `has_won`. All members time the same steps, and so keep the
same `Controller`. It has no clock.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import fmean, pstdev
from typing import NamedTuple

from thinwire.coordination.plans.slowdown import (
    MIN_COMPARISONS,
    TRIAL_SHARE,
    Slowdown,
    is_faster,
    seconds_to_retry,
)
from thinwire.coordination.plans.timer import MIN_STEPS
from thinwire.sync.costs.choice import Machines, Width, choose
from thinwire.sync.costs.estimates import StepCosts
from thinwire.sync.costs.steps import GroupStep, typical
from thinwire.sync.costs.subsets import Alternative, best_alternative
from thinwire.sync.costs.timings import CHANGE, KEPT_STEPS, Timings
from thinwire.sync.reducer.frames import Reports

STANDARD_ERRORS = 3
"""A trial goes on while its result is within so many standard errors of the group's period."""
STATES_OF_RETURN = 2
"""A machine that has stood by gets the state twice: to catch up, and when it is admitted."""


class Review(NamedTuple):
    """What a group knows in a review, besides the times of its steps.

    Args:
        reports: the members' reports.
        costs: the link's rate and the model's size, from those reports.
        waits: the steps until each width may be allowed; see `StepCosts.waits`.
    """

    reports: Reports
    costs: StepCosts
    waits: Mapping[float, int]


@dataclass(frozen=True)
class Controller:
    """The evidence of one group.

    Args:
        timings: the timed steps, and the width of the next exchange.
        machines: which machines should train, by the latest steps.
        alternative: the subset that promises the fastest steps.
        slowdown: the evidence that `alternative` is faster.
        is_link_too_slow: whether the link's rate alone speaks against all machines.
        credit: the seconds that all machines have saved over the alternative, less later losses.
        state_seconds: the pause that a machine's return would cost.
        trial_steps: the steps of the alternative's trial.
        losses: the number of trials that an alternative has lost.
        lost_period: the duration of a step in the last of those trials.
        next_trial_at: the `Timings.time` before which that result holds.
    """

    timings: Timings
    machines: Machines = Machines.ALL
    alternative: Alternative = Alternative()  # noqa: RUF009
    slowdown: Slowdown = Slowdown()  # noqa: RUF009
    is_link_too_slow: bool = False
    credit: float = 0.0
    state_seconds: float = 0.0
    trial_steps: Sequence[GroupStep] = ()
    losses: int = 0
    lost_period: float = 0.0
    next_trial_at: float = 0.0

    @property
    def bits(self) -> float:
        """The width of the next exchange."""
        return self.timings.bits

    def after(self, steps: Sequence[GroupStep], review: Review) -> Controller:
        """Returns the controller after further steps in which all machines have had a share."""
        timings = self.timings.after(steps)
        if not (steps and timings.is_timed):
            return replace(self, timings=timings)
        reports, costs, waits = review
        usual_steps = typical(timings.steps)
        alternative = best_alternative(usual_steps, timings.cost(), reports, self.bits)
        steps_left = min(report.steps_left for report in reports.values())
        can_rehearse = len(alternative.machines) == 1 and all(
            report.can_rehearse for report in reports.values()
        )
        later_pause = STATES_OF_RETURN * costs.state_seconds if can_rehearse else math.inf

        widths = {bits: Width(timings.seconds(bits, costs), wait) for bits, wait in waits.items()}
        choice = choose(widths, alternative.seconds, steps_left, later_pause=later_pause)
        bits = choose(widths).bits
        slowdown = Slowdown()
        if choice.machines is not Machines.ALL:
            slowdown = self.slowdown.after(len(steps), widths[bits].seconds, alternative.seconds)

        # The same choice if the machines divided the work perfectly, as a leader assumes.
        part = alternative.seconds * len(alternative.machines) / len(reports)
        ideal_widths = costs._replace(step=part).widths(waits)
        by_link = choose(ideal_widths, alternative.seconds, steps_left, later_pause=later_pause)
        return replace(
            self,
            timings=timings.at(bits),
            machines=choice.machines,
            alternative=alternative,
            slowdown=slowdown,
            is_link_too_slow=by_link.machines is not Machines.ALL,
            credit=max(0.0, self.credit + len(steps) * (alternative.seconds - timings.period)),
            state_seconds=costs.state_seconds,
        )

    def at(self, bits: float) -> Controller:
        """Returns the controller for a width that the guard or a newcomer's link has forced."""
        # What narrower gradients have saved is no reason to sit out the wider ones.
        credit = 0.0 if bits > self.bits else self.credit
        return replace(self, timings=self.timings.at(bits), credit=credit)

    def with_other_shares(self) -> Controller:
        """Returns the controller without the evidence that depends on the shares."""
        timings = self.timings.with_other_shares()
        return replace(self, timings=timings, slowdown=Slowdown(), trial_steps=())

    @property
    def wants_trial(self) -> bool:
        """Whether the alternative has long enough beaten the best width, as that was timed."""
        slowdown = self.slowdown
        if self.credit:  # It may be a bad spell, which is cheaper to sit out than a return.
            is_proven = slowdown.is_proven and slowdown.cost_of_trial >= self.state_seconds
        elif self.is_link_too_slow:  # The link's rate and the timings agree.
            is_proven = slowdown.comparisons >= MIN_COMPARISONS
        else:
            is_proven = slowdown.is_proven
        timings = self.timings
        # A lost trial says nothing about a group that has become much slower than it.
        is_due = timings.time >= self.next_trial_at or timings.period > CHANGE * self.lost_period
        return is_proven and timings.is_timed and is_due

    def after_trial_steps(self, steps: Sequence[GroupStep]) -> Controller:
        """Returns the controller after further steps in which only the alternative had shares."""
        return replace(self, trial_steps=(*self.trial_steps, *steps))

    @property
    def trial_period(self) -> float:
        """The measured duration of the alternative's steps; 0 until the trial can be judged."""
        machines = self.alternative.machines
        seconds = [step.slowest_script(machines) for step in self.trial_steps]
        if len(seconds) < MIN_STEPS:
            return 0.0
        # The first step of another size may compile, or allocate memory.
        period = fmean(seconds[1:]) + self.alternative.overhead
        # A few batches may be short or long by chance. They vary as the group's batches have.
        parts = [step.slowest_script(machines) for step in typical(self.timings.steps)]
        error = period * pstdev(parts) / fmean(parts) / math.sqrt(len(seconds) - 1)
        is_in_doubt = abs(period - self.timings.period) < STANDARD_ERRORS * error
        return 0.0 if is_in_doubt and len(seconds) < KEPT_STEPS else period

    @property
    def has_won(self) -> bool:
        """Whether the trial has confirmed that the alternative is faster."""
        return is_faster(self.trial_period, self.timings.period)

    @property
    def cost_of_trying(self) -> float:
        """What the group would lose by forming again, and dissolving after the same steps."""
        seconds = self.timings.time + sum(step.seconds for step in self.trial_steps)
        count = self.timings.count + len(self.trial_steps)
        return max(self.slowdown.cost_of_trial, seconds - count * self.trial_period)

    def after_lost_trial(self) -> Controller:
        """Returns the controller for the whole group's further steps."""
        # A wait for a machine without a share, such as a stall of its loader, is not the trial's.
        lost_per_step = self.trial_period + self.timings.cost() - self.timings.period
        lost_seconds = len(self.trial_steps) * lost_per_step
        wait = max(seconds_to_retry(self.losses + 1), lost_seconds / TRIAL_SHARE)
        return replace(
            self.with_other_shares(),
            losses=self.losses + 1,
            lost_period=self.trial_period,
            next_trial_at=self.timings.time + wait,
        )
