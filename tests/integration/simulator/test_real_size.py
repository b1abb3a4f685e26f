"""Large models on slow links."""

from dataclasses import replace

import pytest

from tests.integration.simulator.cluster import Cluster, play
from tests.integration.simulator.invariants import History, check
from tests.integration.simulator.scenario import Fault, Hardware, Scenario


def two(billions: float, mbit: float, step_seconds: float, steps: int, **more) -> Scenario:
    return Scenario(1e9 * billions, (Hardware(mbit, step_seconds),) * 2, steps, **more)


def share_of_data(cluster: Cluster) -> float:
    return History(cluster).share_of_data(cluster)


@pytest.mark.exhaustive
def test_both_machines_train_1_B_parameters_at_100_mbit() -> None:
    cluster = play(two(1, 100, step_seconds=1, steps=300))
    assert any(1 in each.manifest.ranks for each in History(cluster).rounds.values())
    assert share_of_data(cluster) == 1
    check(cluster)


@pytest.mark.slow
def test_7_B_parameters_at_100_mbit_begin_to_train_at_once() -> None:
    cluster = play(two(7, 100, step_seconds=4, steps=48), until=900)
    assert cluster.machines[1].scripts[0].first_step_at is not None


def test_a_frozen_base_is_not_uploaded_before_the_first_step() -> None:
    cluster = play(two(0.125, 100, step_seconds=1, steps=32, frozen=7, listener=1))
    assert cluster.machines[0].scripts[0].link_at_first_step.sent < 0.01 * 4e9


@pytest.mark.exhaustive
def test_a_machine_on_a_slow_link_returns_after_a_pause() -> None:
    # Its link carries an update in three times a round's steps.
    pause = Fault("hang", 1, step=46, seconds=25)
    slow = Fault("slow link", 1, step=1, seconds=1e5)
    scenario = two(0.01, 100, step_seconds=0.15, steps=600, H=2, faults=(slow, pause))
    cluster = play(replace(scenario, status_interval=0.5))
    rounds = History(cluster).rounds
    alone = [round for round, each in rounds.items() if each.manifest.ranks == [0]]
    assert alone
    assert any(1 in each.manifest.ranks for round, each in rounds.items() if round > min(alone))


# Measured with real processes in two network namespaces, on two cores of a 2 GHz Xeon: the bytes of
# machine 0's interface, each script's seconds, and those until machine 1's first step.
MEASURED = {
    "a_fast_link": (
        two(1, 3000, 0.55, 32, same_weights=False),
        {"sent": 44.30e6, "received": 10.18e6, "seconds": (41.2, 40.8), "first_step": 16.2},
    ),
    "a_slow_link": (
        two(1, 300, 1.05, 48, same_weights=False),
        {"sent": 45.72e6, "received": 12.03e6, "seconds": (223.4, 222.2), "first_step": 123.2},
    ),
}
SMALLER = 8 * 1024**2 / 1e9
"""Those programs have a model, and a link, that are smaller by this factor."""


@pytest.mark.in_ci("a_fast_link")
@pytest.mark.parametrize("name", MEASURED)
def test_bytes_and_times_are_within_20_percent_of_a_real_run(name: str) -> None:
    large, real = MEASURED[name]
    hardware = replace(
        large.machines[0],
        mbit=SMALLER * large.machines[0].mbit,
        latency=1e-4,
        coding_seconds=1.0,
        warm_up_seconds=2.5,
    )
    scenario = replace(
        large, parameters=SMALLER * large.parameters, machines=(hardware,) * 2, status_interval=0.1
    )
    cluster = play(scenario)
    scripts = [machine.scripts[0] for machine in cluster.machines]
    simulated = {
        "sent": cluster.machines[0].link.sent,
        "received": cluster.machines[0].link.received,
        "seconds": tuple(script.exited_at - script.ready_at for script in scripts),
        "first_step": scripts[1].first_step_at - scripts[1].ready_at,
    }
    assert simulated == {key: pytest.approx(value, rel=0.2) for key, value in real.items()}


@pytest.mark.exhaustive
def test_a_day_of_7_B_parameters_at_100_mbit_ends_with_one_model() -> None:
    scenario = two(7, 100, step_seconds=4, steps=86_400 // 4, H=128, status_interval=4.0)
    cluster = play(scenario)
    assert cluster.is_done
    assert cluster.scheduler.now > 86_400
    assert len(History(cluster).rounds) > 100
