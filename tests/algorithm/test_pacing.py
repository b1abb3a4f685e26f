"""What H="auto" chooses, and the schedule in which it says so."""

from __future__ import annotations

import ast
from functools import cache
from itertools import count, product

import pytest
import torch

import thinwire as tw
from tests.algorithm.default_method.test_update import cluster_of
from thinwire.algorithm.compress import SPARSE
from thinwire.algorithm.compress.staged import in_stage
from thinwire.algorithm.exchange.beside import elementwise_max
from thinwire.algorithm.forecast import forecast, planned_rounds
from thinwire.algorithm.pacing import (
    Budget,
    Cost,
    Run,
    first_stages,
    next_lateness,
    next_stage,
    slowdown,
)
from thinwire.algorithm.waits import Wait
from thinwire.base.flat import Spans
from thinwire.base.schedules import Stage, Stages, staged
from thinwire.local_steps.runtime.clock import Stopwatch
from thinwire.local_steps.runtime.pacer import Pacer, Times
from thinwire.local_steps.worker.summary import expected_bytes

START = Stage(0, 8, 0)
NEEDS = (0.01, 0.3, 1, 2.5, 7, 8, 11, 30, 100, 5000)
MODEL = Spans.of(1 << 20)


@cache
def size(round: int, sparsity: int) -> int:
    return expected_bytes(in_stage(SPARSE, round, sparsity), MODEL)


def latency(steps: float, coding: float = 0.0) -> Budget:
    return Budget(coding, [Wait(steps)], size)


def bandwidth(bits: float) -> Budget:
    """A link that carries so many bits a parameter in a step."""
    return Budget(0.0, [Wait(0.0, 8 / (bits * MODEL.d))], size)


def whole_run(budget: Budget, steps: int, **more):
    """Returns each round's stage, and the run's time over that of its steps."""
    run = Run(8, steps, **more)
    stages = Stages().then(first_stages(budget, run))
    rows = planned_rounds(stages, 0, budget, run)
    each = [row.stage for row in rows for _ in range(row.number)]
    return each, (8 + forecast(stages, 0, budget, run).time) / steps


@pytest.mark.parametrize("position", [24, 100, 800, 5000, 10**6])
def test_latency_buys_no_long_delay_and_no_sparser_update(position) -> None:
    for needs, before in product(NEEDS, NEEDS):
        now = next_stage(START, 3, latency(before), Run(position))
        stage = next_stage(now, 9, latency(needs), Run(position))
        assert stage.late <= stage.H <= max(8, position / 100)
        assert stage.sparsity == 0


def test_a_round_of_up_to_eight_steps_is_hidden() -> None:
    for budget in (latency(n) for n in NEEDS if n <= 8):
        assert slowdown(next_stage(START, 99, budget, Run(800)), budget.cost(99, 0)) <= 1.11


def test_a_link_with_room_buys_loss() -> None:
    assert next_stage(Stage(0, 8, 8, 20), 99, latency(0.05), Run(800)) == Stage(99, 4, 0)


def test_rounds_grow_with_the_run_on_a_link_that_needs_it() -> None:
    stages = [next_stage(START, 99, latency(50), Run(at)) for at in (100, 800, 4000, 12000)]
    slowdowns = [slowdown(stage, Cost(0.0, [50])) for stage in stages]
    assert slowdowns == sorted(slowdowns, reverse=True)
    assert slowdowns[-1] <= 1.05


@pytest.mark.parametrize(("bits", "H"), [(1, 4), (0.1, 4), (0.06, 8), (0.02, 24), (0.009, 48)])
def test_rounds_fit_the_link_from_the_first_on(bits: float, H: int) -> None:
    budget = bandwidth(bits)
    stages, time = whole_run(budget, 3000)
    assert stages[1].H == H
    assert budget.cost(0, stages[0].sparsity).waits(stages[0].late) <= 0.05 * H
    assert time < 1.08


@pytest.mark.parametrize("steps", [24, 48, 299, 300, 301, 5000])
def test_on_a_slow_link_the_last_round_begins_with_the_last_step(steps: int) -> None:
    stages, _ = whole_run(bandwidth(0.02), steps)
    assert sum(stage.H for stage in stages) == steps
    assert stages[-1].late == 0


@pytest.mark.parametrize(("now", "latency"), [(START, 0.0), (Stage(3, 8, 8), 7.0)])
def test_only_the_last_round_sends_a_bias_whole(now: Stage, latency: float) -> None:
    spans = Spans(("weight", "bias"), ((100, 100), (100,)))
    budget = Budget(
        1.0, [Wait(latency, 0.0)], lambda *at: expected_bytes(in_stage(SPARSE, *at), spans)
    )
    stages = [next_stage(now, 99, budget, Run(position, 800)) for position in (700, 795)]
    counts = [in_stage(SPARSE, 99, each.sparsity).layout(spans).counts.tolist() for each in stages]
    assert counts == [[500, 5], [500, 100]]


