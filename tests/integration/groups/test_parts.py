"""In a bucket each rank compresses its own part, and workers of any sizes end with one model."""

from __future__ import annotations

import shutil

import pytest
import torch

import thinwire as tw
from tests.integration.groups import card_jobs
from tests.integration.groups import parts_jobs as jobs
from tests.integration.groups.contract import variant
from tests.integration.groups.ways import run_of
from thinwire.base.store import open_store
from thinwire.local_steps.store_rounds.reader import newest_model

pytestmark = [pytest.mark.exhaustive, pytest.mark.network]
UNEQUAL = [(2, "columns"), (1, "copies"), (3, "rows")]
COMPARED = tw.Watch(compare=1)


def trained(folder, layouts, **given):
    """Returns what the first rank has found; all ranks and an export must have its model."""
    with run_of("bucket", folder, N=sum(size for size, _ in layouts)) as run:
        ends = run.values(jobs.trains, layouts=layouts, **given)
    _, exported = newest_model(open_store(folder / "bucket"))
    models = [{name: t.flatten().tolist() for name, t in exported.items()}]
    same = all(end["end"] == models[0] for end in ends)
    assert same
    return ends[-1] | {"logs": run.logs}


@pytest.mark.parametrize(("dtype", "late"), [(torch.float32, 0), (torch.bfloat16, 2)])
def test_equal_machines_reach_the_bits_of_a_simulation(tmp_path, dtype, late) -> None:
    seats = [tw.Seat(rank, 2, shard, 2) for rank in (0, 1) for shard in (0, 1)]
    each = (card_jobs.replica(dtype, group=seat, late=late) for seat in seats)
    models, workers = zip(*each, strict=True)
    cluster = tw.LockStep(workers)
    for step in range(14):
        for seat, model in zip(seats, models, strict=True):
            card_jobs.gradients(model, seat.rank, step)
        cluster.step()
    cluster.sync()
    with run_of(variant(2, "bucket"), tmp_path) as run:
        found, _ = run.values(card_jobs.trains_over, engine="other", dtype=dtype, late=late)
    same = found["own"] == card_jobs.both_models(models[0])["own"]
    assert same


METHODS = {
    "default": tw.isoloco(H=2),
    "late": tw.isoloco(H=2) | {"late": 1},
    "momentum": tw.sparseloco(H=2) | {"outer": tw.Nesterov(0.5, 0.5), "residual": "bfloat16"},
    "isotropic": tw.isoloco(H=2, lr=1.5),
    "random": {
        "compressor": tw.RandK(k=20) >> tw.QSGD(bits=4),
        "outer": tw.DelayedNesterov(every=2),
    },
}


@pytest.mark.slow
@pytest.mark.parametrize("name", METHODS)
def test_unequal_machines_agree_to_the_bit_and_continue_with_other_ranks(tmp_path, name) -> None:
    method = METHODS[name] | {"watch": COMPARED}
    before = trained(tmp_path, UNEQUAL, method=method, steps=10, sliced=True)
    assert list((tmp_path / "bucket/pieces").iterdir())
    for file in [*tmp_path.glob("end-*"), *tmp_path.glob("store-*")]:
        file.unlink()
    after = trained(
        tmp_path, [(3, "copies"), (1, "copies"), (1, "copies")], method=method, steps=16
    )
    assert after["first"] >= 5
    assert after["end"]["a"] != before["end"]["a"] != jobs.whole(jobs.noise(0, 48, 33))


@pytest.mark.slow
@pytest.mark.parametrize("outer", [tw.Average(), jobs.Normalized()], ids=["mean", "normalized"])
def test_without_compression_the_ranks_do_not_change_the_result(tmp_path, outer) -> None:
    ends = []
    for layouts in ([(1, "copies")] * 2, [(2, "rows"), (2, "copies")]):
        (folder := tmp_path / str(len(ends))).mkdir()
        with run_of("bucket", folder, N=sum(size for size, _ in layouts)) as run:
            method = {"compressor": tw.Identity(), "outer": outer}
            ends += [end["end"] for end in run.values(jobs.trains, layouts=layouts, method=method)]
    same = ends == ends[:1] * 6
    assert same


