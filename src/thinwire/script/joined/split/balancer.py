"""Changes the shares of a run with split steps, by the times in its rounds."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from thinwire.bucket.metadata import RoundMetadata
from thinwire.runtime.forecaster import MIN_SECONDS
from thinwire.script.joined.data.shards import StepRatioPlan
from thinwire.script.joined.split.cuts import Cut
from thinwire.script.joined.split.shares import StepTime, Verdict, shares_for_timing, verdict_of

TIMED_STEPS = 6
"""For so many steps the fastest machine takes nearly whole batches, while the others wait."""
MIN_SECONDS_FOR_TIMING = 10.0
"""A shorter run is not worth them."""
Plans = Sequence[StepRatioPlan]


class Balancer:
    """Acts on the verdicts of rounds, on a machine's first rank.

    Args:
        store: stores the last of some plans unless another machine was first; returns the run's.

    Attributes:
        verdict: that of the last round.
    """

    def __init__(self, store: Callable[[Plans], Plans]) -> None:
        self._store = store
        self.verdict = Verdict()

    def after_round(
        self, metadata: Mapping[int, RoundMetadata], plans: Plans, cut: Cut, H: int
    ) -> Plans:
        """Returns the run's plans after a round of H steps.

        Each machine's `unread` has the slot from which a new plan can hold, and the slot that lies
        `TIMED_STEPS` further.
        """
        self.verdict = Verdict()
        newest = plans[-1]
        if any(each.plan != len(plans) - 1 for each in metadata.values()):
            return self._store(plans)  # This also reads those that are missing here.
        if not metadata or cut.unit == "nothing":
            return plans
        self.verdict = verdict_of(metadata, newest.shares, cut, H, len(plans))
        if plans[0].how == "typed" or not all(each.unread for each in metadata.values()):
            self.verdict = Verdict(is_balanced=self.verdict != Verdict())
        unread = max(each.unread for each in metadata.values())
        if not unread:
            return plans
        epoch, at, later_epoch, later_at = unread
        if shares := self.verdict.shares:
            return self._store([*plans, StepRatioPlan(newest.steps, "measured", epoch, at, shares)])
        seconds = min(StepTime(*each.split).run_seconds for each in metadata.values())
        if not self.verdict.is_balanced or seconds < MIN_SECONDS_FOR_TIMING:
            return plans
        if shares := shares_for_timing(newest.shares, cut, may_repeat=seconds >= MIN_SECONDS):
            timing = StepRatioPlan(newest.steps, "timing", epoch, at, shares)
            plans = self._store([*plans, timing])
        if plans[-1].how == "timing":
            plans = self._store([*plans, newest._replace(epoch=later_epoch, at=later_at)])
        return plans
