"""Locks, and files that another program has open: the same results on every system."""

from __future__ import annotations

import errno
import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.helpers.waiting import until
from thinwire.base.files import lock, whole, write_atomically
from thinwire.base.platforms import native
from thinwire.base.store import FolderStore, lasts
from thinwire.cli.old_runs import set_aside
from thinwire.coordination.machine.channel import ClusterView, FolderChannel, Status


@contextmanager
def briefly_open(path: Path) -> Iterator[None]:
    """Holds a file as a virus scanner does, for the start of a block."""
    with path.open("rb") as file:
        timer = threading.Timer(0.1, file.close)
        timer.start()
        yield
        timer.join()


def test_a_lock_excludes_others_until_it_is_shared_or_closed(tmp_path: Path) -> None:
    path = tmp_path / "lock"
    path.write_text("job")
    with path.open("a") as first, path.open("a") as second, path.open("a") as third:
        assert lock(first.fileno())
        assert not lock(second.fileno(), shared=True)
        assert path.read_text() == "job"
        assert lock(first.fileno(), shared=True)
        assert lock(second.fileno(), shared=True)
        assert not lock(third.fileno())
        first.close()
        threading.Timer(0.1, second.close).start()
        assert lock(third.fileno(), wait=True)


def test_a_process_that_is_started_apart_keeps_a_lock_until_it_ends(tmp_path: Path) -> None:
    with (tmp_path / "lock").open("a") as first, (tmp_path / "lock").open("a") as second:
        assert lock(first.fileno())
        command = [sys.executable, "-ISc", "input()"]
        with native.start_apart(command, first.fileno(), stdin=subprocess.PIPE) as process:
            first.close()
            assert not lock(second.fileno())
            process.communicate(b"\n")
        until(lambda: lock(second.fileno()))


def test_of_several_that_create_one_object_one_succeeds(tmp_path: Path) -> None:
    store = FolderStore(tmp_path)
    with ThreadPoolExecutor(8) as pool:
        created = list(pool.map(lambda n: store.create("a/b", b"%d\n" % n), range(8)))
    assert sum(created) == 1
    assert store.get("a/b") == b"%d\n" % created.index(True)
    assert os.listdir(tmp_path / "a") == ["b"]


def test_an_object_is_removed_and_made_again_while_it_is_being_sent(tmp_path: Path) -> None:
    store = FolderStore(tmp_path)
    store.create("a", b"old\r\n\x1a")
    with store.reading("a") as (read_at, size):
        store.remove(["a"])
        assert (store.get("a"), store.names("")) == (None, [])
        assert store.create("a", b"new")
        assert read_at(0, size) == b"old\r\n\x1a"
    assert (store.get("a"), os.listdir(tmp_path)) == (b"new", ["a"])


def test_a_file_that_another_program_has_open_is_replaced_and_removed(tmp_path: Path) -> None:
    store = FolderStore(tmp_path)
    path = tmp_path / "a"
    path.touch()
    with briefly_open(path):
        write_atomically(path, b"1")
    assert path.read_bytes() == b"1"
    with briefly_open(path):
        store.write("a", b"magic", lambda file: file.write(b"2"))
    assert whole(path.read_bytes(), b"magic") == b"2"
    with briefly_open(path):
        store.remove(["a"])
    assert os.listdir(tmp_path) == []


def test_a_run_is_moved_aside_while_one_of_its_files_is_open(tmp_path: Path) -> None:
    FolderStore(tmp_path / "run").create("a", b"1")
    with briefly_open(tmp_path / "run" / "a"):
        kept = set_aside(tmp_path / "run", 7)
    assert (kept / "a").read_bytes() == b"1"


def test_the_channel_loses_no_view_and_no_status_while_they_are_read(tmp_path: Path) -> None:
    launcher, script = FolderChannel(tmp_path), FolderChannel(tmp_path)
    launcher.publish(ClusterView({}))
    script.report(Status(step=100))
    with briefly_open(tmp_path / "view"), briefly_open(tmp_path / "status"):
        launcher.publish(ClusterView({}, stop=True))
        script.report(Status(step=2))
    assert (script.view().stop, launcher.status().step) == (True, 2)


@pytest.mark.skipif(sys.platform != "win32", reason="only Windows keeps an open file")
def test_a_file_that_stays_open_is_kept_and_its_error_is_not_final(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(native, "_BUSY_TIMEOUT", 0.1)
    store = FolderStore(tmp_path)
    store.create("a", b"1")
    with (tmp_path / "a").open("rb"), pytest.raises(OSError, match="has the file open") as raised:
        store.remove(["a"])
    assert (raised.value.errno, lasts(raised.value), store.get("a")) == (errno.EBUSY, False, b"1")
