"""What real stores do to a run: it goes on, or ends with the cause and the way out.

One worker runs at a time, and its waits take no real time.
"""

from __future__ import annotations

import errno
import json
import logging
import os
import shutil
import threading
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import fsspec
import pytest
import torch
from fsspec.implementations.local import LocalFileSystem
from torch import nn

import thinwire as tw
from tests.local_steps.store_rounds.like_s3 import LikeS3
from thinwire.base import store as stores
from thinwire.base import system
from thinwire.base.encryption import make_key_file
from thinwire.base.location import locate
from thinwire.base.store import open_store
from thinwire.cli import main
from thinwire.coordination.machine.identity import MachineId
from thinwire.coordination.plans.plan import Plan
from thinwire.coordination.state.phases import Phase
from thinwire.coordination.store.driver import Driver
from thinwire.local_steps.join_protocol.rounds import opening, protocol
from thinwire.local_steps.join_protocol.rounds.environment import Environment
from thinwire.local_steps.store_rounds.reader import newest_model

URL = "likes3://b/run"


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> Iterator[SimpleNamespace]:
    """Virtual time; `at_pause` is called whenever a worker waits."""
    clock = SimpleNamespace(now=0.0, at_pause=lambda: None)

    def sleep(seconds: float) -> None:
        clock.now += seconds
        assert clock.now < 1e4, "it waits without end"
        if seconds:
            clock.at_pause()

    monkeypatch.setattr(system.System, "sleep", staticmethod(sleep))
    monkeypatch.setattr(system.System, "monotonic", staticmethod(lambda: clock.now))
    monkeypatch.setattr(stores, "EXCLUSIVE", (*stores.EXCLUSIVE, "likes3"))
    monkeypatch.setattr(os, "fsync", lambda file: None)
    fsspec.register_implementation("likes3", LikeS3, clobber=True)
    LikeS3.start()
    yield clock
    LikeS3.start()


class Worker:
    def __init__(
        self, where: Any, rank: int = 0, N: int = 1, model: Any = None, seed: int = 0, **more: Any
    ) -> None:
        torch.manual_seed(seed)
        self.model = nn.Linear(4, 2) if model is None else model
        inner = torch.optim.SGD([p for p in self.model.parameters() if p.requires_grad], lr=0.1)
        group = more.pop("group", None) or tw.Bucket(where, rank, N, **{"every": 2, **more})
        exact = {"compressor": tw.Identity(), "exchange": tw.Gather()}
        self.optimizer = tw.LocalSGD(self.model, inner, group=group, H=1, **exact)

    def train(self, rounds: int) -> list[float]:
        while self.optimizer.round < rounds:
            self.optimizer.zero_grad()
            self.model(5 + torch.randn(8, 4)).tanh().mean().backward()
            self.optimizer.step()
        return list(self.optimizer.anchor.tolist())


def failing(kind: str, error: Exception) -> None:
    def trouble(asked: str, key: str) -> None:
        if asked == kind:
            raise error

    LikeS3.trouble = staticmethod(trouble)


# A name means one place, and a place holds one run.


def test_a_name_means_one_place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("NOT_SET", raising=False)
    monkeypatch.chdir(tmp_path)
    for name in ("~/run", "$HOME/run", "run", "file://~/run", Path(f"file://{tmp_path}/run")):
        assert locate(name) == tmp_path / "run"
    for name in (Path("s3://b/run"), "filecache::s3://b/run/", Path("simplecache::s3://b/run")):
        assert locate(name) == "s3://b/run"
    for name, words in [("$NOT_SET/a", "not set"), (Path("s3://b").resolve(), "as a string")]:
        with pytest.raises(tw.ConfigError, match=words):
            locate(name)
    with pytest.raises(tw.ConfigError, match="empty name"):
        tw.Bucket("", 0, 1)


def test_a_run_and_its_snapshots_stay_when_the_program_changes_folder(
    tmp_path, monkeypatch
) -> None:
    (tmp_path / "later").mkdir()
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    worker, all_of_them = Worker("run"), [tw.Snapshots(name) for name in ("kept", "~/at-home")]
    monkeypatch.chdir(tmp_path / "later")
    for rounds, snapshots in enumerate(all_of_them, 1):
        with snapshots:
            snapshots.resume(worker.model, worker.optimizer)
            worker.train(rounds)
            snapshots.after_step()
    assert os.listdir() == []
    assert sorted(os.listdir(tmp_path)) == ["at-home", "kept", "later", "run"]


