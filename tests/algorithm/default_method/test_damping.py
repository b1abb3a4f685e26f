"""The default converges on quadratics, however many workers it has and however late it is."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from torch import nn

import thinwire as tw
from tests.algorithm.default_method.quadratics import Cluster
from thinwire.algorithm.default_method.damping import Damping
from thinwire.algorithm.default_method.lookahead import fractions
from thinwire.algorithm.default_method.sample import Sample
from thinwire.base.flat import Spans
from thinwire.local_steps.runtime.update import coefficients_of

slow = pytest.mark.slow


def final_loss(inner: str, N: int, H: int, late: int, monkeypatch, without=()) -> float:
    """Two workers with the step size of N with Adam: the others would only average out noise."""
    gains = tw.Evened.gains
    monkeypatch.setattr(tw.Evened, "gains", lambda self, _, __, turn: gains(self, N, True, turn))
    cluster = Cluster(inner, **tw.isoloco(H, without=without), late=late).train(max(80 * H, 480))
    alarmed = cluster.workers[0].worker.monitor.diverged is not None
    return float("inf") if alarmed else cluster.models[0].loss()


@pytest.mark.exhaustive
@pytest.mark.parametrize("inner", ["exact", "momentum", "adam"])
@pytest.mark.parametrize(
    ("N", "H", "late"),
    [
        (16, 8, 8),
        *(pytest.param(*c, marks=slow) for c in [(2, 8, 0), (4, 4, 4), (256, 8, 3), (64, 32, 32)]),
        pytest.param(1024, 128, 128, marks=pytest.mark.exhaustive),
    ],
)
def test_the_default_ends_at_the_optimum(inner, N, H, late, monkeypatch) -> None:
    assert final_loss(inner, N, H, late, monkeypatch) < 0.01


@pytest.mark.exhaustive
def test_without_the_brake_it_would_not(monkeypatch) -> None:
    assert final_loss("exact", 81, 8, 8, monkeypatch, "damping") > 1


@pytest.mark.exhaustive
@pytest.mark.parametrize(("N", "shards", "fragments"), [(5, 1, 1), (2, 2, 2)])
def test_it_holds_with_owners_of_segments_and_in_sites(N, shards, fragments) -> None:
    cluster = Cluster("momentum", N, shards, **tw.isoloco(8), late=8, fragments=fragments)
    assert cluster.train(480).models[0].loss() < 0.01


@pytest.mark.parametrize("gain", [0.3, 1.0, 1.4, 2.0])
def test_with_the_lead_no_delay_makes_an_error_grow(gain) -> None:
    """The manual's argument, for entries that are sent at random times."""
    draws = np.random.default_rng(0)
    reach, chance = draws.random((2, 1000))
    error, pending, bound = np.ones(1000), np.zeros(1000), np.ones(1000)
    for _ in range(200):
        pending += gain * reach * (error - fractions(np.array(gain)) * pending)
        sent = pending * (draws.random(1000) < chance**3)
        error, pending = error - sent, pending - sent
        before, bound = bound, np.maximum(abs(error), abs(error - pending))
        assert (bound <= before + 1e-12).all()


@pytest.mark.parametrize("period", [2, 3, 6, 12, 25, 50])
def test_the_brake_stops_a_swing_and_lets_go_when_the_tensor_travels(period) -> None:
    sample, full = Sample.of(Spans.of(1024)), np.array([4.0])
    phases = np.linspace(0, 2 * np.pi, 1024, dtype=np.float32)
    brake = Damping.at(np.sin(phases), sample)
    for round in range(1, 2 * period + 10):
        brake = brake.after(np.sin(phases + 2 * np.pi * round / period), sample, full)
    assert brake.factors * full < 0.5
    for _ in range(40):
        brake = brake.after(brake.values + 1, sample, full)
    assert brake.factors == 1


