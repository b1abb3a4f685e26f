"""A run over a folder and over object stores: the bits of `LockStep`, few requests, one model."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import fsspec
import pytest
import torch

import thinwire as tw
from tests.helpers.waiting import until
from tests.local_steps.store_rounds.like_s3 import LikeS3
from tests.local_steps.store_rounds.with_minio import bucket_for
from thinwire.base import store as stores
from thinwire.base.encryption import make_key_file
from thinwire.base.store import open_store
from thinwire.cli import main
from thinwire.coordination.store import driver
from thinwire.local_steps.store_rounds.reader import newest_model, progress

N, ROUNDS = 3, 5


@pytest.fixture(autouse=True)
def _like_s3(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    fsspec.register_implementation("likes3", LikeS3, clobber=True)
    monkeypatch.setattr(stores, "EXCLUSIVE", (*stores.EXCLUSIVE, "likes3"))
    monkeypatch.setattr(stores, "RANGED", (*stores.RANGED, "likes3"))
    monkeypatch.setattr(driver, "MIN_BACKOFF", 0.05)
    LikeS3.start()
    yield
    LikeS3.start()


@pytest.fixture
def s3(monkeypatch: pytest.MonkeyPatch) -> Iterator[dict[str, Any]]:
    """Serves S3 on loopback, with a bucket named "runs"; gives the options that reach it."""
    if (minio := bucket_for(Path())[1]) is not None:
        yield minio
        return
    why = "needs: pip install 'moto[server]' s3fs"
    moto = pytest.importorskip("moto.server", reason=why)
    s3fs = pytest.importorskip("s3fs", reason=why)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    server = moto.ThreadedMotoServer(ip_address="127.0.0.1", port=0, verbose=False)
    server.start()
    try:
        host, port = server.get_host_and_port()
        options = {"key": "a", "secret": "b", "endpoint_url": f"http://{host}:{port}"}
        system = s3fs.S3FileSystem(**options)
        system.mkdir("runs")
        yield options
        # All servers of a process share their buckets.
        system.invalidate_cache()
        system.rm("runs", recursive=True)
    finally:
        server.stop()


def model_of(rank: int) -> torch.nn.Module:
    torch.manual_seed(rank)
    return torch.nn.Sequential(
        torch.nn.Linear(6, 5), torch.nn.BatchNorm1d(5), torch.nn.Linear(5, 2)
    )


def gradients(model: torch.nn.Module, draws: torch.Generator) -> None:
    for p in model.parameters():
        p.grad = torch.randn(p.shape, generator=draws) + p.detach()


def train(where: Any, rank: int, ended: dict[int, Any], rounds: int = ROUNDS, **more: Any) -> None:
    """One worker, as a program would have it; `ended` gets its optimizer, or its error."""
    group = {name: more.pop(name) for name in ("wait", "every", "options", "key") if name in more}
    try:
        model = model_of(rank)
        lr = more.pop("lr", (0.1,) * N)[rank]
        inner = torch.optim.SGD(model.parameters(), lr=lr, momentum=0.5)
        method = {**tw.sparseloco(H=2), **more}
        members = tw.Bucket(where, rank=rank, N=N, **{"every": 2, **group})
        optimizer = tw.LocalSGD(model, inner, group=members, **method)
        draws = torch.Generator().manual_seed(rank)
        while optimizer.round < rounds:
            gradients(model, draws)
            optimizer.step()
        optimizer.leave()
        ended[rank] = optimizer
    except Exception as error:
        ended[rank] = error


def together(where: Any, first: int = 0, **more: Any) -> dict[int, Any]:
    """Runs all workers in threads; rank `first` starts the run."""
    ended: dict[int, Any] = {}
    order = sorted(range(N), key=lambda rank: rank != first)
    threads = [threading.Thread(target=train, args=(where, r, ended), kwargs=more) for r in order]
    threads[0].start()
    store = open_store(where, more.get("options"))
    until(lambda: store.get("run.json") is not None or bool(ended), 60.0)
    for thread in threads[1:]:
        thread.start()
    for thread in threads:
        thread.join(120)
    errors = [e for e in ended.values() if isinstance(e, Exception)]
    if errors:
        raise errors[0]
    return ended


def in_lock_step(lr: tuple[float, ...] = (0.1,) * N, **more: Any) -> list[float]:
    models = [model_of(0) for _ in range(N)]
    workers = [
        tw.LocalSGD(
            m, torch.optim.SGD(m.parameters(), lr=lr[r], momentum=0.5), group=tw.Seat(r, N),
            **{**tw.sparseloco(H=2), **more},
        )
        for r, m in enumerate(models)
    ]  # fmt: skip
    cluster = tw.LockStep(workers)
    draws = [torch.Generator().manual_seed(rank) for rank in range(N)]
    for _ in range(2 * ROUNDS):
        for model, each in zip(models, draws, strict=True):
            gradients(model, each)
        cluster.step()
    return list(workers[0].anchor.tolist())


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "kind", ["folder", pytest.param("memory", marks=pytest.mark.slow), "like s3"]
)
def test_a_run_has_the_bits_of_lock_step_wherever_its_objects_are(
    kind: str, tmp_path: Path
) -> None:
    places = {"folder": tmp_path, "memory": f"memory://{tmp_path}", "like s3": "likes3://b/run"}
    ended = together(places[kind])
    assert {r: o.anchor.tolist() for r, o in ended.items()} == dict.fromkeys(
        range(N), in_lock_step()
    )
    round, model = newest_model(open_store(places[kind]))
    assert round == ROUNDS
    parameters = [name for name, _ in model_of(0).named_parameters()]
    read = torch.cat([model[name].reshape(-1) for name in parameters])
    assert read.tolist() == ended[0].anchor.tolist()
    fresh = model_of(1)
    fresh.load_state_dict(model)  # buffers are there, too
    if kind == "like s3":
        assert LikeS3.requests["PUT"] <= 2 * N * ROUNDS + 7 * N
        assert LikeS3.requests["HEAD"] == 0


@pytest.mark.exhaustive
def test_a_run_over_s3_has_the_bits_of_lock_step(s3: dict[str, Any]) -> None:
    ended = together("s3://runs/a", options=s3)
    anchors = {rank: worker.anchor.tolist() for rank, worker in ended.items()}
    assert anchors == dict.fromkeys(range(N), in_lock_step())
    assert newest_model(open_store("s3://runs/a", s3))[0] == ROUNDS


@pytest.mark.exhaustive
@pytest.mark.network
def test_a_file_goes_to_s3_in_parts_of_one_size(s3: dict[str, Any], monkeypatch) -> None:
    kind, parts = pytest.importorskip("s3fs").S3File, []
    call, MiB = kind._call_s3, 1 << 20

    def noted(file: Any, method: str, *given: Any, **named: Any) -> Any:
        if method == "upload_part":
            parts.append(len(named["Body"]))
        return call(file, method, *given, **named)

    def fill(file: Any) -> None:
        for n in (6, 7, 3):
            file.write(bytes([n]) * n * MiB)

    monkeypatch.setattr(kind, "_call_s3", noted)
    store = stores.open_backend("s3://runs/parts", {**s3, "default_block_size": 5 * MiB})
    store.write("file.tws", b"TEST", fill)
    assert parts[:-1] == [5 * MiB] * 3
    assert b"".join(bytes([n]) * n * MiB for n in (6, 7, 3)) in (store.get("file.tws") or b"")


@pytest.mark.exhaustive
def test_a_store_that_is_away_is_waited_for(caplog: pytest.LogCaptureFixture) -> None:
    away = [0]

    def trouble(kind: str, key: str) -> None:
        if key.startswith("b/run/rounds/2/") and away[0] < 20:
            away[0] += 1
            raise ConnectionError("the line is cut")
        if kind == "PUT" and key.startswith("b/run/rounds/3") and away[0] < 23:
            away[0] += 1
            raise TimeoutError("no answer")

    LikeS3.trouble = staticmethod(trouble)
    ended = together("likes3://b/run")
    assert away[0] == 23
    assert ended[1].anchor.tolist() == in_lock_step()
    assert "the line is cut" in caplog.text
    assert "answers again" in caplog.text


def test_a_store_that_refuses_from_the_start_ends_the_program() -> None:
    def refuse(kind: str, key: str) -> None:
        raise PermissionError("Access Denied")

    LikeS3.trouble = staticmethod(refuse)
    ended: dict[int, Any] = {}
    train("likes3://b/run", 0, ended)
    assert isinstance(ended[0], tw.ConfigError)
    assert "likes3://b/run cannot be used: PermissionError: Access Denied" in str(ended[0])


@pytest.mark.slow
def test_where_a_store_may_create_twice_rank_0_alone_makes_lists(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, tmp_path: Path
) -> None:
    # Such a store is written as FTP is: to another name, and then renamed.
    monkeypatch.setattr(stores, "EXCLUSIVE", ())
    assert together(f"memory://{tmp_path}")[2].anchor.tolist() == in_lock_step()
    assert "rank 0 alone ends rounds" in caplog.text


@pytest.mark.slow
def test_a_store_that_ignores_how_to_create_is_found_out(caplog: pytest.LogCaptureFixture) -> None:
    LikeS3.honours_create = False
    assert together("likes3://b/run")[1].anchor.tolist() == in_lock_step()
    assert "rank 1: the store lets two workers create the same object" in caplog.text


@pytest.mark.exhaustive
def test_steps_go_on_while_updates_are_on_their_way(tmp_path: Path) -> None:
    ended = together(tmp_path, late="auto", H=tw.Timed(seconds=0.2, at_most=20))
    first = newest_model(open_store(tmp_path))[1]["0.weight"].reshape(-1).tolist()
    for optimizer in ended.values():
        optimizer.runner.finish_begun()
    assert len({optimizer.round for optimizer in ended.values()}) == 1
    anchors = {tuple(optimizer.anchor.tolist()) for optimizer in ended.values()}
    assert len(anchors) == 1
    assert next(iter(anchors))[: len(first)] == tuple(first)


def test_status_and_export_read_a_run_from_outside(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    where, out = tmp_path / "run", tmp_path / "model"
    together(where)
    for arguments in (["bucket-status", str(where)], ["export", str(where), str(out)]):
        with pytest.raises(SystemExit) as stop:
            main(arguments)
        assert not stop.value.code
    shown = capsys.readouterr().out
    assert f"{ROUNDS} rounds done" in shown
    assert f"rank 2: has left; in {ROUNDS} of the last {ROUNDS} rounds" in shown
    from safetensors.torch import load_file

    assert load_file(out / "model.safetensors").keys() == model_of(0).state_dict().keys()
    assert progress(open_store(where)).lives == {0: 1, 1: 1, 2: 1}


@pytest.mark.slow
def test_a_snapshot_gives_a_returning_worker_its_residual_back(tmp_path: Path) -> None:
    ended = together(tmp_path / "run", rounds=2)
    saved = ended[1].state_dict()
    residual = ended[1].residual.tolist()
    assert any(residual)
    model = model_of(1)
    inner = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
    group = tw.Bucket(tmp_path / "run", rank=1, N=N, every=2, wait=0.5)
    again = tw.LocalSGD(model, inner, group=group, **tw.sparseloco(H=2))
    assert not any(again.residual.tolist())
    # Its goodbye stands in the open round, and holds no update.
    again.load_state_dict(saved)
    assert again.residual.tolist() == residual
    while again.round < 4:
        gradients(model, torch.Generator().manual_seed(9))
        again.step()
    group = tw.Bucket(tmp_path / "another", rank=1, N=N)
    other = tw.LocalSGD(model, inner, group=group, **tw.sparseloco(H=2))
    with pytest.raises(tw.ConfigError, match="the snapshot is of worker 1 of run"):
        other.load_state_dict(saved)


def test_snapshots_keep_what_a_worker_has_not_sent(tmp_path: Path) -> None:
    def run(rounds: int) -> tuple[Any, list[float], list[float]]:
        model = model_of(0)
        inner = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
        group = tw.Bucket(tmp_path / "run", rank=0, N=1)
        optimizer = tw.LocalSGD(model, inner, group=group, **tw.sparseloco(H=2))
        with tw.Snapshots(tmp_path / "worker-0", every=1) as snapshots:
            resumed = snapshots.resume(model, optimizer)
            began = optimizer.residual.tolist()
            while optimizer.round < rounds:
                gradients(model, torch.Generator().manual_seed(optimizer.round))
                optimizer.step()
                snapshots.after_step()
        return resumed, began, optimizer.residual.tolist()

    first, began, left = run(3)
    assert first is None
    assert not any(began)
    again, began, _ = run(6)
    assert again.round == 3
    assert began == left


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"exchange": tw.Server()}, "exchange=Auto"),
        ({"exchange": tw.Gather(tw.NoFeedback("biased"))}, "error feedback"),
        ({"buffers": "average"}, "buffers='local'"),
        ({"fragments": 2}, "moves the whole model"),
        ({"watch": tw.Watch(nonfinite="drop")}, "use 'raise'"),
    ],
)
def test_what_a_bucket_cannot_do_is_refused(
    settings: dict[str, Any], words: str, tmp_path: Path
) -> None:
    ended: dict[int, Any] = {}
    train(tmp_path, 0, ended, **settings)
    assert isinstance(ended[0], tw.ConfigError)
    assert words in str(ended[0])


def test_a_worker_with_other_settings_is_told_which(tmp_path: Path) -> None:
    ended: dict[int, Any] = {}
    train(tmp_path, 0, ended, rounds=1, wait=0.2)
    train(tmp_path, 1, ended, rounds=1, wait=0.2, H=3)
    assert isinstance(ended[1], tw.ConfigError)
    assert "H: 3 against 2" in str(ended[1])


def test_workers_whose_frozen_weights_differ_are_refused(tmp_path: Path) -> None:
    def optimizer_of(rank: int) -> tw.LocalSGD:
        model = model_of(rank)
        model[0].requires_grad_(False)
        inner = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=0.1)
        return tw.LocalSGD(model, inner, group=tw.Bucket(tmp_path, rank, N), **tw.sparseloco())

    optimizer_of(0)
    with pytest.raises(tw.ConfigError, match=r"0\.weight"):
        optimizer_of(1)


@pytest.mark.exhaustive
@pytest.mark.parametrize("limit", [1.0, tw.DropAbove(2.0)])
def test_a_worker_that_sends_too_much_is_held_back_as_over_a_process_group(
    limit, tmp_path: Path
) -> None:
    bound = {"exchange": tw.Gather(tw.Feedback(decay=0.95), bound=limit)}
    ended = together(tmp_path, lr=(0.1, 0.1, 10.0), **bound)
    plain = in_lock_step(lr=(0.1, 0.1, 10.0), **bound)
    assert [o.anchor.tolist() for o in ended.values()] == [plain] * N
    assert [rank for rank, *_ in ended[0].stats.held_back()] == [2]
    assert newest_model(open_store(tmp_path))[0] == ROUNDS


def test_an_encrypted_run_has_the_same_bits_and_refuses_who_lacks_the_key(tmp_path: Path) -> None:
    for name in ("run.key", "other.key"):
        make_key_file(tmp_path / name)
    key, run = tmp_path / "run.key", tmp_path / "run"
    ended = together(run, key=key)
    assert [o.anchor.tolist() for o in ended.values()] == [in_lock_step()] * N
    assert newest_model(open_store(run, key=key))[0] == ROUNDS
    assert b"settings" not in (run / "run.json").read_bytes()
    late: dict[int, Any] = {}
    train(run, 0, late, key=tmp_path / "other.key")
    assert "the object run.json is refused: it was encrypted with another key" in str(late[0])
    # An object that stands under another name does not count there.
    (run / "lists" / "1").write_bytes((run / "lists" / "0").read_bytes())
    with pytest.raises(tw.ConfigError, match="lists/1 is refused: it was altered"):
        open_store(run, key=key).get("lists/1")


def test_a_nan_ends_its_own_worker_and_no_other(tmp_path: Path) -> None:
    model = model_of(0)
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    group = tw.Bucket(tmp_path, rank=0, N=N)
    optimizer = tw.LocalSGD(model, inner, group=group, **tw.sparseloco(H=1))
    for p in model.parameters():
        p.grad = torch.full_like(p, torch.nan)
    with pytest.raises(tw.NonFiniteError, match="rank 0"):
        optimizer.step()
    assert open_store(tmp_path).names("rounds") == []


def test_weights_that_the_program_loads_amid_the_run_are_refused(tmp_path: Path) -> None:
    model = model_of(0)
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    group = tw.Bucket(tmp_path, rank=0, N=1)
    optimizer = tw.LocalSGD(model, inner, group=group, **tw.sparseloco(H=1))
    gradients(model, torch.Generator())
    optimizer.step()
    model.load_state_dict(model_of(5).state_dict())
    gradients(model, torch.Generator())
    with pytest.raises(tw.ConfigError, match="was written to"):
        optimizer.step()


def test_a_folder_keeps_few_files(tmp_path: Path) -> None:
    ended: dict[int, Any] = {}
    train(tmp_path, 0, ended, rounds=9, wait=0.1)
    held = open_store(tmp_path)
    assert sorted(held.names("state")) == ["6", "8"]
    assert min(map(int, held.names("rounds"))) == 6
    assert not list(tmp_path.rglob(".*.part"))
