"""Finds the fastest of the widths that the loss allows, by timing real steps at each.

A *width* is the bits per gradient element. The *cost* of the exchange of gradients is the time that
it adds to a step. membership/review.py passes newly timed steps to `after`, and then reads `bits`.

While the exchange costs little, nothing is tried. Otherwise a *trial* takes a few steps at another
width, which is kept only if it wins clearly. A width that has lost is tried again at doubling
intervals, or at once if the exchange's cost changes in its favor.

All members time the same steps, and so keep the same `WidthSearch`. It has no clock.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from thinwire.coordination.plans.slowdown import TRIAL_SHARE, seconds_to_retry
from thinwire.sync.costs.steps import GroupStep, quantile
from thinwire.sync.gradients.widths import SAFE_BITS

MIN_STEPS = 3
KEPT_STEPS = 8
"""A width is judged by at least `MIN_STEPS` steps, and by at most the latest `KEPT_STEPS`."""
MARGIN_SHARE = 0.05
MARGIN_SECONDS = 0.002
"""Fewer bits must save this share of a step, and these seconds. More bits may cost half that."""
CHANGE = 1.5
"""The link or the job has changed if the exchange's cost has, by this factor."""

TransferSeconds = Callable[[float], float]
"""Returns the seconds for which a gradient of some width is on the link."""


class Retry(NamedTuple):
    """How many trials a width has lost in a row, and the time of its next one."""

    losses: int = 0
    time: float = 0.0


@dataclass(frozen=True)
class WidthSearch:
    """The search's state.

    Args:
        chosen: the best width so far.
        trial: the width that is being tried; 0 if there is none.
        steps: the latest steps at the chosen width.
        trial_steps: the steps of the trial.
        time: the total seconds of all steps.
        count: the number of all steps.
        usual_cost: the exchange's cost when the other widths were last compared with it.
        retries: the schedule of each width that has lost.
    """

    chosen: float
    trial: float = 0.0
    steps: Sequence[GroupStep] = ()
    trial_steps: Sequence[GroupStep] = ()
    time: float = 0.0
    count: int = 0
    usual_cost: float = 0.0
    retries: Mapping[float, Retry] = field(default_factory=dict)

    @property
    def bits(self) -> float:
        """The width of the next exchange."""
        return self.trial or self.chosen

    @property
    def is_settled(self) -> bool:
        """Whether the chosen width has been timed, and no other one is being tried."""
        return not self.trial and len(self.steps) >= MIN_STEPS

    def at_least(self, min_bits: float) -> WidthSearch:
        """Returns the search without any width below `min_bits`."""
        if self.chosen < min_bits:
            return WidthSearch(min_bits, time=self.time, count=self.count, retries=self.retries)
        return replace(self, trial=0.0, trial_steps=()) if self.bits < min_bits else self

    def after(
        self, steps: Sequence[GroupStep], widths: Sequence[float], transfer: TransferSeconds
    ) -> WidthSearch:
        """Returns the search after further steps at `bits`. It may use any of `widths`."""
        time = self.time + sum(step.seconds for step in steps)
        search = replace(self, time=time, count=self.count + len(steps))
        if self.trial:
            search = replace(search, trial_steps=(*self.trial_steps, *steps))
            return search._judge_trial() if len(search.trial_steps) >= MIN_STEPS else search
        search = replace(search, steps=(*self.steps, *steps)[-KEPT_STEPS:])
        if not search.is_settled:
            return search
        search = search._follow_change()
        return replace(search, trial=search._next_trial(widths, transfer))

    @property
    def _margin(self) -> float:
        return max(MARGIN_SECONDS, MARGIN_SHARE * _seconds(self.steps))

    def _follow_change(self) -> WidthSearch:
        """Forgets the lost trials that a change of the cost may have turned into wins."""
        cost = _cost(self.steps)
        lower, higher = sorted((cost, self.usual_cost))
        if higher <= max(CHANGE * lower, lower + self._margin):
            return self
        search = self._reopened(narrower=cost > self.usual_cost)
        # The earlier steps may precede the change.
        return replace(search, steps=self.steps[-MIN_STEPS:], usual_cost=cost)

    def _next_trial(self, widths: Sequence[float], transfer: TransferSeconds) -> float:
        """Returns a width that is due and could win; 0 if there is none."""
        due = sorted(bits for bits in widths if self.retries.get(bits, Retry()).time <= self.time)
        if not due:
            return 0.0
        cost = _cost(self.steps)
        margin = self._margin
        for bits in due:
            # Fewer bits save at most their time on the link, and only if a machine waits for it.
            if min(cost, transfer(self.chosen) - transfer(bits)) > margin:
                return bits
        for bits in reversed(due):
            # A step takes at least as long as its transfer.
            if self.chosen < bits <= SAFE_BITS and transfer(bits) < _seconds(self.steps):
                return bits
        return 0.0

    def _judge_trial(self) -> WidthSearch:
        """Ends the trial, keeps the faster of the two widths, and schedules the loser's retry."""
        cost = _cost(self.steps)
        trial_cost = _cost(self.trial_steps)
        # Fewer bits must beat even the cheaper steps (the lower quartile) of the chosen width.
        if self.trial < self.chosen:
            is_cheaper = trial_cost + self._margin < _cost(self.steps, 0.25)
        else:
            is_cheaper = trial_cost < cost + self._margin / 2
        # On a GPU, compression during the backward pass shows only in the time of the whole step.
        longest = _seconds(self.steps, 0.75) + self._margin / 2
        wins = is_cheaper and _seconds(self.trial_steps) <= longest
        loser = self.chosen if wins else self.trial
        losses = self.retries.get(loser, Retry()).losses + 1
        # The steps that are under way when a trial ends belong to it, too.
        lost_seconds = (MIN_STEPS + 2) * abs(trial_cost - cost)
        wait = max(seconds_to_retry(losses), lost_seconds / TRIAL_SHARE)
        retries = {**self.retries, loser: Retry(losses, self.time + wait)}
        search = replace(self, trial=0.0, trial_steps=(), retries=retries)
        if not wins:
            return search
        search = replace(search, chosen=self.trial, steps=self.trial_steps, usual_cost=trial_cost)
        return search._reopened(narrower=self.trial < self.chosen)

    def _reopened(self, narrower: bool) -> WidthSearch:
        """Forgets the lost trials of all narrower widths, or of all wider ones."""
        kept = {b: retry for b, retry in self.retries.items() if (b > self.chosen) == narrower}
        return replace(self, retries=kept)


def _cost(steps: Sequence[GroupStep], fraction: float = 0.5) -> float:
    """Returns a quantile of the steps' costs, by default the median."""
    return quantile((step.cost for step in steps), fraction)


def _seconds(steps: Sequence[GroupStep], fraction: float = 0.5) -> float:
    return quantile((step.seconds for step in steps), fraction)
