"""Where steps are missing the step size rises, so that N workers learn as much as one alone."""

from __future__ import annotations

import copy

import numpy as np
import pytest
import torch
from torch import nn

import thinwire as tw
from tests.helpers.optimizers import noise
from thinwire.algorithm.default_method.missing_steps import MAX_STEP_SIZE, Boost, limit_for
from thinwire.algorithm.default_method.sample import Sample
from thinwire.base.flat import Spans
from thinwire.local_steps.runtime.update import coefficients_of
from thinwire.transport.ranks.network import Network

SAMPLE, ONES = Sample.of(Spans.of(1000)), np.ones(1000, np.float32)


def factors(moves, rates=None, steps=8, N=4, start=1000.0):
    """Returns the boost after each of these moves of the anchor."""
    boost, values, found = Boost.at(start * ONES), start * ONES, []
    for move, lr in zip(moves, rates or [0.1] * len(moves), strict=True):
        boost = boost.after(values := values + move, SAMPLE, steps, lr, limit_for(N, 1.0))
        found.append(boost.factor)
    return found


def random_moves(n):
    return list(np.random.default_rng(0).standard_normal((n, 1000), np.float32))


@pytest.mark.parametrize(("N", "most"), [(1, 1), (2, 2), (4, 4), (256, MAX_STEP_SIZE)])
def test_moves_in_a_straight_line_raise_it_to_a_limit(N, most) -> None:
    assert factors([ONES] * 4, N=N) == [1, most, most, most]


def test_it_falls_back_to_one_when_the_moves_no_longer_agree() -> None:
    found = factors([ONES] * 2 + random_moves(8))
    assert found[1] > found[2] > found[-1] == 1


def test_noise_long_moves_and_a_warm_up_leave_it_at_one() -> None:
    assert set(factors(random_moves(50))) == {1}
    assert set(factors([ONES] * 4, start=1.0)) == {1}
    assert set(factors([ONES] * 4, rates=[0.1, 0.2, 0.3, 0.4])) == {1}


def test_a_higher_learning_rate_takes_its_place() -> None:
    *_, before, after = factors([ONES] * 3, rates=[0.1, 0.1, 0.2])
    assert after == pytest.approx(before / 2)


def test_short_rounds_are_judged_together() -> None:
    assert set(factors([move for move in random_moves(6) for _ in range(4)], steps=2)) == {1}


class Workers:
    """A linear model far from its optimum, at a rate that is much too low."""

    def __init__(self, N, **settings) -> None:
        torch.manual_seed(0)
        first, self.step = nn.Linear(32, 16), 0
        self.models = [copy.deepcopy(first) for _ in range(N)]
        self.workers = [
            tw.LocalSGD(
                model, torch.optim.Adam(model.parameters(), 2e-4), group=tw.Seat(rank, N),
                **tw.isoloco(8) | settings,
            )
            for rank, model in enumerate(self.models)
        ]  # fmt: skip
        for each in self.workers:
            each.worker.set_step_ratio(N)
        self.all = tw.LockStep(self.workers)

    def loss(self, rank=0, seed=7, rows=1024):
        x = noise(seed, rows, 32)
        return nn.functional.mse_loss(self.models[rank](x), x @ noise(1, 32, 16) / 4)

    def train(self, steps):
        for _ in range(steps):
            for rank, model in enumerate(self.models):
                model.zero_grad()
                self.loss(rank, 100 + 8 * self.step + rank, 64).backward()
            self.all.step()
            self.step += 1
        return self


@pytest.mark.exhaustive
def test_two_workers_learn_what_one_learns_in_twice_the_steps() -> None:
    start = Workers(1).loss().item()
    alone, joined = (start - Workers(N).train(480 // N).loss().item() for N in (1, 2))
    without = Workers(2, outer=tw.Evened(without=("missing_steps",)))
    assert start - without.train(240).loss().item() < 0.75 * alone < 0.95 * alone < joined


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{"H": 3}, {"late": 4}])
def test_a_resume_is_bit_identical_while_the_boost_acts(settings) -> None:
    first, second = Workers(2, **settings).train(25), Workers(2, **settings)
    for own, its in zip(second.models + second.workers, first.models + first.workers, strict=True):
        own.load_state_dict(copy.deepcopy(its.state_dict()))
    second.step = first.step
    assert second.workers[0].worker.monitor.boost > 1
    assert torch.equal(*(each.train(23).workers[1].worker.anchor for each in (first, second)))


@pytest.mark.exhaustive
def test_after_an_overshoot_the_brake_and_the_boost_do_not_both_lower_the_gain() -> None:
    late = Workers(4, late=8)
    for each in late.workers:
        each.param_groups[0]["lr"] = 4e-3
    monitor, found = late.workers[0].worker.monitor, []
    for _ in range(24):
        late.train(8)
        found.append((monitor.boost, monitor.factors[0]))
    assert max(found)[0] >= 2
    # A gain of 1 is the factor 0.5. Both together would take it far below.
    assert next(factor for boost, factor in found[found.index(max(found)) :] if boost == 1) > 0.5


@pytest.mark.slow
def test_it_does_not_act_where_no_step_is_missing() -> None:
    worker = (workers := Workers(2).train(64)).workers[0].worker
    raised = coefficients_of(worker, 100)[0].step_size
    for each in workers.workers:
        each.worker.set_step_ratio(1.0)
    workers.train(8)
    assert (raised, coefficients_of(worker, 100)[0].step_size) == pytest.approx((2, 2**0.5))
    workers.train(24)
    assert worker.monitor.boost == 1


def test_a_worker_that_was_away_gets_the_factor_of_the_others() -> None:
    worker = Workers(2).train(24).workers[0].worker
    away = Workers(2).workers[1].worker
    told = worker.monitor.to_json()
    Network([away.monitor.catch_up(told, worker.anchor, away.site, away.at_site)]).run()
    assert away.monitor.boost == worker.monitor.boost > 1


def test_a_run_of_an_earlier_release_keeps_the_limit_that_it_began_with() -> None:
    workers = Workers(2).train(24)
    for each in workers.workers:
        state = each.state_dict()
        del state["monitor"]["always_boosts"]
        state["monitor"]["boost"] |= {"factor": 3.0, "peak_lr": 2e-4}
        each.load_state_dict(state)
        each.worker.set_step_ratio(1.0)
    assert workers.train(24).workers[0].worker.monitor.boost == 1.5 * 3**0.75
