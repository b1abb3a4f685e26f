"""At a low learning rate the gains rise, so that N workers learn as much as one alone."""

from __future__ import annotations

import copy

import numpy as np
import pytest
import torch
from torch import nn

import thinwire as tw
from tests.optimizers import noise
from thinwire.base.flat import Spans
from thinwire.method.boost import HIGHEST, Boost
from thinwire.method.sample import Sample
from thinwire.transport.network import Network

SAMPLE, ONES = Sample.of(Spans.of(1000)), np.ones(1000, np.float32)


def factors(moves, rates=None, steps=8, N=4, start=1000.0):
    """Returns the boost after each of these moves of the anchor."""
    boost, values, found = Boost.at(start * ONES), start * ONES, []
    for move, lr in zip(moves, rates or [0.1] * len(moves), strict=True):
        boost = boost.after(values := values + move, SAMPLE, steps, lr, N)
        found.append(boost.factor)
    return found


def random_moves(n):
    return list(np.random.default_rng(0).standard_normal((n, 1000), np.float32))


@pytest.mark.parametrize(("N", "most"), [(2, 1.5 * 3**0.75), (4, 1.5 * 4**0.75), (256, HIGHEST)])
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


def test_a_learning_rate_that_has_decayed_gets_none() -> None:
    (move,) = random_moves(1)
    assert factors([move] * 6, [1.0] * 6)[-1] > 1
    assert factors([move] * 6, [1.0] + [0.5] * 5) == [1] * 6


@pytest.mark.parametrize(("hidden", "rises"), [((False, False), True), ((False, True), False)])
def test_a_small_hidden_matrix_limits_it_beside_large_weights(hidden, rises) -> None:
    sample = Sample.of(Spans(("large", "small"), ((500,), (20, 25))))
    start = np.repeat(np.float32([1000, 1]), 500)
    boost = Boost.at(start)
    for n in (1, 2, 3):
        boost = boost.after(start + n, sample, 8, 0.1, 4, hidden)
    assert (boost.factor > 1) == rises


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


@pytest.mark.slow
def test_two_workers_learn_what_one_learns_in_twice_the_steps(monkeypatch) -> None:
    start = Workers(1).loss().item()
    alone, joined = (start - Workers(N).train(192 // N).loss().item() for N in (1, 2))
    monkeypatch.setattr(Boost, "after", lambda self, *_: self)
    assert start - Workers(2).train(96).loss().item() < 0.75 * alone < 0.95 * alone < joined


@pytest.mark.quick("settings0")
@pytest.mark.parametrize("settings", [{"H": 3}, {"late": 4}])
def test_a_resume_is_bit_identical_while_the_boost_acts(settings) -> None:
    first, second = Workers(2, **settings).train(25), Workers(2, **settings)
    for own, its in zip(second.models + second.workers, first.models + first.workers, strict=True):
        own.load_state_dict(copy.deepcopy(its.state_dict()))
    second.step = first.step
    assert second.workers[0].worker.monitor.boost > 1
    assert torch.equal(*(each.train(23).workers[1].worker.anchor for each in (first, second)))


@pytest.mark.slow
def test_after_an_overshoot_the_brake_and_the_boost_do_not_both_lower_the_gain() -> None:
    late = Workers(4, late=8)
    for each in late.workers:
        each.param_groups[0]["lr"] = 4e-3
    monitor, found = late.workers[0].worker.monitor, []
    for _ in range(24):
        late.train(8)
        found.append((monitor.boost, monitor.factors[0]))
    assert max(found)[0] > 2
    # A gain of 1 is the factor 0.35. Both together would take it far below.
    assert next(factor for boost, factor in found[found.index(max(found)) :] if boost == 1) > 0.35


def factor_after(rates, now):
    """Returns the factor for a decayed rate, after a round of 8 steps with each of these rates."""
    workers = Workers(2)
    for lr in rates:
        for each in workers.workers:
            each.param_groups[0]["lr"] = lr
        workers.train(8)
    return workers.workers[0].worker, workers.workers[0].worker.monitor.for_decay(now)


@pytest.mark.parametrize(
    ("rates", "now", "factor"),
    [
        ([1e-4, 1e-3], 1e-3, 1),
        ([1e-3, 1e-4], 1e-4, 10**0.35),
        ([1e-3, 1e-9], 0.0, 50**0.35),
        ([1e-3], 1e-5, 1),
        ([1e-3, 1e-5], 1e-3, 1),
        ([0.0], 0.0, 1),
    ],
    ids=["warm-up", "decay", "the limit", "a drop amid a round", "a restart", "no rate"],
)
def test_gains_grow_as_the_rate_decays(rates, now, factor) -> None:
    assert factor_after(rates, now)[1] == pytest.approx(factor)


def test_a_worker_that_was_away_learns_how_far_the_rate_has_decayed() -> None:
    worker, factor = factor_after([1e-3, 1e-4], 1e-4)
    monitor = worker.monitor
    told = monitor.to_json()
    Network([monitor.catch_up(told, worker.anchor, worker.site, worker.at_site)]).run()
    assert monitor.for_decay(1e-4) == factor > 1
