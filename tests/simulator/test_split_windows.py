"""Machines that split their steps take each sample once, and share the work by their speeds."""

from dataclasses import replace

import pytest

from tests.simulator.cluster import Cluster, play
from tests.simulator.invariants import check
from tests.simulator.scenario import Fault, Hardware, Scenario, from_seed

pytestmark = pytest.mark.slow
STEPS = 400


def split(seconds: tuple[float, ...], window: int, mbit: float = 200, **more) -> Cluster:
    machines = tuple(Hardware(mbit, each) for each in seconds)
    return play(Scenario(14e6, machines, STEPS, window=window, **more))


def assert_each_sample_is_taken_once(cluster: Cluster) -> None:
    taken = [machine.scripts[-1].windows.taken for machine in cluster.machines]
    for step in range(cluster.scenario.steps):
        items = sorted(item for own in taken for item in own.get(step, ()))
        assert items == list(range(cluster.scenario.window)), step


@pytest.mark.parametrize(
    ("seconds", "window", "mbit", "least"),
    [
        ((1, 1), 3, 200, 1.85),
        ((1, 3), 8, 200, 1.25),
        ((1, 2, 2), 8, 10, 1.7),
        ((1, 4), 2, 200, 0.9),
    ],
)
def test_the_speed_up_is_near_its_limit(seconds, window, mbit, least) -> None:
    cluster = split(seconds, window, mbit)
    assert_each_sample_is_taken_once(cluster)
    first = cluster.machines[0].scripts[-1]
    assert STEPS / (first.exited_at - first.first_step_at) > least
    assert len(first.windows.plans) <= 2


def test_shares_follow_a_slow_spell_and_return() -> None:
    cluster = split((1, 1), 12, faults=(Fault("slow steps", 1, step=50, seconds=90),))
    check(cluster)
    assert_each_sample_is_taken_once(cluster)
    plans = cluster.machines[0].scripts[-1].windows.plans
    assert [plan.shares for plan in plans] == [(1, 1), (5, 1), (1, 1)]


@pytest.mark.parametrize(
    "seeds", [range(10), pytest.param(range(10, 200), marks=pytest.mark.exhaustive)]
)
def test_seeds_keep_all_invariants_with_split_steps(seeds) -> None:
    for seed in seeds:
        cluster = play(replace(from_seed(seed), window=17))
        check(cluster)
        if all(fault.kind in ("slow steps", "failed call") for fault in cluster.scenario.faults):
            assert_each_sample_is_taken_once(cluster)
