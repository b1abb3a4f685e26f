"""The default is stable, and divergence is reported, in each way of training together."""

from __future__ import annotations

import pytest

import thinwire as tw
from tests.algorithm.default_method.quadratics import Cluster, Quadratic
from tests.integration.groups.contract import variant
from tests.integration.groups.loop_jobs import values
from tests.integration.groups.stability_jobs import descends
from tests.integration.groups.ways import run_of

pytestmark = [pytest.mark.exhaustive, pytest.mark.network]
ways = pytest.mark.parametrize("way", ["process group", variant(2), "elastic", "bucket"])


@ways
def test_late_rounds_end_at_the_optimum_as_in_a_simulation(way, tmp_path) -> None:
    method = {**tw.isoloco(8), "late": 8}
    with run_of(way, tmp_path) as run:
        first, second = run.values(descends, inner="momentum", rounds=50, **method)
    assert first == second
    assert (first["loss"] < 0.01, first["diverged"]) == (True, None)
    if way == "process group":
        simulated = Cluster("momentum", shards=getattr(way, "each", 1), **method).train(408)
        assert first["saved"] == values(simulated.models[0].state_dict().values())


@ways
def test_all_workers_fall_back_in_one_round(way, tmp_path) -> None:
    with run_of(way, tmp_path) as run:
        first, second = run.values(descends, inner="too fast", rounds=22, **tw.isoloco(4))
        assert first == second
        for log in run.logs:
            assert f"round {first['diverged']}: the run diverges" in log
        if way == "bucket":
            later, _ = run.values(descends, inner="exact", rounds=22, **tw.isoloco(4))
            assert later["diverged"] == first["diverged"]


def test_the_workers_of_a_hub_report_divergence(tmp_path) -> None:
    with run_of("hub", tmp_path, model=Quadratic()) as run:
        run.values(descends, inner="too fast", rounds=40)
    assert all("the run diverges: the entries of tensor" in log for log in run.logs)