@pytest.mark.parametrize("steps", [16, 48, 300])
def test_on_a_hopeless_link_it_waits_and_still_sends_enough(steps: int) -> None:
    stages, time = whole_run(bandwidth(1e-4), steps)
    densities = [1 / (stage.sparsity or 1) for stage in stages]
    assert min(densities) >= 0.05
    assert sum(densities) >= 0.6
    assert time > 10


@pytest.mark.parametrize(("steps", "harmless"), [(300, 384), (1200, 768)])
def test_no_link_makes_entries_wait_so_long_that_training_from_scratch_fails(
    steps, harmless
) -> None:
    for bits in (0.05, 0.02, 0.01, 0.005):
        stages, _ = whole_run(bandwidth(bits), steps)
        assert max(stage.H * stage.sparsity for stage in stages[:-1]) <= harmless


def test_a_run_of_unknown_length_has_short_rounds_at_first() -> None:
    Hs = [next_stage(START, 3, bandwidth(0.001), Run(at)).H for at in (24, 1000)]
    assert Hs == [32, 192]


def test_a_plan_of_a_thousand_epochs_is_trusted_only_as_the_run_goes_on() -> None:
    Hs = [next_stage(START, 3, bandwidth(0.001), Run(at, 10**6)).H for at in (24, 400)]
    assert Hs == [64, 256]


def test_only_evidence_of_bandwidth_lengthens_rounds() -> None:
    stage = next_stage(START, 3, bandwidth(0.02)._replace(knows_latency=False), Run(24))
    assert (stage.H, stage.sparsity) == (8, 20)


def test_billed_bytes_are_not_spent_on_short_rounds() -> None:
    free, billed = (len(whole_run(latency(0.01), 100_000, is_billed=b)[0]) for b in (False, True))
    assert free > 24_000
    assert billed < 2500


def test_a_stage_that_a_wrong_probe_has_starved_is_soon_replaced() -> None:
    assert next_stage(Stage(1, 24, 24, 20), 3, bandwidth(0.2), Run(56, 3000)).H == 4


def test_a_run_moves_to_shorter_rounds_once_its_updates_fit_them() -> None:
    assert next_stage(Stage(1, 8, 8, 0), 100, bandwidth(0.075), Run(800, 3000)).H == 6


def test_times_that_vary_by_a_tenth_change_nothing() -> None:
    for needs in NEEDS:
        now = next_stage(START, 99, latency(needs), Run(800))
        for other in (0.9 * needs, 1.1 * needs):
            assert next_stage(now, 100, latency(other), Run(808)) == now