def test_the_ranks_of_a_new_run_all_start_from_the_first_ones_weights(tmp_path) -> None:
    ends, layouts = [], [(2, "copies"), (1, "copies")]
    for apart in (False, True):
        (folder := tmp_path / str(apart)).mkdir()
        given = {"method": tw.isoloco(H=2), "shapes": dict.fromkeys("ab", (48, 40)), "steps": 4}
        ends.append(trained(folder, layouts, apart=apart, **given)["end"])
    same = ends[0] == ends[1]
    assert same


def test_a_bound_takes_the_norm_of_all_parts(tmp_path) -> None:
    method = tw.qsparse_local_sgd(H=2) | {"exchange": tw.Gather(bound=1.0), "watch": COMPARED}
    assert trained(tmp_path, UNEQUAL, method=method, louder=1)["held"] == {1: 6}


def test_a_rank_may_have_no_entries(tmp_path) -> None:
    layouts = [(3, "copies"), (1, "copies")]
    found = trained(tmp_path, layouts, method=tw.isoloco(H=2), shapes={"a": (2, 3)})
    assert found["end"]["a"] != jobs.whole(jobs.noise(0, 2, 3))


@pytest.mark.slow
@pytest.mark.parametrize("late", [0, 1])
def test_a_machine_that_was_silent_takes_a_later_state(tmp_path, late) -> None:
    method = tw.sparseloco(H=2) | {"outer": tw.Nesterov(0.5, 0.5), "late": late, "watch": COMPARED}
    layouts = [(1, "copies"), (2, "rows")]
    found = trained(tmp_path, layouts, method=method, steps=24, wait=3.0, away=8, sliced=True)
    assert not (tmp_path / "bucket/rounds/2").exists()
    assert "rounds ran without this worker" in found["logs"][1]


@pytest.mark.slow
@pytest.mark.parametrize("late", [0, 1])
def test_ranks_share_their_rows_once_for_all_the_rounds_that_they_replay(tmp_path, late) -> None:
    method = tw.isoloco(H=2) | {"late": late, "watch": COMPARED}
    layouts = [(1, "copies"), (2, "copies")]
    found = trained(tmp_path, layouts, method=method, steps=24, wait=3.0, away=8, every=100)
    assert "rounds ran without this worker" in found["logs"][1]
    assert found["unwritten"] == late


def test_a_nan_on_one_rank_stops_its_machine_and_not_the_others(tmp_path) -> None:
    with run_of("bucket", tmp_path, N=3) as run:
        layouts, method = [(1, "copies"), (2, "rows")], tw.isoloco(H=2)
        other, *ranks = run.start(jobs.trains, layouts=layouts, method=method, wait=1.0, poisoned=2)
    assert not other.error
    assert [end.error.partition(":")[0] for end in ranks] == ["NonFiniteError"] * 2
    assert "'a'" in ranks[0].error


def test_a_state_with_a_lost_piece_gives_way_to_the_one_before(tmp_path, caplog) -> None:
    found = trained(tmp_path, [(2, "rows")], method=tw.isoloco(H=2), sliced=True)
    folders = sorted((tmp_path / "bucket/pieces").iterdir())
    assert [folder.name.partition(".")[0] for folder in folders] == ["4", "6"]
    (folders[-1] / "3").unlink()
    done, exported = newest_model(open_store(tmp_path / "bucket"))
    assert (done, jobs.whole(exported["a"])) == (6, found["end"]["a"])
    assert "state/6 is damaged" in caplog.text
    shutil.rmtree(folders[0])
    with pytest.raises(tw.ConfigError, match="state/4, state/6 is damaged"):
        newest_model(open_store(tmp_path / "bucket"))
