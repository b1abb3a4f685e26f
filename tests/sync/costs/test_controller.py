"""The controller comes close to the best fixed choice, and leaves a healthy run alone."""

from dataclasses import replace
from statistics import fmean, mode

import pytest

from tests.sync.costs.model import ALONE, Job, Run, Scenario, from_seed, share_of_best
from thinwire.algorithm.step_report import StepReport
from thinwire.algorithm.waits import Wait
from thinwire.sync.costs.admission import costs_in
from thinwire.sync.costs.bottleneck import describe_bottleneck
from thinwire.sync.costs.choice import Machines
from thinwire.sync.costs.controller import Controller, Review
from thinwire.sync.costs.estimates import StepCosts
from thinwire.sync.costs.steps import GroupStep
from thinwire.sync.costs.timings import Timings
from thinwire.sync.harm.guard import Guard
from thinwire.sync.reducer.frames import LinkReport, Report, StepSample


@pytest.mark.parametrize("tail", [0.0, 0.8])
def test_nothing_is_tried_while_the_machines_are_busy_computing(tail) -> None:
    job = Job(per_bit=0.00005, tail=tail)
    assert set(Run(Scenario(job, later=replace(job, whole=5), steps=600)).widths) == {16}


def test_a_slow_link_gets_its_width_without_those_between() -> None:
    assert set(Run(Scenario(Job(per_bit=0.3), steps=200)).widths) == {0.5}


def test_a_link_that_was_never_fast_enough_is_given_up_within_seconds() -> None:
    assert set(Run(Scenario(Job(whole=0.3, per_bit=1), steps=200)).widths[14:]) == {ALONE}


def test_outages_do_not_end_a_group_that_gains_in_spite_of_them() -> None:
    assert ALONE not in Run(from_seed(93)).widths


def test_low_rank_factors_are_not_kept_if_they_cost_more_than_they_save() -> None:
    assert mode(Run(Scenario(Job(per_bit=0.04, factoring=0.3), steps=600)).widths) == 3


def test_the_width_follows_a_link_that_changes() -> None:
    slow, fast = Job(per_bit=0.3), Job(per_bit=0.0002)
    for first, later, widths in (slow, fast, [0.5, 16]), (fast, slow, [16, 0.5]):
        run = Run(Scenario(first, later, steps=400))
        assert [mode(run.widths[at : at + 40]) for at in (30, 230)] == widths


def test_a_machine_whose_loader_stalls_stands_by() -> None:
    run = Run(Scenario(Job(whole=0.5, stall=3), steps=2000))
    assert set(run.widths[150:]) == {ALONE}
    assert run.seconds < 2000 * 0.5 / 0.95


def test_a_trial_clears_a_group_that_an_outdated_time_has_accused() -> None:
    job = Job(whole=0.2, per_bit=0.08, factoring=0.001)
    run = Run(Scenario(job, later=replace(job, whole=1, per_bit=0.6), steps=2000))
    assert 0 < run.widths.count(ALONE) < 20


def test_trials_cost_a_long_run_at_most_two_percent() -> None:
    assert share_of_best(Scenario(Job(per_bit=0.3, factoring=0.05), steps=8000)) > 0.98


@pytest.mark.slow
def test_seeds_come_close_to_the_best_fixed_choice() -> None:
    shares = [share_of_best(from_seed(seed)) for seed in range(20)]
    assert fmean(shares) > 0.97
    assert min(shares) > 0.9


def steps_of(*scripts, cost=0.0, fraction=0.5):
    """Returns 32 steps, in which each machine's script takes the times of its list in turn."""
    steps = []
    for index in range(32):
        times = [each[index % len(each)] for each in scripts]
        seconds = max(times) + cost
        samples = (StepSample(index, 0, time, seconds - time, fraction) for time in times)
        steps.append(GroupStep.of(dict(enumerate(samples))))
    return steps


def reports_of(machines, part, whole, **more):
    step = StepReport(0, part, 1 / machines, whole, True)
    return dict.fromkeys(range(machines), Report(step, is_whole_current=True, **more))


def controller_after(steps, reports):
    controller = Controller(Timings(4))
    for step in steps:
        controller = controller.after([step], Review(reports, costs_in(reports), {4: 0}))
    return controller


def test_a_group_does_not_try_factors_that_would_cost_more_than_the_link() -> None:
    link = LinkReport(per_byte=1e-8, entries=10_000_000)
    for factoring, bits in (0.0, 1), (0.2, 4):
        reports = reports_of(2, 0.5, 1, link=link._replace(factoring_seconds=factoring))
        review = Review(reports, costs_in(reports), {4: 0, 1: 0})
        assert Controller(Timings(4)).after(steps_of([0.5], [0.5], cost=0.06), review).bits == bits


def test_slow_first_steps_do_not_keep_a_group_at_wider_gradients() -> None:
    reports = reports_of(2, 0.5, 1, link=LinkReport(per_byte=1e-8, entries=10_000_000))
    review = Review(reports, costs_in(reports), {8: 0, 4: 0})
    first = Controller(Timings(4)).after(steps_of([0.5], [0.5], cost=0.3)[:4], review)
    assert first.at(8).after(steps_of([0.5], [0.5], cost=0.11)[:4], review).bits == 4


