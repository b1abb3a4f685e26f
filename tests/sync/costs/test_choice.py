"""The one choice of the width and the machines, from timings or from a link's rate."""

import pytest

from thinwire.algorithm.waits import Wait
from thinwire.sync.costs.admission import Newcomer, choose_for, why_later
from thinwire.sync.costs.choice import Choice, Machines, Width, choose
from thinwire.sync.costs.estimates import StepCosts, advice_for_local_steps
from thinwire.sync.harm.guard import Guard


def costs_at(mbit: float) -> StepCosts:
    return StepCosts(1.0, Wait(0.001, 8e-6 / mbit), 10_000_000, min_bits=0.0)


def test_the_widest_width_that_costs_under_two_percent_is_taken() -> None:
    assert choose({16: Width(1.019), 8: Width(1.01), 4: Width(1.0)}).bits == 16
    assert choose({16: Width(1.021), 8: Width(1.01), 4: Width(1.0)}).bits == 8
    assert [costs_at(mbit).best_bits(floor=4) for mbit in (10_000, 3000, 1000)] == [16, 8, 4]


def test_machines_are_judged_by_their_best_width() -> None:
    widths = {4: Width(3.0), 1: Width(0.9)}
    assert choose(widths, fewer_seconds=1.0, steps=100) == Choice(Machines.ALL, 1)


def test_nobody_waits_for_bits_that_cannot_beat_one_machine() -> None:
    widths = {4: Width(3.0), 1: Width(1.01, wait=1)}
    assert choose(widths, 1.0, steps=10**6, later_pause=0.0).machines is Machines.FEWER


def test_the_time_of_compression_counts_against_low_rank_factors() -> None:
    assert costs_at(80).best_bits(floor=1) == 1
    assert costs_at(80)._replace(factoring=0.4).best_bits(floor=1) == 3


@pytest.mark.parametrize("min_bits", [0.25, 0.5, 2, 8])
def test_a_minimum_holds_on_any_link(min_bits: float) -> None:
    assert costs_at(1)._replace(min_bits=min_bits, is_asked=True).best_bits(floor=4) == min_bits


def answer(mbit, steps, can_rehearse=True, **more):
    newcomer = Newcomer(costs_at(mbit), 2.0, steps, **more)
    choice = choose_for(newcomer, newcomer.costs.waits(4, Guard().prospects(4, 0)), can_rehearse)
    return "" if choice.machines is Machines.ALL else why_later(newcomer, choice)


def test_a_newcomer_is_tried_if_that_is_cheap_or_may_repay_its_pause() -> None:
    assert not answer(1000, steps=1)
    assert not answer(60, steps=100)
    assert "would not repay" in answer(60, steps=20)
    assert "a step would take" in answer(2, steps=10**6)


def test_a_newcomer_whose_link_needs_fewer_bits_waits_for_a_rehearsal() -> None:
    assert "first measures on one machine" in answer(15, steps=2000)
    assert not answer(15, steps=2000, can_rehearse=False)


def test_local_steps_are_suggested_only_where_they_clearly_gain() -> None:
    assert not advice_for_local_steps(costs_at(100), 1.1)
    advice = advice_for_local_steps(costs_at(2), 2.0)
    assert all(words in advice for words in ("1.9x", "--sync updates", "would differ"))
    assert not advice_for_local_steps(costs_at(0.05), 2.0)