@pytest.mark.exhaustive
@pytest.mark.parametrize("link", [latency, lambda n: bandwidth(0.04 / n)], ids=["near", "slow"])
def test_a_link_that_keeps_changing_makes_a_short_schedule(link) -> None:
    stages = [START]
    for round in range(3, 2000):
        budget = link((0.5, 2.0, 4.0)[round // 3 % 3])
        if (stage := next_stage(stages[-1], round, budget, Run(8 * round))) != stages[-1]:
            stages.append(stage)
    assert 3 < len(stages) < 80


def test_a_program_that_waits_for_each_round_gets_no_overlap() -> None:
    assert next_stage(Stage(0, 8, 8), 99, latency(8), Run(800, overlaps=False)).late == 0


def test_it_plans_for_slow_rounds_but_not_for_a_single_one() -> None:
    costs = Cost(0, [2] * 12 + [6] * 4), Cost(0, [2] * 15 + [6])
    assert [next_lateness(START, 99, cost).late for cost in costs] == [7, 3]


def test_the_waits_of_all_fragments_count() -> None:
    assert next_lateness(Stage(0, 32, 1), 3, Cost(0, [3.9], rounds=8)).late == 5


@pytest.mark.parametrize(
    ("coding", "waits", "late", "blamed"),
    [(60, (0.1, 5), 0, "compressing updates"), (0.5, (38, 42), 16, "waiting for the link")],
)
def test_it_tells_compression_and_a_slower_rank_from_the_link(
    coding, waits, late, blamed, caplog, monkeypatch
) -> None:
    worker = cluster_of(2, **tw.isoloco())[0][0].worker
    worker.follow(Stages())
    monkeypatch.setattr(type(worker.members), "is_simulated", False)
    caplog.set_level("INFO", "thinwire")
    pacer, step = Pacer(worker), 10**6
    for round in range(200, 208):
        times = Times(step, step * coding, step * waits[1], -step * waits[0], size=1)
        times = times._replace(position=8 * round, minus_left=-400, minus_alone=-2 * step)
        pacer.decide(list(times), round, round + 1)
    assert worker.settings.H.chosen[-1][1:3] == (16, late)
    assert caplog.text.count("[slow-rounds]") == caplog.text.count(f"goes to {blamed}") == 1


@pytest.mark.parametrize(("coding", "H"), [(0.1, 4), (0.45, 8), (1, 12), (2.5, 16), (50, 16)])
def test_costly_compression_lengthens_all_but_the_first_rounds(coding, H) -> None:
    stages, _ = whole_run(latency(0.01, coding), 400)
    assert max(stage.H for stage in stages[:6]) == 8
    assert stages[-3][1:3] == (H, 0)


def test_costly_compression_buys_no_longer_delay_than_overlap_does() -> None:
    for needs, coding in product(NEEDS, NEEDS):
        stage = next_stage(START, 99, latency(needs, coding), Run(800))
        assert stage.H + stage.late <= 16


@pytest.mark.parametrize(("coding", "waited"), [(0.01, 3.0), (4.0, 3.0)], ids=["short", "long"])
@pytest.mark.parametrize("take_turns", [False, True])
def test_rounds_overlap_if_the_workers_take_turns_in_coming_last(
    take_turns, coding, waited, monkeypatch
) -> None:
    workers = [each.worker for each in cluster_of(2, **tw.isoloco())[0]]
    monkeypatch.setattr(type(workers[0].members), "is_simulated", False)
    pacers = [Pacer(worker, now=count().__next__) for worker in workers]
    for worker, pacer in zip(workers, pacers, strict=True):
        worker.follow(Stages())
        pacer.step_begins()
        pacer.step_ends()
    for round in range(40):
        for rank, pacer in enumerate(pacers):
            is_last = rank == (round % 2 if take_turns else 0)
            pacer.round_ended(round, coding, waited=0.001 if is_last else waited)
        noted = elementwise_max([pacer.note(round, 4 * round) for pacer in pacers])
        for pacer in pacers:
            pacer.decide(noted, round, round + 1)
    assert workers[0].settings.H == workers[1].settings.H
    assert bool(workers[0].settings.H.chosen[-1].late) == take_turns
    assert (workers[0].settings.H.chosen[-1].H == 16) == (coding > 1)


def test_a_stopwatch_stands_still_while_a_round_waits() -> None:
    seconds = []

    def round():
        seconds.append(1)
        with pytest.raises(tw.TransportError):
            yield "first"
        seconds.append((yield "second"))

    watch = Stopwatch(lambda: sum(seconds))
    timed = watch.between_requests(round())
    assert next(timed) == "first"
    seconds.append(100)
    assert timed.throw(tw.TransportError("lost")) == "second"
    with pytest.raises(StopIteration):
        timed.send(2)
    assert watch.seconds == 3


def test_the_logged_text_is_the_schedule() -> None:
    stages = Stages().then([(3, 8, 8, 1), (9, 4, 0, 1)]).then([(9, 6, 1, 1)])
    again = staged(ast.literal_eval(stages.text))
    assert (again.chosen, again.auto) == (((0, 8, 0, 0), (3, 8, 8, 1), (9, 6, 1, 1)), False)


def test_a_schedule_of_one_stage_trains_as_its_numbers_do() -> None:
    given = tw.isoloco(((0, 4, 3, 0),)), {**tw.isoloco(4), "late": 3}
    assert torch.equal(*(cluster_of(2, **settings)[1](range(14)) for settings in given))


@pytest.mark.slow
def test_the_short_warm_up_of_a_logged_schedule_sends_less() -> None:
    sent = []
    for sparsity in (0, 1):
        workers, train = cluster_of(2, **tw.isoloco(((0, 1, 0, 0), (3, 1, 0, sparsity))))
        reports = []
        workers[0].on_round = reports.append
        train(range(8))
        sent.append([report.uplink for report in reports])
    assert sent[0][:3] == sent[1][:3]
    assert sent[1][7] < 0.5 * sent[0][7]


@pytest.mark.parametrize(
    ("given", "told"),
    [
        ({"H": "auto"}, "a simulation has none"),
        ({"H": "auto", "late": 2}, "chooses the overlap, too"),
        ({"H": "auto", "fragments": 2}, "chooses the overlap, too"),
        ({**tw.qprsgd_gossip(), "H": "auto"}, "give a number for H"),
        ({"H": "Auto"}, "'auto'"),
        ({"H": ((1, 8, 0, 0),)}, "from round 0 upwards"),
        ({"H": ((0, 8, -1, 0),)}, "late"),
        ({"H": ((0, 8, 0),)}, "a schedule"),
    ],
)
def test_what_cannot_work_is_refused_at_the_start(given, told) -> None:
    with pytest.raises(tw.ConfigError, match=told):
        cluster_of(2, **given)
