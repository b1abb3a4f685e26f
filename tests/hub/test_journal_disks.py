"""File systems that lack something: a hub's state is as safe as they let it be, or it says so."""

from __future__ import annotations

import errno
import fcntl
import os
import tempfile
from pathlib import Path

import pytest

from tests.hub.hub_cases import begun
from thinwire.base.files import NoLocks, lock, sync_folder, write_atomically
from thinwire.errors import ConfigError
from thinwire.hub.journal import Journal, Record


def answering(number: int, only_in: Path | None = None):
    """A `flock` of a disk that knows none; elsewhere it is the system's."""
    real = fcntl.flock

    def flock(handle: int, kind: int) -> None:
        where = os.readlink(f"/proc/self/fd/{handle}")
        if only_in is None or where.startswith(f"{only_in}/"):
            raise OSError(number, os.strerror(number))
        real(handle, kind)

    return flock


@pytest.fixture
def elsewhere(tmp_path: Path, monkeypatch) -> Path:
    """This machine's folder of temporary files."""
    folder = tmp_path / "tmp"
    folder.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(folder))
    return folder


@pytest.mark.parametrize("number", [errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP, errno.EINVAL])
def test_a_disk_without_locks_holds_a_state(
    tmp_path: Path, elsewhere: Path, monkeypatch, caplog, number: int
) -> None:
    state = tmp_path / "state"
    monkeypatch.setattr(fcntl, "flock", answering(number, only_in=state))
    journal = begun(state)
    journal.append([Record.of(b"one")])
    assert "has no file locks" in caplog.text
    assert os.strerror(number) in caplog.text
    with pytest.raises(ConfigError, match="another running hub uses the state"):
        Journal(state)  # On this machine a second one is still kept out.
    journal.close()
    again = Journal(state)
    assert [*again.recover()[1]] == [b"one"]
    again.close()


def test_a_machine_without_locks_holds_a_state(
    tmp_path: Path, elsewhere: Path, monkeypatch, caplog
) -> None:
    monkeypatch.setattr(fcntl, "flock", answering(errno.ENOSYS))
    begun(tmp_path / "state").close()
    assert "make sure that none does" in caplog.text


def test_a_lock_that_another_has_is_no_missing_lock(tmp_path: Path, monkeypatch) -> None:
    with open(tmp_path / "lock", "w") as file:
        assert lock(file.fileno())
        for number in (errno.EAGAIN, errno.EACCES):  # NFS may answer the second.
            monkeypatch.setattr(fcntl, "flock", answering(number))
            assert not lock(file.fileno())
        monkeypatch.setattr(fcntl, "flock", answering(errno.ENOSYS))
        with pytest.raises(NoLocks):
            lock(file.fileno())


def test_a_folder_that_cannot_be_synced_is_none_that_fails(tmp_path: Path, monkeypatch) -> None:
    real = os.fsync

    def fsync(number: int):
        def act(handle: int) -> None:
            if os.path.isdir(f"/proc/self/fd/{handle}"):
                raise OSError(number, os.strerror(number))
            real(handle)

        return act

    monkeypatch.setattr(os, "fsync", fsync(errno.EINVAL))
    begun(tmp_path / "state").close()
    monkeypatch.setattr(os, "fsync", fsync(errno.EIO))
    with pytest.raises(OSError, match="Input/output"):
        sync_folder(tmp_path)


def test_a_disk_that_takes_no_hints_and_no_modes_is_written(tmp_path: Path, monkeypatch) -> None:
    def refuse(*given: object) -> None:
        raise PermissionError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr(os, "posix_fadvise", refuse, raising=False)
    journal = begun(tmp_path / "state")
    journal.append([Record.of(bytes(10_000))])
    journal.close()
    monkeypatch.setattr(os, "chmod", refuse)
    write_atomically(tmp_path / "result.json", b"{}")
    assert (tmp_path / "result.json").read_bytes() == b"{}"
