"""A script that fits on its card still does with rounds; sizes are bytes for a parameter."""

from __future__ import annotations

import pytest

import thinwire as tw
from tests.integration.groups import room_jobs as jobs
from tests.integration.groups.contract import variant
from tests.integration.groups.ways import run_of

pytest.importorskip("triton", minversion="3.6")
pytestmark = [pytest.mark.exhaustive, pytest.mark.network, pytest.mark.slow]
HOST, CARD, NARROW = "cpu float32", "cuda float32", "cuda bfloat16"


def chosen(found: list[dict]) -> list[str]:
    """Returns what each worker has chosen, after a check that all end with the same bits."""
    assert [(each["end"], each["races"]) for each in found] == [(found[0]["end"], [])] * len(found)
    return [each["chosen"] for each in found]


def test_workers_with_other_room_agree_and_resume_to_the_last_bit(tmp_path) -> None:
    with run_of("process group", tmp_path) as run:
        whole = run.values(jobs.trains, free=[0.5, 22], late=2)
        assert [log.count("of GPU memory") for log in run.logs] == [1, 1]
        resumed = run.values(jobs.trains, free=[0.5, 22], late=2, resumes=True)
        assert chosen(whole + resumed) == [HOST, NARROW] * 2
        elsewhere = run.values(jobs.trains, free=[99, 0.5], late=2, resumes=True)
        assert chosen(elsewhere) == [CARD, HOST]


@pytest.mark.parametrize("late", [2, 0])
def test_the_ranks_of_a_machine_follow_its_fullest_card(tmp_path, late) -> None:
    given = {"free": [99, 0.5, 99, 99], "late": late}
    with run_of(variant(2), tmp_path) as run:
        found = run.values(jobs.trains, **given) + run.values(jobs.trains, resumes=True, **given)
    assert chosen(found) == [HOST, CARD] * 2


@pytest.mark.parametrize("way", ["elastic", "bucket", "hub"])
def test_a_full_card_trains_beside_an_empty_one(tmp_path, way) -> None:
    with run_of(way, tmp_path, model=jobs.net()) as run:
        found = run.values(jobs.trains, free=[0.5, 99])
    if way == "hub":  # Its workers keep their state on the host, and end at their own times.
        assert [each["chosen"] for each in found] == [HOST, HOST]
    else:
        assert chosen(found) == [HOST, CARD]


@pytest.mark.parametrize(
    ("free", "places"),
    [
        ([99, 0.5, 99], [HOST, HOST, CARD]),
        pytest.param([99, 99, 0.5], [CARD, CARD, HOST], marks=pytest.mark.exhaustive),
    ],
)
def test_joined_machines_choose_each_for_itself(tmp_path, free, places) -> None:
    with run_of("process group", tmp_path, 3) as run:
        assert chosen(run.values(jobs.joins, sizes=(2, 1), free=free)) == places


def test_the_correction_of_gradients_leaves_a_card_without_room(tmp_path) -> None:
    with run_of("process group", tmp_path, 3) as run:
        found = run.values(jobs.trains, free=[0.5, 22, 99], drifts=True)
    assert chosen(found) == [HOST, CARD, CARD]
    assert [each["shifts"] for each in found] == [{"cpu"}, {"cpu"}, {"cuda"}]


def test_the_choice_waits_for_a_step_that_the_scaler_has_not_skipped(tmp_path) -> None:
    with run_of("process group", tmp_path) as run:
        assert run.values(jobs.overflows) == [["cpu", "cuda"]] * 2


def test_a_script_for_ddp_chooses_too(tmp_path) -> None:
    with run_of("process group", tmp_path) as run:
        assert chosen(run.values(jobs.wraps, free=[0.5, 13])) == [HOST, NARROW]


def test_rounds_need_no_more_than_the_buckets_of_ddp_even_without_activations(tmp_path) -> None:
    with run_of("process group", tmp_path) as run:
        found = run.values(jobs.counts, shapes=jobs.SHAPES, free=4, late=1, **tw.isoloco(H=2))
    assert [each["chosen"] for each in found] == [HOST, HOST]
    assert found[0]["between"] < 0.01 < found[0]["peak"] < 4


METHODS = {name: preset() | {"H": 2} for name, preset in tw.PRESETS.items()} | {
    "late": tw.isoloco(H=2) | {"late": 2},
    "fragments": tw.isoloco(H=2) | {"late": 1, "fragments": 2},
    "buffers": tw.isoloco(H=2) | {"buffers": "average"},
    "by tensor": tw.isoloco(H=2) | {"compressor": {"0": tw.Identity(), "*": tw.Sign()}},
    "all-reduce": {"H": 2, "exchange": tw.AllReduce()},
    "ledger": tw.qsparse_local_sgd(H=2) | {"ledger": tw.Ledger()},
}


@pytest.mark.parametrize(
    "names",
    [("late",), pytest.param(METHODS, marks=pytest.mark.exhaustive)],
)
def test_a_method_keeps_to_its_plan_and_ends_as_if_it_had_begun_on_the_card(tmp_path, names):
    methods = {name: METHODS[name] for name in names}
    with run_of("process group", tmp_path) as run:
        moved = run.values(jobs.by_method, methods=methods)
        there, _ = run.values(jobs.by_method, methods=methods, outer_on="model")
    assert [name for name in names if moved[0][name][0] != there[name][0]] == []
    assert {name: left for each in moved for name, (_, left) in each.items() if left < 0} == {}
