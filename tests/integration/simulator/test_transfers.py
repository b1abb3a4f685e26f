"""How the model gets to a machine that lacks it: the bytes, the waits, and the log."""

from dataclasses import replace
from itertools import chain, pairwise, repeat
from unittest.mock import DEFAULT, Mock

import pytest

from tests.integration.simulator.cluster import Cluster, play
from tests.integration.simulator.invariants import History, check
from tests.integration.simulator.scenario import Fault, Hardware, Scenario
from thinwire.coordination.store.driver import Driver
from thinwire.local_steps.join_protocol.model import requests, upload

PARAMETERS = 1e9
MODEL = 4 * PARAMETERS
stores = pytest.mark.parametrize("listener", [0, None], ids=["listener", "bucket"])


def two(mbit: float, steps: int, **more) -> Scenario:
    return Scenario(PARAMETERS, (Hardware(mbit, step_seconds=1),) * 2, steps, **more)


def lines(cluster: Cluster, machine: int, text: str) -> list[str]:
    own = (line for line in cluster.timeline.lines if line.who == f"machine {machine}")
    return [line.text for line in own if text in line.text]


def received_to_return(cluster: Cluster) -> float:
    machine = cluster.machines[1]
    return machine.scripts[-1].link_at_first_step.received - machine.received_before_fault


@stores
def test_equal_weights_do_not_travel_and_nobody_waits_for_an_upload(listener) -> None:
    cluster = play(two(100, steps=16, listener=listener, frozen=1))
    check(cluster)
    last_round = max(each.time for each in History(cluster).rounds.values())
    for machine in cluster.machines:
        (script,) = machine.scripts
        assert script.link_at_first_step.sent + script.link_at_first_step.received < MODEL / 100
        assert script.first_step_at - script.ready_at < 10
        assert script.exited_at - last_round < 5  # The model would take 320 s.


@pytest.mark.in_ci("listener")
@stores
def test_a_new_run_waits_for_a_machine_that_receives_the_model_and_says_so(listener) -> None:
    cluster = play(two(40, steps=16, listener=listener, same_weights=False))
    check(cluster)
    assert History(cluster).share_of_data(cluster) == 1
    assert cluster.machines[1].scripts[0].first_step_at > 800  # Longer than any timeout.
    assert cluster.timeline.warnings() == {"slow-rounds"}  # So few steps do not pay on this link.
    assert "min left" in lines(cluster, 1, "machine 1 receives the run's model: ")[0]
    assert lines(cluster, 0, "waits for machine 1, which receives the run's model: ")


@stores
def test_weights_in_bfloat16_travel_as_two_bytes(listener) -> None:
    cluster = play(two(3000, 16, listener=listener, dtype="bfloat16", same_weights=False))
    assert cluster.machines[1].scripts[0].link_at_first_step.received < 2.15 * PARAMETERS


@stores
def test_only_the_frozen_tensors_travel_if_only_they_differ(listener) -> None:
    cluster = play(two(1000, steps=16, listener=listener, frozen=1, same_frozen=False))
    check(cluster)
    # With the packets' headers, and machine 0's first update.
    assert 1.0 < cluster.machines[1].scripts[0].link_at_first_step.received / MODEL < 1.15


def test_frozen_tensors_that_a_resumed_script_has_changed_are_not_overwritten() -> None:
    crash = Fault("kill", 1, step=20, seconds=20)
    cluster = Cluster(two(3000, 120, H=8, frozen=1, save_every=8, faults=(crash,)))
    while not cluster.struck:
        cluster.run(cluster.scheduler.now + 5)
    cluster.machines[1].disk.checkpoint.weights["frozen"] += 1
    cluster.run(cluster.scheduler.now + 50)
    cluster.close()
    assert "has changed since the run began" in str(cluster.machines[1].errors[0])


def test_a_request_is_served_again_after_its_upload_has_failed(monkeypatch) -> None:
    cluster = Cluster(two(300, steps=16, listener=None, same_weights=False))
    cluster.run(40)
    fails_once = chain([MemoryError("no room")], repeat(DEFAULT))
    monkeypatch.setattr(upload, "Create", Mock(wraps=upload.Create, side_effect=fails_once))
    cluster.run(3000)
    cluster.close()
    check(cluster)
    assert cluster.timeline.warnings() == {"cannot-write"}