def test_only_the_machine_that_stalls_is_left_out_of_three() -> None:
    controller = controller_after(steps_of([1], [1, 1, 1, 6], [1]), reports_of(3, 1, 3))
    assert controller.wants_trial
    assert controller.alternative.machines == [0, 2]


def test_the_listener_is_in_every_subset() -> None:
    reports = reports_of(3, 1, 3)
    reports[1] = reports[1]._replace(is_listener=True)
    assert 1 in controller_after(steps_of([1], [1, 1, 1, 6], [1]), reports).alternative.machines


def test_one_long_pause_is_no_reason_for_a_trial() -> None:
    steps = steps_of([0.5], [0.5] * 10 + [120] + [0.5] * 30)
    assert not controller_after(steps, reports_of(2, 0.5, 1)).wants_trial


def test_the_whole_steps_of_the_start_do_not_count_against_a_group() -> None:
    whole_steps = steps_of([2], [2], cost=0.8, fraction=1.0)[:3]
    steps = whole_steps + steps_of([1], [1], cost=0.8)[:3]
    controller = controller_after(steps, reports_of(2, 1, 2))
    assert controller.timings.period == pytest.approx(1.8)
    assert controller.machines is Machines.ALL


def test_a_group_with_outages_waits_for_fewer_bits_if_a_return_would_cost_more() -> None:
    """At 4 bits the link gains nothing, and the state takes 50 s."""
    costs = StepCosts(2.4, Wait(0.0, 8 / 12e6), entries=6_000_000)
    reports = reports_of(2, 2.4, 4.8, steps_left=260, can_rehearse=True)
    usual, outage = (steps_of([2.4], [2.4], cost=cost)[0] for cost in (2.3, 15.5))
    controller = Controller(Timings(4))
    for index in range(34):
        waits = costs.waits(4, Guard(readings=index).prospects(4, index))
        step = outage if index % 10 == 2 else usual
        controller = controller.after([step], Review(reports, costs, waits))
        assert controller.machines is Machines.ALL


def test_a_timed_width_bounds_the_estimates_of_its_neighbours() -> None:
    timings = Timings(4).after(steps_of([1], [1], cost=1.0)).at(1)
    timings = timings.after(steps_of([1], [1], cost=0.1)[:4])
    hidden_by_burst = StepCosts(1.0, Wait(0.0, 1e-12), entries=1 << 20)
    seconds = [timings.seconds(bits, hidden_by_burst) for bits in (3, 4, 8, 16)]
    assert seconds == pytest.approx([1.5, 2, 2, 2])


def test_what_a_failed_width_has_saved_does_not_keep_a_slow_group_together() -> None:
    costs = StepCosts(0.5, Wait(0.0, 2e-6), entries=1 << 20)
    reports = reports_of(2, 0.5, 1, steps_left=1000)
    controller = Controller(Timings(1))
    controller = controller.after(steps_of([0.5], [0.5]), Review(reports, costs, {1: 0}))
    assert controller.credit > 10
    controller = controller.at(3)
    for step in steps_of([0.5], [0.5], cost=0.8)[:6]:
        controller = controller.after([step], Review(reports, costs, {3: 0}))
    assert controller.wants_trial


def test_machines_on_one_computer_are_compared_with_one_that_has_it_alone() -> None:
    steps = steps_of([1.1], [1.1])
    shared = {"host": 7, "contention": 0.5}
    assert controller_after(steps, reports_of(2, 1.1, 2, solo_steps=3, **shared)).wants_trial
    assert not controller_after(steps, reports_of(2, 1.1, 2, solo_steps=1, **shared)).wants_trial


@pytest.mark.parametrize(("shared_work", "is_slower"), [(10.0, False), (2.0, True)])
def test_shared_work_in_every_step_counts_for_one_machine_too(shared_work, is_slower) -> None:
    reports = reports_of(2, 0.5, 1, shared_work=shared_work)
    assert controller_after(steps_of([0.5], [0.5], cost=5), reports).wants_trial == is_slower


@pytest.mark.parametrize(
    ("second", "cost", "transfer", "whole", "words"),
    [
        ([1], 1.0, 0.9, 2, "The link adds 900 ms"),
        ([1], 1.0, 0.1, 2, "Compression and messages add 900 ms"),
        ([1, 1, 1, 5], 0.1, 0.1, 2, "Machine 1 stalls in some steps"),
        ([2], 0.1, 0.1, 2, "The others wait 1 s for machine 1"),
        ([1], 0.1, 0.1, 1.1, "450 ms on work that a smaller share does not shorten"),
    ],
)
def test_the_largest_loss_of_time_is_named(second, cost, transfer, whole, words) -> None:
    steps = steps_of([1], second, cost=cost)
    assert words in describe_bottleneck(steps, reports_of(2, 1, whole), transfer, "")
