"""Every store keeps whole objects, and of several that create one exactly one succeeds."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module
from pathlib import Path
from typing import Any

import fsspec
import pytest

import thinwire as tw
from tests.local_steps.store_rounds.like_s3 import LikeS3
from tests.local_steps.store_rounds.with_minio import ENDPOINT, bucket_for
from thinwire.base.store import Store, open_store


@pytest.fixture(
    params=["folder", "file://", "memory://", "likes3://", *["minio"] * (ENDPOINT in os.environ)]
)
def store(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: Any) -> Iterator[Store]:
    monkeypatch.setattr("thinwire.base.store.EXCLUSIVE", ("memory", "likes3", "s3"))
    fsspec.register_implementation("likes3", LikeS3, clobber=True)
    LikeS3.start()
    kind = request.param
    where = tmp_path / "run" if kind == "folder" else f"{kind}{tmp_path}/run"
    yield open_store(*bucket_for(tmp_path)) if kind == "minio" else open_store(where)
    LikeS3.start()


def test_an_object_is_made_once_and_read_whole(store: Store) -> None:
    assert store.get("a/1") is None
    assert store.names("a") == []
    assert store.create("a/1", b"first")
    assert not store.create("a/1", b"second")
    assert store.create("a/b/2", b"x" * 100_000)
    assert store.get("a/1") == b"first"
    assert store.get("a/b/2") == b"x" * 100_000
    assert sorted(store.names("a")) == ["1", "b"]
    store.remove(["a/1", "a/b/", "never/there", "never/"])
    assert store.get("a/1") is None
    assert store.names("a/b") == ["2"], "only what is named is removed"
    store.remove(["a/b/2", "a/b/"])
    assert store.names("a") == []


@pytest.mark.parametrize("name", ["seed[1]", "seed?", "seed*"])
def test_a_name_is_never_read_as_a_pattern(store: Store, name: str) -> None:
    for run in (name, "seed1"):
        assert store.create(f"{run}/lists/0", b"list")
        assert store.create(f"{run}/rounds/0/1", b"update")
    store.remove(
        [f"{name}/lists/0", f"{name}/rounds/0/1", f"{name}/rounds/0/", f"{name}/never/there"]
    )
    assert store.names(f"{name}/lists") == store.names(f"{name}/rounds") == []
    assert (store.get("seed1/lists/0"), store.get("seed1/rounds/0/1")) == (b"list", b"update")


def test_of_eight_that_create_an_object_one_succeeds(store: Store) -> None:
    with ThreadPoolExecutor(8) as threads:
        won = list(threads.map(lambda n: store.create("lists/5", b"%d" % n), range(8)))
    assert won.count(True) == 1
    assert store.get("lists/5") == b"%d" % won.index(True)


def test_a_disk_without_links_is_refused(tmp_path: Path, monkeypatch: Any) -> None:
    def refuse(source: Any, target: Any) -> None:
        raise OSError(errno.EPERM, "Operation not permitted", str(source), None, str(target))

    monkeypatch.setattr(os, "link", refuse)
    with pytest.raises(tw.ConfigError, match="cannot link files"):
        open_store(tmp_path).create("a", b"")
    assert list(tmp_path.iterdir()) == []


def test_options_are_never_shown() -> None:
    store = open_store("memory://run", {"secret": "hunter2"})
    assert "hunter2" not in f"{store} {store!r} {vars(tw.Bucket('memory://run', 0, 1))}"


@pytest.mark.parametrize(
    ("where", "options", "words"),
    [("nothing://b", None, "nothing://b cannot be opened"), ("/tmp/x", {"key": 1}, "no options")],
)
def test_a_place_that_cannot_be_opened_is_named(where: str, options: Any, words: str) -> None:
    with pytest.raises(tw.ConfigError, match=words):
        open_store(where, options)


def _s3_error(status: int, code: str) -> Exception:
    """Returns what s3fs raises for that answer."""
    errors = pytest.importorskip("s3fs.errors")
    answer = {"Error": {"Code": code}, "ResponseMetadata": {"HTTPStatusCode": status}}
    return errors.translate_boto_error(import_module("botocore.exceptions").ClientError(answer, ""))


def _fail_second_put(error: Exception) -> None:
    def trouble(kind: str, key: str) -> None:
        if kind == "PUT" and LikeS3.requests["PUT"] == 2:
            raise error

    LikeS3.trouble = staticmethod(trouble)


@pytest.mark.slow
@pytest.mark.parametrize("store", ["likes3://"], indirect=True)
@pytest.mark.parametrize("answer", [None, (503, "SlowDown"), (400, "IncompleteBody"), (502, "?")])
@pytest.mark.parametrize("honours", [True, False])
def test_a_passing_error_is_not_taken_for_a_refusal(store: Store, answer, honours: bool) -> None:
    LikeS3.honours_create = honours
    _fail_second_put(error := _s3_error(*answer) if answer else TimeoutError())
    with pytest.raises(type(error)):
        store.probe("tried/0")
    assert store.probe("tried/0") is store.exclusive is honours


@pytest.mark.in_ci("PreconditionFailed-likes3://")
@pytest.mark.parametrize("store", ["likes3://"], indirect=True)
@pytest.mark.parametrize("code", ["PreconditionFailed", "AnotherName"])
def test_status_412_is_a_refusal_under_any_name(store: Store, code: str) -> None:
    _fail_second_put(_s3_error(412, code))
    assert store.probe("tried/0")


@pytest.mark.parametrize("store", ["likes3://"], indirect=True)
def test_a_refused_create_does_not_read_the_object(store: Store) -> None:
    assert [store.create("state/20", data) for data in (b"first", b"second")] == [True, False]
    assert LikeS3.requests["GET"] == 0
