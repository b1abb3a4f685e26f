"""What H="auto" chooses, and the schedule in which it says so."""

from __future__ import annotations

import ast
from itertools import product

import pytest
import torch

import thinwire as tw
from tests.algorithm.test_algorithm_evening import cluster_of
from thinwire.algorithm.pacing import choose, delay, slowdown
from thinwire.base.schedules import Stage, Stages, staged

START = Stage(0, 8, 0)
NEEDS = (0.01, 0.3, 1, 2.5, 7, 8, 11, 30, 100, 5000)


@pytest.mark.parametrize("position", [24, 100, 800, 5000, 10**6])
def test_no_line_makes_it_choose_too_long_a_delay(position) -> None:
    for needs, before in product(NEEDS, NEEDS):
        now = choose(START, 3, before, before, position)
        stage = choose(now, 9, needs, needs, position)
        assert delay(stage) <= max(32, position / 40)
        assert stage.late <= stage.H <= max(8, position / 100)


def test_a_round_of_up_to_eight_steps_is_hidden() -> None:
    for needs in (n for n in NEEDS if n <= 8):
        assert slowdown(choose(START, 99, needs, needs, 800), needs) <= 1.11


def test_a_line_with_room_buys_loss() -> None:
    assert choose(Stage(0, 8, 8), 99, 0.05, 0.05, 800) == Stage(99, 4, 0)


def test_rounds_grow_with_the_run_on_a_line_that_needs_it() -> None:
    slowdowns = [slowdown(choose(START, 99, 50, 50, at), 50) for at in (100, 800, 4000, 12000)]
    assert slowdowns == sorted(slowdowns, reverse=True)
    assert slowdowns[-1] <= 1.05


def test_times_that_vary_by_a_tenth_change_nothing() -> None:
    for needs in NEEDS:
        now = choose(START, 99, needs, needs, 800)
        for other in (0.9 * needs, 1.1 * needs):
            assert choose(now, 100, other, other, 808) is now


def test_a_line_that_keeps_changing_makes_a_short_schedule() -> None:
    stages = [START]
    for round in range(3, 5000):
        needs = (0.5, 2.0, 4.0)[round // 3 % 3]
        if (stage := choose(stages[-1], round, needs, needs, 8 * round)) is not stages[-1]:
            stages.append(stage)
    assert 3 < len(stages) < 80


def test_only_a_slow_line_ends_the_dense_rounds_sooner() -> None:
    assert [choose(START, 3, 5 * n, n, 24).hurry for n in (1, 8)] == [0, 1]


def test_a_program_that_waits_for_each_round_gets_no_overlap() -> None:
    assert choose(Stage(0, 8, 8), 99, 8, 8, 800, overlaps=False).late == 0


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
