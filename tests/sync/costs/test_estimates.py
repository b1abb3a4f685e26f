"""What a run expects before it has timed a step."""

import pytest

from thinwire.algorithm.waits import Wait
from thinwire.sync.costs.admission import why_not_worth
from thinwire.sync.costs.estimates import LOCAL, StepCosts, best_bits, why_local


def costs_at(mbit: float) -> StepCosts:
    return StepCosts(1.0, Wait(0.001, 8e-6 / mbit), 10_000_000)


def test_the_time_of_compression_counts_against_low_rank_factors() -> None:
    assert best_bits(costs_at(80)) == 1
    assert best_bits(costs_at(80)._replace(factoring=0.4), may_be_local=False) == 3
    assert best_bits(costs_at(80)._replace(factoring=0.4)) == LOCAL


@pytest.mark.parametrize("min_bits", [0.25, 0.5, 2, 8])
def test_a_minimum_holds_on_any_link(min_bits: float) -> None:
    slow = costs_at(1)._replace(min_bits=min_bits, is_asked=True)
    assert best_bits(slow, may_be_local=False) == min_bits
    assert f"even {min_bits}-bit gradients" in why_local(slow)
    assert best_bits(costs_at(1e6)._replace(min_bits=min_bits, entries=1000)) == 16


def test_a_newcomer_is_tried_if_that_is_cheap_or_may_repay_its_pause() -> None:
    assert not why_not_worth(costs_at(1000), 2, pause=1, steps=0)
    assert not why_not_worth(costs_at(100), 2, pause=50, steps=100)
    assert "would not repay" in why_not_worth(costs_at(100), 2, pause=50, steps=20)
    assert "even 1-bit" in why_not_worth(costs_at(2), 2, pause=0, steps=1e6)
