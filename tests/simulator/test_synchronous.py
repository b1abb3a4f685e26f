"""Synchronous steps: all members hold one model, with each sample once, whatever happens."""

from collections import Counter
from itertools import groupby, product

import pytest

from tests.simulator.cluster import Cluster, play
from tests.simulator.invariants import check
from tests.simulator.scenario import Fault, Hardware, Scenario, synchronous_from_seed

QUICK_SEEDS = 24
SEEDS = 2000
FOUND_A_FAULT = (33, 37, 43, 134, 147, 154, 244, 272)


def run_of(*machines: Hardware, steps: int = 100, sync: str = "auto", **more) -> Cluster:
    return play(Scenario(14e6, machines, steps, window=8, is_elastic=True, sync=sync, **more))


def seconds_of(cluster: Cluster) -> float:
    script = cluster.machines[0].scripts[-1]
    return script.exited_at - script.first_step_at


@pytest.mark.parametrize("seed", [*range(QUICK_SEEDS), *FOUND_A_FAULT])
def test_a_seed_keeps_all_invariants(seed: int) -> None:
    check(play(synchronous_from_seed(seed)))


@pytest.mark.exhaustive
@pytest.mark.parametrize("first", range(QUICK_SEEDS, SEEDS, 40))
def test_further_seeds_keep_all_invariants(first: int) -> None:
    for seed in range(first, first + 40):
        check(play(synchronous_from_seed(seed)))


@pytest.mark.parametrize(("seconds", "least"), [((4, 4), 1.85), ((4, 12), 1.2), ((4, 4, 4), 2.4)])
def test_machines_take_each_sample_once_and_gain_by_their_speeds(seconds, least) -> None:
    cluster = run_of(*(Hardware(1000, each) for each in seconds))
    check(cluster)
    every = Counter(product(range(100), range(8)))
    assert all(machine.scripts[-1].windows.in_model == every for machine in cluster.machines)
    assert 100 * 4 / seconds_of(cluster) > least


@pytest.mark.parametrize(("mbit", "bits"), [(20_000, 16), (500, 4), (130, 2)])
def test_the_link_decides_the_bits(mbit, bits) -> None:
    cluster = run_of(Hardware(mbit, 4), Hardware(mbit, 4), steps=30)
    assert [machine.scripts[-1].bits[-1] for machine in cluster.machines] == [bits, bits]


def test_scripts_that_differ_in_their_notes_do_not_wait_for_each_other() -> None:
    cluster = run_of(*[Hardware(1000, 4)] * 3, steps=40, swaps_notes=True)
    check(cluster)
    assert all(machine.scripts[-1].notes >= 9 for machine in cluster.machines)
    assert 40 * 4 / seconds_of(cluster) > 2


def test_a_slow_link_gets_local_steps_at_once() -> None:
    cluster = run_of(Hardware(10, 4), Hardware(10, 4))
    for machine in cluster.machines:
        assert machine.scripts[-1].sync.why_local.startswith("even gradients of 2 bits would add")
        assert machine.scripts[-1].step == 0


def test_a_link_that_slows_down_costs_bits_and_then_leads_to_local_steps() -> None:
    slow = Fault("slow link", 1, step=20, seconds=3600)
    cluster = run_of(Hardware(250, 4), Hardware(250, 4), faults=(slow,))
    first, second = (machine.scripts[-1] for machine in cluster.machines)
    assert [bits for bits, _ in groupby(first.bits)] == [4, 2]
    assert first.sync.why_local == second.sync.why_local != ""
    assert first.step == second.step
    assert first.digest() == second.digest()


def test_a_dead_machine_holds_up_the_others_for_seconds() -> None:
    machines = [Hardware(1000, 4)] * 3
    cluster = run_of(*machines, steps=40, faults=(Fault("departure", 2, step=20, counts="all"),))
    check(cluster)
    assert seconds_of(cluster) < seconds_of(run_of(*machines[:2], steps=40)) + 10
