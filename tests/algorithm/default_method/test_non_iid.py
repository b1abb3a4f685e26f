"""Workers find out from their updates that their data differ, and correct it."""

from __future__ import annotations

import copy
import logging

import numpy as np
import pytest
import torch

import thinwire as tw
from tests.helpers.optimizers import Signs, classifier, noise
from thinwire.algorithm.default_method.non_iid import FIRST, REST, Comparison, Skew
from thinwire.local_steps.worker.probe import probe


def loss_on(model, seed, labels):
    x = noise(seed, len(labels), 32) + 0.6 * noise(3, 10, 32)[labels]
    return torch.nn.functional.cross_entropy(model(x), labels)


class Pair:
    """Two workers with Adam, or more; of their 30 rows, `by_class` are of their half's classes."""

    def __init__(self, by_class=30, N=2, inner=torch.optim.Adam, lr=0.01, **settings) -> None:
        self.by_class, self.step = by_class, 0
        self.models = [classifier() for _ in range(N)]
        self.workers = [
            tw.LocalSGD(
                model, inner(model.parameters(), lr), group=tw.Seat(rank, N),
                **tw.isoloco(8) | settings,
            )
            for rank, model in enumerate(self.models)
        ]  # fmt: skip
        self.all = tw.LockStep(self.workers)

    def train(self, steps):
        for _ in range(steps):
            for rank, model in enumerate(self.models):
                model.zero_grad()
                labels = torch.arange(30) % 10
                labels[: self.by_class] = labels[: self.by_class] % 5 + 5 * (rank % 2)
                loss_on(model, 100 + 8 * self.step + rank, labels).backward()
            self.all.step()
            self.step += 1
        return self

    def load(self, other):
        for own, its in zip(self.models + self.workers, other.models + other.workers, strict=True):
            own.load_state_dict(copy.deepcopy(its.state_dict()))
        self.step = other.step
        return self

    @torch.no_grad()
    def loss(self):
        return float(loss_on(self.models[0], 7, torch.arange(2000) % 10))

    @property
    def corrects(self):
        return [each.worker.drift.has_begun for each in self.workers]

    @property
    def skews(self):
        return {each.worker.monitor.skew for each in self.workers}

    @property
    def sent(self):
        return self.workers[0].stats.link


def never_compares(monkeypatch) -> None:
    monkeypatch.setattr(Comparison, "needs_signs", False)
    monkeypatch.setattr(Comparison, "after", lambda self, *_: self)


@pytest.mark.slow
def test_workers_with_other_classes_learn_all_without_more_bytes(monkeypatch, caplog) -> None:
    with caplog.at_level(logging.INFO, "thinwire"):
        corrected = Pair().train(160)
    assert caplog.text.count("data differs") == 1
    never_compares(monkeypatch)
    plain = Pair().train(160)
    assert corrected.loss() < 0.8 * plain.loss()
    assert corrected.sent < 1.02 * plain.sent


@pytest.mark.slow
def test_with_like_data_the_comparison_changes_no_bit_and_no_byte(monkeypatch) -> None:
    compared = Pair(by_class=0).train(48)
    assert compared.workers[0].worker.monitor.comparison.phase == REST
    never_compares(monkeypatch)
    plain = Pair(by_class=0).train(48)
    assert compared.corrects == [False, False]
    assert torch.equal(compared.workers[0].worker.anchor, plain.workers[0].worker.anchor)
    assert compared.sent == plain.sent


@pytest.mark.exhaustive
@pytest.mark.parametrize("stop", [27, 43, 61, 101])
@pytest.mark.parametrize(("N", "late"), [(2, 0), (2, 4), (5, 0), (5, 4)])
def test_a_resume_is_bit_identical_before_and_after_the_correction_begins(N, late, stop) -> None:
    first = Pair(N=N, late=late).train(stop)
    second = Pair(N=N, late=late).load(first)
    for each in (first, second):
        assert each.train(120 - stop).corrects == [True] * N
        assert each.workers[0].worker.sends_gradients == (N > 4)
    assert torch.equal(first.workers[0].worker.anchor, second.workers[-1].worker.anchor)


def test_gradients_that_are_still_scaled_get_a_scaled_shift() -> None:
    worker, found = Pair().train(56).workers[0].worker, []
    for scale in (None, torch.tensor(4.0)):
        for _, p in worker.named:
            p.grad = torch.full_like(p, 1.0 if scale is None else 4.0)
        worker.with_correction(None, scale)
        found.append(torch.cat([p.grad.flatten() for _, p in worker.named]))
    assert (found[0] != 1).any()
    assert torch.equal(found[1], 4 * found[0])


