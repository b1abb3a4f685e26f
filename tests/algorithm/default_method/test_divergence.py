"""A run that diverges says so, and a sound one does not."""

from __future__ import annotations

import numpy as np
import pytest
import torch

import thinwire as tw
from tests.algorithm.default_method.quadratics import Cluster
from thinwire.algorithm.default_method.divergence import CHECK_INTERVAL, Trend
from thinwire.algorithm.default_method.sample import Sample
from thinwire.algorithm.default_method.update import Coefficients
from thinwire.base.flat import Spans
from thinwire.local_steps.runtime.update import coefficients_of


def first_finding(size, tensors: int = 3) -> int | None:
    """Returns the round in which a tensor of this size in each round is found to diverge."""
    sample = Sample.of(Spans(tuple("abc"[:tensors]), ((100,),) * tensors))

    def values(round: int):
        return sample.spread(np.array([size(round), *[0.05] * (tensors - 1)]))

    trend = Trend.at(values(0), sample)
    for round in range(CHECK_INTERVAL, 1000, CHECK_INTERVAL):
        trend, found = trend.after(values(round), sample, round, steps=8)
        if found:
            assert found.tensor == 0
            return round
    return None


@pytest.mark.parametrize(
    ("size", "by"),
    [
        pytest.param(lambda r: 0.05 * 2.0**r, 10, id="doubles in each round"),
        pytest.param(lambda r: 0.05 * 1.01**r, 350, id="grows by a percent a round"),
        pytest.param(lambda r: 0.05 if r < 300 else 5.0, 300, id="jumps in mid-run"),
        pytest.param(lambda r: 1e5 if r else 0.05, 5, id="explodes at once and stays"),
        pytest.param(lambda r: 0.05 * (-1) ** r, 20, id="swings within bounds"),
    ],
)
def test_divergence_is_found(size, by) -> None:
    assert first_finding(size) <= by


@pytest.mark.parametrize(
    "size",
    [
        pytest.param(lambda r: 0.1 * r, id="grows steadily from zero"),
        pytest.param(lambda r: 1e-3 * min(r, 200) ** 2, id="during a warm-up"),
        pytest.param(lambda r: 1 / (1 + 1e4 * 0.8**r), id="leaves a saddle"),
        pytest.param(lambda r: 0.001 * r + 0.05 * max(0, r - 600), id="the rate is raised"),
        pytest.param(lambda r: 0.5**r, id="decays to zero"),
        pytest.param(lambda r: 1e-3 * (-1) ** r, id="is noise around zero"),
    ],
)
def test_learning_is_not_divergence(size) -> None:
    assert first_finding(size) is None


def test_a_linear_model_may_have_large_targets() -> None:
    assert first_finding(lambda r: 1e6 * (1 - 0.9**r), tensors=2) is None
    assert first_finding(lambda r: 0.05 if r < 30 else 5.0, tensors=2) is None


def test_the_ranks_of_a_site_hold_each_entry_of_the_sample_once() -> None:
    whole = Sample.of(Spans(("w",), ((1024, 64),)))
    parts = [
        (low, Sample.of(Spans(("w",), ((high - low,),), ((low, high, 65536),))))
        for low, high in ((0, 0), (0, 640), (640, 65536))
    ]
    assert torch.equal(torch.cat([part.index + low for low, part in parts]), whole.index)
    assert len((whole.index % 64).unique()) == 64


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("inner", "method", "way_out"),
    [
        ("too fast", tw.qsparse_local_sgd(4), "a lower learning rate"),
        ("too fast", tw.qsparse_async(4), "a lower learning rate"),
        ("too fast", {**tw.qprsgd_gossip(), "H": 4}, "a lower learning rate"),
        ("too fast", {"H": 4, "late": 1, "fragments": 2}, "late=0"),
        ("exact", {"H": 4, "outer": tw.Average(2.5)}, "a shorter outer step than Average(lr=2.5)"),
    ],
)
def test_any_method_names_the_tensor_and_the_way_out(inner, method, way_out, caplog) -> None:
    Cluster(inner, 3, **method).train(80)
    (line,) = [m for m in caplog.messages if m.startswith("rank 0") and "run diverges" in m]
    assert "tensor 'matrix'" in line
    assert way_out in line


@pytest.mark.exhaustive
@pytest.mark.parametrize("layout", [{}, {"shards": 2, "late": 2, "fragments": 2}], ids=str)
def test_the_default_falls_back_on_all_ranks_and_recovers(layout, caplog, monkeypatch) -> None:
    # A fault that the brake cannot mend.
    monkeypatch.setattr("thinwire.algorithm.default_method.damping.DOWN", 0.0)
    monkeypatch.setattr(tw.Evened, "gains", lambda *_: (3.0, 1.0))
    cluster, resumed = (Cluster("exact", H=2, outer=tw.Evened(), **layout) for _ in range(2))
    resumed.load(cluster.train(41))
    (round,) = {each.worker.monitor.diverged for each in cluster.workers + resumed.workers}
    first = round + layout.get("fragments", 1)
    assert caplog.text.count(f"From round {first} on, all workers fall back to the plain mean") == 2
    assert coefficients_of(cluster.workers[0].worker, first) == [Coefficients(1.0, 0.0)] * 2
    assert torch.equal(cluster.train(60).held(), resumed.train(60).held())
    assert cluster.models[0].loss() < 0.01
    assert "still diverges" not in caplog.text


@pytest.mark.slow
def test_the_default_says_so_again_if_the_plain_mean_does_not_help(caplog) -> None:
    Cluster("too fast", **tw.isoloco(4)).train(200)
    assert "The plain mean has not helped. Resume from an earlier checkpoint" in caplog.text


def test_larger_weights_that_the_program_loads_have_not_grown(caplog) -> None:
    cluster = Cluster("exact", **tw.isoloco(2))
    for size in (1, 5, 30):
        for model in cluster.models:
            model.optima = [size * best for best in model.optima]
            model.load_state_dict(dict(zip(("matrix", "vector"), model.optima, strict=True)))
        cluster.train(12)
    assert "diverges" not in caplog.text
