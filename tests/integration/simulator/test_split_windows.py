"""Machines that split their steps take each sample once, and share the work by their speeds."""

from collections import Counter
from itertools import product

import pytest

from tests.integration.simulator.cluster import Cluster, play
from tests.integration.simulator.invariants import check
from tests.integration.simulator.scenario import Fault, Hardware, Scenario, elastic_from_seed

pytestmark = pytest.mark.slow
STEPS = 400


def split(seconds: tuple[float, ...], window: int, mbit: float = 200, **more) -> Cluster:
    machines = tuple(Hardware(mbit, each) for each in seconds)
    return play(Scenario(14e6, machines, STEPS, window=window, **more))


def assert_each_sample_is_taken_once(cluster: Cluster) -> None:
    every = product(range(cluster.scenario.steps), range(cluster.scenario.window))
    assert cluster.machines[0].scripts[-1].windows.in_model == Counter(every)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("seconds", "window", "mbit", "least"),
    [
        ((1, 1), 3, 200, 1.85),  # The machines take the third micro-batch in turns.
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


@pytest.mark.exhaustive
def test_shares_follow_a_slow_spell_and_return() -> None:
    cluster = split((1, 1), 12, faults=(Fault("slow steps", 1, step=50, seconds=90),))
    check(cluster)
    assert_each_sample_is_taken_once(cluster)
    plans = cluster.machines[0].scripts[-1].windows.plans
    assert [plan.shares for plan in plans] == [(1, 1), (5, 1), (1, 1)]


def said(cluster: Cluster, words: str) -> int:
    return sum(words in line.text for line in cluster.timeline.lines)


def elastic(*faults: Fault) -> Cluster:
    machines = (Hardware(200, 2.0), Hardware(200, 2.0, starts_at=40))
    scenario = Scenario(2e6, machines, 240, 0, window=4, is_elastic=True, faults=faults)
    check(cluster := play(scenario))
    return cluster


def test_a_late_machine_takes_its_share_and_no_sample_is_lost() -> None:
    cluster = elastic()
    assert_each_sample_is_taken_once(cluster)
    assert said(cluster, "machine 1 has joined") == 2


@pytest.mark.parametrize("gone", [0, 1])
def test_either_machine_finishes_without_the_other_and_lacks_one_round(gone) -> None:
    cluster = elastic(Fault("departure", gone, step=100))
    script = cluster.machines[1 - gone].scripts[-1]
    assert script.saved
    assert 4 * 240 - script.windows.in_model.total() <= 2 * (8 + 1)


def test_after_a_partition_both_say_which_model_is_kept_and_share_again() -> None:
    cluster = elastic(Fault("partition", 1, step=60, seconds=200))
    assert said(cluster, "continues alone") == 1
    assert said(cluster, "the more advanced model is kept: that of machine 0") == 2
    assert all(
        each.scripts[-1].windows.plans[-1].active_machines == [0, 1] for each in cluster.machines
    )


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "seeds",
    [
        [*range(12), 179, 230, 482, 795, 871, 945, 1535, 3807],
        [1222, 1251, 1640, 2697, 2806, 3455, 3458, 3987, 4666],
        *(range(first, first + 50) for first in range(12, 512, 50)),
    ],
)
def test_seeds_keep_all_invariants_while_machines_come_and_go(seeds) -> None:
    for seed in seeds:
        check(play(elastic_from_seed(seed)))


def test_a_machine_that_returns_after_idle_ones_have_finished_ends_with_their_model() -> None:
    check(play(elastic_from_seed(3683)))