def test_a_single_overshoot_does_not_stop_a_tensor() -> None:
    sample, full, ones = Sample.of(Spans.of(64)), np.array([4.0]), np.ones(64, np.float32)
    brake, gains = Damping.at(0 * ones, sample), []
    for place in (1, 2, 3, 4, 5, 4.5, 4.2, 4.1, 4.0):
        brake = brake.after(place * ones, sample, full)
        gains.append(brake.factors[0] * 4)
    assert 0.5 < min(gains) < 1


def test_a_round_ends_at_the_anchor_and_the_next_step_takes_the_lead() -> None:
    cluster = Cluster("exact", **tw.isoloco(2)).train(10)
    worker = cluster.workers[0]
    assert all(torch.equal(row, worker.anchor) for row in cluster.held())
    worker.zero_grad()
    cluster.all.step()
    assert worker.residual.any()
    sizes = torch.tensor(worker.worker.spans.sizes)
    leads = torch.tensor([gain.lookahead for gain in coefficients_of(worker.worker, worker.round)])
    assert leads.min() >= 0.5
    ahead = worker.anchor - worker.residual * leads.repeat_interleave(sizes)
    assert torch.equal(cluster.held()[0], ahead)


@pytest.mark.exhaustive
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize(("shards", "late"), [(1, 0), (1, 1), (2, 0), (2, 2)])
def test_the_lead_is_not_taken_for_something_learned(shards, late, dtype) -> None:
    cluster = Cluster("adam", 3, shards, dtype, **tw.isoloco(2), late=late).train(10)
    firsts = cluster.workers[::shards]

    def when_all_is_sent() -> torch.Tensor:
        return firsts[0].anchor - sum(worker.residual for worker in firsts) / 3

    before = when_all_is_sent()
    for worker in cluster.workers:
        worker.zero_grad()
    for _ in range(6):
        cluster.all.step()
    torch.testing.assert_close(when_all_is_sent(), before, rtol=0, atol=1e-7)


@pytest.mark.exhaustive
@pytest.mark.parametrize("stop", [12, 13, 15])
@pytest.mark.parametrize(
    "layout", [{}, {"late": 2}, {"shards": 2}, {"shards": 2, "late": 4, "fragments": 2}], ids=str
)
def test_a_resume_is_bit_identical_while_brake_and_lead_act(layout, stop) -> None:
    first, second = (Cluster("exact", **tw.isoloco(4), **layout) for _ in range(2))
    second.load(first.train(stop))
    assert first.workers[0].worker.monitor.factors[0] < 1
    assert torch.equal(first.train(9).held(), second.train(9).held())


def test_a_lockstep_with_late_rounds_saves_the_agreed_model() -> None:
    cluster = Cluster("momentum", **tw.qsparse_local_sgd(4), late=4).train(8)
    for model, own in zip(cluster.models, cluster.held(), strict=True):
        saved = nn.utils.parameters_to_vector(model.state_dict().values())
        assert torch.equal(saved, cluster.workers[0].anchor)
        assert not torch.equal(saved, own)


@pytest.mark.exhaustive
def test_layers_that_train_in_turns_keep_their_brakes(monkeypatch) -> None:
    monkeypatch.setattr(tw.Evened, "gains", lambda *_: (4.0, 3.0))

    def train(cluster: Cluster, rounds: range) -> Cluster:
        for round in rounds:
            for model in cluster.models:
                model.vector.requires_grad_(round % 2 == 0)
            cluster.train(4)
        return cluster

    first = train(Cluster("exact", **tw.isoloco(4)), range(10))
    second = Cluster("exact", **tw.isoloco(4)).load(first)
    assert torch.equal(*(train(each, range(10, 100)).held() for each in (first, second)))
    assert first.models[0].loss() < 0.01


def test_a_cleared_residual_does_not_return_by_another_fragments_lead() -> None:
    cluster = Cluster("adam", **tw.isoloco(2), fragments=2, clear_residual_at_drop=0.5).train(10)
    for drops in (False, True):
        for worker in cluster.workers:
            worker.param_groups[0]["lr"] *= 0.1 if drops else 1
            worker.zero_grad()
        for _ in range(2):
            cluster.all.step()
        assert (float(cluster.workers[0].residual.abs().max()) < 1e-6) == drops
