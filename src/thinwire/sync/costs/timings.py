"""The duration of a group's step at each width: timed where possible, and otherwise estimated.

A *width* is a number of bits per gradient element. The *cost* of the exchange of gradients is the
time that it adds to a step. The present width has its latest steps. A width that the group has left
keeps its last timing for a while. For any other width, the link's rate says how much its cost would
differ from the present one's.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from statistics import fmean
from typing import NamedTuple

from thinwire.coordination.plans.slowdown import TRIAL_SHARE, seconds_to_retry
from thinwire.coordination.plans.timer import MIN_STEPS
from thinwire.sync.costs.choice import cheap_seconds
from thinwire.sync.costs.estimates import StepCosts
from thinwire.sync.costs.steps import GroupStep, quantile, typical
from thinwire.sync.gradients.widths import WIDTHS, is_low_rank

KEPT_STEPS = 32
COST_STEPS = 8
"""A step's duration is judged by the latest `KEPT_STEPS`, and its cost by `COST_STEPS`."""
CHANGE = 1.5
"""The link or the job has changed if the cost has, by this factor."""


class LeftWidth(NamedTuple):
    """A width that the group has left: its cost, how often it was left, and when."""

    cost: float
    times: int
    left_at: float


@dataclass(frozen=True)
class Timings:
    """What a group has measured. All members time the same steps, and so keep the same `Timings`.

    Args:
        bits: the present width.
        steps: the latest steps under the present shares, at any width.
        present: the number of those steps, at their end, that had the present width.
        first_cost: the present width's cost when `left` was last compared with it.
        device_cost: the part of its cost that shows only in the script's time, as on a GPU.
        left: the widths that the group has left.
        time: the total seconds of all steps.
        count: the number of all steps.
    """

    bits: float
    steps: Sequence[GroupStep] = ()
    present: int = 0
    first_cost: float | None = None
    device_cost: float = 0.0
    left: Mapping[float, LeftWidth] = field(default_factory=dict)
    time: float = 0.0
    count: int = 0

    @property
    def is_timed(self) -> bool:
        """Whether the present width has enough steps to be judged."""
        return self.present >= MIN_STEPS

    @property
    def present_steps(self) -> Sequence[GroupStep]:
        """The latest steps at the present width."""
        return self.steps[len(self.steps) - self.present :]

    @cached_property
    def period(self) -> float:
        """The mean duration of a step at the present width, with its tail; 0 until it is timed."""
        if not self.is_timed:
            return 0.0
        script = fmean([step.script for step in typical(self.steps)])
        return script + fmean([step.cost for step in typical(self.present_steps)])

    def cost(self, fraction: float = 0.5) -> float:
        """Returns a quantile of the present width's cost, by default the median."""
        return quantile((step.cost for step in self.present_steps[-COST_STEPS:]), fraction)

    def after(self, steps: Sequence[GroupStep]) -> Timings:
        """Returns the timings after further steps at the present width."""
        timings = replace(
            self,
            steps=(*self.steps, *steps)[-KEPT_STEPS:],
            present=min(KEPT_STEPS, self.present + len(steps)),
            time=self.time + sum(step.seconds for step in steps),
            count=self.count + len(steps),
        )
        if not timings.is_timed:
            return timings
        cost = timings.cost()
        if self.first_cost is None:
            return replace(timings, first_cost=cost, device_cost=timings._longer_script())
        lower, higher = sorted((cost, self.first_cost))
        if higher <= CHANGE * lower + cheap_seconds(timings.period):
            return timings
        # The other widths' timings, and the earlier steps, may precede the change. The link's rate
        # may be out of date, too, so a higher cost counts against the wider widths in proportion.
        wider = [bits for bits in WIDTHS if bits > self.bits] if cost > self.first_cost else []
        left = {bits: LeftWidth(cost * bits / self.bits, 1, timings.time) for bits in wider}
        return replace(timings, present=MIN_STEPS, first_cost=cost, device_cost=0.0, left=left)

    def at(self, bits: float) -> Timings:
        """Returns the timings with which the group continues at a width."""
        if bits == self.bits:
            return self
        left = dict(self.left)
        if self.is_timed:
            times = left[self.bits].times + 1 if self.bits in left else 1
            left[self.bits] = LeftWidth(self.cost() + self.device_cost, times, self.time)
        return replace(self, bits=bits, present=0, first_cost=None, device_cost=0.0, left=left)

    def with_other_shares(self) -> Timings:
        """Returns the timings without their steps, whose scripts had other shares."""
        return replace(self, steps=(), present=0)

    def seconds(self, bits: float, costs: StepCosts) -> float:
        """Returns the duration of a step at a width. The present width must have been timed."""
        cost = self.cost() + self.device_cost
        rest = self.period - cost
        if bits == self.bits:
            # The lower quartile, so that only a clear difference changes the width.
            return rest + self.cost(0.25) + self.device_cost
        bounds = [rest + self._other_cost(bits, cost, costs)]
        # A rate limiter's burst makes the link seem faster for small gradients than it is for large
        # ones. But a step that was timed shrinks only with fewer bits, and at most in proportion.
        for wider in self.left:
            if wider > self.bits and not is_low_rank(wider):
                bounds.append((rest + self._other_cost(wider, cost, costs)) * min(1, bits / wider))
        return max(bounds)

    def _other_cost(self, bits: float, cost: float, costs: StepCosts) -> float:
        """Returns the cost of another width, given the present one's `cost`."""
        estimate = max(0.0, cost + costs.seconds(bits) - costs.seconds(self.bits))
        if is_low_rank(self.bits) and not is_low_rank(bits):  # Factoring may be most of the cost.
            estimate = min(estimate, costs.seconds(bits) - costs.step)
        left = self.left.get(bits)
        if left is None:
            return estimate
        # A width's first timing may include the group's warm-up, so it must not block a return.
        if left.times == 1 and bits < self.bits and not is_low_rank(bits):
            return min(left.cost, estimate)
        # A timing holds until another one costs the run little. Two more steps are then under way.
        # The first time, the link's rate may say that it is cheap, since a bad spell may be over.
        expected = left.cost if left.times > 1 else min(left.cost, estimate)
        lost_seconds = (MIN_STEPS + 2) * (expected - cost)
        lifetime = max(seconds_to_retry(left.times), lost_seconds / TRIAL_SHARE)
        return left.cost if self.time < left.left_at + lifetime else estimate

    def _longer_script(self) -> float:
        """Returns by how much low-rank factors have clearly lengthened the script's own time."""
        earlier = self.steps[: len(self.steps) - self.present]
        if len(earlier) < MIN_STEPS or not is_low_rank(self.bits):
            return 0.0
        quickest = min(step.script for step in self.present_steps)
        return max(0.0, quickest - quantile((step.script for step in earlier), 0.9))
