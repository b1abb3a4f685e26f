"""What H="auto" chooses, and the schedule in which it says so."""

from __future__ import annotations

import ast
from itertools import product

import pytest
import torch

import thinwire as tw
from tests.algorithm.test_evening import cluster_of
from thinwire.algorithm.pacing import Cost, choose, hurries, ladder, slowdown
from thinwire.base.schedules import Stage, Stages, staged
from thinwire.runtime.clock import Stopwatch
from thinwire.runtime.pacer import Pacer, Times

START = Stage(0, 8, 0)
NEEDS = (0.01, 0.3, 1, 2.5, 7, 8, 11, 30, 100, 5000)


def line(needs: float) -> Cost:
    return Cost(0.0, [needs])


@pytest.mark.parametrize("position", [24, 100, 800, 5000, 10**6])
def test_no_line_makes_it_choose_too_long_a_delay(position) -> None:
    for needs, before in product(NEEDS, NEEDS):
        now = choose(START, 3, line(before), ladder(position))
        stage = choose(now, 9, line(needs), ladder(position))
        assert stage.late <= stage.H <= max(8, position / 100)


def test_a_round_of_up_to_eight_steps_is_hidden() -> None:
    for cost in (line(n) for n in NEEDS if n <= 8):
        assert slowdown(choose(START, 99, cost, ladder(800)), cost) <= 1.11


def test_a_line_with_room_buys_loss() -> None:
    assert choose(Stage(0, 8, 8), 99, line(0.05), ladder(800)) == Stage(99, 4, 0)


def test_rounds_grow_with_the_run_on_a_line_that_needs_it() -> None:
    stages = [choose(START, 99, line(50), ladder(at)) for at in (100, 800, 4000, 12000)]
    slowdowns = [slowdown(stage, line(50)) for stage in stages]
    assert slowdowns == sorted(slowdowns, reverse=True)
    assert slowdowns[-1] <= 1.05


def test_times_that_vary_by_a_tenth_change_nothing() -> None:
    for needs in NEEDS:
        now = choose(START, 99, line(needs), ladder(800))
        for other in (0.9 * needs, 1.1 * needs):
            assert choose(now, 100, line(other), ladder(808)) is now


@pytest.mark.slow
def test_a_line_that_keeps_changing_makes_a_short_schedule() -> None:
    stages = [START]
    for round in range(3, 5000):
        cost = line((0.5, 2.0, 4.0)[round // 3 % 3])
        if (stage := choose(stages[-1], round, cost, ladder(8 * round))) is not stages[-1]:
            stages.append(stage)
    assert 3 < len(stages) < 80


def test_only_a_slow_line_ends_the_dense_rounds_sooner() -> None:
    assert [hurries(START, cost) for cost in (line(1), line(8), Cost(8, [1]))] == [0, 1, 0]


def test_a_program_that_waits_for_each_round_gets_no_overlap() -> None:
    assert choose(Stage(0, 8, 8), 99, line(8), ladder(800), overlaps=False).late == 0


def test_it_plans_for_slow_rounds_but_not_for_a_single_one() -> None:
    costs = Cost(0, [2] * 12 + [6] * 4), Cost(0, [2] * 15 + [6])
    assert [choose(START, 99, cost, [8]).late for cost in costs] == [7, 3]


def test_the_waits_of_all_fragments_count() -> None:
    assert choose(Stage(0, 32, 1), 3, Cost(0, [3.9], rounds=8), [32]).late == 5


@pytest.mark.parametrize(
    ("coding", "waits", "late", "blamed"),
    [(6, (0.1, 5), 0, "encode and decode updates"), (0.5, (38, 42), 16, "wait for the line")],
)
def test_it_tells_coding_and_a_slower_rank_from_the_wire(
    coding, waits, late, blamed, caplog, monkeypatch
) -> None:
    worker = cluster_of(2, **tw.isoloco())[0][0].worker
    worker.follow(Stages())
    monkeypatch.setattr(type(worker.members), "is_simulated", False)
    caplog.set_level("INFO", "thinwire")
    pacer, times = Pacer(worker), Times(10, 10 * coding, 10 * waits[1], -10 * waits[0], 1, 1, 1)
    for round in range(200, 204):
        pacer.decide(list(times), round, 8 * round)
    assert worker.settings.H.chosen[-1][1:3] == (16, late)
    assert caplog.text.count("of the time") == caplog.text.count(f"workers {blamed}") == 1
    assert caplog.text.count("That can cost a few percent of loss") == bool(late)
    # Microseconds of coding are no fault.
    assert caplog.text.count("give a larger H [slow-rounds]") == bool(late)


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


def test_hurried_rounds_send_less() -> None:
    sent = []
    for hurry in (0, 1):
        workers, train = cluster_of(2, **tw.isoloco(((0, 1, 0, 0), (3, 1, 0, hurry))))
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
