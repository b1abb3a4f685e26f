"""A run with local steps that is slower than one machine drops machines, and tries them again."""

import re
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace

import pytest

from tests.integration.simulator import script
from tests.integration.simulator.cluster import Cluster, play
from tests.integration.simulator.invariants import check
from tests.integration.simulator.scenario import Fault, Hardware, Scenario
from tests.integration.simulator.test_split_windows import assert_each_sample_is_taken_once, said
from thinwire.cli.join.model_request import request_own_models
from thinwire.cli.join.registry import Registry
from thinwire.coordination.plans import slowdown
from thinwire.coordination.plans.plan import FEWER
from thinwire.local_steps.join_protocol.rounds.environment import Environment

pytestmark = pytest.mark.slow
SLOW_CODING = Hardware(200, 1.0, coding_seconds=7.0)
"""Eight halves of a step and a round take 11 s, and eight whole steps 8 s."""
SLOW_LINK = replace(SLOW_CODING, mbit=1.5)
"""The model takes more than 40 s."""
LIMIT = 5000


def run_of(*machines: Hardware, steps: int, may_drop: bool = True, **more) -> Cluster:
    scenario = Scenario(2e6, machines, steps, window=6, H=8, is_elastic=True, may_drop=may_drop)
    check(cluster := play(replace(scenario, **more)))
    return cluster


def seconds_of(cluster: Cluster, machine: int = 0) -> float:
    script = cluster.machines[machine].scripts[-1]
    return script.exited_at - script.first_step_at


def assert_one_model(cluster: Cluster) -> None:
    saved = [machine.scripts[-1].saved["trained"] for machine in cluster.machines]
    assert all(each.equal(cluster.export()["trained"]) for each in saved)


@contextmanager
def run_until_unpublished(hardware: Hardware, steps: int = 400, **more) -> Iterator[Cluster]:
    """Yields a run in which machine 0 has taken 40 steps since the other machine was dropped."""
    scenario = Scenario(2e6, (hardware, hardware), steps, window=6, H=8, may_drop=True, **more)
    with closing(Cluster(scenario)) as cluster:
        run_until(cluster, lambda: said(cluster, "stands by while machine 0 trains"))
        cluster.run(cluster.scheduler.now + 40)
        assert trainer_of(cluster).protocol.state.unpublished_step > stored_step(cluster) + 24
        yield cluster


def run_until(cluster: Cluster, is_reached) -> None:
    for second in range(int(cluster.scheduler.now) + 1, LIMIT):
        cluster.run(second)
        if is_reached():
            return
    raise AssertionError(str(cluster.timeline))


def trainer_of(cluster: Cluster) -> script.Script:
    return cluster.machines[0].scripts[-1]


def stored_step(cluster: Cluster) -> int:
    """Returns the steps in the run's last manifest."""
    return cluster.decided[max(cluster.decided)][-1].manifest.front[1]


def has_stored_model(cluster: Cluster) -> bool:
    """Returns whether the store has a checkpoint of the model that was published last."""
    base = cluster.decided[max(cluster.decided)][-1].manifest.base
    return bool(base) and any(int(name) >= base for name in cluster.store.names("state"))


def registry_of(cluster: Cluster, process=None) -> Registry:
    store = cluster.store
    registry = Registry(store) if process is None else Registry(store, None, process)
    registry.seed = registry.find()
    return registry


def test_one_machine_trains_on_at_its_own_speed_and_the_other_is_tried_again() -> None:
    cluster = run_of(SLOW_CODING, SLOW_CODING, steps=2003)
    drops = [line.time for line in cluster.timeline.lines if "trains on alone" in line.text]
    assert len(drops) == 4  # Both machines log both trials.
    assert drops[0] - cluster.machines[0].scripts[-1].first_step_at < 70
    assert seconds_of(cluster) < 1.05 * 2003
    assert_each_sample_is_taken_once(cluster)
    assert_one_model(cluster)


