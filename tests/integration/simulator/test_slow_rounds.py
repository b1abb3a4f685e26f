"""A run with local steps that is slower than one machine drops machines, and tries them again."""

from dataclasses import replace

import pytest

from tests.integration.simulator.cluster import Cluster, play
from tests.integration.simulator.invariants import check
from tests.integration.simulator.scenario import Fault, Hardware, Scenario
from tests.integration.simulator.test_split_windows import assert_each_sample_is_taken_once, said
from thinwire.coordination.plans import slowdown
from thinwire.coordination.plans.plan import FEWER

pytestmark = pytest.mark.slow
SLOW_CODING = Hardware(200, 1.0, coding_seconds=7.0)
"""Eight halves of a step and a round take 11 s, and eight whole steps 8 s."""


def run_of(*machines: Hardware, steps: int, may_drop: bool = True, **more) -> Cluster:
    scenario = Scenario(2e6, machines, steps, window=6, H=8, is_elastic=True, may_drop=may_drop)
    check(cluster := play(replace(scenario, **more)))
    return cluster


def seconds_of(cluster: Cluster, machine: int = 0) -> float:
    script = cluster.machines[machine].scripts[-1]
    return script.exited_at - script.first_step_at


def assert_one_model(cluster: Cluster) -> None:
    saved = [machine.scripts[-1].saved["trained"] for machine in cluster.machines]
    assert all(each.equal(cluster.export()["trained"]) for each in saved)


def test_one_machine_trains_on_at_its_own_speed_and_the_other_is_tried_again() -> None:
    cluster = run_of(SLOW_CODING, SLOW_CODING, steps=1003)
    drops = [line.time for line in cluster.timeline.lines if "trains on alone" in line.text]
    assert len(drops) == 4  # Both machines log both trials.
    assert drops[0] - cluster.machines[0].scripts[-1].first_step_at < 70
    assert seconds_of(cluster) < 1.08 * 1003
    assert_each_sample_is_taken_once(cluster)
    assert_one_model(cluster)


@pytest.mark.parametrize(
    ("listener", "H", "steps"), [(0, "auto", 203), (1, 8, 120), (None, 8, 123)]
)
def test_a_machine_that_stands_by_at_the_end_gets_the_model(listener, H, steps) -> None:
    slow = replace(SLOW_CODING, coding_seconds=12.0)
    cluster = run_of(slow, slow, steps=steps, listener=listener, H=H, is_elastic=False)
    assert said(cluster, "stands by while machine 0 trains") == 1
    assert_each_sample_is_taken_once(cluster)
    assert_one_model(cluster)


def test_a_run_with_sync_updates_only_warns() -> None:
    cluster = run_of(SLOW_CODING, SLOW_CODING, steps=120, may_drop=False)
    assert said(cluster, "All machines train on") == 2
    assert len(cluster.machines[0].scripts[-1].windows.plans) == 1 + cluster.scenario.is_elastic


def test_a_run_that_gains_keeps_its_machines() -> None:
    cluster = run_of(*[replace(SLOW_CODING, coding_seconds=3.0)] * 2, steps=160)
    assert not said(cluster, "slower than one")


@pytest.mark.exhaustive
def test_two_of_five_machines_train_on_and_the_others_are_tried_again(monkeypatch) -> None:
    monkeypatch.setattr(slowdown, "RETRY_SHARE", 2.0)
    cluster = run_of(*[Hardware(200, 1.0)] * 4, Hardware(1.4, 1.0), steps=240, window=10)
    plans = cluster.machines[0].scripts[-1].windows.plans
    first_drop = next(plan for plan in plans if plan.how == FEWER)
    assert first_drop.takers == [0, 1]
    assert any(len(plan.takers) > 2 for plan in plans if plan.number > first_drop.number)
    assert_each_sample_is_taken_once(cluster)
    assert_one_model(cluster)


def test_a_machine_that_stands_by_finishes_if_the_other_is_gone() -> None:
    gone = Fault("departure", 0, step=120)
    cluster = run_of(
        SLOW_CODING, SLOW_CODING, steps=200, listener=1, faults=(gone,), is_elastic=False
    )
    assert said(cluster, "stands by while machine 0 trains")
    assert cluster.machines[1].scripts[-1].saved


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", ["kill", "partition", "hang"])
@pytest.mark.parametrize("machine", [0, 1])
def test_a_fault_while_one_machine_trains_ends_in_one_model(kind, machine) -> None:
    fault = Fault(kind, machine, step=72, seconds=150)
    cluster = run_of(SLOW_CODING, SLOW_CODING, steps=300, faults=(fault,))
    assert cluster.struck
    assert_one_model(cluster)