def test_the_log_says_whether_a_run_is_created_or_continued(tmp_path: Path, caplog) -> None:
    with caplog.at_level(logging.INFO, "thinwire"):
        (first := Worker(tmp_path)).train(3)
        first.optimizer.leave()
        Worker(tmp_path, seed=1)
    assert f"rank 0 creates a new run in {tmp_path}, at round 0" in caplog.text
    (warning,) = (r.getMessage() for r in caplog.records if r.levelno == logging.WARNING)
    assert f"continues the run in {tmp_path} at round 3. That run began with other" in warning


def test_nothing_but_the_runs_own_objects_is_removed(tmp_path: Path) -> None:
    (tmp_path / "used/state").mkdir(parents=True)
    (tmp_path / "used/state/1").write_text("mine")
    with pytest.raises(tw.ConfigError, match=r"holds state/ but no run\.json"):
        Worker(tmp_path / "used")
    assert os.listdir(tmp_path / "used") == ["state"]
    (worker := Worker(run := tmp_path / "run")).train(1)
    for name in ("rounds/0/notes", "state/best", "state/.0-0123456789ab.part"):
        (run / name).write_text("x")
    worker.train(6)
    assert os.listdir(run / "rounds/0") == ["notes"]
    assert sorted(os.listdir(run / "state")) == ["4", "6", "best"]


@pytest.mark.parametrize("mount_point_stays", [False, True])
def test_a_run_that_vanishes_is_waited_for(tmp_path, clock, caplog, mount_point_stays) -> None:
    run, away = tmp_path / "run", tmp_path / "away"
    (worker := Worker(run, patience=100)).train(2)
    run.rename(away)
    if mount_point_stays:
        run.mkdir()
    with pytest.raises(tw.TransportError, match=r"has been gone for 10\d s"):
        worker.train(3)
    worker.optimizer.leave()
    assert list(run.glob("*")) == []
    assert run.exists() == mount_point_stays
    assert "as when a mount drops" in caplog.text
    clock.at_pause = lambda: away.exists() and away.rename(run)
    assert worker.train(4) == Worker(run).train(0)


def test_a_worker_ends_if_its_folder_holds_a_new_run(tmp_path: Path) -> None:
    (old := Worker(tmp_path / "run")).train(1)
    shutil.rmtree(tmp_path / "run")
    Worker(tmp_path / "run", rank=1, N=2)
    with pytest.raises(tw.ConfigError, match="now holds another run"):
        old.train(2)


def test_of_two_processes_of_one_rank_the_older_ends_and_says_no_goodbye(tmp_path: Path) -> None:
    older, newer = Worker(tmp_path), Worker(tmp_path)
    newer.train(1)
    with pytest.raises(tw.ConfigError, match="another process was started as rank 0"):
        older.train(2)
    older.optimizer.leave()
    assert not list(tmp_path.rglob("*.left"))


# No endless wait.


@pytest.mark.parametrize("kind", ["PUT", "GET", "LIST"])
def test_a_refusal_ends_a_worker_soon_and_an_outage_after_its_patience(kind: str, clock) -> None:
    (worker := Worker(URL, patience=600)).train(1)
    failing(kind, PermissionError("Access Denied"))
    with pytest.raises(tw.ConfigError, match=r"Access Denied \(when asked to"):
        worker.train(2)
    assert clock.now < 10
    failing(kind, ConnectionError("no route"))
    with pytest.raises(tw.TransportError, match=r"has failed for 6\d\d s .* no route"):
        worker.train(2)
    ended = clock.now
    worker.optimizer.leave()
    assert clock.now == ended


def test_renewed_credentials_are_picked_up(monkeypatch: pytest.MonkeyPatch) -> None:
    valid = ["old"]

    class WithToken(LikeS3):
        def __init__(self, **options: Any) -> None:
            super().__init__(**options)
            self.token = valid[0]

        def _ask(self, kind: str, path: str) -> str:
            if self.token != valid[0]:
                raise PermissionError("ExpiredToken")
            return super()._ask(kind, path)

    fsspec.register_implementation("likes3", WithToken, clobber=True)
    (worker := Worker(URL)).train(1)
    valid[0] = "new"
    assert worker.train(3) == Worker(URL).train(0)


def test_a_failed_clean_up_stops_no_training(caplog, clock) -> None:
    failing("DELETE", PermissionError("Access Denied"))
    assert Worker(URL).train(9) == Worker(URL).train(0)
    assert caplog.text.count("cannot be removed (PermissionError: Access Denied)") == 1
    assert clock.now < 1