@pytest.mark.parametrize(
    ("listener", "H", "steps"), [(0, "auto", 203), (1, 8, 120), (None, 8, 123)]
)
def test_a_machine_that_stands_by_at_the_end_gets_the_model(listener, H, steps) -> None:
    slow = replace(SLOW_CODING, coding_seconds=12.0)
    cluster = run_of(slow, slow, steps=steps, listener=listener, H=H, is_elastic=False)
    assert said(cluster, "stands by while machine 0 trains") == 1
    assert_each_sample_is_taken_once(cluster)
    assert_one_model(cluster)


def test_a_run_with_sync_updates_only_warns() -> None:
    cluster = run_of(SLOW_CODING, SLOW_CODING, steps=120, may_drop=False)
    assert said(cluster, "All machines train on") == 2
    assert len(cluster.machines[0].scripts[-1].windows.plans) == 1 + cluster.scenario.is_elastic


def test_a_run_without_heartbeats_only_warns(monkeypatch) -> None:
    monkeypatch.setattr(script, "Environment", lambda **k: Environment(**k | {"channel": None}))
    cluster = run_of(SLOW_CODING, SLOW_CODING, steps=120, is_elastic=False)
    assert said(cluster, "All machines train on") == 2
    assert_each_sample_is_taken_once(cluster)


@pytest.mark.parametrize(("hardware", "listener"), [(SLOW_CODING, 0), (SLOW_LINK, None)])
def test_an_export_gets_the_model_of_the_machine_that_trains(hardware, listener) -> None:
    with run_until_unpublished(hardware, listener=listener) as cluster:
        step = trainer_of(cluster).step
        process = cluster.machines[1].new_process("export")

        def export() -> None:
            request_own_models(registry_of(cluster, process))
            process.kill()

        process.start_thread(export, "main")
        run_until(cluster, lambda: not process.is_alive)
        assert stored_step(cluster) >= step
        assert has_stored_model(cluster), str(cluster.timeline)


@pytest.mark.parametrize("listener", [1, None])
def test_the_trained_model_crosses_a_slow_link_at_the_end(listener) -> None:
    cluster = run_of(SLOW_LINK, SLOW_LINK, steps=160, listener=listener, is_elastic=False)
    assert said(cluster, "stands by while machine 0 trains") == 1
    assert has_stored_model(cluster), str(cluster.timeline)
    assert_each_sample_is_taken_once(cluster)
    assert_one_model(cluster)


@pytest.mark.parametrize(("hardware", "listener"), [(SLOW_CODING, 0), (SLOW_LINK, 1)])
def test_a_stop_during_an_evaluation_keeps_the_steps_since_the_drop(hardware, listener) -> None:
    with run_until_unpublished(hardware, listener=listener, handles_sigterm=False) as cluster:
        cluster.machines[0]._strike(Fault("hang", 0, step=0, seconds=120))
        cluster.run(cluster.scheduler.now + 60)
        step = trainer_of(cluster).step
        registry_of(cluster).ask_to_stop()
        cluster.run(LIMIT)
        assert cluster.is_done
        assert stored_step(cluster) >= step, str(cluster.timeline)
        assert has_stored_model(cluster), str(cluster.timeline)


@pytest.mark.parametrize(
    ("hardware", "listener"), [(SLOW_CODING, 0), (SLOW_LINK, 1), (SLOW_LINK, None)]
)
def test_a_script_that_exits_after_a_signal_publishes_its_model(hardware, listener) -> None:
    with run_until_unpublished(hardware, steps=200, listener=listener) as cluster:
        trainer = trainer_of(cluster)
        cluster.machines[0]._strike(Fault("SIGTERM", 0, step=0, seconds=30))
        run_until(cluster, lambda: trainer.exited_at)
        assert stored_step(cluster) == trainer.step, str(cluster.timeline)
        assert has_stored_model(cluster), str(cluster.timeline)
        cluster.run(LIMIT)
    check(cluster)
    assert "missing-checkpoint" not in cluster.timeline.warnings(), str(cluster.timeline)
    assert_one_model(cluster)


