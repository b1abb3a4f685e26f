"""The bits of a run are steady, however noisy its times are."""

import random
from itertools import groupby

import pytest

from thinwire.algorithm.waits import Wait
from thinwire.sync.costs.estimates import LOCAL, Choice, StepCosts, best_bits, why_local


def costs_at(mbit: float) -> StepCosts:
    return StepCosts(1.0, Wait(0.001, 8e-6 / mbit), 10_000_000)


@pytest.mark.parametrize("first", [0.5, 2, 4, 8, 16])
def test_on_a_steady_link_the_bits_change_at_most_twice(first: float) -> None:
    draw = random.Random(first)
    for mbit in (20 * 1.15**n for n in range(52)):
        choice = Choice(first)
        history = [first]
        for _ in range(20):
            costs = costs_at(mbit * draw.uniform(0.83, 1.2))
            for _ in range(5):
                choice = choice.after_step(costs, True, 1.0)
                history.append(choice.bits)
        assert len(list(groupby(history))) <= 3, mbit


def test_one_good_step_ends_the_evidence_for_local_steps() -> None:
    choice = Choice(4)
    for mbit in [10] * 59 + [1000] + [10] * 59:
        choice = choice.after_step(costs_at(mbit), True, 10.0)
        assert not choice.is_too_slow
    assert choice.after_step(costs_at(10), True, 10.0).is_too_slow


def test_the_time_of_compression_counts_against_low_rank_factors() -> None:
    assert best_bits(costs_at(50)) == 1
    assert best_bits(costs_at(50)._replace(factoring=0.4), may_be_local=False) == 3
    assert best_bits(costs_at(50)._replace(factoring=0.4)) == LOCAL


@pytest.mark.parametrize("min_bits", [0.25, 0.5, 2, 8])
def test_a_minimum_holds_at_once_and_on_any_link(min_bits: float) -> None:
    slow = costs_at(1)._replace(min_bits=min_bits)
    assert best_bits(slow, may_be_local=False) == min_bits
    assert Choice(0.25).after_step(slow, False, 1.0).bits == min_bits
    assert f"even {min_bits}-bit gradients" in why_local(slow)
    assert best_bits(costs_at(1e6)._replace(min_bits=min_bits)) == 16


def test_the_bits_rise_again_when_the_link_has_recovered() -> None:
    choice = Choice(4)
    history = []
    for mbit in (25, 55, 1000):
        for _ in range(5):
            choice = choice.after_step(costs_at(mbit), False, 1.0)
        history.append(choice.bits)
    assert history == [0.5, 1, 4]
