"""What a run reports as its speedup, and the whole steps against which it is measured."""

import pytest

from thinwire.algorithm.step_report import StepReport
from thinwire.coordination.plans.speed_up import Clock, SpeedUp
from thinwire.coordination.plans.timer import StepTimes, TimedStep
from thinwire.script.join_mode.split.whole_steps import WholeSteps

MEASURED = StepReport(seconds=0.6, fraction=0.5, whole=1.0, is_measured=True)
EXTRAPOLATED = StepReport(seconds=0.6, fraction=0.5, whole=1.2)


def sentences(reports, clocks):
    """Returns what each machine logs after some steps; a clock of None has not joined yet."""
    machines = [SpeedUp() for _ in reports]
    for step in zip(*clocks, strict=True):
        present = [m for m, clock in enumerate(step) if clock is not None]
        for m in present:
            machines[m].step_ends(step[m])
        sent = {m: reports[m]._replace(span=machines[m].span()) for m in present}
        for m in present:
            machines[m].take_reports(sent)
    return {each.in_words() for each in machines}


def steady(seconds, paused=0.0):
    return [Clock(step, seconds * step, paused) for step in range(11)]


def test_all_machines_report_the_longest_span() -> None:
    late = [None] * 6 + steady(0.4)[6:]
    found = sentences([MEASURED, MEASURED, EXTRAPOLATED], [steady(0.5), steady(0.51), late])
    assert found == {"Training took 5 s and was 2.00 times as fast as the fastest machine alone"}


def test_evaluations_before_the_span_do_not_count() -> None:
    (text,) = sentences([MEASURED] * 2, [steady(0.5, paused=60.0), steady(0.5)])
    assert "2.00 times" in text


def test_one_machine_has_the_pauses_and_the_shared_evaluations_of_the_span() -> None:
    clocks = [*steady(0.5)[:-1], Clock(10, 10.0, paused=5.0, shared=3.0)]
    (text,) = sentences([MEASURED] * 2, [clocks, clocks])
    assert "Training took 10 s and was 1.80 times" in text


def test_nothing_is_said_without_a_measured_whole_step() -> None:
    assert sentences([EXTRAPOLATED] * 2, [steady(0.5)] * 2) == {""}


def test_a_machine_that_seems_faster_than_the_measured_one_is_not_claimed() -> None:
    (text,) = sentences([MEASURED, EXTRAPOLATED._replace(seconds=0.2)], [steady(0.5)] * 2)
    assert text.endswith("as fast as machine 0 alone")


@pytest.mark.parametrize(
    ("batches", "was_whole", "read_ahead", "expected"),
    [
        (1, True, 0, "WWW........"),
        (1, True, 2, "W.........."),
        (1, True, 8, "..........."),
        (1, False, 8, "WWW........"),
        (3, True, 10, "WW........."),
        (3, False, 2, ".WWWWWWWWW."),
    ],
)
def test_three_steps_are_whole_and_none_is_mixed(batches, was_whole, read_ahead, expected) -> None:
    steps = WholeSteps()
    assert not steps.takes_whole("loader", read_ahead)
    assert steps.first_step_ends(1000, batches, was_whole)
    found = (steps.takes_whole("loader", read_ahead) for _ in expected)
    assert "".join("W" if each else "." for each in found) == expected


def test_a_loader_that_feeds_two_ranks_has_two_whole_batches_per_step() -> None:
    steps = WholeSteps()
    steps.first_step_ends(1000, 1, False)
    assert [steps.takes_whole("loader", 2, ranks=2) for _ in range(7)] == [True] * 6 + [False]


@pytest.mark.parametrize(
    ("seconds", "whole_steps"),
    [([4, 4.2, 4, 4], 1), ([9, 4, 4, 4], 2), ([4, 30, 4, 4], 3), ([0.1] * 4, 3)],
)
def test_long_steps_are_whole_only_until_two_agree(seconds, whole_steps) -> None:
    steps = WholeSteps()
    steps.first_step_ends(1000, 2, True)
    times = StepTimes()
    while any([steps.takes_whole("loader", 0), steps.takes_whole("loader", 0)]):
        times.add(TimedStep(1.0, seconds=seconds[1 + len(times.steps)]))
        steps.follow_times(seconds[0], times.steps)
    assert len(times.steps) == whole_steps
    for _ in range(3):
        times.add(TimedStep(0.5, seconds=0.6 * seconds[-1]))
    assert times.whole() == (pytest.approx(seconds[-1], rel=0.1), True)


def test_neither_our_work_nor_one_slow_step_lengthens_the_few_whole_steps() -> None:
    times = StepTimes()
    for seconds, own in ((0.11, 0.0), (0.24, 0.18), (0.06, 0.0)):
        times.add(TimedStep(1.0, seconds=seconds, own=own))
    for _ in range(3):
        times.add(TimedStep(0.5, seconds=0.04))
    assert times.whole() == (pytest.approx(0.06), True)


def test_only_another_model_is_timed_again() -> None:
    steps = WholeSteps()
    steps.first_step_ends(1000, 1, True)
    steps.end()
    assert not steps.first_step_ends(1000, 1, True)
    assert not steps.takes_whole("loader", 0)
    assert steps.first_step_ends(2000, 1, True)
    assert steps.takes_whole("loader", 0)
