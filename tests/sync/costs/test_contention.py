"""Solo steps correct the baseline of machines on one computer, and leave that of others alone."""

import random
from statistics import fmean
from types import SimpleNamespace

import pytest

from thinwire.algorithm.step_report import StepReport
from thinwire.coordination.plans.timer import StepTimes, TimedStep
from thinwire.sync.costs.contention import first_solo_step, solo_step_role, whole_steps_alone
from thinwire.sync.costs.controller import Controller
from thinwire.sync.costs.timings import Timings
from thinwire.sync.reducer.frames import Report
from thinwire.sync.stepper.summary import StepSummary


def report(host, fraction=1 / 3, whole=3.0, **more):
    return Report(StepReport(0, whole * fraction, fraction, whole, True), host=host, **more)


def after_solo_step(usual, solo, was_alone=False, **more):
    """Returns the report of a machine whose halves have taken these seconds."""
    times = StepTimes()
    for _ in range(3):
        times.add(TimedStep(fraction=1.0, seconds=1.4, is_exclusive=was_alone))
    for seconds in usual:
        times.add(TimedStep(fraction=0.5, seconds=seconds))
    times.add(TimedStep(fraction=0.5, seconds=solo, is_exclusive=True))
    return Report(
        StepReport(whole=times.whole()[0]),
        contention=times.contention(),
        solo_steps=times.solo_steps,
        is_contention_clear=times.is_contention_clear,
        was_timed_alone=times.was_timed_alone,
        **more,
    )


@pytest.mark.parametrize("other_host", [1, 2], ids=["one kernel", "virtual machines"])
@pytest.mark.parametrize(("was_alone", "whole"), [(False, 1.0), (True, 1.4)])
def test_a_solo_step_shows_how_machines_slow_each_other(other_host, was_alone, whole) -> None:
    """Whole steps that were timed with no other machine at work need no correction."""
    reports = {0: after_solo_step([0.77] * 30, 0.55, was_alone, host=1), 1: report(other_host)}
    assert whole_steps_alone(reports)[0] == pytest.approx(whole, rel=0.02)


def test_noise_hardly_lowers_the_baseline_of_separate_computers() -> None:
    rng = random.Random(0)
    factors = []
    for _ in range(200):
        solo, *usual = (rng.gauss(0.77, 0.077) for _ in range(33))
        own = after_solo_step(usual, solo, host=1)
        factors.append(whole_steps_alone({0: own, 1: report(2)})[0] / own.step.whole)
    assert fmean(factors) > 0.99


def test_one_measurement_holds_for_all_machines_on_its_kernel() -> None:
    reports = {
        0: report(1, contention=0.5, solo_steps=1),
        1: report(1),
        2: report(1, was_timed_alone=True),
        3: report(2),
    }
    assert whole_steps_alone(reports) == {0: 1.5, 1: 1.5, 2: 3.0, 3: 3.0}


def test_the_correction_of_three_machines_also_covers_their_earlier_steps() -> None:
    summary = StepSummary(StepTimes(), "")
    reviewer = SimpleNamespace(controller=Controller(Timings(4)))
    reports = {machine: report(1) for machine in range(3)}
    for step in range(31):
        summary.step_ends(float(step))
        if step == 30:
            reports[0] = report(1, contention=0.5, solo_steps=1)
        summary.review_ends(reports, 0, reviewer)
    _, seconds, alone, _ = summary.span()
    assert alone / seconds == pytest.approx(1.5)


def test_virtual_machines_wait_for_the_fastest_of_them_and_others_for_nobody() -> None:
    reports = {
        0: report(1, 0.2, may_be_virtual=True),
        1: report(2, 0.4, may_be_virtual=True),
        2: report(0, 0.2, may_be_virtual=True),
        3: report(3, 0.2),
    }
    *virtual, physical = (solo_step_role(machine, reports, 1.0) for machine in reports)
    assert [each[:2] for each in virtual] == [(1, False), (None, True), (1, False)]
    assert physical is None


def test_only_machines_that_share_a_kernel_take_an_early_solo_step() -> None:
    assert first_solo_step({0: report(1), 1: report(1)}) == 24
    assert first_solo_step({0: report(1), 1: report(2), 2: report(0), 3: report(0)}) == 100
