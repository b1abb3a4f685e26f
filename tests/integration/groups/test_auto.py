"""The default of a script for DDP, H="auto", between processes."""

from __future__ import annotations

import re

import pytest

import thinwire as tw
from tests.integration.groups import auto_jobs as jobs
from tests.integration.groups.contract import variant
from tests.integration.groups.ways import run_of

pytestmark = pytest.mark.network
layouts = pytest.mark.parametrize("way", ["process group", variant(2)], ids=["ranks", "machines"])


@pytest.mark.exhaustive
@layouts
def test_it_follows_the_line_and_the_log_replays_the_run(way, tmp_path) -> None:
    with run_of(way, tmp_path) as run:
        first, second = run.values(jobs.script)
        log = run.logs[0]
        again, _ = run.values(jobs.script, H=first["H"])
    assert (first["end"], first["H"]) == (second["end"], second["H"])
    assert (first["outer"], first["position"]) == ("Evened", 160)
    assert first["loss"] < 0.1
    assert (first["H"][1][:3], first["H"][-1][1:3]) == ((3, 8, 8), (4, 0))
    told = r"from round (\d+) on, a round begins every (\d+) steps, and [a-z ]+(\d*)(; updates)?"
    lines = re.findall(told, log)
    logged = [(*(int(n or 0) for n in line[:3]), bool(line[3])) for line in lines]
    assert tuple(logged) == first["H"][1:]
    assert again["end"] == first["end"]
    assert "a few percent of loss" not in log


@pytest.mark.exhaustive
@layouts
def test_a_probe_fits_the_first_round_to_a_capped_link(way, tmp_path) -> None:
    with run_of(way, tmp_path) as run:
        first, second = run.values(jobs.on_a_capped_link)
        again, _ = run.values(jobs.on_a_capped_link, H=first["H"])
    assert (first["end"], first["H"]) == (second["end"], second["H"])
    assert first["H"][0][3] >= 3
    # The script's loop says when it ends, so its last round has its last step.
    assert (4, 11, 0) in [stage[:3] for stage in first["H"]]
    assert first["rounds"] == 5
    assert first["bits_a_second"] < 1e6
    assert again["end"] == first["end"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("way", ["process group", variant(2), "elastic", "bucket"])
def test_late_auto_follows_the_line_in_the_same_way(way, tmp_path) -> None:
    with run_of(way, tmp_path) as run:
        first, second = run.values(jobs.chooses_lateness, late="auto")
        if way == "process group":
            assert run.values(jobs.chooses_lateness, H=first["H"])[0]["end"] == first["end"]
    assert first["end"] == second["end"]
    assert [first["late"][round] for round in (0, 5, 23)] == [1, 8, 0]


@pytest.mark.exhaustive
def test_late_auto_lets_fragments_take_turns(tmp_path) -> None:
    with run_of("process group", tmp_path) as run:
        first, second = run.values(jobs.chooses_lateness, late="auto", fragments=2)
    assert first == second
    assert re.findall(r"beside the next (\d)", run.logs[0])[-1] == "1"
    assert "beside the next 8" in run.logs[0]


@pytest.mark.exhaustive
@layouts
def test_a_file_saved_with_a_round_on_its_way_resumes(way, tmp_path) -> None:
    with run_of(way, tmp_path) as run:
        run.values(jobs.script, stop=43)
        own, _ = run.values(jobs.script, load="own")
        first, second = run.values(jobs.script, load="first")
        mates = [mate.value for mate in run.mates]
        whole, _ = run.values(jobs.script, H=own["H"])
    assert own["H"][1][:3] == (3, 8, 8)
    assert own["end"] == whole["end"]
    for other in (second, *mates):
        assert (other["end"], other["H"], other["position"]) == (first["end"], first["H"], 160)


@pytest.mark.exhaustive
@layouts
def test_a_layer_may_begin_to_train_while_a_round_is_on_its_way(way, tmp_path) -> None:
    with run_of(way, tmp_path) as run:
        first, second = run.values(jobs.script, thaw_at=43)
    assert first["end"] == second["end"]
    assert first["H"][1][:3] == (3, 8, 8)
    assert first["end"][:16] != jobs.values(jobs.wide().parameters())[:16]
    assert first["loss"] < 0.1


@pytest.mark.exhaustive
def test_a_script_that_reads_its_state_after_every_step_gets_no_overlap(tmp_path) -> None:
    with run_of("process group", tmp_path) as run:
        first, _ = run.values(jobs.script, reads=True)
    assert {late for _, _, late, _ in first["H"]} == {0}
    assert "overlaps nothing" not in run.logs[0]


@pytest.mark.in_ci("ranks")
@layouts
def test_a_file_of_the_earlier_default_resumes_as_it_was(way, tmp_path) -> None:
    with run_of(way, tmp_path) as run:
        whole, _ = run.values(jobs.script, stop=60, **tw.qsparse_local_sgd())
        run.values(jobs.script, stop=21, **tw.qsparse_local_sgd())
        own, _ = run.values(jobs.script, stop=60, load="own")
        first, second = run.values(jobs.script, stop=60, load="first")
    assert own == whole
    assert first["end"] == second["end"]
    assert (second["H"], second["outer"]) == (8, "Average")


@pytest.mark.exhaustive
def test_snapshots_keep_the_schedule(tmp_path) -> None:
    with run_of("process group", tmp_path) as run:
        run.values(jobs.keeps_snapshots, stop=60)
        first, second = run.values(jobs.keeps_snapshots, stop=140)
        whole, _ = run.values(jobs.keeps_snapshots, stop=140, H=first["H"], disk="other")
    assert first == second == whole
    assert first["H"][1][:3] == (3, 8, 8)


def test_snapshots_of_the_earlier_isoloco_resume_as_they_were(tmp_path) -> None:
    former = tw.isoloco(8, lr=2.5)
    with run_of("process group", tmp_path) as run:
        run.values(jobs.keeps_snapshots, stop=20, **former)
        resumed = run.values(jobs.keeps_snapshots, stop=40, H=8)
        assert resumed == run.values(jobs.keeps_snapshots, stop=40, disk="other", **former)


@pytest.mark.exhaustive
@pytest.mark.parametrize("way", ["elastic", "bucket"])
def test_a_worker_takes_the_earlier_default_of_the_run_that_it_joins(way, tmp_path) -> None:
    with run_of(way, tmp_path) as run:
        first, second = run.values(jobs.joins_an_older_run)
    assert first == second
    assert second["outer"] == "Isotropic"