@pytest.mark.parametrize("error", [OSError(errno.ENOSYS, "501"), TypeError("no keyword 'mode'")])
def test_a_store_without_conditional_writes_trains(error: Exception, caplog) -> None:
    class Plain(LikeS3):
        def pipe_file(self, path: str, value: bytes, **mode: Any) -> None:
            if mode:
                raise error
            super().pipe_file(path, value)

    fsspec.register_implementation("likes3", Plain, clobber=True)
    assert Worker(URL, N=2).train(3) == Worker(URL, rank=1, N=2).train(0)
    assert "rank 0 alone ends rounds" in caplog.text


def test_a_url_with_real_folders_and_a_password(tmp_path: Path, caplog) -> None:
    class Share(LocalFileSystem):
        protocol, fails = "share", False

        @classmethod
        def _strip_protocol(cls, path: str) -> str:
            return str(super()._strip_protocol(path.rpartition("@")[2]))

        def ls(self, *given: Any, **named: Any) -> Any:
            if self.fails:
                raise ConnectionError(f"cannot reach {url}")
            return super().ls(*given, **named)

    fsspec.register_implementation("share", Share, clobber=True)
    url = f"share://me:hunter2@{tmp_path}/run"
    with caplog.at_level(logging.INFO, "thinwire"):
        reached, worker = Worker(url).train(6), Worker(url, patience=1)
        assert worker.train(0) == reached
        assert sorted(os.listdir(tmp_path / "run/rounds")) == ["4", "5", "6"]
        with tw.Snapshots(f"{url}-kept") as first, tw.Snapshots(f"{url}-kept") as second:
            first.resume(worker.model, worker.optimizer)
            with pytest.raises(tw.ConfigError, match=r"me:\*\*\*@") as taken:
                second.resume(worker.model, worker.optimizer)
        Share.fails = True
        with pytest.raises(tw.TransportError, match=r"cannot reach share://me:\*\*\*@") as failed:
            worker.train(7)
    assert failed.value.__context__ is None
    assert "hunter2" not in f"{caplog.text} {failed.value} {taken.value}"


# Objects that are lost, cut short, or of another run.


def stopped(folder: Path, encrypted: bool) -> tuple[Path, dict[str, Any], dict[int, list[float]]]:
    """A run of 8 rounds, with the states 3 and 6; and its model after each round."""
    if encrypted and not (folder / "key").exists():
        make_key_file(folder / "key")
    run = folder / f"run-{len(os.listdir(folder))}"
    given = {"every": 3, "key": folder / "key" if encrypted else None}
    worker = Worker(run, **given)
    return run, given, {rounds: worker.train(rounds) for rounds in range(9)}


def exported(run: Path, key: Path | None = None) -> list[float]:
    model = newest_model(open_store(run, key=key))[1]
    return [*model["weight"].flatten().tolist(), *model["bias"].tolist()]


@pytest.mark.parametrize("encrypted", [False, True])
def test_what_can_be_made_up_for_is(tmp_path: Path, encrypted: bool) -> None:
    run, given, models = stopped(tmp_path, encrypted)
    os.truncate(run / "state/6", 100)
    for name in ("run.json", "lists/0", "lists/2", "tried/0"):
        (run / name).unlink()
    shutil.rmtree(run / "lives")
    assert exported(run, given["key"]) == Worker(run, **given).train(0) == models[8]
    assert (run / "run.json").exists()


@pytest.mark.parametrize(
    ("name", "length", "encrypted"),
    [
        ("lists/6", None, False),
        ("lists/6", 9, False),
        ("rounds/6/0", None, True),
        ("rounds/6/0", 90, True),
    ],
)
def test_an_object_that_is_lost_is_named(tmp_path, caplog, name, length, encrypted) -> None:
    run, given, models = stopped(tmp_path, encrypted)
    (run / name).unlink() if length is None else os.truncate(run / name, length)
    with pytest.raises(tw.ConfigError, match=f"{name} is missing.*thinwire export"):
        Worker(run, **given)
    assert exported(run, given["key"]) == models[6]
    assert f"{name} is missing or damaged, so this is the model after 6 rounds" in caplog.text


def test_a_run_without_states_is_not_begun_again(tmp_path: Path) -> None:
    run, given, _ = stopped(tmp_path, False)
    shutil.rmtree(run / "state")
    with pytest.raises(tw.ConfigError, match="state/ is empty"):
        Worker(run, **given)
    assert not (run / "state").exists()


def test_a_running_worker_puts_back_what_has_expired(tmp_path: Path) -> None:
    (worker := Worker(tmp_path, every=50)).train(3)
    for file in list(tmp_path.rglob("*")):
        if file.is_file() and file != tmp_path / "lists/2":
            file.unlink()
    assert worker.train(4) == exported(tmp_path) == Worker(tmp_path, every=50).train(0)