@pytest.mark.parametrize("listener", [0, 1])
def test_a_takeover_names_the_steps_that_are_lost(listener) -> None:
    with run_until_unpublished(SLOW_CODING, steps=160, listener=listener) as cluster:
        lost = trainer_of(cluster).step - stored_step(cluster)
        cluster.machines[0]._strike(Fault("departure", 0, step=0))
        cluster.run(LIMIT)
    (repeated,) = re.findall(r"repeats (\d+) steps", str(cluster.timeline))
    assert lost - 16 <= int(repeated) <= lost  # A heartbeat names the last round's step.
    assert cluster.machines[1].scripts[-1].saved


def test_a_machine_whose_model_is_not_kept_at_its_end_warns() -> None:
    with run_until_unpublished(SLOW_CODING, steps=160, listener=None) as cluster:
        cluster.machines[0].arm(Fault("pause", 0, step=154, seconds=600))
        cluster.run(LIMIT)
    assert "different-weights" in cluster.timeline.warnings("machine 0"), str(cluster.timeline)


def test_a_drop_that_gains_nothing_is_undone_at_once(monkeypatch) -> None:
    """The machines believe that a whole step takes half of its true time."""
    after = slowdown.Slowdown.after

    def misled(self, steps, period, alone):
        return after(self, steps, period, alone / 2)

    monkeypatch.setattr(slowdown.Slowdown, "after", misled)
    cluster = run_of(*[replace(SLOW_CODING, coding_seconds=1.0)] * 2, steps=600)
    assert said(cluster, "which is no faster, so all train again")
    assert seconds_of(cluster) < 0.72 * 600  # Without any drop, it is 0.63.
    assert_each_sample_is_taken_once(cluster)
    assert_one_model(cluster)


def test_a_run_that_gains_keeps_its_machines() -> None:
    cluster = run_of(*[replace(SLOW_CODING, coding_seconds=3.0)] * 2, steps=160)
    assert not said(cluster, "2 machines are slower than one")


@pytest.mark.exhaustive
def test_two_of_five_machines_train_on_and_the_others_are_tried_again(monkeypatch) -> None:
    monkeypatch.setattr(slowdown, "RETRY_SHARE", 2.0)
    cluster = run_of(*[Hardware(200, 1.0)] * 4, Hardware(1.4, 1.0), steps=240, window=10)
    plans = cluster.machines[0].scripts[-1].windows.plans
    first_drop = next(plan for plan in plans if plan.how == FEWER)
    assert first_drop.active_machines == [0, 1]
    assert any(len(plan.active_machines) > 2 for plan in plans if plan.number > first_drop.number)
    assert_each_sample_is_taken_once(cluster)
    assert_one_model(cluster)


def test_a_machine_that_stands_by_finishes_if_the_other_is_gone() -> None:
    gone = Fault("departure", 0, step=120)
    cluster = run_of(
        SLOW_CODING, SLOW_CODING, steps=200, listener=1, faults=(gone,), is_elastic=False
    )
    assert said(cluster, "stands by while machine 0 trains")
    assert cluster.machines[1].scripts[-1].saved


@pytest.mark.exhaustive
def test_a_machine_that_stands_by_finishes_alone_if_the_listener_ends_while_cut_off() -> None:
    # A machine that trains alone next calls the store at its end, so the fault strikes only then.
    fault = Fault("partition", 0, step=72, seconds=150)
    cluster = run_of(SLOW_CODING, SLOW_CODING, steps=300, faults=(fault,))
    assert "so it takes over from step 56, and repeats 232 steps" in str(cluster.timeline)
    assert not said(cluster, "seems to hang")
    assert all(machine.scripts[-1].saved for machine in cluster.machines)


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", ["kill", "partition", "hang"])
@pytest.mark.parametrize("machine", [0, 1])
def test_a_fault_while_one_machine_trains_ends_in_one_model(kind, machine) -> None:
    outlasts_listener = (kind, machine) == ("partition", 0)  # At 150 s; see the test above.
    fault = Fault(kind, machine, step=72, seconds=40 if outlasts_listener else 150)
    cluster = run_of(SLOW_CODING, SLOW_CODING, steps=300, faults=(fault,))
    assert cluster.struck
    assert_one_model(cluster)
