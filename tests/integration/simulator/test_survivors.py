"""Synchronous steps go on in one group, whichever machine fails."""

import re
from collections import Counter
from itertools import pairwise, product

import pytest

from tests.integration.simulator.cluster import Cluster, play
from tests.integration.simulator.invariants import check
from tests.integration.simulator.scenario import Fault, Hardware, Scenario, survivors_from_seed
from tests.integration.simulator.synchronous import SynchronousScript
from thinwire.cli.join.hangs import HANG_TIMEOUT
from thinwire.cli.join.registry import Registry
from thinwire.sync.state.states import position_of

MAX_PAUSE = 20.0
FOUND_A_FAULT = (600, 90311, 200090, 200961, 301087, 401184, 800874)


def scenario_of(*faults: Fault, machines=3, steps=24, **more) -> Scenario:
    """A step of all machines takes two seconds."""
    if isinstance(machines, int):
        machines = (Hardware(1000, 2 * machines),) * machines
    return Scenario(
        14e6, machines, steps, faults=faults, window=12, is_elastic=True, sync="gradients",
        status_interval=0.5, **more,
    )  # fmt: skip


def checked(*faults: Fault, **more) -> Cluster:
    check(cluster := play(scenario_of(*faults, **more)))
    assert len(cluster.struck) == len(faults)
    return cluster


def last_scripts(cluster: Cluster, *machines: int) -> list[SynchronousScript]:
    return [cluster.machines[number].scripts[-1] for number in machines]


def longest_pause(script: SynchronousScript) -> float:
    return max(b.time - a.time for a, b in pairwise(script.taken.values()))


def has_trained_every_step(script: SynchronousScript) -> bool:
    """Returns whether a script has never jumped to another machine's state after its first step."""
    return len(script.taken) == script.step - min(script.taken)


def assert_end_together(scripts: list[SynchronousScript]) -> None:
    first, *others = scripts
    assert all(each.last_exchange == first.last_exchange is not None for each in others)
    assert all(each.saved["trained"].equal(first.saved["trained"]) for each in others)


@pytest.mark.quick("1")
@pytest.mark.parametrize("seed", [*range(1, 200), *FOUND_A_FAULT])
@pytest.mark.in_ci(*map(str, range(1, 9)))
def test_a_seed_whose_listener_fails_keeps_all_invariants(seed: int) -> None:
    check(play(survivors_from_seed(seed)))


@pytest.mark.slow
@pytest.mark.parametrize("is_silent", [False, True], ids=["reset", "silent"])
@pytest.mark.parametrize("message", range(12))
@pytest.mark.in_ci("3-reset", "0-silent", "5-silent")
def test_the_survivors_of_the_listener_pause_briefly_and_need_no_state(is_silent, message) -> None:
    cluster = checked(Fault("departure", 0, 5, message, "writes", is_silent=is_silent), steps=10)
    survivors = last_scripts(cluster, 1, 2)
    assert_end_together(survivors)
    assert all(longest_pause(each) < MAX_PAUSE for each in survivors)
    assert all(map(has_trained_every_step, survivors))


@pytest.mark.slow
@pytest.mark.parametrize("order", [(0, 1, 2), (0, 3, 1), (2, 0, 1)], ids=str)
@pytest.mark.in_ci("(0, 1, 2)")
def test_one_machine_after_another_is_switched_off(order) -> None:
    faults = (Fault("departure", m, 4 + 5 * n, is_silent=True) for n, m in enumerate(order))
    cluster = checked(*faults, machines=5, steps=20)
    survivors = last_scripts(cluster, *{*range(5)} - {*order})
    assert_end_together(survivors)
    assert all(longest_pause(each) < MAX_PAUSE for each in survivors)


@pytest.mark.slow
def test_a_survivor_that_is_still_computing_when_the_store_moves_stays_a_member() -> None:
    # Machines 1 and 2 were connected through the listener, and 2 is in a step of 30 seconds.
    machines = tuple(Hardware(1000, 24, is_reachable=n in (0, 3)) for n in range(4))
    slowed = Fault("slow steps", 2, 4, counts="all", seconds=40)
    cluster = checked(slowed, Fault("departure", 0, 5), machines=machines, steps=12)
    survivors = last_scripts(cluster, 1, 2, 3)
    assert_end_together(survivors)
    assert "lost the other machines" not in str(cluster.timeline)


def test_a_member_that_has_moved_on_before_the_store_moves_is_not_awaited() -> None:
    cluster = play(survivors_from_seed(200021))
    check(cluster)
    assert "waiting for machine 2 to agree" not in str(cluster.timeline)


