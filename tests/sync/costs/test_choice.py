"""The bits of a run are steady, however noisy its times are."""

import random
from itertools import groupby

import pytest

from thinwire.algorithm.waits import Wait
from thinwire.sync.costs.choice import Choice, StepCosts


def costs_at(mbit: float) -> StepCosts:
    return StepCosts(1.0, Wait(0.001, 8e-6 / mbit), 10_000_000)


@pytest.mark.parametrize("first", [2, 4, 8, 16])
def test_on_a_steady_link_the_bits_change_at_most_twice(first: int) -> None:
    draw = random.Random(first)
    for mbit in (100 * 1.15**n for n in range(40)):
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