def test_a_weight_without_a_gradient_gets_no_shift() -> None:
    worker = Pair().train(56).workers[0].worker
    for _, p in worker.named:
        p.grad = torch.zeros_like(p)
    worker.with_correction(None)
    assert worker.drift.has_begun
    assert not any(p.grad.any() for _, p in worker.named)


@pytest.mark.exhaustive
def test_the_shifts_of_two_workers_stay_opposite() -> None:
    first, second = (each.worker.drift._known.shifts for each in Pair().train(240).workers)
    for a, b in zip(first, second, strict=True):
        assert torch.cosine_similarity(a.flatten(), b.flatten(), dim=0) < -0.999


@pytest.mark.slow
def test_with_a_bound_the_log_names_what_is_not_corrected(caplog) -> None:
    assert Pair(N=3, exchange=tw.Gather(bound=2.0)).train(48).corrects == [False] * 3
    assert caplog.text.count("cannot correct with a bound") == 1


def test_noise_does_not_last_however_few_the_entries() -> None:
    draws = np.random.default_rng(0)
    for entries in [4, 32, 4096] * 50:
        state = Comparison()
        for _ in range(3):
            signs = draws.integers(-1, 2, (2, entries), dtype=np.int8)
            state = state.after(signs, 16)
        assert (state.phase, state.found) == (REST, False)


def test_the_comparison_begins_anew_when_a_worker_comes() -> None:
    two, three = np.ones((2, 9), np.int8), np.ones((3, 9), np.int8)
    state = Comparison().after(two, 16).after(None, 16).after(three, 16)
    assert (state.phase, state.steps, state.first.size) == (FIRST, 0, 0)


def test_a_worker_that_was_away_gets_the_comparison_and_the_verdict() -> None:
    pair, away = Pair(), Pair().workers[0].worker
    for steps in (24, 16):
        worker = pair.train(steps).workers[0].worker
        told = worker.monitor.to_json()
        assert not list(away.monitor.catch_up(told, worker.anchor, away.site, away.at_site))
        assert away.monitor.to_json() == told
    assert away.monitor.skew is Skew.STRONG


@pytest.mark.parametrize(
    ("cosine", "is_whole", "found"),
    [(0.15, True, False), (0.25, True, True), (0.25, False, False), (0.35, False, True)],
)
def test_one_segment_needs_more_evidence_than_whole_updates(cosine, is_whole, found) -> None:
    first = np.array([[1] * 4000, [-1] * 4000], np.int8)
    second = first * np.where(np.arange(4000) < 2000 * (1 + cosine), 1, -1).astype(np.int8)
    state = Comparison().after(first, 16).after(None, 16)
    state = state.after(second, 16, is_whole)
    assert state.found == found


@pytest.mark.exhaustive
def test_a_second_update_lowers_the_loss_at_a_low_learning_rate(monkeypatch) -> None:
    corrected = Pair(N=6, lr=0.001).train(160)
    assert corrected.workers[0].worker.sends_gradients
    never_compares(monkeypatch)
    assert corrected.loss() < 0.8 * Pair(N=6, lr=0.001).train(160).loss()


@pytest.mark.exhaustive
def test_steps_by_signs_get_only_the_slight_correction_and_a_warning(monkeypatch, caplog) -> None:
    corrected = Pair(N=4, inner=Signs).train(160)
    assert corrected.skews == {Skew.MILD}
    assert caplog.text.count("cannot correct fully with Signs") == 1
    never_compares(monkeypatch)
    assert corrected.loss() < Pair(N=4, inner=Signs).train(160).loss()


@pytest.mark.slow
def test_a_state_that_only_says_that_the_data_differ_keeps_the_full_correction() -> None:
    worker = Pair().train(56).workers[0]
    state = copy.deepcopy(worker.state_dict())
    del state["monitor"]["skew"]
    worker.load_state_dict(state)
    assert (worker.worker.monitor.skew, worker.worker.drift.has_begun) == (Skew.STRONG, True)
    del state["monitor"]["data_differs"]
    worker.load_state_dict(state)
    assert not worker.worker.drift.has_begun


@pytest.mark.parametrize("kind", [Signs, torch.optim.Adam, torch.optim.SGD, torch.optim.RMSprop])
def test_only_steps_by_signs_are_taken_for_such(kind) -> None:
    assert probe(kind(classifier().parameters(), 0.01)).takes_signs == (kind is Signs)


@pytest.mark.exhaustive
def test_a_worker_that_has_lost_its_comparison_comes_to_the_verdict_of_all() -> None:
    workers = Pair(N=6).train(24)
    workers.workers[2].worker.monitor.comparison = Comparison()
    assert workers.train(32).skews == {Skew.STRONG}


def test_a_stored_comparison_with_further_keys_opens() -> None:
    stored = Comparison(REST, 5).to_json() | {"is_repeat": True, "agreement": [1, 4]}
    assert Comparison.from_json(stored).steps == 5