@pytest.mark.parametrize(
    ("name", "encrypted"), [("lists/7", False), ("lists/7", True), ("state/6", True)]
)
def test_an_object_of_another_run_is_refused(tmp_path: Path, name: str, encrypted: bool) -> None:
    (run, given, _), (other, _, _) = (stopped(tmp_path, encrypted) for _ in range(2))
    shutil.copy(other / name, run / name)
    with pytest.raises(tw.ConfigError, match=f"{name} (is refused|belongs to another run)"):
        Worker(run, **given)


def test_a_key_that_is_missing_or_too_much_is_named(tmp_path: Path) -> None:
    with pytest.raises(tw.ConfigError, match="If the run is encrypted, give its key"):
        Worker(stopped(tmp_path, True)[0])
    with pytest.raises(tw.ConfigError, match="it is not encrypted"):
        Worker(stopped(tmp_path, False)[0], key=tmp_path / "key")


def test_an_update_or_a_list_that_was_written_twice_is_never_applied(tmp_path: Path) -> None:
    (first := Worker(tmp_path / "a", every=50)).train(1)
    shutil.copytree(tmp_path / "a", tmp_path / "b")
    first.train(3)
    Worker(tmp_path / "b", every=50, seed=1).train(2)
    for name, words in [("rounds/1/0", "was replaced"), ("lists/1", "lists/1 was written twice")]:
        shutil.copy(tmp_path / "b" / name, tmp_path / "a" / name)
        with pytest.raises(tw.ConfigError, match=words):
            Worker(tmp_path / "a", every=50)


# The exported model.


def test_an_export_has_the_newest_statistics_and_the_base_is_stored_once() -> None:
    model = nn.Sequential(nn.Linear(4, 512), nn.Linear(512, 3), nn.BatchNorm1d(3))
    model[0].requires_grad_(False)
    model.register_buffer("table", torch.randn(5000))
    model.register_buffer("queue", torch.zeros(5000))
    written: list[str] = []
    LikeS3.trouble = staticmethod(lambda kind, key: kind == "PUT" and written.append(key))
    worker = Worker(URL, model=model, every=4)
    for rounds in (1, 3, 9):
        model.queue.add_(1)
        worker.train(rounds)
        state = newest_model(open_store(URL))[1]
        torch.testing.assert_close(dict(state), dict(model.state_dict()), rtol=0, atol=0)
    assert written.count("b/run/frozen/tensors") == 1
    assert len(LikeS3.objects["b/run/rest/8"]) < model.queue.nbytes + model[0].weight.nbytes
    del LikeS3.objects["b/run/frozen/tensors"]
    with pytest.raises(tw.ConfigError, match="frozen/tensors is missing"):
        newest_model(open_store(URL))
    worker.train(12)
    assert newest_model(open_store(URL))[1].keys() == model.state_dict().keys()


@pytest.mark.parametrize("rounds", [4, 5])
def test_a_worker_that_joins_gets_the_statistics_of_the_state_and_the_rounds_since(
    rounds,
) -> None:
    def normed() -> nn.Module:
        return nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3))

    first = Worker(URL, N=2, model=normed(), wait=1, every=4)
    first.train(rounds)
    second = Worker(URL, 1, N=2, model=normed(), wait=1, every=4)
    torch.testing.assert_close(second.model.state_dict(), first.model.state_dict(), rtol=0, atol=0)
    posted = sum(len(LikeS3.objects[f"b/run/rounds/{round}/0"]) for round in range(rounds))
    assert first.optimizer.stats.sent.total() == posted
    assert first.optimizer.stats.sent["BUFFERS"] == rounds * (26 + 1 + 4 * 7)
    first.model.eval()
    first.train(rounds + 1)
    assert first.optimizer.stats.sent["BUFFERS"] == rounds * (26 + 1 + 4 * 7)


# finish() after programs have loaded weights; integration/groups has workers that end together.


def loads(worker: Worker, seed: int) -> list[float]:
    torch.manual_seed(seed)
    worker.model.load_state_dict(nn.Linear(4, 2).state_dict())
    return list(worker.model.bias.tolist())


