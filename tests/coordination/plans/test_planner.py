"""One planner serves batches, micro-batches and samples."""

import json

import pytest

from thinwire.algorithm.step_report import StepReport
from thinwire.coordination.plans.cut import Cut
from thinwire.coordination.plans.plan import Plan
from thinwire.coordination.plans.planner import Assignment, replan
from thinwire.coordination.plans.ratio import Workload

UNITS = ["batch", "micro-batch", "sample"]


def work_of(unit, machines=2, **more):
    return Workload([8] * machines, cut=Cut(unit, 0 if unit == "batch" else 8), **more)


def reports_of(assignment, seconds, unread=(0, 40)):
    """Each machine has timed its share of a step, of which all would take these seconds."""
    plan = assignment.newest
    reports = {}
    for machine, whole in seconds.items():
        fraction = max(1 / 8, plan.fractions[machine]) if plan.splits_steps else 1.0
        reports[machine] = StepReport(plan.number, whole * fraction, fraction, unread=unread)
    return reports


def after_round(assignment, seconds, work, **more):
    return replan(assignment, reports_of(assignment, seconds, **more), work, H=8)


def rounds_until_change(unit, *seconds, **more):
    assignment = Assignment.of([Plan.of_all(unit, (1, 1))])
    for number in range(1, 200):
        assignment = after_round(assignment, dict(enumerate(seconds)), work_of(unit, **more))
        if assignment.newest.number:
            return number, assignment.newest.shares
    return None


@pytest.mark.parametrize("unit", UNITS)
def test_a_slower_machine_gets_less_from_the_first_unread_position_on(unit) -> None:
    first = Assignment.of([Plan.of_all(unit, (1, 1))])
    plan = after_round(first, {0: 1.0, 1: 3.0}, work_of(unit)).newest
    assert plan == Plan(unit, (3, 1), (0, 1), "measured", epoch=0, at=40, number=1)


def test_another_ratio_needs_lasting_evidence_of_time_that_matters() -> None:
    assert rounds_until_change("batch", 0.1, 0.4) == (1, (4, 1))
    assert rounds_until_change("batch", 0.1, 0.15) == (6, (3, 2))
    for seconds in (0.1, 0.108), (0.001, 0.004), (0.1, 0):
        assert rounds_until_change("batch", *seconds) is None
    assert rounds_until_change("batch", 0.1, 9.0) == (1, (16, 1))
    # Without a loader, a few slow seconds must not part the scripts' step counts.
    assert rounds_until_change("batch", 0.125, 0.25, has_shards=False) == (20, (2, 1))
    assert rounds_until_change("batch", 0.1, 0.4, has_shards=False) == (1, (4, 1))


@pytest.mark.parametrize("unit", UNITS)
def test_a_plan_that_cannot_change_keeps_the_speeds_for_the_advice(unit) -> None:
    first = Assignment.of([Plan.of_all(unit, (1, 1))])
    after = after_round(first, {0: 1.0, 1: 4.0}, work_of(unit), unread=())
    assert (after.plans, after.balance.speeds) == (first.plans, (1.0, 0.25))


@pytest.mark.parametrize("unit", UNITS)
def test_an_elastic_run_follows_arrivals_and_departures(unit) -> None:
    work = work_of(unit, 3, is_elastic=True)
    alone = Assignment.of([Plan.equal(unit, [0], 3)])
    joined = after_round(alone, {0: 1.0, 2: 1.0}, work)
    assert (joined.newest.shares, joined.awaited) == ((1, 0, 1), (0, 2))
    left = after_round(joined, {2: 1.0}, work)
    assert (left.newest.shares, left.awaited) == ((0, 0, 1), (2,))


def test_a_shard_stays_with_a_machine_that_is_away() -> None:
    first = Assignment.of([Plan.of_all("batch", (1, 1))])
    assert after_round(first, {0: 1.0}, work_of("batch")) == first


def test_a_machine_that_loses_its_share_is_awaited_until_the_new_plan_deals_its_steps() -> None:
    work = work_of("sample")
    seconds = {0: 1.0, 1: 50.0}
    first = Assignment.of([Plan.of_all("sample", (1, 1))])
    changed = after_round(first, seconds, work)
    assert (changed.newest.shares, changed.awaited) == ((1, 0), (0, 1))
    assert replan(changed, reports_of(first, seconds), work, H=8).awaited == (0, 1)
    assert after_round(changed, seconds, work).awaited == (0,)


def test_a_straggler_is_waited_for_again_once_it_is_quick() -> None:
    assignment = Assignment.of([Plan.of_all("batch", (16, 1))])
    found = []
    for seconds in (4.0, 4.0, 4.0, 4.0, 0.1):
        assignment = after_round(assignment, {0: 0.1, 1: seconds}, work_of("batch"), unread=())
        found.append(assignment.stragglers)
    assert found == [[], [], [1], [1], []]


@pytest.mark.parametrize("unit", UNITS)
def test_a_manifest_carries_the_whole_assignment(unit) -> None:
    first = Assignment.of([Plan.of_all(unit, (1, 1))])
    later = after_round(first, {0: 1.0, 1: 3.0}, work_of(unit))
    later = after_round(later, {0: 1.0, 1: 1.5}, work_of(unit))
    assert first.with_stored(*json.loads(json.dumps(later.to_json()))) == later
