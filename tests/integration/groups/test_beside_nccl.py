"""What NCCL and cards do otherwise than Gloo and the host, shown on a CPU."""

from __future__ import annotations

import pytest

from tests.integration.groups import nccl_jobs as jobs
from tests.integration.groups.contract import variant
from tests.integration.groups.ways import Run, run_of

pytestmark = [pytest.mark.exhaustive, pytest.mark.network]


def test_a_rank_takes_part_in_rounds_from_a_collective_that_has_yet_to_connect(tmp_path) -> None:
    with run_of("process group", tmp_path) as run:
        found = run.values(jobs.stops_before_first_collectives)
    assert found == [{"rounds": 2, "total": 2.0}] * 2


def test_a_round_ends_although_one_rank_has_moved_its_model_to_the_host(tmp_path) -> None:
    pytest.importorskip("triton", minversion="3.6")
    with run_of(variant(2), tmp_path) as run:
        first, second = run.values(jobs.one_rank_is_on_the_host)
    assert first == second
    assert any(first)


def test_shards_on_the_host_join_export_and_follow_beside_an_engine_for_cards(tmp_path) -> None:
    with run_of(variant(2, "bucket"), tmp_path) as run:
        first, second = run.values(jobs.shards_are_on_the_host)
    assert first["equal"] == [True, True]
    assert first["shown"] == second["shown"] == (True, True)


def test_each_machines_cards_draw_their_own_numbers_from_the_scripts_seeds(tmp_path) -> None:
    first, second, third = Run("bucket", 3, tmp_path).values(jobs.seeds_its_card)
    assert first[0] == second[0]
    assert len({100, 101, first[1], second[1], third[1]}) == 5
    assert (first[2], second[2], third[2]) == (first[1], second[1], third[1])
    assert second[3] == third[3]
    assert len({5, first[3], second[3]}) == 3


def test_a_rank_that_has_ended_takes_part_in_a_late_round_and_in_the_last(tmp_path) -> None:
    with run_of("process group", tmp_path) as run:
        first, second = run.values(jobs.ends_before_a_late_round)
    assert not any("did not run" in log for log in run.logs)
    assert first == second