def test_workers_that_do_not_end_together_keep_their_weights_and_are_told(
    tmp_path: Path, clock, caplog
) -> None:
    workers = [Worker(tmp_path, rank, N=3, wait=30) for rank in range(3)]
    for rank, worker in enumerate(workers):
        own = loads(worker, 5 + rank) if rank < 2 else worker.model.bias.tolist()
        for _ in range(2):
            worker.optimizer.finish(written=rank < 2)
        assert worker.model.bias.tolist() == own
    assert 30 <= clock.now < 33
    first, late, plain = (record.getMessage() for record in caplog.records)
    assert "ranks [1, 2] may end with other weights" in first
    assert "ranks [0, 2] may end with other weights" in late
    assert "rank 2 ends with the run's model, but other workers" in plain


def test_a_worker_that_dies_amid_the_mean_is_not_waited_for_for_ever(tmp_path, caplog) -> None:
    worker = Worker(tmp_path, N=2, wait=3)
    open_store(tmp_path).create("ends/0.0/1", b"another checksum")
    own = loads(worker, 5)
    worker.optimizer.finish(written=True)
    assert worker.model.bias.tolist() == own
    assert "waits for the weights of rank 1" in caplog.text
    assert "ranks [1] may end with other weights" in caplog.text


# The doctor.


@pytest.mark.in_ci("-0-conditional writes: yes")
@pytest.mark.parametrize(
    ("refused", "code", "words"),
    [
        ("", 0, "conditional writes: yes"),
        ("overwrites", 0, "conditional writes: no"),
        ("DELETE", 0, "delete: FAILED: PermissionError: denied"),
        ("LIST", 1, "list: FAILED: PermissionError: denied"),
        ("PUT", 1, "write: FAILED: PermissionError: denied"),
    ],
)
def test_the_doctor_reports_what_a_store_allows(tmp_path, capsys, refused, code, words) -> None:
    failing(refused, PermissionError("denied"))
    LikeS3.honours_create = refused != "overwrites"
    with pytest.raises(SystemExit) as stop:
        main(["doctor", URL, "--json", str(tmp_path / "found.json")])
    assert (stop.value.code or 0) == code
    shown = capsys.readouterr().out
    assert words in shown
    assert ("latency: " in shown and "rate: writes" in shown) == (refused != "PUT")
    assert bool(LikeS3.objects) == (refused == "DELETE")
    (found,) = json.loads((tmp_path / "found.json").read_text())["results"]
    assert found["bucket"]["ok"] == (code == 0)


# A listener that has lost the run.


class JoinedWorker(Worker):
    """Waits for its uploads after each round, since the clock of these tests does not."""

    def train(self, rounds: int) -> list[float]:
        for round in range(min(self.optimizer.round + 1, rounds), rounds + 1):
            super().train(round)
            for thread in threading.enumerate():
                if thread.name == "thinwire-upload":
                    thread.join(60)
        return super().train(rounds)


def machine(folder: Path, number: int, seed: int = 0) -> Worker:
    """Returns one of two joined machines, which takes the folder for a listener's."""
    store = open_store(folder)
    store.restarts = True
    identity = MachineId(number, 2)
    environment = Environment(Driver(store, 3600.0), lambda: Driver(store, 0.0))
    group = protocol.JoinProtocol(identity, Phase(), environment, [Plan.of_all("batch", (1, 1))])
    return JoinedWorker(folder, seed=seed, group=group)


@pytest.fixture
def refilling(monkeypatch: pytest.MonkeyPatch, tmp_path: Path):
    """Returns two machines after 5 rounds, and a function that empties their store."""
    monkeypatch.setattr(protocol, "DEFAULT_WAIT", 1.0)
    monkeypatch.setattr(opening, "DEFAULT_WAIT", 1.0)

    def empty() -> None:
        for folder in tmp_path.iterdir():
            shutil.rmtree(folder) if folder.is_dir() else folder.unlink()

    (first := machine(tmp_path, 0)).train(5)
    return first, machine(tmp_path, 1), empty


def test_a_worker_stores_the_run_again_also_amid_its_wait(refilling, clock, tmp_path) -> None:
    first, _, empty = refilling

    def once() -> None:
        clock.at_pause = lambda: None
        empty()

    clock.at_pause = once
    assert first.train(7) == exported(tmp_path) == machine(tmp_path, 1, seed=1).train(7)


@pytest.mark.in_ci("0")
@pytest.mark.parametrize("rounds_of_second", [0, 6, 8, 9, 12])
def test_workers_at_different_rounds_end_with_one_model(refilling, tmp_path, rounds_of_second):
    first, second, empty = refilling
    first.train(8)
    empty()
    second.train(rounds_of_second)  # From round 5, with other updates than the first has applied.
    first.train(14)
    assert second.train(15) == exported(tmp_path)
    assert first.train(16) == exported(tmp_path)
