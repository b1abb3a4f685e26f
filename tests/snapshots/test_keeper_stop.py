"""The request to stop travels with the round, so that `after_step` waits for nobody."""

import pytest

import thinwire as tw
from tests.local_steps.runtime.runtime_cases import Run
from tests.snapshots.snapshot_cases import Kept, files_of

WAYS = {
    "gather": (2, {"exchange": tw.Gather()}),
    "sharded": (6, tw.qsparse_local_sgd(H=1)),
    "server": (3, {"exchange": tw.Server()}),
    "all-reduce": (3, {"exchange": tw.AllReduce()}),
    "gossip": (4, tw.d_psgd()),
    "late": (2, tw.qsparse_local_sgd(H=2) | {"late": 1}),
    "fragments": (2, tw.qsparse_local_sgd(H=2) | {"late": 1, "fragments": 2}),
}


@pytest.mark.exhaustive
@pytest.mark.parametrize("way", WAYS)
def test_after_step_sends_nothing_unless_a_snapshot_is_due(tmp_path, way):
    N, settings = WAYS[way]
    run = Kept(tmp_path, N, every=100, **settings)
    for _ in range(6):
        Run.step(run)
        for keeper in run.keepers:
            assert list(keeper.after_step_talk()) == []
    run.close()


@pytest.mark.exhaustive
@pytest.mark.parametrize("way", WAYS)
def test_one_rank_stops_all_after_the_same_round(tmp_path, way):
    N, settings = WAYS[way]
    run = Kept(tmp_path, N, every=100, **settings)
    assert not any(run.step() for _ in range(4))
    run.keepers[-1].stop()
    assert any(run.step() for _ in range(3))
    assert len(files_of(tmp_path)) == N
    run.close()


def test_old_snapshots_are_removed_once_a_round_shows_that_all_have_the_new_one(tmp_path):
    run = Kept(tmp_path, every=3, keep=1)
    run.steps(6).settle()
    assert len(files_of(tmp_path)) == 4
    run.step()
    assert [name[:21] for name in files_of(tmp_path)] == ["snapshot-000000000006"] * 2
    run.close()


def test_rounds_continue_after_one_rank_has_closed_its_snapshots(tmp_path):
    run = Kept(tmp_path, every=100).steps(2)
    run.keepers[0].close()
    Run.step(run)
    assert [shell.round for shell in run.shells] == [3, 3]
    run.close()
