"""Seeds whose faults meet a straggler, or a run that continues with another number of machines."""

from contextlib import closing
from dataclasses import replace

import pytest

from tests.integration.simulator.cluster import Cluster, play
from tests.integration.simulator.invariants import History, check
from tests.integration.simulator.scenario import Fault, Hardware, from_seed
from thinwire.cli.join.registry import Registry

SEEDS = [pytest.param(n, marks=[pytest.mark.exhaustive] if n >= 6 else []) for n in range(60)]
LIMIT = 3 * 3600
"""Virtual seconds by which a run is long overdue."""


@pytest.mark.in_ci("1")
@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_a_straggler_is_not_waited_for_until_it_is_quick_again(seed: int) -> None:
    drawn = from_seed(seed)
    N = len(drawn.machines)
    straggler = seed % N
    # Its own faults strike once the others have stopped waiting.
    faults = [replace(fault, step=48 + fault.step) for fault in drawn.faults]
    faults.append(Fault("slow steps", straggler, step=15, counts="writes", seconds=30.0))
    machines = (Hardware(mbit=drawn.parameters / 1e5, step_seconds=0.025),) * N
    changes = {"machines": machines, "straggler": straggler, "faults": tuple(faults)}
    # Without a loader, since the shares of its shards would replace the straggler's plan.
    cluster = play(replace(drawn, steps=480, H=8, epoch=0, **changes))
    check(cluster)
    if not drawn.faults:
        assert "rounds do not wait for it" in str(cluster.timeline)
        assert f"machine {straggler} is quicker again" in str(cluster.timeline)


@pytest.mark.in_ci("2")
@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_a_stopped_run_continues_with_another_number_of_machines(seed: int) -> None:
    drawn = from_seed(seed)
    after = replace(drawn, steps=drawn.steps + 64, save_every=10)
    shrinks = len(after.machines) == 2 or bool(after.listener) or seed % 2 == 1
    machines = (*after.machines, after.machines[0]) if shrinks else after.machines[:-1]
    with closing(Cluster(replace(after, machines=machines, faults=(), seed=-1 - seed))) as stopped:
        for second in range(LIMIT):
            stopped.run(second)
            if stopped.decided:
                break
        registry = Registry(stopped.store)
        registry.seed = registry.find()
        registry.ask_to_stop()
        stopped.run(LIMIT)
        assert stopped.is_done, str(stopped.timeline)
    last = History(stopped).rounds[max(stopped.decided)].manifest

    with closing(Cluster(after)) as cluster:
        cluster.take_disks_of(stopped)
        cluster.run(LIMIT)
    check(cluster)
    if not any(fault.kind == "lost listener" for fault in cluster.struck):
        rounds = History(cluster).rounds
        assert rounds[min(rounds)].manifest.after == last.digest, str(cluster.timeline)
    assert f"machine {len(after.machines)} " not in str(cluster.timeline)
