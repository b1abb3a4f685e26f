"""What only a long run shows: hangs, the bill of an idle machine, and anything that grows."""

from collections import Counter
from contextlib import closing
from dataclasses import replace

import pytest

from tests.integration.simulator.cluster import Cluster
from tests.integration.simulator.invariants import History
from tests.integration.simulator.scenario import Fault, Hardware, Scenario
from tests.integration.simulator.test_faults import RUN, checked, log_of
from thinwire.base.schedules import Stage
from thinwire.local_steps.join_protocol.state.run_state import STAGES_IN_MANIFEST
from thinwire.local_steps.runtime.pacer import Pacer

SLOW = Hardware(mbit=1000, step_seconds=4.0)
LONG = {"machines": (SLOW, SLOW), "steps": 240, "status_interval": 2.0}


@pytest.mark.exhaustive
@pytest.mark.parametrize("listener", [1, None])
def test_a_script_that_hangs_is_named_killed_and_takes_part_again(listener) -> None:
    cluster = checked(Fault("deadlock", 1, step=30), listener=listener, restarts=True, **LONG)
    assert "machine 1 seems to hang" in log_of(cluster, 0)
    assert "and was killed" in log_of(cluster, 0)
    rounds = History(cluster).rounds
    assert rounds[max(rounds)].manifest.ranks == [0, 1]
    assert len(cluster.machines[1].scripts) == 2


@pytest.mark.exhaustive
def test_without_restart_a_long_pause_is_only_named() -> None:
    cluster = checked(Fault("hang", 1, step=30, seconds=700), **LONG)
    assert "With --restart" in log_of(cluster, 1)
    assert len(cluster.machines[1].scripts) == 1


@pytest.mark.exhaustive
def test_a_machine_that_loads_a_checkpoint_gets_the_whole_schedule(monkeypatch) -> None:
    monkeypatch.setattr(Pacer, "proposal", lambda *given: Stage(0, 4 + given[-1] % 2, 0))
    cluster = checked(Fault("empty disk", 1, step=500), H="auto", steps=600)
    manifests = [each.manifest for each in History(cluster).rounds.values()]
    assert max(len(each.stages) for each in manifests) == STAGES_IN_MANIFEST
    stayed, returned = (each.scripts[-1].protocol.state.stages for each in cluster.machines)
    assert returned == stayed
    assert len(stayed) > 100


@pytest.mark.slow
@pytest.mark.in_ci("1")
@pytest.mark.parametrize("hours", [1, 7 * 24])
def test_an_idle_machine_makes_at_most_30_billed_requests_a_minute(hours) -> None:
    hangs = tuple(Fault("hang", machine, step=27, seconds=1e9) for machine in (0, 1))
    by_period = Counter()
    with closing(
        Cluster(replace(RUN, listener=None, faults=hangs, status_interval=1.0))
    ) as cluster:

        def count(process, kind, name) -> None:
            by_period[cluster.scheduler.now // 600] += kind != "remove"

        cluster.machines[0].on_call = count
        cluster.run(3600 * hours)
    assert all(0 < by_period[period] <= 300 for period in range(1, 6 * hours))


@pytest.mark.exhaustive
@pytest.mark.parametrize("hours", [3, 7 * 24])
def test_nothing_that_a_machine_lists_or_writes_grows_with_the_runs_age(hours) -> None:
    hardware = Hardware(mbit=1000, step_seconds=hours)
    scenario = Scenario(14e6, (hardware,) * 2, 3600, listener=None, H=8, status_interval=4.0)
    largest = [Counter(), Counter(), Counter()]
    with closing(Cluster(scenario)) as cluster:

        def measure(process, kind, name) -> None:
            third = largest[min(2, int(cluster.scheduler.now // (1200 * hours)))]
            what = kind, "".join(c for c in name if c.isalpha() or c == "/").partition("//")[0]
            held = cluster.bucket.names(name) if kind == "names" else cluster.bucket.get(name)
            third[what] = max(third[what], len(held or ()))

        cluster.machines[0].on_call = measure
        cluster.run(4000 * hours)
        assert cluster.is_done
    early = largest[0] | largest[1]
    grown = {
        what: (size, largest[2][what])
        for what, size in early.items()
        if largest[2][what] > 1.2 * size + 2
    }
    assert ("create", "lists/") in early
    assert not grown
