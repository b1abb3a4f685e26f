"""Each machine has a disk of its own: ranks receive the files that they need from their peers."""

from __future__ import annotations

import errno
import random
import shutil
from pathlib import Path

import pytest

import thinwire as tw
from tests.local_steps.runtime.runtime_cases import net, same_bits, sgd, whole_state
from tests.snapshots.snapshot_cases import Kept, files_of, in_memory
from thinwire.snapshots import start
from thinwire.snapshots.folder import File, Folder

METHOD = {"H": 2, "compressor": tw.TopK(k=2), "exchange": tw.Auto()}


def disks(top: Path, names: str) -> list[Path]:
    return [top / name for name in names]


@pytest.mark.exhaustive
@pytest.mark.parametrize("method", [METHOD, tw.choco_sgd(), tw.qsparse_async(H=2)], ids=range(3))
def test_swapped_ranks_resume_bit_identically(tmp_path: Path, monkeypatch, caplog, method) -> None:
    monkeypatch.setattr("thinwire.algorithm.exchange.chain.PIECE", 1000)
    calm = Kept(in_memory(), 3, **method).steps(9)
    Kept(disks(tmp_path, "abc"), 3, **method).steps(5).close()
    again = Kept(disks(tmp_path, "cab"), 3, start=1, **method)
    same_bits(whole_state(again.steps(4)), whole_state(calm))
    assert caplog.messages == []
    again.steps(6).close()
    assert {File.of(name).rank for name in files_of(tmp_path / "c")} == {0}


def test_a_new_machine_keeps_the_run_when_the_old_one_is_lost_next(tmp_path: Path) -> None:
    (first := Kept(disks(tmp_path, "ab"), **METHOD).steps(4)).close()
    Kept(disks(tmp_path, "cb"), start=1, **METHOD).close()
    (third := Kept(disks(tmp_path, "cd"), start=2, **METHOD)).close()
    assert third.done == 4
    same_bits(third.shells[1].anchor, first.shells[0].anchor)


@pytest.mark.parametrize("method", [tw.choco_sgd(), tw.qsparse_async(H=2)], ids=range(2))
def test_workers_with_models_of_their_own_restart_from_the_one_left(tmp_path, method) -> None:
    (first := Kept(disks(tmp_path, "ab"), **method).steps(4)).close()
    again = Kept(disks(tmp_path, "cb"), start=1, **method)
    for shell in again.shells:
        same_bits(shell.agreed, first.shells[1].agreed)
    again.steps(5).close()


def test_files_of_two_jobs_form_no_set(tmp_path: Path) -> None:
    Kept(disks(tmp_path, "ab"), **METHOD).steps(2).close()
    shutil.copytree(tmp_path / "a", tmp_path / "c")
    Kept(disks(tmp_path, "ab"), **METHOD).steps(2).close()
    Kept(disks(tmp_path, "cd"), start=1, **METHOD).steps(2).close()
    again = Kept(disks(tmp_path, "ad"), start=2, **METHOD)
    same_bits(again.shells[0].anchor, again.shells[1].anchor)
    assert [bool(shell.residual.any()) for shell in again.shells].count(True) == 1
    again.steps(2).close()


def test_disks_of_different_runs_are_refused_and_left_alone(tmp_path: Path) -> None:
    Kept(disks(tmp_path, "ab"), **METHOD).steps(2).close()
    Kept(disks(tmp_path, "cd"), **METHOD).steps(8).close()
    before = {file: file.read_bytes() for file in tmp_path.rglob("*.tws")}
    with pytest.raises(tw.ConfigError, match=r"rank 1 sees .* snapshots of different runs"):
        Kept(disks(tmp_path, "ad"), **METHOD)
    assert {file: file.read_bytes() for file in tmp_path.rglob("*.tws")} == before


def test_a_disk_without_room_for_a_peers_file_is_one_error(tmp_path: Path, monkeypatch) -> None:
    def full(folder: Folder):
        raise OSError(errno.ENOSPC, "No space left on device")

    Kept(disks(tmp_path, "ab"), **METHOD).steps(2).close()
    monkeypatch.setattr(Folder, "temporary", full)
    with pytest.raises(tw.SnapshotError, match=r"rank 1: .*No space left on device"):
        Kept(disks(tmp_path, "ac"), **METHOD)


def test_a_generator_inside_a_part_is_not_taken_from_a_peer(tmp_path: Path) -> None:
    class Sampler:
        def __init__(self, rank: int) -> None:
            self.at, self.dice = 0, random.Random(rank)

        def state_dict(self):
            return {"at": self.at, "dice": self.dice.getstate()}

        def load_state_dict(self, state) -> None:
            self.at = state["at"]
            self.dice.setstate(state["dice"])

    for names in ("ab", "ac"):
        models, samplers = [net(), net()], [Sampler(0), Sampler(1)]
        workers = [
            tw.LocalSGD(m, sgd(m.parameters()), group=tw.Seat(r, 2)) for r, m in enumerate(models)
        ]
        cluster, keepers = tw.LockStep(workers), [tw.Snapshots(d) for d in disks(tmp_path, names)]
        each = zip(keepers, models, workers, samplers, strict=True)
        cluster.run([k.resume_talk(m, w, data=s) for k, m, w, s in each])
        for sampler in samplers:
            sampler.at += 5
        cluster.run([keeper.take_talk() for keeper in keepers])
        for keeper in reversed(keepers):
            keeper.close()
    assert [sampler.at for sampler in samplers] == [10, 10]
    assert samplers[0].dice.random() != samplers[1].dice.random()


@pytest.mark.parametrize(
    ("before", "now", "meetings"),
    [("", "ab", 2), ("aa", "aa", 2), ("ab", "ab", 2), ("ab", "ba", 2), ("aa", "aaa", 2)],
)
def test_ranks_meet_twice_to_resume(tmp_path: Path, monkeypatch, before, now, meetings) -> None:
    def counted(worker, *given, **named):
        calls.append(worker.place[0])
        return real(worker, *given, **named)

    if before:
        Kept(disks(tmp_path, before), **METHOD).steps(4).close()
    real, calls = start.decide_together, []
    monkeypatch.setattr(start, "decide_together", counted)
    Kept(disks(tmp_path, now), len(now), **METHOD).close()
    assert calls.count(0) == meetings
