"""Changes the shares when a round shows that machines have come, have left, or are too slow.

The writer of the round's manifest calls these pure functions, and all others read the result there.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from thinwire.bucket.metadata import RoundMetadata
from thinwire.runtime.forecaster import MIN_SECONDS
from thinwire.script.joined.split.cuts import Cut
from thinwire.script.joined.split.plans import KEPT_PLANS, SharePlan
from thinwire.script.joined.split.shares import (
    StepTime,
    Verdict,
    shares_for_timing,
    shares_of_members,
    verdict_of,
)

TIMED_STEPS = 6
"""For so many steps the fastest machine takes nearly whole batches, while the others wait."""
MIN_SECONDS_FOR_TIMING = 10.0
"""A shorter run is not worth them."""


def judged(metadata: Mapping[int, RoundMetadata], plan: SharePlan, cut: Cut, H: int) -> Verdict:
    """Returns what a round of H steps shows about the newest plan."""
    current = {machine: each for machine, each in metadata.items() if each.plan == plan.number}
    if not current or cut.unit == "nothing":
        return Verdict()
    verdict = verdict_of(current, plan.shares, cut, H, 1 + plan.number)
    if any(each.speed or not each.unread for each in current.values()):
        return Verdict(is_balanced=verdict != Verdict())
    return verdict


def next_plans(
    metadata: Mapping[int, RoundMetadata], plans: Sequence[SharePlan], cut: Cut, H: int
) -> list[SharePlan]:
    """Returns the run's latest plans after a round of H steps.

    Each machine's `unread` has the slot from which a new plan can hold, and the slot that lies
    `TIMED_STEPS` further.
    """
    newest = plans[-1]
    unread = max(each.unread for each in metadata.values())
    if not unread or cut.unit == "nothing":
        return list(plans)
    epoch, at, later_epoch, later_at = unread
    following = newest._replace(epoch=epoch, at=at, number=newest.number + 1)
    is_typed = any(each.speed for each in metadata.values())
    has_same_machines = {*newest.takers} <= metadata.keys() <= {*newest.members}
    verdict = judged(metadata, newest, cut, H)
    seconds = min(StepTime(*each.split).run_seconds for each in metadata.values())
    added = []
    if not has_same_machines or (is_typed and newest.how != "typed"):
        shares = shares_of_members(metadata, newest, cut)
        how = "typed" if is_typed else ""
        added = [following._replace(shares=shares, members=tuple(metadata), how=how)]
    elif verdict.shares:
        added = [following._replace(shares=verdict.shares, how="measured")]
    elif verdict.is_balanced and seconds >= MIN_SECONDS_FOR_TIMING:
        shares = shares_for_timing(newest.shares, cut, may_repeat=seconds >= MIN_SECONDS)
        after = newest._replace(epoch=later_epoch, at=later_at, number=newest.number + 2)
        added = [following._replace(shares=shares, how="timing"), after] if shares else []
    return [*plans, *added][-KEPT_PLANS:]
