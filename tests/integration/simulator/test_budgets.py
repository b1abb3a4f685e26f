"""H="auto" on links of several budgets: its time beside one machine's, and its forecast."""

import re
from dataclasses import replace

import pytest

from tests.integration.simulator.cluster import Cluster, play
from tests.integration.simulator.invariants import History, check
from tests.integration.simulator.scenario import Fault, Hardware, Scenario
from thinwire.base.link import Link
from thinwire.base.schedules import Stages
from thinwire.cli.plan.joined import joined_plan
from thinwire.local_steps.join_protocol.rounds import protocol
from thinwire.local_steps.simulate.plan import Job

PARAMETERS, EPOCH, LATENCY = 10**9, 600, 0.005


def epoch(budget: float, N: int = 2, listener: int | None = 0) -> Cluster:
    """Steps take a second."""
    machines = (Hardware(budget * PARAMETERS / 1e6, 1.0, LATENCY),) * N
    cluster = play(Scenario(PARAMETERS, machines, EPOCH // N, listener, status_interval=4.0))
    check(cluster)
    return cluster


def time_beside_one(cluster: Cluster) -> float:
    script = cluster.machines[0].scripts[0]
    return (script.exited_at - script.ready_at) / EPOCH


def forecasts(cluster: Cluster) -> list[float]:
    said = "\n".join(line.text for line in cluster.timeline.lines if line.who == "machine 0")
    return [float(each) for each in re.findall(r"([\d.]+)(?: times as fast|x\)[.,])", said)]


def stages_of(cluster: Cluster) -> Stages:
    rounds = History(cluster).rounds
    return Stages().then(rounds[max(rounds)].manifest.stages)


GOALS = [(0.1, 2, 0, 0.58), (0.02, 2, 0, 0.65), (0.3, 4, 0, 0.35), (0.2, 2, None, 0.58)]


@pytest.mark.exhaustive
@pytest.mark.parametrize(("budget", "N", "listener", "goal"), GOALS)
def test_the_run_and_its_plan_know_what_it_gains(budget, N, listener, goal) -> None:
    cluster = epoch(budget, N, listener)
    time = time_beside_one(cluster)
    assert time < goal
    assert not cluster.timeline.warnings()
    assert 1 / forecasts(cluster)[0] == pytest.approx(time, rel=0.15)
    job = Job(PARAMETERS, 1.0, N, Link(budget * PARAMETERS, LATENCY), steps=EPOCH // N)
    plan, _ = joined_plan(job, "bucket" if listener is None else "listener")
    assert 1 / plan.speedup == pytest.approx(time, rel=0.15)
    link = cluster.machines[0].link
    assert plan.busiest_link == pytest.approx(max(link.sent, link.received), rel=0.2)
    without_probe = play(replace(cluster.scenario, steps=1, H=8))
    probed, unprobed = (c.machines[-1].scripts[0].first_step_at for c in (cluster, without_probe))
    assert plan.first_step_seconds == pytest.approx(probed - unprobed, abs=2.0)


@pytest.mark.exhaustive
def test_a_run_that_will_not_pay_says_so_once_before_its_first_round() -> None:
    cluster = epoch(0.005)
    assert time_beside_one(cluster) > 1.05
    (warning,) = (
        line
        for line in cluster.timeline.lines
        if line.who == "machine 0" and "[slow-rounds]" in line.text
    )
    assert warning.time < 60
    assert all(way in warning.text for way in ("LoRA", "accumulate", "faster link"))


@pytest.mark.exhaustive
def test_on_a_fast_link_a_bucket_gets_longer_rounds_than_a_listener() -> None:
    machines = (Hardware(1e6, 0.5, latency=1e-5),) * 2
    found = [stages_of(play(Scenario(1e8, machines, 96, listener))) for listener in (0, None)]
    assert found[0].chosen == ((0, 8, 0, 0), (8, 4, 0, 0))
    assert {(stage.H, stage.sparsity) for stage in found[1].chosen[:-1]} <= {(8, 0)}
    assert found[1].chosen[-1].H >= 8


@pytest.mark.exhaustive
def test_a_long_round_waits_for_a_machine_that_is_a_little_slower() -> None:
    cluster = play(Scenario(1e9, (Hardware(1e3, 4.0), Hardware(1e3, 4.36)), 384, H=192))
    assert not cluster.timeline.warnings()
    check(cluster)


@pytest.mark.slow
def test_latency_alone_makes_no_update_sparser() -> None:
    cluster = play(Scenario(1e7, (Hardware(1e4, 0.02, latency=0.15),) * 2, 160))
    assert {stage.sparsity for stage in stages_of(cluster).chosen} == {0}
    check(cluster)


@pytest.mark.in_ci("0")
@pytest.mark.parametrize("other", [0, 1])
def test_machines_that_begin_with_different_densities_end_with_one_model(
    other, monkeypatch
) -> None:
    """As when a listener is replaced between two machines' looks at the first stages."""
    agree = protocol.JoinProtocol.agree_on_stages

    def disagrees(self, worker, own: Stages, may_choose: bool) -> Stages:
        agreed = agree(self, worker, own, may_choose)
        if self.rank == other:
            agreed = agreed.then([(0, 8, 8, 3)])
            self._site.follow(agreed.since(0))
        return agreed

    monkeypatch.setattr(protocol.JoinProtocol, "agree_on_stages", disagrees)
    cluster = play(Scenario(PARAMETERS, (Hardware(100, 1.0),) * 2, 48))
    cluster.struck.append(Fault("failed call", 1, step=8))  # Machine 1 misses a round.
    check(cluster)
    assert History(cluster).rounds[0].manifest.ranks == [0]