def test_a_single_survivor_pauses_briefly() -> None:
    cluster = checked(Fault("departure", 0, 4, is_silent=True), machines=2, steps=8)
    (survivor,) = last_scripts(cluster, 1)
    assert survivor.saved
    assert longest_pause(survivor) < MAX_PAUSE


@pytest.mark.slow
def test_a_machine_behind_nat_joins_a_deputy_with_a_higher_number() -> None:
    machines = tuple(Hardware(1000, 6, starts_at=n, is_reachable=n != 1) for n in range(3))
    cluster = checked(Fault("departure", 0, 5, is_silent=True), machines=machines, steps=12)
    survivors = last_scripts(cluster, 1, 2)
    assert_end_together(survivors)
    assert all(longest_pause(each) < MAX_PAUSE for each in survivors)


@pytest.mark.slow
def test_the_listener_returns_as_a_newcomer() -> None:
    cluster = checked(Fault("kill", 0, 5, seconds=30, is_silent=True), steps=32)
    scripts = last_scripts(cluster, 0, 1, 2)
    assert_end_together(scripts)
    assert all(map(has_trained_every_step, scripts[1:]))
    assert "discards" not in str(cluster.timeline)


@pytest.mark.parametrize("kind", ["crash", "SIGTERM"])
@pytest.mark.slow
def test_a_successor_of_the_listeners_launcher_does_not_disturb_the_group(kind) -> None:
    cluster = checked(Fault(kind, 0, 5, seconds=10), steps=16)
    assert "a successor keeps the port open" in str(cluster.timeline)
    for script in last_scripts(cluster, 1, 2):
        assert len({step.exchange[0] for step in script.taken.values()}) == 1
        assert has_trained_every_step(script)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fast", "others"), [({2}, ()), ({0}, ()), ({2, 3}, (3,)), ({0, 1}, (3,))], ids=str
)
@pytest.mark.in_ci("{2}-()", "{2, 3}-(3,)")
def test_the_more_advanced_side_of_a_split_keeps_all_its_steps(fast, others) -> None:
    slowed = [Fault("slow steps", m, 4, counts="all", seconds=70) for m in {*range(4)} - fast]
    split = Fault("split", 2 if 2 in fast or others else 0, 4, seconds=70, others=others)
    cluster = checked(split, *slowed, machines=(Hardware(1000, 4),) * 4, steps=60)
    assert_end_together(last_scripts(cluster, *range(4)))
    assert all(map(has_trained_every_step, last_scripts(cluster, *fast)))
    ranks = {script.rank for script in last_scripts(cluster, *{*range(4)} - fast)}
    found = re.findall(r"discards (\d+) steps? that machine (\d)", str(cluster.timeline))
    assert {int(machine) for _, machine in found} == ranks


@pytest.mark.parametrize("step", [0, 5])
def test_a_hung_machine_costs_its_timeout_once(step) -> None:
    scenario = scenario_of(Fault("deadlock", 1, step, 30 * (not step), "all"), machines=2, steps=10)
    cluster = play(scenario, until=3 * HANG_TIMEOUT)
    (first,) = last_scripts(cluster, 0)
    assert cluster.machines[0].is_done
    assert HANG_TIMEOUT < first.exited_at < HANG_TIMEOUT + 80
    assert "waiting for machine 1 to send" in str(cluster.timeline)


@pytest.mark.slow
def test_a_run_that_is_stopped_at_a_deputy_continues_from_the_deputys_state() -> None:
    stopped = Cluster(scenario_of(Fault("departure", 0, 4), steps=30))
    stopped.run(60)
    (folder,) = (port.objects for port in stopped.peer_ports.values() if port.sessions)
    registry = Registry(folder)
    registry.seed = registry.find()
    registry.ask_to_stop()
    stopped.run(600)
    assert stopped.is_done
    stopped.close()
    stored = max(map(position_of, folder.names("states")))

    cluster = Cluster(scenario_of(steps=30))
    cluster.take_disks_of(stopped)
    cluster.models |= stopped.models
    for machine in cluster.machines:
        machine.disk.checkpoint = None
    cluster.run(600)
    cluster.close()
    scripts = last_scripts(cluster, 0, 1, 2)
    assert_end_together(scripts)
    assert min(step for script in scripts for step in script.taken) == stored > 10
    later = Counter(product(range(8, 30), range(12)))
    assert len(later - scripts[0].windows.in_model) <= 12