@pytest.mark.in_ci("kill-listener")
@stores
@pytest.mark.parametrize("kind", ["kill", "outage"])
def test_a_broken_transfer_resumes_where_it_stopped(listener, kind) -> None:
    scenario = two(100, steps=16, listener=listener, same_weights=False)
    cluster = Cluster(scenario)
    machine = cluster.machines[1]
    while machine.link.received < MODEL / 2:
        cluster.run(cluster.scheduler.now + 10)
    machine.arm(Fault(kind, 1, step=0, seconds=20))
    cluster.run(3000)
    cluster.close()
    check(cluster)
    assert cluster.struck
    assert machine.scripts[-1].link_at_first_step.received < 1.2 * MODEL


@pytest.mark.exhaustive
@stores
def test_a_machine_with_its_disk_needs_only_the_updates_that_it_has_missed(listener) -> None:
    crash = Fault("kill", 1, step=34, seconds=60)
    cluster = play(two(1000, 160, listener=listener, H=8, save_every=8, faults=(crash,)))
    check(cluster)
    back = cluster.machines[1].scripts[-1].first_step_at
    rounds = History(cluster).rounds
    alone = [n for n, each in rounds.items() if each.manifest.ranks == [0] and each.time < back]
    missed = rounds[max(alone)].manifest.total - rounds[min(alone) - 1].manifest.total
    assert len(alone) > 1
    assert received_to_return(cluster) < 1.1 * missed * cluster.weights.scale


@pytest.mark.exhaustive
@stores
def test_a_machine_with_an_empty_disk_needs_little_more_than_one_model(listener) -> None:
    replaced = Fault("empty disk", 1, step=90)
    cluster = play(two(1000, 200, listener=listener, faults=(replaced,)))
    check(cluster)
    assert 1.0 < received_to_return(cluster) / MODEL < 1.3


@pytest.mark.in_ci("pieces/")
@pytest.mark.parametrize("folder", ["pieces/", "rounds/", "state/"])
def test_a_damaged_file_on_a_machines_disk_is_replaced(folder) -> None:
    crash = Fault("kill", 1, step=34, seconds=20)
    cluster = Cluster(two(3000, 120, H=8, faults=(crash,)))
    while not cluster.struck:
        cluster.run(cluster.scheduler.now + 5)
    (cache,) = cluster.machines[1].disk.caches.values()
    name = max(name for name in cache.data if name.startswith(folder))
    cache.data[name] = cache.data[name][:-9] + bytes(9)
    cluster.run(3000)
    cluster.close()
    check(cluster)
    assert 1 in History(cluster).rounds[max(History(cluster).rounds)].manifest.ranks


def test_a_finished_run_leaves_no_cache() -> None:
    cluster = play(two(3000, steps=24))
    assert [cache.data for cache in cluster.machines[1].disk.caches.values()] == [{}]


@pytest.mark.slow
def test_a_bucket_gets_the_model_beside_the_rounds_if_that_is_quick() -> None:
    scenario = two(3000, steps=48, listener=None, H=8)
    cluster, without = play(scenario), play(replace(scenario, listener=0))
    assert cluster.store.names("state") == ["0"]
    assert cluster.machines[0].scripts[0].exited_at < without.machines[0].scripts[0].exited_at + 10


@pytest.mark.slow
def test_a_slow_bucket_gets_the_model_when_an_export_asks_for_it() -> None:
    cluster = Cluster(two(1000, steps=160, listener=None, H=8))
    cluster.run(60)
    assert not cluster.store.names("state")
    Driver(cluster.store, 0.0).drive(requests.ask(2, 0, [], "00"))
    while not cluster.store.names("state") and not cluster.is_done:
        cluster.run(cluster.scheduler.now + 2)
    Driver(cluster.store, 0.0).drive(requests.withdraw(2))
    cluster.run(3000)
    cluster.close()
    check(cluster)
    assert len(cluster.store.names("state")) == 1


@pytest.mark.exhaustive
def test_storing_the_model_in_a_slow_bucket_holds_no_round_up() -> None:
    cluster = play(two(400, steps=1040, listener=None, H=8))
    check(cluster)
    assert cluster.store.names("state") == ["100"]
    times = [each.time for _, each in sorted(History(cluster).rounds.items())]
    # The model takes 80 s.
    assert max(later - earlier for earlier, later in pairwise(times[90:])) < 15


@pytest.mark.parametrize(("save_every", "stored"), [(0, "2"), (12, "1")])
def test_a_listener_stores_no_model_at_the_start_that_all_machines_have(save_every, stored) -> None:
    scenario = Scenario(1e6, (Hardware(3000, 0.1),) * 2, 16, listener=0, save_every=save_every)
    assert play(scenario).store.names("state") == [stored]
