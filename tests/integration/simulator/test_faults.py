"""What rented machines suffer, as named scenarios; tests/script/test_rented.py has real ones."""

from dataclasses import replace
from itertools import pairwise

import pytest

from tests.integration.simulator.cluster import Cluster, play
from tests.integration.simulator.invariants import check
from tests.integration.simulator.scenario import Fault, Hardware, Scenario

FAST = Hardware(mbit=1000, step_seconds=0.5)
RUN = Scenario(14e6, (FAST, FAST), steps=160, H=8, save_every=10, status_interval=0.5)


def checked(*faults: Fault, **changes) -> Cluster:
    cluster = play(replace(RUN, faults=faults, **changes))
    check(cluster)
    assert sorted(map(str, cluster.struck)) == sorted(str(replace(f, calls=0)) for f in faults)
    return cluster


def log_of(cluster: Cluster, machine: int) -> str:
    return "\n".join(x.text for x in cluster.timeline.lines if x.who == f"machine {machine}")


def longest_gap(cluster: Cluster) -> float:
    """Returns the most seconds between two rounds."""
    times = sorted(each.time for round in cluster.decided.values() for each in round)
    return max(later - earlier for earlier, later in pairwise(times))


def all_have_saved(cluster: Cluster) -> bool:
    return all(machine.scripts[-1].saved for machine in cluster.machines)


def test_a_run_outlives_its_listener() -> None:
    cluster = checked(Fault("lost listener", 0, step=48))
    assert "stores it again" in log_of(cluster, 1)
    assert "continues the run" in log_of(cluster, 0)
    assert all_have_saved(cluster)


@pytest.mark.quick("SIGTERM-0")
@pytest.mark.parametrize("listener", [0, None])
@pytest.mark.parametrize("kind", ["SIGTERM", "crash"])
def test_nobody_waits_for_a_machine_whose_launcher_reports_its_end(kind, listener) -> None:
    cluster = checked(Fault(kind, 1, step=25, seconds=30), listener=listener)
    assert "The same command brings it back" in log_of(cluster, 0)
    assert longest_gap(cluster) < 10
    assert all_have_saved(cluster)


def test_a_signal_is_no_finish_and_a_successor_keeps_the_port() -> None:
    cluster = checked(Fault("SIGTERM", 0, step=25, seconds=30))
    assert "the launcher exits with 143" in log_of(cluster, 0)
    assert "machine 0 was stopped at step" in log_of(cluster, 1)
    assert longest_gap(cluster) < 10


def test_a_silent_machine_is_given_up_after_a_minute() -> None:
    cluster = checked(Fault("kill", 1, step=25, seconds=90))
    assert 55 < longest_gap(cluster) < 70
    assert all_have_saved(cluster)


def test_a_checkpoint_continues_the_run_after_all_have_stopped_and_the_folder_is_lost() -> None:
    cluster = checked(Fault("kill", 1, step=100), Fault("lost listener", 0, step=104, calls=8))
    assert "begins a new run from its checkpoint" in log_of(cluster, 1)
    assert all_have_saved(cluster)


def test_a_machine_that_trains_fills_a_folder_that_was_lost() -> None:
    cluster = checked(Fault("lost folder", 0, step=50), listener=None)
    assert "stores it again" in log_of(cluster, 1)
    assert all_have_saved(cluster)


def test_a_run_that_has_finished_stays_so_when_its_listener_is_lost() -> None:
    behind = [Fault("hang", machine, step=17, seconds=85) for machine in (0, 2)]
    cluster = checked(*behind, Fault("lost listener", 0, step=18), machines=(FAST,) * 3, steps=96)
    assert cluster.machines[1].scripts[-1].saved
    assert len(cluster.machines[1].scripts) == len(cluster.machines[2].scripts) == 1
    assert all(each.manifest.ranks == [1] for each in cluster.decided[max(cluster.decided)])


def test_machines_that_wait_for_each_other_outlive_their_listener() -> None:
    late = replace(FAST, starts_at=30)
    cluster = checked(Fault("lost listener", 0, step=0, calls=40), machines=(FAST, FAST, late))
    assert max(machine.scripts[-1].first_step_at for machine in cluster.machines) < 60
