"""Each seed is a run with sizes and faults of its own, and keeps all invariants."""

from dataclasses import replace

import pytest

from tests.integration.simulator.cluster import play
from tests.integration.simulator.invariants import Violation, check
from tests.integration.simulator.scenario import QUICK_SEEDS, FaultKind, from_seed

SEEDS = 1000
AT_ONCE = 20
"""The seeds of one exhaustive test."""
FOUND_A_FAULT = (
    211,
    554,
    637,
    843,
    853,
    908,
    941,
    988,
    1027,
    1427,
    2053,
    2413,
    2442,
    2543,
    3214,
    3589,
    3922,
)
"""Further seeds that are worth their time in each run of the tests."""


@pytest.mark.quick(*map(str, range(10)))
@pytest.mark.in_ci(*map(str, FOUND_A_FAULT))
@pytest.mark.parametrize("seed", [*range(QUICK_SEEDS), *FOUND_A_FAULT])
def test_a_seed_keeps_all_invariants(seed: int) -> None:
    check(play(from_seed(seed)))


@pytest.mark.exhaustive
@pytest.mark.parametrize("first", range(QUICK_SEEDS, SEEDS, AT_ONCE))
def test_further_seeds_keep_all_invariants(first: int) -> None:
    for seed in range(first, first + AT_ONCE):
        check(play(from_seed(seed)))


def test_the_quick_seeds_have_every_fault_with_a_listener_and_with_a_bucket() -> None:
    scenarios = [from_seed(seed) for seed in range(QUICK_SEEDS)]
    drawn = {(f.kind, each.listener is None) for each in scenarios for f in each.faults}
    kinds = set(FaultKind.__args__) - {"lost folder", "departure", "partition", "split"}
    every = {(kind, is_bucket) for kind in kinds for is_bucket in (False, True)}
    assert every - drawn == {("lost listener", True)}


@pytest.mark.exhaustive
def test_a_seed_gives_the_same_run_to_the_last_bit() -> None:
    scenario = next(each for each in map(from_seed, range(99)) if len(each.faults) == 3)
    first, second = play(scenario), play(scenario)
    assert first.struck
    assert first.timeline.lines == second.timeline.lines
    assert [m.link.sent for m in first.machines] == [m.link.sent for m in second.machines]
    assert first.decided == second.decided


def test_a_failure_prints_its_seed_and_its_timeline() -> None:
    cluster = play(replace(from_seed(7), faults=()))
    cluster.machines[1].scripts[-1].saved["trained"][0, 0] += 1
    with pytest.raises(Violation) as failure:
        check(cluster)
    text = str(failure.value)
    assert text.startswith("seed 7:\n  - machine 1 has saved another model than the run's\n")
    assert "store      round 0: machines [0, 1" in text
